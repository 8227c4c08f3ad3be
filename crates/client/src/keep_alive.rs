//! Keeps a lease alive by sending renewals over a stream to one node. Fails over to another node if that node fails,
//! stops responding or can't confirm a renewal.
//!
//! An acknowledged renewal guarantees the lease for one TTL, counted from the time the renewal was *sent*. If no
//! further renewal is acknowledged within that time, for example because the process was paused or the network was
//! down, the client treats the lease as lost, even though the lease may still exist in the cluster.

use std::{sync::Arc, time::Duration};

use roster_api::{
    error::{ApiError, Reason},
    is_same_lineage,
    time::duration_from_proto,
    v1::{self, renew_result::Outcome},
};
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

use crate::{
    Client, ClockInstant, Error, ErrorKind,
    nodes::Node,
    patience::{Event, Patience},
    renewal_stream::{RenewalStream, Urgency},
    retry::ATTEMPT_TIMEOUT_MIN,
};

/// The maximum backoff after a lease renewal has failed on every node. The backoff is also capped at a tenth of the
/// TTL.
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// The maximum number of unread events. Further events are dropped, because renewals must not wait for the application.
const EVENT_QUEUE_CAPACITY: usize = 64;
/// The client reports a lease as lost this long before its earliest possible expiry, so that the application is
/// notified in time. An additional 1% of the TTL is reserved for clock drift.
const EXPIRY_SAFETY_MARGIN: Duration = Duration::from_millis(100);

/// Returns the time at which a lease is considered lost, given the send time of its last acknowledged renewal.
pub(crate) fn valid_until(sent_at: ClockInstant, ttl: Duration) -> ClockInstant {
    sent_at.after(ttl.saturating_sub(ttl / 100 + EXPIRY_SAFETY_MARGIN))
}

/// The reason why renewals stopped.
#[derive(Debug)]
pub(crate) enum StopReason {
    /// The lease no longer exists, or has fewer instances than its owner registered.
    Gone,
    /// No renewal was acknowledged in time, so the lease may have expired.
    Overdue,
    /// A node rejected the renewal permanently.
    Rejected(Error),
}

/// Renews one lease.
#[derive(Debug)]
pub(crate) struct LeaseRenewer {
    pub(crate) client: Client,
    pub(crate) lease_id: i64,
    /// The cluster that granted the lease, if it is known. An unrelated cluster at the same address may use the same id
    /// for a different lease.
    pub(crate) cluster_id: Option<String>,
    pub(crate) ttl: Duration,
    /// The send time of the last acknowledged grant or renewal.
    pub(crate) sent_at: ClockInstant,
    /// The time from `sent_at` until the next renewal.
    pub(crate) renew_after: Duration,
    /// The lease is treated as gone if it has fewer instances than this.
    pub(crate) min_instances: i32,
    /// True once a node has rejected a shared stream. It does so if the token may not renew one of the leases, and only
    /// a stream for each lease shows which one.
    pub(crate) needs_own_stream: bool,
    pub(crate) urgency: Urgency,
}

/// Limits a backoff delay, so that one more attempt fits into the lease's `remaining` time. If it is too late for that,
/// the delay ends with the lease.
fn limit_delay(delay: Duration, remaining: Duration) -> Duration {
    delay.min(remaining.checked_sub(ATTEMPT_TIMEOUT_MIN).unwrap_or(remaining))
}

impl LeaseRenewer {
    /// Keeps renewing the lease. Stops if the lease no longer exists, if no renewal is acknowledged in time, or if a
    /// node permanently rejects a renewal. Emits only `Renewed` and `NodeFailed` events.
    pub(crate) async fn run(&mut self, mut emit: impl FnMut(KeepAliveEvent)) -> StopReason {
        let client = self.client.clone();
        if let Some(cluster_id) = &self.cluster_id {
            client.nodes.known_cluster.assume(cluster_id);
        }
        let max_delay = BACKOFF_MAX.min(self.ttl / 10);
        let mut backoff = client.backoff(max_delay);
        let mut delay = self.time_until_next_renewal();
        loop {
            tokio::time::sleep(delay).await;
            let node = client.nodes.current();
            let previous_sent_at = self.sent_at;
            match self.renew_on_node(&node, &mut emit).await {
                Ok(reason) => return reason,
                Err(error) if is_fatal_renewal_error(&error) => return StopReason::Rejected(error),
                Err(error) => emit(KeepAliveEvent::NodeFailed(error)),
            }
            if self.sent_at > previous_sent_at {
                backoff = client.backoff(max_delay);
            }
            if self.valid_until().has_passed() {
                return StopReason::Overdue;
            }
            client.nodes.fail_over(&node.endpoint);
            delay = limit_delay(backoff.on_failure().unwrap_or_default(), self.valid_until().remaining());
        }
    }

    /// Keeps renewing the lease through `node` until that node fails. The first renewal is sent immediately.
    async fn renew_on_node(
        &mut self,
        node: &Arc<Node>,
        emit: &mut impl FnMut(KeepAliveEvent),
    ) -> Result<StopReason, Error> {
        if self.valid_until().has_passed() {
            return Ok(StopReason::Overdue);
        }
        let started_at = self.client.now();
        let channel = node.channel(&self.client.options, self.response_timeout()).await;
        let channel = channel.inspect_err(|error| self.record_failure(error, started_at))?;
        if !self.needs_own_stream {
            let stream = node.shared_renewal_stream(channel.clone(), &self.client.options, self.urgency);
            match self.renew_on_stream(node, &stream, emit).await {
                Err(error) if stream.is_shared() && is_fatal_renewal_error(&error) => self.needs_own_stream = true,
                result => return result,
            }
        }
        let stream = node.new_renewal_stream(channel, &self.client.options, self.urgency);
        self.renew_on_stream(node, &stream, emit).await
    }

    async fn renew_on_stream(
        &mut self,
        node: &Arc<Node>,
        stream: &RenewalStream,
        emit: &mut impl FnMut(KeepAliveEvent),
    ) -> Result<StopReason, Error> {
        while !self.valid_until().has_passed() {
            let sent_at = self.client.now();
            let renewal = stream.renew(self.lease_id, self.ttl);
            let result = node.await_response(self.response_timeout(), renewal).await;
            let response = result.inspect_err(|error| {
                stream.retire();
                self.record_failure(error, sent_at);
            })?;
            let exists = self.on_response(&response, sent_at).map_err(|kind| node.error(kind));
            if !exists.inspect_err(|error| self.record_failure(error, sent_at))? {
                return Ok(StopReason::Gone);
            }
            self.client.nodes.record(Event::of_response(self.is_late(sent_at)));
            self.client.nodes.record_work();
            self.client.discover_members(node);
            let valid_until = self.valid_until();
            emit(KeepAliveEvent::Renewed { response, valid_until });
            // Watch the stream between renewals, so that a broken stream triggers failover immediately.
            if let Ok(status) = tokio::time::timeout(self.time_until_next_renewal(), stream.failed()).await {
                return Err(node.error(ErrorKind::from_status(&status, Duration::ZERO)));
            }
        }
        Ok(StopReason::Overdue)
    }

    /// Records the response to a renewal. Returns true if the lease and its instances still exist.
    fn on_response(&mut self, response: &v1::RenewResponse, sent_at: ClockInstant) -> Result<bool, ErrorKind> {
        if let Some(header) = &response.header {
            self.client.nodes.observe_cluster(&header.cluster_id);
        }
        if let Some(header) = &response.header
            && !is_same_lineage(
                self.cluster_id.get_or_insert_with(|| header.cluster_id.clone()),
                &header.cluster_id,
            )
        {
            return Ok(false);
        }
        let result = response.results.iter().find(|result| result.lease_id == self.lease_id);
        let result = result.ok_or(ErrorKind::Incomplete("the renewal result"))?;
        match result.outcome() {
            Outcome::Renewed => {
                self.sent_at = sent_at;
                let ttl = result.ttl.and_then(duration_from_proto);
                self.ttl = ttl.filter(|ttl| !ttl.is_zero()).unwrap_or(self.ttl);
                self.renew_after = response
                    .renew_after
                    .and_then(duration_from_proto)
                    .filter(|delay| !delay.is_zero() && *delay < self.ttl)
                    .unwrap_or(self.ttl / 3);
                Ok(result.instances >= self.min_instances)
            }
            Outcome::NotFound => Ok(false),
            Outcome::Unconfirmed | Outcome::Unspecified => {
                let detail = ApiError::new(Reason::NoQuorum, "the renewal could not be confirmed in time");
                Err(ErrorKind::Api(Box::new(detail)))
            }
        }
    }

    fn valid_until(&self) -> ClockInstant {
        valid_until(self.sent_at, self.ttl)
    }

    fn time_until_next_renewal(&self) -> Duration {
        self.sent_at.after(self.renew_after).min(self.valid_until()).remaining()
    }

    fn response_timeout(&self) -> Duration {
        let timeout = self.client.nodes.patience().renewal_timeout(self.ttl);
        timeout.min(self.valid_until().remaining())
    }

    fn is_late(&self, sent_at: ClockInstant) -> bool {
        sent_at.elapsed() > Patience::renewal_late_after(self.ttl)
    }

    fn record_failure(&self, error: &Error, sent_at: ClockInstant) {
        self.client.nodes.record_failure(error, self.is_late(sent_at));
    }
}

/// Returns true if the error should stop renewals instead of causing a failover. Unlike [`Error::is_permanent`], this
/// treats most errors without a Roster reason as transient, because a proxy can reset a stream with any status code.
fn is_fatal_renewal_error(error: &Error) -> bool {
    !error.may_get_new_token() && (error.is_method_denied() || (error.reason().is_some() && !error.is_retryable()))
}

/// An event reported by [`KeepAlive`].
#[derive(Clone, Debug)]
pub enum KeepAliveEvent {
    /// A renewal was acknowledged.
    Renewed {
        /// The response to the renewal.
        response: v1::RenewResponse,
        /// The lease is guaranteed to be valid until this time, even without further renewals.
        valid_until: ClockInstant,
    },
    /// A node failed to renew the lease. The client fails over to the next node.
    NodeFailed(Error),
    /// No renewal was acknowledged in time, so the lease may have expired. The client keeps renewing, because the lease
    /// may also still exist: leases don't expire while the cluster has no quorum.
    Overdue,
    /// The lease no longer exists. This is the last event.
    Gone,
    /// The lease can't be renewed, and a retry can't succeed. This is the last event.
    Rejected(Error),
}

/// Keeps a lease alive in the background. Dropping this value stops the renewals.
#[derive(Debug)]
pub struct KeepAlive {
    events: mpsc::Receiver<KeepAliveEvent>,
    _task: AbortOnDropHandle<()>,
}

impl KeepAlive {
    /// Starts renewing the lease immediately. Uses `ttl` as the lease's TTL until the first response reports the actual
    /// value.
    #[must_use]
    pub fn start(client: Client, lease_id: i64, ttl: Duration) -> Self {
        let (tx, events) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        let renewer = LeaseRenewer {
            sent_at: client.now(),
            client,
            lease_id,
            ttl,
            renew_after: Duration::ZERO,
            min_instances: 0,
            needs_own_stream: false,
            urgency: Urgency::Prompt,
            cluster_id: None,
        };
        let task = AbortOnDropHandle::new(tokio::spawn(keep_alive(renewer, tx)));
        Self { events, _task: task }
    }

    /// Waits for the next event, and returns `None` after the last one. If the application falls behind, events are
    /// dropped but renewals continue.
    pub async fn next(&mut self) -> Option<KeepAliveEvent> {
        self.events.recv().await
    }
}

async fn keep_alive(mut renewer: LeaseRenewer, events: mpsc::Sender<KeepAliveEvent>) {
    let emit = |event| {
        if events.try_send(event).is_err() {
            tracing::debug!("dropping keep-alive event: queue is full");
        }
    };
    let last_event = loop {
        match renewer.run(emit).await {
            StopReason::Gone => break KeepAliveEvent::Gone,
            StopReason::Rejected(error) => break KeepAliveEvent::Rejected(error),
            StopReason::Overdue => emit(KeepAliveEvent::Overdue),
        }
        // Keep trying for another TTL, because the lease may still exist.
        renewer.sent_at = renewer.client.now();
        renewer.renew_after = Duration::ZERO;
    };
    // Wait for queue capacity, because the last event must not be dropped.
    if events.send(last_event).await.is_err() {
        tracing::debug!("dropping keep-alive event: receiver is closed");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_leaves_time_for_a_last_attempt() {
        let ms = Duration::from_millis;
        for (remaining, expected) in [(5_000, 800), (500, 400), (99, 99)] {
            assert_eq!(limit_delay(ms(800), ms(remaining)), ms(expected));
        }
    }
}
