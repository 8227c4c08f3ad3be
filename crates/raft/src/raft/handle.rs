//! The handle through which other modules use Raft.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::FutureExt as _;
use openraft::{
    Instant as _,
    async_runtime::watch::WatchReceiver as _,
    errors::{ClientWriteError, ForwardReason, ForwardToLeader, InitializeError, RaftError},
    raft::ClientWriteResult,
};
use parking_lot::Mutex;
use tokio::{
    sync::{oneshot, watch},
    time::Instant,
};
use tokio_util::task::AbortOnDropHandle;

use super::{
    DiskSpace, Timings, codec, leadership,
    options::StartError,
    shared::{SharedState, is_quorum},
    stats::RaftStats,
    types::{CommittedLeader, Leadership, SharedEntry, TypeConfig},
};
use crate::{
    model::{LeaseTime, LogIndex, Member, Term},
    registry::{ApplyResult, State},
    wire::log::Proposal,
};

/// A handle to Raft; cheap to clone. Raft stops when the last clone is dropped or [`Raft::shutdown`] is called.
#[derive(Clone)]
pub struct Raft {
    pub(super) shared: Arc<SharedState>,
    /// The background tasks. They aren't stored in [`SharedState`], because each task holds a reference to that state,
    /// which would create a reference cycle.
    pub(super) tasks: Arc<Mutex<Vec<AbortOnDropHandle<()>>>>,
}

/// An entry that has been committed and applied.
#[derive(Clone, Debug, PartialEq)]
pub struct CommittedEntry {
    pub index: LogIndex,
    /// The results of applying the entry. Its `changes` are empty, because they have been moved to the watch hub.
    pub applied: ApplyResult,
}

/// The reason why a proposal failed, or why its outcome is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Not appended: this node is not the leader for the proposal's term.
    #[error("this node is not the leader for the proposal's term")]
    NotLeader,
    /// Not appended: the leader hasn't heard from a quorum within the leader lease, or openraft's queue is full.
    #[error("no recent contact with a quorum")]
    NoQuorum,
    /// Possibly appended. The entry may have been applied, may be applied later, or may be lost.
    #[error("the outcome is unknown")]
    Unknown,
    /// Not appended: the node is shutting down, or has failed.
    #[error("the node is shutting down")]
    ShuttingDown,
}

impl Raft {
    /// Writes the cluster's initial configuration to the log and requests an election. Must be called on one node only.
    /// It is a no-op if the log is already initialized, so it can be retried after a crash.
    pub async fn initialize(&self, members: &[Member]) -> Result<(), StartError> {
        let node = |member: &Member| (member.node_id.0, codec::address_of(member));
        let nodes: BTreeMap<_, _> = members.iter().map(node).collect();
        match self.shared.core.initialize(nodes).await {
            Ok(()) => self.elect_if_no_leader(),
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
            Err(RaftError::APIError(error)) => return Err(StartError::Members(error.to_string())),
            Err(RaftError::Fatal(_)) => return Err(StartError::ShuttingDown),
        }
        Ok(())
    }

    /// Triggers an election without waiting for the election timeout, unless there is a leader. Call this after a
    /// member has started.
    pub fn elect_if_no_leader(&self) {
        self.shared.member_started.notify_one();
    }

    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.shared.leadership.clone()
    }

    /// Waits until this node has applied the first entry of a term after `term`.
    pub async fn wait_for_later_term(&self, term: Term) {
        self.shared.progress.wait_for_term(Term(term.0 + 1)).await;
    }

    /// Proposes an entry as the leader of `term`. The entry is enqueued before this method returns, so entries are
    /// appended in call order. Dropping the future doesn't cancel the proposal.
    ///
    /// Next, openraft stores the entry with [`Log::append`](super::log::Log#method.append) and, in parallel,
    /// replicates it with [`RaftConnection::stream_append`](super::network::RaftConnection#method.stream_append). The
    /// future completes when [`StateMachine::publish`] sends the result.
    ///
    /// [`StateMachine::publish`]: super::state_machine::StateMachine::publish
    pub fn propose(
        &self,
        term: Term,
        proposal: Proposal,
    ) -> impl Future<Output = Result<CommittedEntry, ProposeError>> + Send + use<> {
        let (responder, receiver) = oneshot::channel();
        let write = self.shared.core.write(SharedEntry::new(proposal));
        let write = write.with_leader(CommittedLeader::new(term.0)).responder(responder);
        // Poll the write once: that either enqueues the entry or, if openraft's queue is full, does nothing.
        // `unconstrained` stops tokio from forcing a yield, which would look like a full queue.
        let enqueue_result = match tokio::task::unconstrained(write.into_future()).now_or_never() {
            Some(Ok(())) => Ok(()),
            Some(Err(_)) => Err(ProposeError::ShuttingDown),
            None if self.shared.metrics(|metrics| metrics.running_state.is_err()) => Err(ProposeError::ShuttingDown),
            None => Err(ProposeError::NoQuorum),
        };
        async move {
            enqueue_result?;
            // openraft drops the responder only when it stops. The entry may have been appended by then.
            receiver.await.map_or(Err(ProposeError::Unknown), convert_write_result)
        }
    }

    /// Returns the last time at which this leader had a working quorum: acknowledgements were arriving from a quorum,
    /// and no commit was overdue. Returns `None` if this node isn't the leader.
    pub fn last_quorum_ack(&self) -> Option<Instant> {
        // A leader with no disk space left can't store its own proposals, so treat it as having no quorum.
        if self.shared.disks.local() == DiskSpace::Exhausted {
            return None;
        }
        // Read the clock before the metrics, so that the result is a lower bound.
        let now = Instant::now();
        let metrics = self.shared.core.metrics();
        let metrics = metrics.borrow_watched();
        if !metrics.state.is_leader() {
            return None;
        }
        let is_sole_voter = metrics.membership_config.voter_ids().eq([self.shared.node_id.0]);
        if is_sole_voter {
            return Some(now);
        }
        // With a raised heartbeat interval, most acknowledgements come with commits, and are as late as those.
        let extra_interval = self
            .shared
            .options
            .timings
            .heartbeat
            .saturating_sub(Timings::default().heartbeat);
        let grace = self.commit_allowance().min(2 * extra_interval);
        let silence = metrics.last_quorum_acked.as_ref()?.elapsed().saturating_sub(grace);
        // Followers acknowledge heartbeats even if their disks are stalled.
        now.checked_sub(silence.max(self.shared.log.commit_overdue()))
    }

    /// Returns the time to allow for a commit, judging by the recent ones.
    pub fn commit_allowance(&self) -> Duration {
        self.shared.log.commit_allowance()
    }

    /// Returns the time that commits currently take at least.
    pub fn steady_commit_latency(&self) -> Duration {
        self.shared.log.steady_commit_latency()
    }

    pub fn disk_space(&self) -> DiskSpace {
        self.shared.disks.local()
    }

    /// Records this node's disk space level. Must be called whenever the level changes.
    pub fn set_disk_space(&self, space: DiskSpace) {
        self.shared.disks.set_local(space);
    }

    /// Records that renewals can't get into this node in time. Must be repeated while that lasts.
    pub fn report_backlog(&self) {
        self.shared.backlogs.local.record();
    }

    /// Returns true if this node has just reported a backlog or, on the leader, if any member has.
    pub fn has_backlog(&self) -> bool {
        self.shared.backlogs.local.is_recent() || self.shared.backlogs.followers.is_recent()
    }

    /// Returns the time for which the state machine has been busy with its current entries.
    pub fn time_in_apply(&self) -> Duration {
        let since = *self.shared.progress.applying_since.lock();
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Returns an approximate upper bound on the size of the next snapshot.
    pub fn next_snapshot_bytes(&self) -> u64 {
        self.shared.progress.next_snapshot_bytes()
    }

    /// Returns true if a quorum of the voters reports free disk space. Only meaningful on the leader.
    pub fn quorum_has_space(&self) -> bool {
        let disks = &self.shared.disks;
        let metrics = self.shared.core.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let voters_with_space = disks.voters_with_space(self.shared.node_id, membership.voter_ids());
        voters_with_space.is_none_or(|voters_with_space| is_quorum(membership.get_joint_config(), &voters_with_space))
    }

    /// Returns the next expiry deadline in the applied state, as a time on the replicated lease clock.
    ///
    /// This is normally the earliest lease deadline. If there are no leases and the request deduplication table is
    /// large, returns the table's expiry time instead, so that the table's memory is eventually freed.
    pub fn next_expiry(&self) -> Option<LeaseTime> {
        self.shared.progress.next_expiry()
    }

    /// Returns the lease time after which the history of services needs an entry, so that it ages in an idle cluster.
    pub fn next_history_tick(&self) -> Option<LeaseTime> {
        self.shared.progress.next_history_tick()
    }

    /// Returns the members according to the latest configuration in this node's log.
    pub fn members(&self) -> Vec<Member> {
        self.shared
            .metrics(|metrics| codec::members_of(metrics.membership_config.membership()))
    }

    /// Waits until this node has applied the entry at `index`, and returns the state at exactly that index. Returns
    /// `None` if a later index has already been applied, if a snapshot skips `index`, or if too many callers are
    /// waiting.
    pub async fn state_at(&self, index: LogIndex) -> Option<State> {
        let view = || {
            let view = self.shared.hub.view();
            (view.applied, view.state.clone())
        };
        self.shared.progress.state_at(index, view)?.await.ok()
    }

    /// Transfers leadership to the best successor, if this node is the leader and another voter is reachable. Returns
    /// true if another node becomes the leader within `timeout`.
    pub async fn transfer_leadership(&self, timeout: Duration) -> bool {
        match leadership::best_successor(&self.shared) {
            Some(target) => self.shared.transfer_leadership(target, timeout).await.is_some(),
            None => false,
        }
    }

    /// Returns a receiver for the first fatal error. See [`RaftOptions::fatal`].
    ///
    /// [`RaftOptions::fatal`]: super::RaftOptions::fatal
    pub fn fatal(&self) -> watch::Receiver<Option<String>> {
        self.shared.log.fatal.subscribe()
    }

    /// Returns the newest format that this node supports.
    pub fn newest_format(&self) -> u32 {
        self.shared.options.format
    }

    /// Stops Raft and waits until all of its tasks have exited. Proposals still in flight fail with
    /// [`ProposeError::Unknown`]. The caller must close the log.
    pub async fn shutdown(&self) {
        self.shared.stop_core().await;
        let tasks = std::mem::take(&mut *self.tasks.lock());
        for task in tasks {
            task.abort();
            let _ = task.await;
        }
    }

    pub fn stats(&self) -> &RaftStats {
        &self.shared.progress.stats
    }
}

fn convert_write_result(result: ClientWriteResult<TypeConfig>) -> Result<CommittedEntry, ProposeError> {
    match result {
        Ok(response) => Ok(CommittedEntry {
            index: LogIndex(response.log_id.index()),
            applied: response.data,
        }),
        // Only `ForwardToLeader` guarantees that the entry wasn't appended. After `LogEntryDiscarded`, another leader
        // may still commit it.
        Err(ClientWriteError::ForwardToLeader(ForwardToLeader { reason, .. })) => Err(match reason {
            ForwardReason::LeaseExpired => ProposeError::NoQuorum,
            ForwardReason::NotLeader | ForwardReason::LeadershipTransfer => ProposeError::NotLeader,
        }),
        Err(
            ClientWriteError::LogEntryDiscarded(_)
            | ClientWriteError::ChangeMembershipError(_)
            | ClientWriteError::PreconditionFailed(_),
        ) => Err(ProposeError::Unknown),
    }
}
