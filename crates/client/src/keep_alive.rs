//! Keeps a lease alive over a stream to one node, and switches to another node if the first one fails, stops responding
//! or can't confirm a renewal.
//!
//! A lease is *held* (can't expire) for one TTL from the time an acknowledged renewal was *sent*. If no renewal is
//! acknowledged for that long, for example because the process was paused or its network was down, the client treats
//! the lease as lost, even though the cluster may still have it.

use std::time::Duration;

use roster_api::{
    error::{ApiError, Reason},
    time::duration_from_proto,
    v1::{self, leases_client::LeasesClient, renew_result::Outcome},
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Status, Streaming, transport::Channel};

use crate::{
    Client, Error, ErrorKind, Moment,
    nodes::{Node, next_message, stream_closed},
};

/// A node responds to a renewal within this time or TTL / 4, whichever is less, if necessary with `UNCONFIRMED`.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(2);
/// The allowance for network delay. Capped at TTL / 10.
const NETWORK_DELAY: Duration = Duration::from_millis(250);
/// The maximum backoff after all nodes have failed to renew the lease. It is shorter for short TTLs.
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// The capacity of a stream's request queue.
const REQUEST_QUEUE_MAX: usize = 2;
/// The maximum number of unread events. Further events are dropped, because renewals must not wait for the application.
const EVENTS_MAX: usize = 64;
/// The client treats a lease as lost before its TTL has elapsed: 1 % of the TTL earlier to allow for clock drift, and
/// this much earlier again to leave time to notify the application.
const EXPIRY_SAFETY_MARGIN: Duration = Duration::from_millis(100);

/// Returns the time at which a lease is considered lost, given the send time of its last acknowledged renewal.
pub(crate) fn held_until(sent_at: Moment, ttl: Duration) -> Moment {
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
    pub(crate) ttl: Duration,
    /// The send time of the last acknowledged grant or renewal.
    pub(crate) sent_at: Moment,
    /// The time from `sent_at` until the next renewal.
    pub(crate) renew_after: Duration,
    /// The lease is treated as gone if it has fewer instances than this.
    pub(crate) min_instances: i32,
}

/// A keep-alive stream to one node.
struct Stream {
    requests: mpsc::Sender<v1::RenewRequest>,
    responses: Streaming<v1::RenewResponse>,
}

impl Stream {
    /// Opens a stream, sends the first renewal and waits for its response.
    async fn open(channel: Channel, request: v1::RenewRequest) -> Result<(Self, v1::RenewResponse), Status> {
        let seq = request.seq;
        let (requests, rx) = mpsc::channel(REQUEST_QUEUE_MAX);
        // Queue the renewal first, because a node may wait for it before sending the response headers.
        requests.try_send(request).map_err(|_| stream_closed())?;
        let response = LeasesClient::new(channel).keep_alive(ReceiverStream::new(rx)).await?;
        let responses = response.into_inner();
        let mut stream = Self { requests, responses };
        let response = stream.receive(seq).await?;
        Ok((stream, response))
    }

    async fn renew(&mut self, request: v1::RenewRequest) -> Result<v1::RenewResponse, Status> {
        let seq = request.seq;
        self.requests.send(request).await.map_err(|_| stream_closed())?;
        self.receive(seq).await
    }

    /// Waits for the response with this `seq`, and skips all others.
    async fn receive(&mut self, seq: i64) -> Result<v1::RenewResponse, Status> {
        loop {
            let response = next_message(&mut self.responses).await?;
            if response.seq == seq {
                return Ok(response);
            }
        }
    }
}

impl LeaseRenewer {
    /// Renews the lease until it is gone, overdue or rejected. Emits only `Renewed` and `NodeFailed` events.
    pub(crate) async fn run(&mut self, mut emit: impl FnMut(KeepAliveEvent)) -> StopReason {
        let client = self.client.clone();
        let max_delay = BACKOFF_MAX.min(self.ttl / 10);
        let mut backoff = client.backoff(max_delay);
        let mut delay = self.time_until_due();
        loop {
            tokio::time::sleep(delay).await;
            let node = client.nodes.current();
            let previous_sent_at = self.sent_at;
            match self.renew_on(node, &mut emit).await {
                Ok(reason) => return reason,
                Err(error) if stops_renewals(&error) => return StopReason::Rejected(error),
                Err(error) => emit(KeepAliveEvent::NodeFailed(error)),
            }
            if self.sent_at > previous_sent_at {
                backoff = client.backoff(max_delay);
            }
            if self.held_until().has_passed() {
                return StopReason::Overdue;
            }
            client.nodes.fail_over(node);
            delay = backoff.on_failure().unwrap_or_default();
            delay = delay.min(self.held_until().remaining());
        }
    }

    /// Renews the lease on one node until that node fails. The first renewal is sent immediately.
    async fn renew_on(&mut self, node: &Node, emit: &mut impl FnMut(KeepAliveEvent)) -> Result<StopReason, Error> {
        let mut open_stream: Option<Stream> = None;
        let mut request = v1::RenewRequest {
            seq: 1,
            lease_ids: vec![self.lease_id],
        };
        while !self.held_until().has_passed() {
            let sent_at = self.client.now();
            let timeout = self.response_timeout().min(self.held_until().remaining());
            let (mut stream, response) = if let Some(mut stream) = open_stream {
                let response = node.await_response(timeout, stream.renew(request.clone())).await?;
                (stream, response)
            } else {
                let call = Stream::open(node.channel(&self.client.options)?, request.clone());
                node.await_response(timeout, call).await?
            };
            if !self.on_response(&response, sent_at).map_err(|kind| node.error(kind))? {
                return Ok(StopReason::Gone);
            }
            let held_until = self.held_until();
            emit(KeepAliveEvent::Renewed { response, held_until });
            request.seq += 1;
            // Poll the stream between renewals, so that a broken stream triggers failover immediately.
            if let Ok(Err(status)) = tokio::time::timeout(self.time_until_due(), stream.receive(request.seq)).await {
                return Err(node.error(ErrorKind::from_status(&status, Duration::ZERO)));
            }
            open_stream = Some(stream);
        }
        Ok(StopReason::Overdue)
    }

    /// Records the response to a renewal. Returns true if the lease and its instances still exist.
    fn on_response(&mut self, response: &v1::RenewResponse, sent_at: Moment) -> Result<bool, ErrorKind> {
        let result = response.results.iter().find(|result| result.lease_id == self.lease_id);
        let result = result.ok_or(ErrorKind::Incomplete("the result for the lease"))?;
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

    fn held_until(&self) -> Moment {
        held_until(self.sent_at, self.ttl)
    }

    fn time_until_due(&self) -> Duration {
        self.sent_at.after(self.renew_after).min(self.held_until()).remaining()
    }

    fn response_timeout(&self) -> Duration {
        let server_timeout = CONFIRMATION_TIMEOUT.min(self.ttl / 4);
        server_timeout + (server_timeout / 2).max(NETWORK_DELAY.min(self.ttl / 10))
    }
}

/// Returns true if renewing on another node is pointless. Unlike [`Error::is_permanent`], this ignores most status
/// codes that lack a Roster reason, because a proxy can reset a stream with any code.
fn stops_renewals(error: &Error) -> bool {
    error.is_method_denied() || (error.reason().is_some() && !error.is_retryable())
}

/// An event reported by [`KeepAlive`].
#[derive(Clone, Debug)]
pub enum KeepAliveEvent {
    /// A renewal was acknowledged.
    Renewed {
        /// The response to the renewal.
        response: v1::RenewResponse,
        /// The deadline before which the lease is guaranteed not to expire, even without further renewals.
        held_until: Moment,
    },
    /// A node failed to renew the lease. The client fails over to the next node.
    NodeFailed(Error),
    /// No renewal was acknowledged in time, so the lease may have expired. Renewals continue, because leases don't
    /// expire while there is no quorum.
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
    /// Starts renewing the lease immediately. `ttl` is assumed until the first response reports the actual TTL.
    #[must_use]
    pub fn start(client: Client, lease_id: i64, ttl: Duration) -> Self {
        let (tx, events) = mpsc::channel(EVENTS_MAX);
        let renewer = LeaseRenewer {
            sent_at: client.now(),
            client,
            lease_id,
            ttl,
            renew_after: Duration::ZERO,
            min_instances: 0,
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
