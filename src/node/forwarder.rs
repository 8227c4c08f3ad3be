//! Sends calls to the current leader.
//!
//! If this node is the leader, a call goes to the local proposer. Otherwise, it is forwarded to the leader over the
//! forward stream. A call is retried only if it definitely wasn't applied, and only for a limited time.
//!
//! A forwarded write may still be on its way to the leader after its connection has broken. Without a request id, it
//! could undo the caller's next write, so its failure is reported only once the leader can no longer accept it.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout, timeout_at};

use super::{Node, NodeError, error::Failure, proposer::RenewalResults};
use crate::{
    model::{LeaseId, LogIndex, NodeId, Revision, Term},
    peer::{Forwarded, PeerError},
    raft::Leadership,
    registry::{CommandReply, Outcome},
    wire::{
        deltas,
        internal::{
            ForwardCommand, ForwardRenewals, ReadIndexRequest, forward_request::Request, forward_response::Response,
        },
        reply,
        request::Write,
    },
};

/// The timeout for finding a leader with a quorum. It is long enough to ride out an election, but short enough to leave
/// most callers time to try another node.
pub(super) const QUORUM_WAIT_TIMEOUT: Duration = Duration::from_millis(2_500);
/// The maximum duration of a call that needs a quorum, regardless of its deadline.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before a retry. A leadership change cuts it short.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// A leader is considered to have lost its quorum after this long without a quorum acknowledgement.
const QUORUM_LOSS_TIMEOUT: Duration = Duration::from_secs(1);
/// Extra time to wait for the leader's response after a forwarded call's proposal deadline.
const FORWARD_GRACE: Duration = Duration::from_millis(500);

/// The current leader, as far as this node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Leader {
    Local,
    Remote(NodeId, Term),
    Unknown,
}

impl Node {
    /// Proposes a write, and returns the registry's revision and the outcome once the write is applied. On failure,
    /// the [`NodeError`] variant says whether the write may have taken effect.
    pub async fn write(&self, write: Write, deadline: Instant) -> Result<(Revision, Outcome), NodeError> {
        if self.0.stop.is_cancelled() {
            return Err(NodeError::ShuttingDown);
        }
        let start = Instant::now();
        let deadline = deadline.min(start + CALL_TIMEOUT);
        let retry_deadline = deadline.min(start + QUORUM_WAIT_TIMEOUT);
        let propose_by = self.to_clock_time(retry_deadline);
        let (encoded, has_id) = (write.encoded.clone(), write.request.id.is_some());
        let mut write = Some(write);
        loop {
            let leader = self.locate_leader();
            let attempt = timeout_at(deadline, self.write_once(leader, &mut write, &encoded, propose_by)).await;
            match attempt.map_err(|_| self.no_response_error())? {
                Ok((_, CommandReply { revision, result })) => {
                    let outcome = result.map_err(|rejection| NodeError::Rejected { rejection, revision })?;
                    return Ok((revision, outcome));
                }
                Err(Failure::NotLeader | Failure::NoQuorum) if Instant::now() < retry_deadline => {}
                Err(failure) => {
                    if failure == Failure::Unknown
                        && !has_id
                        && let Leader::Remote(_, term) = leader
                    {
                        // The attempt can't be proposed after its deadline, nor follow an entry of a later term.
                        let _ = timeout_at(retry_deadline, self.raft().wait_for_later_term(term)).await;
                    }
                    return Err(self.to_node_error(failure));
                }
            }
            self.wait_for_change(retry_deadline).await;
        }
    }

    /// Makes one attempt. The first local attempt consumes `write`; later ones decode `encoded`.
    async fn write_once(
        &self,
        leader: Leader,
        write: &mut Option<Write>,
        encoded: &Bytes,
        propose_by: Duration,
    ) -> Result<(LogIndex, CommandReply), Failure> {
        match leader {
            Leader::Local => {
                let decode = || Write::decode(encoded.clone()).expect("a valid write can be decoded");
                let write = write.take().unwrap_or_else(decode);
                self.0.proposer.write(write, None, propose_by).await
            }
            Leader::Remote(leader, term) => {
                let request = |propose_by_ns| {
                    Request::Command(ForwardCommand {
                        command: encoded.clone(),
                        propose_by_ns,
                    })
                };
                match self.forward_with_deadline(leader, term, propose_by, request).await? {
                    Response::Command(response) => reply::reply_from_proto(response).map_err(|_| Failure::Unknown),
                    _ => Err(Failure::Unknown),
                }
            }
            Leader::Unknown => Err(Failure::NotLeader),
        }
    }

    fn locate_leader(&self) -> Leader {
        let leadership = self.0.leadership.borrow();
        match leadership.leader {
            Some(leader) if leader == self.node_id() => Leader::Local,
            Some(leader) => Leader::Remote(leader, leadership.term),
            None => Leader::Unknown,
        }
    }

    pub(super) fn leader_id(&self) -> Option<NodeId> {
        self.0.leadership.borrow().leader
    }

    /// Runs a call to the leader, but abandons it when this node learns of another leader or term. A deposed leader may
    /// respond late or not at all.
    pub(super) async fn until_leader_changes<T>(
        &self,
        call: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let mut leadership = self.0.leadership.clone();
        let identity = |leadership: &Leadership| (leadership.term, leadership.leader);
        let before = identity(&leadership.borrow());
        tokio::select! {
            result = call => result,
            Ok(_) = leadership.wait_for(|new| new.leader.is_some() && identity(new) != before) => Err(Failure::Unknown),
        }
    }

    /// Waits for a leadership change, for at most [`RETRY_DELAY`] and not beyond `deadline`.
    async fn wait_for_change(&self, deadline: Instant) {
        let mut leadership = self.0.leadership.clone();
        leadership.mark_unchanged();
        let retry_at = deadline.min(Instant::now() + RETRY_DELAY);
        // A closed channel means that Raft has stopped. Sleep anyway, so that callers don't busy-loop.
        let _ = timeout_at(retry_at, async {
            if leadership.changed().await.is_err() {
                tokio::time::sleep_until(retry_at).await;
            }
        })
        .await;
    }

    /// Converts a deadline to this node's [`Clock`](super::Clock), which includes suspended time.
    fn to_clock_time(&self, deadline: Instant) -> Duration {
        self.now() + deadline.saturating_duration_since(Instant::now())
    }

    /// Returns the error for a write that timed out after it was sent.
    fn no_response_error(&self) -> NodeError {
        let is_recent = |ack: Instant| ack.elapsed() <= QUORUM_LOSS_TIMEOUT;
        match self.locate_leader() {
            Leader::Local if self.raft().last_quorum_ack().is_some_and(is_recent) => NodeError::OutcomeUnknown,
            Leader::Remote(..) => NodeError::OutcomeUnknown,
            Leader::Local | Leader::Unknown => NodeError::QuorumLost,
        }
    }

    /// Sends renewals to the leader once. `ids` must be in ascending order. Renewals are safe to retry.
    pub(super) async fn renew_on_leader(
        &self,
        ids: Vec<LeaseId>,
        deadline: Instant,
    ) -> Result<RenewalResults, Failure> {
        let propose_by = self.to_clock_time(deadline);
        match self.locate_leader() {
            Leader::Local => self.0.proposer.renew(ids, None, propose_by).await,
            Leader::Remote(leader, term) => {
                let request = |propose_by_ns| {
                    Request::Renewals(ForwardRenewals {
                        lease_id_deltas: deltas::ids_to_deltas(&ids),
                        propose_by_ns,
                    })
                };
                match self.forward_with_deadline(leader, term, propose_by, request).await? {
                    Response::Renewals(response) => reply::renewals_from_proto(&response).map_err(|_| Failure::Unknown),
                    _ => Err(Failure::Unknown),
                }
            }
            Leader::Unknown => Err(Failure::NotLeader),
        }
    }

    /// Forwards a request that must not be proposed after a deadline. `request` builds it from that deadline, given in
    /// nanoseconds on the leader's clock.
    async fn forward_with_deadline(
        &self,
        leader: NodeId,
        term: Term,
        propose_by: Duration,
        request: impl FnOnce(u64) -> Request,
    ) -> Result<Response, Failure> {
        let remaining = || propose_by.saturating_sub(self.now());
        let leader_deadline = match self.0.leader_clock.convert(leader, term, propose_by) {
            Some(propose_by) => propose_by,
            None => {
                // Request a read index only to sample the leader's clock. Even an error response carries a reading.
                let _ = self.read_index(Instant::now() + remaining()).await;
                let converted = self.0.leader_clock.convert(leader, term, propose_by);
                converted.ok_or(Failure::NotLeader)?
            }
        };
        self.forward(leader, term, request(nanos(leader_deadline)), remaining())
            .await
    }

    /// Requests a read index from the leader. It covers every write that was acknowledged before the call.
    pub(super) async fn read_index(&self, deadline: Instant) -> Result<LogIndex, Failure> {
        let remaining = deadline.saturating_duration_since(Instant::now());
        match self.locate_leader() {
            Leader::Local => match timeout(remaining, self.raft().read_index()).await {
                Ok(Ok(index)) => Ok(index),
                Ok(Err(error)) => Err(error.into()),
                Err(_elapsed) => Err(Failure::NoQuorum),
            },
            Leader::Remote(leader, term) => {
                // Piggyback this node's confirmation of the leader. The leader may count it towards its quorum, because
                // the confirmation is made after the reads arrived.
                let confirmed_through = self.raft().confirm_leader(term, leader).map(|last| last.0);
                let request = Request::ReadIndex(ReadIndexRequest { confirmed_through });
                match self.forward(leader, term, request, remaining).await? {
                    Response::ReadIndex(index) => Ok(LogIndex(index)),
                    _ => Err(Failure::Unknown),
                }
            }
            Leader::Unknown => Err(Failure::NotLeader),
        }
    }

    /// Sends a request to the leader, which handles it in [`Node::forwarded`].
    async fn forward(&self, to: NodeId, term: Term, request: Request, timeout: Duration) -> Result<Response, Failure> {
        let result = self.peers().forward(to, term, request, timeout + FORWARD_GRACE).await;
        let Forwarded { response, clock } = result.map_err(|error| match error {
            PeerError::NotSent(_) => Failure::NotLeader,
            PeerError::Full => Failure::Overloaded,
            PeerError::Broken | PeerError::TimedOut | PeerError::Remote(_) => Failure::Unknown,
        })?;
        self.0.leader_clock.observe(to, term, clock, self.now());
        match response {
            // A leader that is shutting down transfers its leadership, so the call can be retried on its successor.
            Response::Failure(failure) if failure.kind() == Failure::ShuttingDown => Err(Failure::NotLeader),
            Response::Failure(failure) => Err(failure.kind()),
            response => Ok(response),
        }
    }

    /// Returns the client error for a failure that won't be retried.
    pub(super) fn to_node_error(&self, failure: Failure) -> NodeError {
        failure.into_error("writes", self.leader().map(|leader| leader.name.clone()))
    }
}

pub(super) fn nanos(clock: Duration) -> u64 {
    u64::try_from(clock.as_nanos()).unwrap_or(u64::MAX)
}
