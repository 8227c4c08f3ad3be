//! The recent removals of each service's instances (docs/design/keys.md). A service is *lost* while its newest event is
//! the expiry or the failure of its last instance.
//!
//! There is no index by age or size, because each removal would pay for it. Rare scans enforce the limits instead.

use std::{collections::VecDeque, ops::Bound::Unbounded, sync::Arc, time::Duration};

use imbl::OrdMap;

use super::{
    RemoveReason,
    sort_key::{SortKey, lower_bound},
};
use crate::model::{Author, InstanceKey, LeaseTime, Namespace, Revision, ServiceKey, Text};

pub(super) const EVENT_RETENTION: Duration = Duration::from_secs(72 * 60 * 60);
pub(super) const EVENTS_PER_SERVICE_MAX: usize = 100;
pub(super) const EVENTS_MAX: usize = 20_000;
pub(super) const EVENTS_AFTER_EVICTION: usize = 15_000;
/// Events expire on whole minutes of lease time, which limits the rate of scans.
const EXPIRY_STEP_NS: u64 = 60_000_000_000;
const RECENT_FAILURES_PERIOD: Duration = Duration::from_secs(60 * 60);
const IDLE_TICK_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceEventKind {
    Removed {
        reason: RemoveReason,
        was_last: bool,
    },
    /// The instance registered while the service was lost.
    Returned,
    /// An operator dismissed the lost service. The event names the instance that went last.
    Dismissed,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceEvent {
    pub kind: ServiceEventKind,
    pub revision: Revision,
    pub wall_ms: u64,
    pub recorded_at: LeaseTime,
    pub author: Author,
    pub key: InstanceKey,
    pub address: Text,
    /// 0 if the instance had no port.
    pub port: u16,
    pub registered_at_ms: u64,
    /// The cause from the Deregister command. Empty for a removal that was asked for, and for the expiry of a lease.
    pub failure: Text,
}

impl ServiceEvent {
    /// Returns true if the instance has failed or expired.
    pub fn is_failure(&self) -> bool {
        matches!(self.kind, ServiceEventKind::Removed { reason, .. }
            if reason == RemoveReason::Expired || !self.failure.is_empty())
    }

    pub fn is_recent_failure(&self, clock: LeaseTime) -> bool {
        self.is_failure() && clock <= self.recorded_at.after(RECENT_FAILURES_PERIOD)
    }

    /// Returns true if the event made its service lost.
    pub fn is_loss(&self) -> bool {
        self.is_failure() && matches!(self.kind, ServiceEventKind::Removed { was_last: true, .. })
    }

    fn expires_at(&self) -> LeaseTime {
        let exact = self.recorded_at.after(EVENT_RETENTION).0;
        LeaseTime(exact.div_ceil(EXPIRY_STEP_NS).saturating_mul(EXPIRY_STEP_NS))
    }
}

/// The events of one service, oldest first. Never empty.
type Events = VecDeque<Arc<ServiceEvent>>;

/// Clones are cheap.
#[derive(Clone, Debug, Default)]
pub struct ServiceHistory {
    by_service: OrdMap<ServiceKey, Arc<Events>>,
    count: usize,
    /// No event expires earlier.
    next_expiry: Option<LeaseTime>,
}

impl ServiceHistory {
    pub fn count(&self) -> usize {
        self.count
    }

    /// Returns the lease time after which an idle leader should propose an empty entry. Without one, events would never
    /// expire, and the next leader would lose the time that has passed.
    pub fn next_tick(&self, clock: LeaseTime) -> Option<LeaseTime> {
        Some(self.next_expiry?.min(clock.after(IDLE_TICK_INTERVAL)))
    }

    /// Returns all events, ordered by service, and then oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<ServiceEvent>> {
        self.by_service.values().flat_map(|events| events.iter())
    }

    /// Returns the events of a service, newest first.
    pub fn of_service(&self, service: &ServiceKey) -> impl Iterator<Item = &Arc<ServiceEvent>> {
        self.by_service
            .get(service)
            .into_iter()
            .flat_map(|events| events.iter().rev())
    }

    /// Returns the failures and expiries of the last hour, newest first.
    pub fn recent_failures(&self, service: &ServiceKey, clock: LeaseTime) -> impl Iterator<Item = &Arc<ServiceEvent>> {
        self.of_service(service).filter(move |it| it.is_recent_failure(clock))
    }

    /// Returns the wall-clock time of an hour ago, if the service has had more events since than it keeps.
    pub(super) fn truncated_hour_ms(&self, service: &ServiceKey, clock: LeaseTime) -> Option<u64> {
        let events = self.by_service.get(service)?;
        let oldest = events.front().filter(|_| events.len() == EVENTS_PER_SERVICE_MAX)?;
        let left_ns = oldest
            .recorded_at
            .after(RECENT_FAILURES_PERIOD)
            .0
            .checked_sub(clock.0)?;
        Some(oldest.wall_ms.saturating_sub(left_ns / 1_000_000))
    }

    /// Returns the removal of the last instance, if the service is lost.
    pub fn loss(&self, service: &ServiceKey) -> Option<&Arc<ServiceEvent>> {
        loss(self.by_service.get(service)?)
    }

    /// Returns the [loss](Self::loss) of each lost service after `after`, in one namespace or in all.
    pub fn losses<'a>(
        &'a self,
        namespace: Option<&'a Namespace>,
        after: Option<&ServiceKey>,
    ) -> impl Iterator<Item = &'a Arc<ServiceEvent>> + use<'a> {
        let first = (namespace.map_or("", Namespace::as_str), "", "");
        self.by_service
            .range::<_, dyn SortKey>((lower_bound(&first, after), Unbounded))
            .take_while(move |(service, _)| namespace.is_none_or(|it| *it == service.0))
            .filter_map(|(_, events)| loss(events))
    }

    /// Adds the newest event of a service. [`Self::evict_excess`] must run at the end of the log entry.
    pub(super) fn push(&mut self, event: Arc<ServiceEvent>) {
        let expires_at = event.expires_at();
        self.next_expiry = Some(self.next_expiry.map_or(expires_at, |it| it.min(expires_at)));
        self.count += 1;
        let service = event.key.service_key();
        let Some(events) = self.by_service.get_mut(&service).map(Arc::make_mut) else {
            self.by_service.insert(service, Arc::new([event].into()));
            return;
        };
        if events.len() == EVENTS_PER_SERVICE_MAX {
            events.pop_front();
            self.count -= 1;
        }
        events.push_back(event);
    }

    /// Adds an event of a snapshot. Returns false if it is out of order, or exceeds a limit.
    pub(super) fn restore(&mut self, event: Arc<ServiceEvent>) -> bool {
        let service = event.key.service_key();
        let is_next = match self.by_service.get_max() {
            Some((last, events)) if *last == service => {
                let is_older = |it: &Arc<ServiceEvent>| {
                    (it.revision, &it.key) < (event.revision, &event.key) && it.recorded_at <= event.recorded_at
                };
                events.len() < EVENTS_PER_SERVICE_MAX && events.back().is_some_and(is_older)
            }
            last => last.is_none_or(|(last, _)| *last < service),
        };
        self.push(event);
        is_next && self.count <= EVENTS_MAX
    }

    pub(super) fn drop_expired(&mut self, clock: LeaseTime) {
        if self.next_expiry.is_some_and(|it| it < clock) {
            self.drop_oldest(|events| events.partition_point(|event| event.expires_at() < clock));
            self.next_expiry = self.by_service.values().map(|events| events[0].expires_at()).min();
        }
    }

    /// Shortens the longest histories to a common length. A service only loses its newest event if there are too many
    /// services. Lost services then go last, and otherwise the oldest go first.
    pub(super) fn evict_excess(&mut self) {
        if self.count <= EVENTS_MAX {
            return;
        }
        let lengths = Vec::from_iter(self.by_service.values().map(|events| events.len()));
        let fits =
            |limit: &usize| lengths.iter().map(|length| length.min(limit)).sum::<usize>() <= EVENTS_AFTER_EVICTION;
        let limit = (2..EVENTS_PER_SERVICE_MAX).take_while(fits).last().unwrap_or(1);
        self.drop_oldest(|events| events.len().saturating_sub(limit));
        if let Some(excess @ 1..) = self.count.checked_sub(EVENTS_AFTER_EVICTION) {
            let rank = |event: &ServiceEvent, index: usize| (event.is_loss(), event.revision, index);
            let mut ranks = Vec::from_iter(self.iter().zip(0..).map(|(event, index)| rank(event, index)));
            let first_kept = *ranks.select_nth_unstable(excess).1;
            let mut index = 0;
            self.drop_oldest(|events| {
                index += 1;
                usize::from(rank(&events[0], index - 1) < first_kept)
            });
        }
    }

    /// Calls `count` for each service in order, and removes that many of its oldest events.
    fn drop_oldest(&mut self, mut count: impl FnMut(&Events) -> usize) {
        let mut cuts = Vec::new();
        for (service, events) in &self.by_service {
            if let count @ 1.. = count(events) {
                cuts.push((service.clone(), events.range(count..).cloned().collect::<Events>()));
                self.count -= count;
            }
        }
        for (service, rest) in cuts {
            if rest.is_empty() {
                self.by_service.remove(&service);
            } else {
                self.by_service.insert(service, Arc::new(rest));
            }
        }
    }
}

fn loss(events: &Events) -> Option<&Arc<ServiceEvent>> {
    events.back().filter(|event| event.is_loss())
}
