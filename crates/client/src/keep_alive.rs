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
use tonic::{Code, Streaming};

use crate::{clock::Moment, error::Error, handle::Client, nodes::Node};

/// The longest time that a node takes to respond to a renewal, possibly with `UNCONFIRMED`. Capped at TTL / 4.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(2);
/// The allowance for network delay. Capped at TTL / 10.
const NETWORK_DELAY: Duration = Duration::from_millis(250);
/// The longest pause after all nodes have failed to renew the lease. It is shorter for short TTLs.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The maximum number of renewals in flight on one stream: one, and one that replaces it.
const IN_FLIGHT: usize = 2;
/// The maximum number of unread events. Further ones are dropped, because renewals must not wait for the application.
const EVENTS_MAX: usize = 64;
/// A lease counts as lost `MARGIN` plus 1 % of the TTL before it can expire. The 1 % covers clock drift, and `MARGIN`
/// covers the delay in notifying the application.
const MARGIN: Duration = Duration::from_millis(100);

/// Returns the time from which a lease counts as lost if the renewal sent at `sent_at` is the last acknowledged one.
pub(crate) fn held_until(sent_at: Moment, ttl: Duration) -> Moment {
    sent_at.after(ttl.saturating_sub(ttl / 100 + MARGIN))
}

/// The reason why renewals stopped.
#[derive(Debug)]
pub(crate) enum RenewalEnd {
    /// The lease no longer exists.
    Gone,
    /// The lease has fewer instances than its owner registered.
    InstancesMissing,
    /// No renewal was acknowledged in time, so the lease may have expired.
    Overdue,
    /// A node rejected the renewal, and a retry can't succeed.
    Refused(Error),
}

/// An event while a lease is being renewed.
pub(crate) enum RenewalEvent<'a> {
    /// A renewal was acknowledged, and the lease is held until the given time.
    Renewed(&'a v1::RenewResponse, Moment),
    /// A node failed to renew the lease, and the next one is tried.
    NodeFailed(&'a Error),
}

/// Renews one lease. [`LeaseRenewer::run`] is cancel-safe and can be called again.
#[derive(Debug)]
pub(crate) struct LeaseRenewer {
    client: Client,
    lease_id: i64,
    ttl: Duration,
    renew_after: Duration,
    /// The number of instances that the owner registered with the lease, or 0 if the number doesn't matter.
    expected: i32,
    sent_at: Moment,
    seq: i64,
}

struct Stream {
    requests: mpsc::Sender<v1::RenewRequest>,
    responses: Streaming<v1::RenewResponse>,
}

enum SessionEnd {
    Done(RenewalEnd),
    NodeFailed(Error),
}

impl LeaseRenewer {
    /// Prepares to renew a lease that was granted or renewed by a request sent at `sent_at`.
    pub(crate) fn new(client: Client, lease_id: i64, ttl: Duration, sent_at: Moment) -> Self {
        Self {
            client,
            lease_id,
            ttl,
            renew_after: ttl / 3,
            expected: 0,
            sent_at,
            seq: 0,
        }
    }

    pub(crate) fn expecting(mut self, instances: i32) -> Self {
        self.expected = instances;
        self
    }

    /// Makes the first renewal due immediately.
    pub(crate) fn at_once(mut self) -> Self {
        self.renew_after = Duration::ZERO;
        self
    }

    /// Returns the time until which the lease is certainly held.
    pub(crate) fn held_until(&self) -> Moment {
        held_until(self.sent_at, self.ttl)
    }

    /// Renews the lease until one of the conditions in `RenewalEnd` occurs.
    pub(crate) async fn run(&mut self, mut observe: impl FnMut(RenewalEvent<'_>)) -> RenewalEnd {
        let longest_pause = PAUSE_MAX.min(self.ttl / 10);
        let mut rounds = self.client.pauses(longest_pause);
        let mut failed = 0_usize;
        let mut due = self.sent_at.after(self.renew_after);
        loop {
            tokio::time::sleep(due.remaining().min(self.held_until().remaining())).await;
            let node = self.client.nodes().current();
            let before = self.sent_at;
            let error = match self.session(node, &mut observe).await {
                SessionEnd::Done(end) => return end,
                SessionEnd::NodeFailed(error) => error,
            };
            observe(RenewalEvent::NodeFailed(&error));
            if self.sent_at > before {
                failed = 0;
                rounds = self.client.pauses(longest_pause);
            }
            if self.held_until().has_passed() {
                return RenewalEnd::Overdue;
            }
            self.client.nodes().move_on_from(node);
            failed += 1;
            due = self.client.now();
            if failed.is_multiple_of(self.client.nodes().count()) {
                due = due.after(rounds.next().unwrap_or(longest_pause));
            }
        }
    }

    /// Renews the lease at one node for as long as that works. The first renewal is sent immediately.
    async fn session(&mut self, node: Node, observe: &mut impl FnMut(RenewalEvent<'_>)) -> SessionEnd {
        let mut stream: Option<Stream> = None;
        loop {
            if self.held_until().has_passed() {
                return SessionEnd::Done(RenewalEnd::Overdue);
            }
            let sent_at = self.client.now();
            self.seq += 1;
            let limit = self.response_timeout().min(self.held_until().remaining());
            let renewal = v1::RenewRequest {
                seq: self.seq,
                lease_ids: vec![self.lease_id],
            };
            let endpoint = self.client.endpoint(node).to_string();
            let answer = tokio::time::timeout(limit, self.exchange(&mut stream, node, renewal)).await;
            let response = match answer {
                Ok(Ok(response)) => response,
                Ok(Err(error)) => return end_of_session(error),
                Err(_) => {
                    return SessionEnd::NodeFailed(Error::Timeout {
                        endpoint,
                        waited: limit,
                        outcome: None,
                    });
                }
            };
            if let Some(end) = self.check_response(&response, sent_at, endpoint) {
                return end;
            }
            observe(RenewalEvent::Renewed(&response, self.held_until()));
            let due = sent_at.after(self.renew_after);
            if let Some(error) = self.wait_until_due(&mut stream, node, due).await {
                return end_of_session(error);
            }
        }
    }

    /// Sends a renewal and waits for its response. Opens a stream if there is none yet.
    async fn exchange(
        &self,
        stream: &mut Option<Stream>,
        node: Node,
        renewal: v1::RenewRequest,
    ) -> Result<v1::RenewResponse, Error> {
        let seq = renewal.seq;
        let endpoint = || self.client.endpoint(node).to_string();
        let stream = match stream {
            Some(stream) => {
                let sent = stream.requests.send(renewal).await;
                sent.map_err(|_| Error::ended(endpoint()))?;
                stream
            }
            None => stream.insert(self.open(node, renewal).await?),
        };
        loop {
            match stream.responses.message().await {
                // This is a late response to an earlier renewal.
                Ok(Some(response)) if response.seq != seq => {}
                Ok(Some(response)) => return Ok(response),
                Ok(None) => return Err(Error::ended(endpoint())),
                Err(status) => return Err(Error::from_status(&status, endpoint(), Duration::ZERO)),
            }
        }
    }

    async fn open(&self, node: Node, first: v1::RenewRequest) -> Result<Stream, Error> {
        let endpoint = || self.client.endpoint(node).to_string();
        let (requests, outgoing) = mpsc::channel(IN_FLIGHT);
        // Send the first renewal with the call, because a node may wait for it before it responds.
        requests.try_send(first).map_err(|_| Error::ended(endpoint()))?;
        let channel = self.client.nodes().channel(node)?;
        let responses = LeasesClient::new(channel)
            .keep_alive(ReceiverStream::new(outgoing))
            .await
            .map_err(|status| Error::from_status(&status, endpoint(), Duration::ZERO))?
            .into_inner();
        Ok(Stream { requests, responses })
    }

    /// Waits until the next renewal is due. Returns an error if the stream fails before that.
    async fn wait_until_due(&self, stream: &mut Option<Stream>, node: Node, due: Moment) -> Option<Error> {
        let stream = stream.as_mut()?;
        let endpoint = || self.client.endpoint(node).to_string();
        let pause = due.remaining().min(self.held_until().remaining());
        let idle = async {
            loop {
                match stream.responses.message().await {
                    Ok(Some(_)) => {}
                    Ok(None) => return Error::ended(endpoint()),
                    Err(status) => return Error::from_status(&status, endpoint(), Duration::ZERO),
                }
            }
        };
        tokio::time::timeout(pause, idle).await.ok()
    }

    /// Evaluates a response. Returns `None` if the lease was renewed and renewals continue on this stream.
    fn check_response(
        &mut self,
        response: &v1::RenewResponse,
        sent_at: Moment,
        endpoint: String,
    ) -> Option<SessionEnd> {
        let Some(result) = response.results.iter().find(|result| result.lease_id == self.lease_id) else {
            return Some(SessionEnd::NodeFailed(Error::Incomplete {
                endpoint,
                missing: "the result for the lease",
            }));
        };
        match result.outcome() {
            Outcome::Renewed => {
                self.sent_at = sent_at;
                if let Some(ttl) = result.ttl.and_then(duration_from_proto)
                    && !ttl.is_zero()
                {
                    self.ttl = ttl;
                }
                self.renew_after = response
                    .renew_after
                    .and_then(duration_from_proto)
                    .filter(|after| !after.is_zero() && *after < self.ttl)
                    .unwrap_or(self.ttl / 3);
                (result.instances < self.expected).then_some(SessionEnd::Done(RenewalEnd::InstancesMissing))
            }
            Outcome::NotFound => Some(SessionEnd::Done(RenewalEnd::Gone)),
            Outcome::Unconfirmed | Outcome::Unspecified => Some(SessionEnd::NodeFailed(Error::Api {
                endpoint,
                detail: Box::new(ApiError::new(
                    Reason::NoQuorum,
                    "the renewal could not be confirmed in time",
                )),
            })),
        }
    }

    fn response_timeout(&self) -> Duration {
        let confirmed = CONFIRMATION_TIMEOUT.min(self.ttl / 4);
        confirmed + (confirmed / 2).max(NETWORK_DELAY.min(self.ttl / 10))
    }
}

/// Decides whether another node may succeed after an error. Proxies can reset a stream with any status code, so only an
/// error with a Roster reason, or one about authorization or a missing method, is final.
fn end_of_session(error: Error) -> SessionEnd {
    let of_the_stream = error.detail().is_none()
        && !matches!(
            error.code(),
            Code::Unimplemented | Code::Unauthenticated | Code::PermissionDenied
        );
    if of_the_stream || error.may_succeed_elsewhere() {
        SessionEnd::NodeFailed(error)
    } else {
        SessionEnd::Done(RenewalEnd::Refused(error))
    }
}

/// An event of a lease that is kept alive.
#[derive(Clone, Debug)]
pub enum KeepAliveEvent {
    /// A renewal was acknowledged.
    Renewed {
        /// The response.
        response: v1::RenewResponse,
        /// The time until which the lease is guaranteed not to expire, even without further renewals.
        held_until: Moment,
    },
    /// A node failed to renew the lease, and the next one is tried.
    NodeFailed(Error),
    /// No renewal was acknowledged in time, so the lease may have expired. Renewals continue, because leases don't
    /// expire while there is no quorum.
    Overdue,
    /// The lease no longer exists. This is the last event.
    Gone,
    /// The lease can't be renewed, and a retry can't succeed. This is the last event.
    Refused(Error),
}

/// Keeps a lease alive in the background. Dropping this value stops the renewals.
#[derive(Debug)]
pub struct KeepAlive {
    events: mpsc::Receiver<KeepAliveEvent>,
    _task: AbortOnDropHandle<()>,
}

impl KeepAlive {
    /// Starts renewing the lease immediately. `ttl` applies until the first response reports the actual TTL.
    #[must_use]
    pub fn start(client: Client, lease_id: i64, ttl: Duration) -> Self {
        let (sender, events) = mpsc::channel(EVENTS_MAX);
        let now = client.now();
        let renewals = LeaseRenewer::new(client, lease_id, ttl, now);
        let task = AbortOnDropHandle::new(tokio::spawn(keep_alive(renewals, sender)));
        Self { events, _task: task }
    }

    /// Waits for the next event, and returns `None` after the last one. Events that the application doesn't read in
    /// time are dropped, while renewals continue.
    pub async fn next(&mut self) -> Option<KeepAliveEvent> {
        self.events.recv().await
    }
}

async fn keep_alive(mut renewals: LeaseRenewer, events: mpsc::Sender<KeepAliveEvent>) {
    let emit = |event| {
        if events.try_send(event).is_err() {
            tracing::debug!("dropping a keep-alive event: the application doesn't read them");
        }
    };
    renewals.renew_after = Duration::ZERO;
    loop {
        let end = renewals
            .run(|observation| match observation {
                RenewalEvent::Renewed(response, held_until) => emit(KeepAliveEvent::Renewed {
                    response: response.clone(),
                    held_until,
                }),
                RenewalEvent::NodeFailed(error) => emit(KeepAliveEvent::NodeFailed(error.clone())),
            })
            .await;
        let last = match end {
            RenewalEnd::Overdue => {
                emit(KeepAliveEvent::Overdue);
                // Restart the time limit and keep trying, because the lease may still exist.
                renewals.sent_at = renewals.client.now();
                renewals.renew_after = Duration::ZERO;
                continue;
            }
            RenewalEnd::Gone | RenewalEnd::InstancesMissing => KeepAliveEvent::Gone,
            RenewalEnd::Refused(error) => KeepAliveEvent::Refused(error),
        };
        // Don't drop the last event: wait until there is room for it.
        if events.send(last).await.is_err() {
            tracing::debug!("dropping the last keep-alive event: its receiver is gone");
        }
        return;
    }
}
