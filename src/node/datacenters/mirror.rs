//! A node's copy of one remote datacenter.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use roster_client::{Clock, ClockInstant};
use tokio::time::Instant;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use crate::{
    config::RemoteConfig,
    model::{
        ClusterId, LogIndex, NodeId, Position, Revision,
        datacenter::{DatacenterName, Usability},
    },
    node::pins::Pins,
    registry::State,
    watch::{Hub, HubLimits},
};

/// No watch resumes from a mirror's history, so that only serves the watchers that lag.
const HISTORY_CHANGES: usize = 4_096;
const HISTORY_BYTES: usize = 4 << 20;

#[derive(Debug)]
pub(crate) struct Remote {
    pub(crate) config: RemoteConfig,
    pub(super) mirror: ArcSwapOption<Mirror>,
    pub(super) error: Mutex<Option<String>>,
    /// The ages of the other members' mirrors. Only known while this node's mirror is old or missing.
    pub(super) ages_elsewhere: Mutex<BTreeMap<NodeId, Duration>>,
    started_at: Instant,
}

/// The instances of one cluster. A restored or rolled-back cluster gets a new mirror, because its revision may be
/// lower.
#[derive(Debug)]
pub(crate) struct Mirror {
    pub(crate) name: DatacenterName,
    pub(crate) cluster_id: ClusterId,
    pub(crate) hub: Arc<Hub>,
    pub(crate) pins: Arc<Pins>,
    /// Cancelled once another mirror has replaced this one.
    pub(crate) retired: CancellationToken,
    pub(super) age: Mutex<MeasuredAge>,
    /// The age and the revision of the first state.
    first: (MeasuredAge, Revision),
    _pin_eviction: AbortOnDropHandle<()>,
}

/// An upper bound on an age, and a time that precedes its measurement.
#[derive(Clone, Copy, Debug)]
pub(super) struct MeasuredAge(ClockInstant, Duration);

impl MeasuredAge {
    pub(super) fn measure(age: impl FnOnce() -> Option<Duration>) -> Option<Self> {
        Some(Self(Clock::default().now(), age()?))
    }

    fn current(self) -> Duration {
        let Self(measured_at, age) = self;
        age + measured_at.elapsed()
    }
}

impl Remote {
    pub(super) fn new(config: RemoteConfig) -> Self {
        Self {
            config,
            mirror: ArcSwapOption::empty(),
            error: Mutex::default(),
            ages_elsewhere: Mutex::default(),
            started_at: Instant::now(),
        }
    }

    /// Returns `None` until the remote cluster has been read.
    pub(crate) fn mirror(&self) -> Option<Arc<Mirror>> {
        self.mirror.load_full()
    }

    /// Returns the mirror and its usability for a reader that accepts `max_age`.
    pub(crate) fn assess(&self, max_age: Option<Duration>) -> (Usability, Option<Arc<Mirror>>) {
        let mirror = self.mirror();
        let age = mirror.as_ref().map(|mirror| mirror.age());
        // A reader's limit says nothing about how long a first copy may take.
        let max_age = self.max_age(age.and(max_age));
        (Usability::of(age, max_age, self.started_at.elapsed()), mirror)
    }

    /// Returns true if another member's mirror is current for a reader that accepts `max_age`, and this node's isn't.
    pub(crate) fn is_better_elsewhere(&self, max_age: Option<Duration>) -> bool {
        let best_age = self.ages_elsewhere.lock().values().min().copied();
        let is_current = |age| Usability::of(Some(age), self.max_age(max_age), Duration::ZERO) == Usability::Current;
        best_age.is_some_and(is_current) && self.assess(max_age).0 != Usability::Current
    }

    pub(crate) fn max_age(&self, of_reader: Option<Duration>) -> Duration {
        of_reader.unwrap_or(Duration::MAX).min(self.config.max_age)
    }

    /// Returns the mirror's age, or else the time for which the node has been waiting for it.
    pub(crate) fn time_without_news(&self) -> Duration {
        self.mirror()
            .map_or_else(|| self.started_at.elapsed(), |mirror| mirror.age())
    }

    pub(crate) fn error(&self) -> Option<String> {
        self.error.lock().clone()
    }
}

impl Mirror {
    pub(super) fn new(name: DatacenterName, cluster_id: ClusterId, state: State, age: MeasuredAge) -> Self {
        let hub = Hub::new(HubLimits {
            history_changes: HISTORY_CHANGES,
            history_bytes: HISTORY_BYTES,
            // The node limits the watches of all its hubs together.
            watches: usize::MAX,
            ..HubLimits::default()
        });
        let first = (age, state.revision());
        hub.replace(state, LogIndex::default());
        let pins = Arc::new(Pins::default());
        Self {
            name,
            cluster_id,
            hub: Arc::clone(&hub),
            pins: Arc::clone(&pins),
            retired: CancellationToken::new(),
            age: Mutex::new(age),
            first,
            _pin_eviction: AbortOnDropHandle::new(tokio::spawn(async move {
                pins.evict_periodically(|| hub.view().state.clone()).await;
            })),
        }
    }

    /// Returns an upper bound on the age of any state that is read after this call.
    pub(crate) fn age(&self) -> Duration {
        self.age.lock().current()
    }

    /// Returns true if the history that this mirror follows doesn't include `position`, which a client received at
    /// least `age` ago: see [`Node::has_lost`](crate::node::Node::has_lost).
    pub(crate) fn has_lost(&self, position: Position, age: Duration) -> bool {
        let (first_age, first_revision) = self.first;
        position.cluster_id == self.cluster_id && age > first_age.current() && position.revision > first_revision
    }
}
