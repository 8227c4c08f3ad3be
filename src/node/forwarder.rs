//! Sends calls to the leader, whichever node that is.
//!
//! If this node leads, a call goes to its own proposer. Otherwise, it is forwarded to the leader over the forward
//! stream. A call is retried only if it certainly wasn't applied, and only for a limited time.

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
pub(super) const UNAVAILABLE_AFTER: Duration = Duration::from_millis(2_500);
/// The maximum duration of a call that needs a quorum, whatever its deadline.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before a retry. A leadership change cuts it short.
const RETRY_EVERY: Duration = Duration::from_millis(20);
/// The time without a quorum acknowledgement after which a leader counts as having lost its quorum.
const QUORUM_LOST_AFTER: Duration = Duration::from_secs(1);
/// The time to wait for the response to a forwarded call after its proposal deadline.
const FORWARD_GRACE: Duration = Duration::from_millis(500);

impl Node {
    /// Proposes a request, and returns the registry's revision and the outcome once the request is applied.
    ///
    /// # Errors
    /// Any [`NodeError`] of a write. Each variant says whether the write may have taken effect.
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

/// Sends calls that only the leader can serve to the leader.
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
            Ok(_) = leadership.wait_for(|now| now.leader.is_some() && identity(now) != before) => Err(Failure::Unknown),
        }
    }

    /// Waits until the leadership changes, but at most for a short time and not beyond `until`.
    async fn wait_for_change(&self, until: Instant) {
        let mut leadership = self.leadership.clone();
        leadership.mark_unchanged();
        let soon = until.min(Instant::now() + RETRY_EVERY);
        // A closed channel means that Raft has stopped. Wait all the same, so that callers don't retry without a pause.
        let _elapsed = tokio::time::timeout_at(soon, async {
            if leadership.changed().await.is_err() {
                tokio::time::sleep_until(soon).await;
            }
        })
        .await;
    }

    /// Proposes a request, and returns the reply once the request is applied. `deadline` is the caller's.
    async fn write(&self, write: Write, deadline: Instant) -> Result<(LogIndex, CommandReply), NodeError> {
        let start = Instant::now();
        let deadline = deadline.min(start + CALL_TIMEOUT);
        let give_up = deadline.min(start + UNAVAILABLE_AFTER);
        let propose_by = self.on_clock(give_up);
        let encoded = write.encoded.clone();
        let mut write = Some(write);
        loop {
            let attempt = self.write_once(&mut write, &encoded, propose_by);
            let attempt = tokio::time::timeout_at(deadline, attempt).await;
            let failure = match attempt {
                Ok(Ok(written)) => return Ok(written),
                Ok(Err(failure)) => failure,
                Err(_elapsed) => return Err(self.no_response_error()),
            };
            match failure {
                Failure::NotLeader | Failure::NoQuorum if Instant::now() < give_up => {
                    self.wait_for_change(give_up).await;
                }
                failure => return Err(self.explain(failure)),
            }
        }
    }

    /// Converts a deadline to this node's [`Clock`], which includes suspended time.
    fn on_clock(&self, deadline: Instant) -> Duration {
        self.clock.now() + deadline.saturating_duration_since(Instant::now())
    }

    /// Returns the error of a write that was sent but not answered in time, as far as this node can tell the reason.
    fn no_response_error(&self) -> NodeError {
        let quorum_answers = match self.leader() {
            Leader::Local => self
                .raft
                .last_quorum_ack()
                .is_some_and(|ack| ack.elapsed() <= QUORUM_LOST_AFTER),
            Leader::Remote(..) => true,
            Leader::Unknown => false,
        };
        if quorum_answers {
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
                match self.forward_by(leader, term, propose_by, request).await? {
                    Response::Command(answer) => reply::reply_from_proto(answer).map_err(|_| Failure::Unknown),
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
        let propose_by = self.on_clock(deadline);
        match self.leader() {
            Leader::Local => self.proposer.renew(ids, None, propose_by).await,
            Leader::Remote(leader, term) => {
                let request = |propose_by_ns| {
                    Request::Renewals(ForwardRenewals {
                        lease_id_deltas: deltas::ids_to_deltas(&ids),
                        propose_by_ns,
                    })
                };
                match self.forward_by(leader, term, propose_by, request).await? {
                    Response::Renewals(answer) => reply::renewals_from_proto(&answer).map_err(|_| Failure::Unknown),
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
    async fn forward_by(
        &self,
        leader: NodeId,
        term: Term,
        propose_by: Duration,
        request: impl FnOnce(u64) -> Request,
    ) -> Result<Response, Failure> {
        let left = || propose_by.saturating_sub(self.clock.now());
        let on_leaders_clock = match self.leader_clock.convert(leader, term, propose_by) {
            Some(propose_by) => propose_by,
            None => {
                // Every response of the leader contains its clock reading, whether it contains a read index or not.
                let _index = self.read_index(Instant::now() + left()).await;
                let converted = self.leader_clock.convert(leader, term, propose_by);
                converted.ok_or(Failure::NotLeader)?
            }
        };
        self.forward(leader, term, request(nanos(on_leaders_clock)), left())
            .await
    }

    /// Requests a read index from the leader. It covers every write that was acknowledged before the call.
    pub(super) async fn read_index(&self, deadline: Instant) -> Result<LogIndex, Failure> {
        let left = deadline.saturating_duration_since(Instant::now());
        match self.leader() {
            Leader::Local => match tokio::time::timeout(left, self.raft.read_index()).await {
                Ok(Ok(index)) => Ok(index),
                Ok(Err(error)) => Err(error.into()),
                Err(_elapsed) => Err(Failure::NoQuorum),
            },
            Leader::Remote(leader, term) => {
                // The reads have already arrived, so this node may confirm the leader for them.
                let confirmed_through = self.raft.confirm_leader(term, leader).map(|last| last.0);
                let question = Request::ReadIndex(ReadIndexRequest { confirmed_through });
                match self.forward(leader, term, question, left).await {
                    Ok(Response::ReadIndex(index)) => Ok(LogIndex(index)),
                    Ok(Response::Failure(failure)) => Err(failure_from_proto(&failure)),
                    // A read has no effect, so it can be retried after any failure.
                    Ok(_) | Err(_) => Err(Failure::NoQuorum),
                }
            }
            Leader::Unknown => Err(Failure::NotLeader),
        }
    }

    async fn forward(&self, leader: NodeId, term: Term, request: Request, left: Duration) -> Result<Response, Failure> {
        match self.peers.forward(leader, term, request, left + FORWARD_GRACE).await {
            Ok(Forwarded { response, clock }) => {
                self.leader_clock.observe(leader, term, clock, self.clock.now());
                Ok(response)
            }
            Err(PeerError::NotSent(_)) => Err(Failure::NotLeader),
            Err(PeerError::Full) => Err(Failure::Overloaded),
            Err(_) => Err(Failure::Unknown),
        }
    }

    /// Returns the caller's error for a failure that isn't retried.
    pub(super) fn explain(&self, failure: Failure) -> NodeError {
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

/// Converts a failure for the node that forwarded the call.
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
