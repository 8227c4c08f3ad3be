//! Sends calls to the current leader.
//!
//! If this node is the leader, a call goes to the local proposer. Otherwise, it is forwarded to the leader over the
//! forward stream. A call is retried only if it certainly wasn't applied, and only for a limited time.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::{sync::watch, time::Instant};

use super::{
    Clock, Node, NodeError,
    error::Failure,
    leader_clock::LeaderClock,
    proposer::{ProposerHandle, RenewalResults},
};
use crate::{
    model::{LeaseId, LogIndex, Member, NodeId, Revision, Term},
    peer::{Forwarded, PeerError, Peers},
    raft::{Leadership, Raft},
    registry::{CommandReply, Outcome},
    wire::{
        deltas,
        internal::{
            ForwardCommand, ForwardFailure, ForwardRenewals, ReadIndexRequest, forward_failure::Kind,
            forward_request::Request, forward_response::Response,
        },
        reply,
        request::Write,
    },
};

/// The maximum time that a call waits for a leader and a quorum. It is longer than an election, and shorter than the
/// deadlines of most callers, so that they can still try another node.
pub(super) const QUORUM_WAIT_TIMEOUT: Duration = Duration::from_millis(2_500);
/// The maximum duration of a call that needs a quorum, regardless of its deadline.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before a retry. A leadership change cuts it short.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// The time without a quorum acknowledgement after which a leader counts as having lost its quorum.
const QUORUM_LOSS_TIMEOUT: Duration = Duration::from_secs(1);
/// The time to wait for the response to a forwarded call after its proposal deadline.
const FORWARD_GRACE: Duration = Duration::from_millis(500);

impl Node {
    /// Proposes a request, and returns the registry's revision and the outcome once the request is applied. On failure,
    /// the [`NodeError`] variant says whether the write may have taken effect.
    pub async fn write(&self, write: Write, deadline: Instant) -> Result<(Revision, Outcome), NodeError> {
        if self.0.stop.is_cancelled() {
            return Err(NodeError::ShuttingDown);
        }
        let (_, reply) = self.0.forwarder.write(write, deadline).await?;
        let revision = reply.revision;
        reply
            .result
            .map(|outcome| (revision, outcome))
            .map_err(|rejection| NodeError::Rejected { rejection, revision })
    }
}

/// Sends writes, renewals and read index requests to the leader.
#[derive(Clone)]
pub(super) struct Forwarder {
    node_id: NodeId,
    raft: Raft,
    peers: Arc<Peers>,
    proposer: ProposerHandle,
    leadership: watch::Receiver<Leadership>,
    clock: Arc<dyn Clock>,
    leader_clock: Arc<LeaderClock>,
}

/// The current leader, as far as this node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Leader {
    Local,
    Remote(NodeId, Term),
    Unknown,
}

impl Forwarder {
    pub(super) fn new(
        node_id: NodeId,
        raft: Raft,
        peers: Arc<Peers>,
        proposer: ProposerHandle,
        clock: Arc<dyn Clock>,
    ) -> Self {
        Self {
            node_id,
            leadership: raft.leadership(),
            raft,
            peers,
            proposer,
            clock,
            leader_clock: Arc::default(),
        }
    }

    fn leader(&self) -> Leader {
        let leadership = self.leadership.borrow();
        match leadership.leader {
            Some(leader) if leader == self.node_id => Leader::Local,
            Some(leader) => Leader::Remote(leader, leadership.term),
            None => Leader::Unknown,
        }
    }

    pub(super) fn leader_id(&self) -> Option<NodeId> {
        self.leadership.borrow().leader
    }

    /// Returns the leader, if one is known and the configuration contains it.
    pub(super) fn leader_member(&self) -> Option<Arc<Member>> {
        self.leadership.borrow().leader_member.clone()
    }

    /// Returns the current term, as far as this node knows.
    pub(super) fn term(&self) -> Term {
        self.leadership.borrow().term
    }

    pub(super) fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// Runs a call to the leader, but abandons it when this node learns of another leader or term. A leader that has
    /// been replaced responds late or never.
    pub(super) async fn until_leader_changes<T>(
        &self,
        call: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let mut leadership = self.leadership();
        let identity = |leadership: &Leadership| (leadership.term, leadership.leader);
        let before = identity(&leadership.borrow());
        tokio::select! {
            result = call => result,
            Ok(_) = leadership.wait_for(|new| new.leader.is_some() && identity(new) != before) => Err(Failure::Unknown),
        }
    }

    /// Waits for a leadership change, for at most [`RETRY_DELAY`] and not beyond `deadline`.
    async fn wait_for_change(&self, deadline: Instant) {
        let mut leadership = self.leadership.clone();
        leadership.mark_unchanged();
        let retry_at = deadline.min(Instant::now() + RETRY_DELAY);
        // A closed channel means that Raft has stopped. Sleep anyway, so that callers don't busy-loop.
        let _ = tokio::time::timeout_at(retry_at, async {
            if leadership.changed().await.is_err() {
                tokio::time::sleep_until(retry_at).await;
            }
        })
        .await;
    }

    /// Proposes a request, and returns the reply once the request is applied.
    async fn write(&self, write: Write, deadline: Instant) -> Result<(LogIndex, CommandReply), NodeError> {
        let start = Instant::now();
        let deadline = deadline.min(start + CALL_TIMEOUT);
        let retry_deadline = deadline.min(start + QUORUM_WAIT_TIMEOUT);
        let propose_by = self.to_clock_time(retry_deadline);
        let encoded = write.encoded.clone();
        let mut write = Some(write);
        loop {
            let attempt = self.write_once(&mut write, &encoded, propose_by);
            let attempt = tokio::time::timeout_at(deadline, attempt).await;
            let failure = match attempt {
                Ok(Ok(result)) => return Ok(result),
                Ok(Err(failure)) => failure,
                Err(_elapsed) => return Err(self.no_response_error()),
            };
            match failure {
                Failure::NotLeader | Failure::NoQuorum if Instant::now() < retry_deadline => {
                    self.wait_for_change(retry_deadline).await;
                }
                failure => return Err(self.to_node_error(failure)),
            }
        }
    }

    /// Converts a deadline to this node's [`Clock`], which includes suspended time.
    fn to_clock_time(&self, deadline: Instant) -> Duration {
        self.clock.now() + deadline.saturating_duration_since(Instant::now())
    }

    /// Returns the error for a write that timed out after it was sent.
    fn no_response_error(&self) -> NodeError {
        let has_quorum = match self.leader() {
            Leader::Local => self
                .raft
                .last_quorum_ack()
                .is_some_and(|ack| ack.elapsed() <= QUORUM_LOSS_TIMEOUT),
            Leader::Remote(..) => true,
            Leader::Unknown => false,
        };
        if has_quorum {
            NodeError::OutcomeUnknown
        } else {
            NodeError::QuorumLost
        }
    }

    /// Makes one attempt. The first local attempt consumes `write`; later ones decode `encoded`.
    async fn write_once(
        &self,
        write: &mut Option<Write>,
        encoded: &Bytes,
        propose_by: Duration,
    ) -> Result<(LogIndex, CommandReply), Failure> {
        match self.leader() {
            Leader::Local => {
                let decode = || Write::decode(encoded.clone()).expect("a valid write can be decoded");
                self.proposer
                    .write(write.take().unwrap_or_else(decode), None, propose_by)
                    .await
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
                    Response::Failure(failure) => Err(failure_from_proto(&failure)),
                    Response::Renewals(_) | Response::ReadIndex(_) | Response::ConfirmedThrough(_) => {
                        Err(Failure::Unknown)
                    }
                }
            }
            Leader::Unknown => Err(Failure::NotLeader),
        }
    }

    /// Sends renewals to the leader once. `ids` must be in ascending order. After a failure, the caller may try again,
    /// because renewing twice does no harm.
    pub(super) async fn renew(&self, ids: Vec<LeaseId>, deadline: Instant) -> Result<RenewalResults, Failure> {
        let propose_by = self.to_clock_time(deadline);
        match self.leader() {
            Leader::Local => self.proposer.renew(ids, None, propose_by).await,
            Leader::Remote(leader, term) => {
                let request = |propose_by_ns| {
                    Request::Renewals(ForwardRenewals {
                        lease_id_deltas: deltas::ids_to_deltas(&ids),
                        propose_by_ns,
                    })
                };
                match self.forward_with_deadline(leader, term, propose_by, request).await? {
                    Response::Renewals(response) => reply::renewals_from_proto(&response).map_err(|_| Failure::Unknown),
                    Response::Failure(failure) => Err(failure_from_proto(&failure)),
                    Response::Command(_) | Response::ReadIndex(_) | Response::ConfirmedThrough(_) => {
                        Err(Failure::Unknown)
                    }
                }
            }
            Leader::Unknown => Err(Failure::NotLeader),
        }
    }

    /// Forwards a request that must not be proposed after a deadline. `request` receives the deadline on the leader's
    /// clock, in nanoseconds.
    async fn forward_with_deadline(
        &self,
        leader: NodeId,
        term: Term,
        propose_by: Duration,
        request: impl FnOnce(u64) -> Request,
    ) -> Result<Response, Failure> {
        let remaining = || propose_by.saturating_sub(self.clock.now());
        let leader_deadline = match self.leader_clock.convert(leader, term, propose_by) {
            Some(propose_by) => propose_by,
            None => {
                // Request a read index only to sample the leader's clock. Even an error response contains it.
                let _ = self.read_index(Instant::now() + remaining()).await;
                let converted = self.leader_clock.convert(leader, term, propose_by);
                converted.ok_or(Failure::NotLeader)?
            }
        };
        self.forward(leader, term, request(nanos(leader_deadline)), remaining())
            .await
    }

    /// Requests a read index from the leader. It covers every write that was acknowledged before the call.
    pub(super) async fn read_index(&self, deadline: Instant) -> Result<LogIndex, Failure> {
        let remaining = deadline.saturating_duration_since(Instant::now());
        match self.leader() {
            Leader::Local => match tokio::time::timeout(remaining, self.raft.read_index()).await {
                Ok(Ok(index)) => Ok(index),
                Ok(Err(error)) => Err(error.into()),
                Err(_elapsed) => Err(Failure::NoQuorum),
            },
            Leader::Remote(leader, term) => {
                // Piggyback this node's confirmation of the leader. It is valid because it is newer than the reads.
                let confirmed_through = self.raft.confirm_leader(term, leader).map(|last| last.0);
                let request = Request::ReadIndex(ReadIndexRequest { confirmed_through });
                match self.forward(leader, term, request, remaining).await {
                    Ok(Response::ReadIndex(index)) => Ok(LogIndex(index)),
                    Ok(Response::Failure(failure)) => Err(failure_from_proto(&failure)),
                    // A read has no effect, so it can be retried after any failure.
                    Ok(_) | Err(_) => Err(Failure::NoQuorum),
                }
            }
            Leader::Unknown => Err(Failure::NotLeader),
        }
    }

    async fn forward(
        &self,
        leader: NodeId,
        term: Term,
        request: Request,
        remaining: Duration,
    ) -> Result<Response, Failure> {
        match self
            .peers
            .forward(leader, term, request, remaining + FORWARD_GRACE)
            .await
        {
            Ok(Forwarded { response, clock }) => {
                self.leader_clock.observe(leader, term, clock, self.clock.now());
                Ok(response)
            }
            Err(PeerError::NotSent(_)) => Err(Failure::NotLeader),
            Err(PeerError::Full) => Err(Failure::Overloaded),
            Err(_) => Err(Failure::Unknown),
        }
    }

    /// Converts a final failure to a client error.
    pub(super) fn to_node_error(&self, failure: Failure) -> NodeError {
        failure.into_error("writes", self.leader_member().map(|leader| leader.name.clone()))
    }
}

pub(super) fn nanos(clock: Duration) -> u64 {
    u64::try_from(clock.as_nanos()).unwrap_or(u64::MAX)
}

fn failure_from_proto(failure: &ForwardFailure) -> Failure {
    match failure.kind() {
        Kind::NotLeader => Failure::NotLeader,
        Kind::NoQuorum => Failure::NoQuorum,
        Kind::Overloaded => Failure::Overloaded,
        // The leader is shutting down and transfers its leadership. Its successor will accept the call.
        Kind::ShuttingDown => Failure::NotLeader,
        Kind::DiskFull => Failure::DiskFull,
        Kind::Unknown | Kind::Unspecified => Failure::Unknown,
    }
}

pub(super) fn failure_to_proto(failure: Failure) -> ForwardFailure {
    let kind = match failure {
        Failure::NotLeader => Kind::NotLeader,
        Failure::NoQuorum => Kind::NoQuorum,
        Failure::Overloaded => Kind::Overloaded,
        Failure::ShuttingDown => Kind::ShuttingDown,
        Failure::DiskFull => Kind::DiskFull,
        Failure::Unknown => Kind::Unknown,
    };
    ForwardFailure { kind: kind.into() }
}
