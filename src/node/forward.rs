//! Sends calls to the current leader and, on the leader, serves the calls that followers have forwarded.
//!
//! If this node is the leader, a call goes to the local proposer. Otherwise, it is forwarded to the leader over the
//! forward stream. A call is retried only if it definitely wasn't applied, and only for a limited time.
//!
//! A forwarded write can still reach the leader after the connection has broken. Without a request id, such a delayed
//! write could be applied after the caller's next write and undo it. To prevent this, the follower doesn't report the
//! failure until the leader can no longer accept the write.

use std::{fmt::Display, time::Duration};

use bytes::Bytes;
use futures_util::future::Either;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::Instrument as _;

use super::{
    CALL_TIMEOUT, Guard, Node, NodeError, QUORUM_WAIT_TIMEOUT, clock::nanos, detach::DetachOnDrop, error::Failure,
    proposer::RenewalResults,
};
use crate::{
    metrics::Stage,
    model::{LeaseId, LogIndex, NodeId, Revision, Term},
    peer::{ForwardReply, PeerError},
    raft::Leadership,
    registry::{Command, CommandReply, Outcome},
    wire::{
        command::Write,
        deltas,
        internal::{
            ForwardCommand, ForwardFailure, ForwardRenewals, ForwardRequest, ForwardResponse, ReadIndexRequest,
            forward_request::Request, forward_response::Response,
        },
        lease, reply,
    },
};

/// The delay before a retry. If the leadership changes, the call is retried immediately.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// A leader is considered to have lost its quorum after this long without a quorum acknowledgement.
const QUORUM_LOSS_TIMEOUT: Duration = Duration::from_secs(1);
/// The time that a forwarded call keeps waiting for the leader's response after its proposal deadline has passed, in
/// addition to the time that commits currently take.
const FORWARD_GRACE_PERIOD: Duration = Duration::from_millis(500);
/// A write isn't proposed during this time before its deadline, or during the last quarter of a shorter timeout. This
/// leaves time to report that it wasn't applied.
const REJECTION_MARGIN: Duration = Duration::from_millis(50);

type CommandResult = Result<(Revision, Outcome), NodeError>;

/// The current leader, as far as this node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaderLocation {
    Local,
    Remote(NodeId, Term),
    Unknown,
}

// Methods that send requests to the leader.
impl Node {
    /// Proposes a write, and returns the registry's revision and the outcome once the write is applied. On failure,
    /// the [`NodeError`] variant says whether the write may have taken effect.
    ///
    /// The leader passes the write to [`ProposerHandle::write`](super::proposer::ProposerHandle::write). A follower
    /// sends it to the leader first, with [`Node::forward`].
    ///
    /// Keeps `guard` for as long as the write is pending, even if the caller gives up.
    pub async fn write(&self, write: Write, guard: Option<Guard>, deadline: Instant) -> CommandResult {
        if self.0.stop.is_cancelled() {
            return Err(NodeError::ShuttingDown);
        }
        let start = Instant::now();
        let deadline = deadline.min(start + CALL_TIMEOUT);
        let margin = REJECTION_MARGIN.min(deadline.saturating_duration_since(start) / 4);
        let retry_deadline = (deadline - margin).min(start + QUORUM_WAIT_TIMEOUT);
        let propose_by = self.to_clock_time(retry_deadline);
        let (encoded, has_id) = (write.encoded.clone(), write.request.id.is_some());
        let mut write = Some(write);
        loop {
            let leader = self.locate_leader();
            let attempt = match guard.clone() {
                None => Either::Left(self.attempt_write(leader, &mut write, &encoded, propose_by)),
                Some(guard) => {
                    let (node, mut write, encoded) = (self.clone(), write.take(), encoded.clone());
                    let attempt = async move {
                        let _guard = guard;
                        node.attempt_write(leader, &mut write, &encoded, propose_by).await
                    };
                    Either::Right(DetachOnDrop::new(attempt, CALL_TIMEOUT, self.0.stop.clone()))
                }
            };
            let result = timeout_at(deadline, attempt).await;
            match result.map_err(|_| self.no_response_error())? {
                Ok((_, CommandReply { revision, result })) => {
                    let outcome = result.map_err(|rejection| NodeError::Rejected { rejection, revision })?;
                    return Ok((revision, outcome));
                }
                Err(Failure::NotLeader | Failure::NoQuorum) if Instant::now() < retry_deadline => {}
                Err(failure) => {
                    if failure == Failure::Unknown
                        && !has_id
                        && let LeaderLocation::Remote(_, term) = leader
                    {
                        // Wait until the leader can no longer propose the write: either the write's deadline has
                        // passed, or an entry from a later term has been applied.
                        let _stage = Stage::Election.start();
                        let _ = timeout_at(retry_deadline, self.raft().wait_for_later_term(term)).await;
                    }
                    return Err(self.to_node_error(failure));
                }
            }
            self.wait_before_retry(retry_deadline).await;
        }
    }

    /// Makes one attempt at a write: proposes it if this node is the leader, and forwards it to the leader otherwise.
    /// Proposing consumes `write`, so a retry on this node decodes a new copy from `encoded`.
    async fn attempt_write(
        &self,
        leader: LeaderLocation,
        write: &mut Option<Write>,
        encoded: &Bytes,
        propose_by: Duration,
    ) -> Result<(LogIndex, CommandReply), Failure> {
        match leader {
            // Don't queue the write: if it timed out in the queue, the caller couldn't tell that it wasn't proposed.
            LeaderLocation::Local if !self.0.proposer.clock_running() && !self.leads_quorum() => Err(Failure::NoQuorum),
            LeaderLocation::Local => {
                let decode = || Write::decode(encoded.clone()).expect("a valid write can be decoded");
                let write = write.take().unwrap_or_else(decode);
                self.0.proposer.write(write, None, propose_by).await
            }
            LeaderLocation::Remote(leader, term) => {
                let _stage = Stage::Forward.start();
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
            LeaderLocation::Unknown => Err(Failure::NotLeader),
        }
    }

    fn locate_leader(&self) -> LeaderLocation {
        let leadership = self.0.leadership.borrow();
        match leadership.leader {
            Some(leader) if leader == self.node_id() => LeaderLocation::Local,
            Some(leader) => LeaderLocation::Remote(leader, leadership.term),
            None => LeaderLocation::Unknown,
        }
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
    pub(crate) async fn wait_before_retry(&self, deadline: Instant) {
        let _stage = Stage::Election.start();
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

    /// Converts a deadline to this node's [`Clock`](super::Clock), which keeps running while the host is suspended.
    fn to_clock_time(&self, deadline: Instant) -> Duration {
        self.now() + deadline.saturating_duration_since(Instant::now())
    }

    fn leads_quorum(&self) -> bool {
        let timeout = QUORUM_LOSS_TIMEOUT.max(self.0.parts.quorum_timeout);
        self.raft()
            .last_quorum_ack()
            .is_some_and(|ack| ack.elapsed() <= timeout)
    }

    /// Returns the error for a write that timed out after it was sent.
    fn no_response_error(&self) -> NodeError {
        match self.locate_leader() {
            LeaderLocation::Local if self.leads_quorum() => NodeError::OutcomeUnknown,
            LeaderLocation::Remote(..) => NodeError::OutcomeUnknown,
            LeaderLocation::Local | LeaderLocation::Unknown => NodeError::QuorumLost,
        }
    }

    /// Makes a single attempt to send renewals to the leader. `ids` must be in ascending order. Renewals are safe to
    /// retry.
    pub(super) async fn renew_on_leader(
        &self,
        ids: Vec<LeaseId>,
        deadline: Instant,
    ) -> Result<RenewalResults, Failure> {
        let propose_by = self.to_clock_time(deadline);
        match self.locate_leader() {
            LeaderLocation::Local => self.0.proposer.renew(ids, None, propose_by).await,
            LeaderLocation::Remote(leader, term) => {
                let request = |propose_by_ns| {
                    Request::Renewals(ForwardRenewals {
                        lease_id_deltas: deltas::ids_to_deltas(&ids),
                        propose_by_ns,
                    })
                };
                match self.forward_with_deadline(leader, term, propose_by, request).await? {
                    Response::Renewals(response) => lease::renewals_from_proto(&response).map_err(|_| Failure::Unknown),
                    _ => Err(Failure::Unknown),
                }
            }
            LeaderLocation::Unknown => Err(Failure::NotLeader),
        }
    }

    /// Forwards a request that the leader must not propose after `propose_by`. The `request` closure receives that
    /// deadline in nanoseconds on the leader's clock.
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
                // Request a read index only to sample the leader's clock. Even an error response includes the leader's
                // current time.
                let _ = self.read_index(Instant::now() + remaining()).await;
                let converted = self.0.leader_clock.convert(leader, term, propose_by);
                converted.ok_or(Failure::NotLeader)?
            }
        };
        let timeout = remaining() + self.raft().commit_allowance();
        self.forward(leader, term, request(nanos(leader_deadline)), timeout)
            .await
    }

    /// Requests a read index from the leader. The index covers every write that was acknowledged before the call.
    pub(super) async fn read_index(&self, deadline: Instant) -> Result<LogIndex, Failure> {
        let remaining = deadline.saturating_duration_since(Instant::now());
        match self.locate_leader() {
            LeaderLocation::Local => match timeout(remaining, self.raft().read_index()).await {
                Ok(Ok(index)) => Ok(index),
                Ok(Err(error)) => Err(error.into()),
                Err(_elapsed) => Err(Failure::NoQuorum),
            },
            LeaderLocation::Remote(leader, term) => {
                // Confirm to the leader that this node is still its follower. All waiting reads arrived before this
                // confirmation, so the leader can count the confirmation towards the quorum for this read index.
                let confirmed_through = self.raft().confirm_leader(term, leader).map(|last| last.0);
                let request = Request::ReadIndex(ReadIndexRequest { confirmed_through });
                let Response::ReadIndex(index) = self.forward(leader, term, request, remaining).await? else {
                    return Err(Failure::Unknown);
                };
                let is_accepted = self.raft().accepts_read_index(leader, term, LogIndex(index)).await;
                is_accepted.then_some(LogIndex(index)).ok_or(Failure::NotLeader)
            }
            LeaderLocation::Unknown => Err(Failure::NotLeader),
        }
    }

    /// Sends a request over the [forward stream](crate::peer::Peers::forward). The leader handles it in
    /// [`Node::serve_forwarded`].
    async fn forward(&self, to: NodeId, term: Term, request: Request, timeout: Duration) -> Result<Response, Failure> {
        let result = self
            .peers()
            .forward(to, term, request, timeout + FORWARD_GRACE_PERIOD)
            .await;
        let ForwardReply { response, clock } = result.map_err(|error| match error {
            PeerError::NotSent(_) => Failure::NotLeader,
            PeerError::QueueFull => Failure::Overloaded,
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
}

// Methods that serve requests forwarded by other nodes.
impl Node {
    /// Serves a forwarded request locally. All requests except `ConfirmLeader` fail unless this node is the leader in
    /// the request's term. Writes are passed to [`ProposerHandle::write`](super::proposer::ProposerHandle::write).
    pub async fn serve_forwarded(&self, from: NodeId, request: ForwardRequest) -> ForwardResponse {
        let ForwardRequest { seq, term, request } = request;
        let response = match request {
            Some(request) => {
                let span = tracing::debug_span!("forwarded", %from, term, seq);
                self.handle_forwarded(from, Term(term), request).instrument(span).await
            }
            None => Err(Failure::NotLeader),
        };
        let response = response.unwrap_or_else(|failure| Response::Failure(ForwardFailure { kind: failure.into() }));
        ForwardResponse {
            seq,
            response: Some(response),
            clock_ns: nanos(self.now()),
        }
    }

    async fn handle_forwarded(&self, from: NodeId, term: Term, request: Request) -> Result<Response, Failure> {
        let is_leader = self.term() == term && self.leader_id() == Some(self.node_id());
        match request {
            Request::ConfirmLeader(_) => match self.raft().confirm_leader(term, from) {
                Some(last) => Ok(Response::ConfirmedThrough(last.0)),
                None => Err(Failure::NotLeader),
            },
            _ if !is_leader => Err(Failure::NotLeader),
            Request::Command(forwarded) => {
                let propose_by = self.propose_by(forwarded.propose_by_ns);
                let write = Write::decode(forwarded.command).map_err(|error| reject_invalid_call(from, &error))?;
                // Reject a forwarded `SetFormat`, because it would bypass the leader's check that all members support
                // the format. A member stops if it applies a format that it doesn't support.
                if matches!(write.request.command, Command::SetFormat(_)) {
                    return Err(reject_invalid_call(from, &"only the leader may set the log format"));
                }
                let (index, command_reply) = self.0.proposer.write(write, Some(term), propose_by).await?;
                Ok(Response::Command(reply::reply_to_proto(index, &command_reply)))
            }
            Request::Renewals(forwarded) => {
                let propose_by = self.propose_by(forwarded.propose_by_ns);
                let ids = deltas::ids_from_deltas(&forwarded.lease_id_deltas);
                let ids = ids.map_err(|error| reject_invalid_call(from, &error))?;
                let (renewals, revision) = self.0.proposer.renew(ids, Some(term), propose_by).await?;
                Ok(Response::Renewals(lease::renewals_to_proto(&renewals, revision)))
            }
            Request::ReadIndex(request) => {
                let index = async {
                    match request.confirmed_through {
                        Some(last) => self.raft().read_index_for(from, term, LogIndex(last)).await,
                        None => self.raft().read_index().await,
                    }
                };
                let index = timeout(CALL_TIMEOUT, index).await;
                Ok(Response::ReadIndex(index.map_err(|_| Failure::NoQuorum)??.0))
            }
        }
    }

    /// Returns the deadline of a forwarded request on this node's clock, at most `CALL_TIMEOUT` from now.
    fn propose_by(&self, nanos: u64) -> Duration {
        Duration::from_nanos(nanos).min(self.now() + CALL_TIMEOUT)
    }
}

/// Logs an invalid forwarded call, which indicates a bug or a forgery. Returns `Overloaded`, which the sender treats as
/// not applied and doesn't retry.
fn reject_invalid_call(from: NodeId, error: &impl Display) -> Failure {
    tracing::error!(node = %from, %error, "rejecting an invalid forwarded call");
    Failure::Overloaded
}
