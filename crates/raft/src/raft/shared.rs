//! The state that the handle, the background tasks and the RPC handlers share.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use openraft::{RaftState, async_runtime::watch::WatchReceiver as _};
use tokio::{
    sync::{Notify, OnceCell, Semaphore, mpsc, oneshot, watch},
    time::Instant,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    apply_progress::ApplyProgress,
    backlog::Backlogs,
    disk_space::DiskSpaceTracker,
    leader_contact::LeaderContact,
    log::Log,
    options::RaftOptions,
    quarantine::Acknowledgements,
    standing::Standing,
    state_machine::Core,
    types::{Leadership, LogId, Metrics, StoredMembership, TypeConfig},
};
use crate::{
    model::{LogIndex, NodeId, Term},
    peer::{LogReport, Peers, Voters},
    storage::SnapshotStore,
    watch::Hub,
};

const METRICS_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The maximum time that a shutdown waits for the tasks that call into openraft.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for reading openraft's state. The core waits for the sync of a vote, which never ends on a full disk.
const CORE_STATE_TIMEOUT: Duration = Duration::from_secs(3);

/// The state shared by the handles, the background tasks and the RPC handlers.
pub(super) struct SharedState {
    pub(super) node_id: NodeId,
    pub(super) options: RaftOptions,
    pub(super) core: Core,
    pub(super) log: Log,
    pub(super) snapshots: SnapshotStore,
    pub(super) peers: Arc<Peers>,
    pub(super) acknowledgements: Arc<Acknowledgements>,
    pub(super) standing: Arc<Standing>,
    pub(super) last_index_at_start: LogIndex,
    /// Passes the reports in other members' calls to the task that checks them.
    pub(super) incoming_reports: mpsc::Sender<(NodeId, LogReport)>,
    pub(super) leader_contact: LeaderContact,
    /// Ensures that the node receives one snapshot at a time.
    pub(super) snapshot_semaphore: Semaphore,
    /// Notified when a member starts up, including this node.
    pub(super) member_started: Notify,
    /// Cancelled when the node stops serving other nodes.
    pub(super) stopping: CancellationToken,
    /// The tasks, calls and append streams that send messages to openraft's core. A shutdown waits for them.
    pub(super) core_tasks: TaskTracker,
    pub(super) core_stopped: OnceCell<()>,
    pub(super) hub: Arc<Hub>,
    pub(super) disks: Arc<DiskSpaceTracker>,
    pub(super) backlogs: Arc<Backlogs>,
    pub(super) progress: Arc<ApplyProgress>,
    pub(super) read_sender: mpsc::Sender<ReadIndexSender>,
    pub(super) leadership: watch::Receiver<Leadership>,
    /// Held for the whole of a membership change, so that only one runs at a time.
    pub(super) change_lock: Arc<tokio::sync::Mutex<ChangeState>>,
}

impl SharedState {
    /// Calls `read` with openraft's current metrics. `read` must be quick, because openraft can't update the metrics
    /// while it runs.
    pub(super) fn metrics<T>(&self, read: impl FnOnce(&Metrics) -> T) -> T {
        read(&self.core.metrics().borrow_watched())
    }

    /// Calls `read` with openraft's state, which unlike the metrics is never outdated. Returns `None` if the core is
    /// stopping or blocked.
    pub(super) async fn core_state<T: Send + 'static>(
        &self,
        read: impl FnOnce(&RaftState<TypeConfig>) -> T + Send + 'static,
    ) -> Option<T> {
        let _guard = self.core_tasks.token();
        let (sender, receiver) = oneshot::channel();
        let value = async {
            let request = self.core.external_request(move |state| drop(sender.send(read(state))));
            request.await.ok()?;
            receiver.await.ok()
        };
        let value = tokio::time::timeout(CORE_STATE_TIMEOUT, value);
        self.stopping.run_until_cancelled(value).await?.ok()?
    }

    /// Stops openraft, unless it has been stopped already.
    pub(super) async fn stop_core(&self) {
        let stop = async || {
            // First stop the tasks that call into openraft, because openraft logs an error for any message that arrives
            // after it has stopped.
            self.stopping.cancel();
            self.core_tasks.close();
            // A timeout is harmless: at worst, openraft logs an error about a late message.
            let _ = tokio::time::timeout(DRAIN_TIMEOUT, self.core_tasks.wait()).await;
            if self.core.shutdown().await.is_err() {
                tracing::warn!(target: "roster::raft::handle", "Raft did not shut down cleanly");
            }
        };
        self.core_stopped.get_or_init(stop).await;
    }

    /// Asks `target` to take over the leadership, and returns the next leader if one is elected within `timeout`. Once
    /// the transfer starts, this node accepts no more proposals in its term, so the caller should choose a target that
    /// is responsive and up to date.
    pub(super) async fn transfer_leadership(&self, target: u64, timeout: Duration) -> Option<NodeId> {
        self.core.trigger().transfer_leader(target).await.ok()?;
        let new_leader = |metrics: &Metrics| metrics.current_leader.filter(|leader| *leader != metrics.id);
        self.wait_for(Instant::now() + timeout, new_leader).await.map(NodeId)
    }

    /// Polls the metrics until `check` returns a value, or until `deadline`.
    pub(super) async fn wait_for<T>(&self, deadline: Instant, check: impl Fn(&Metrics) -> Option<T>) -> Option<T> {
        loop {
            let result = self.metrics(&check);
            if result.is_some() || Instant::now() >= deadline {
                return result;
            }
            tokio::time::sleep(METRICS_POLL_INTERVAL).await;
        }
    }
}

/// The state that is carried over from one membership change to the next.
#[derive(Debug, Default)]
pub(super) struct ChangeState {
    /// The time of the first name conflict between a joining node and an existing member that has never responded to
    /// this leader. The time is only valid for the term and configuration stored alongside it.
    pub(super) first_name_conflict: Option<((Term, Option<LogId>), Instant)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadIndexError {
    #[error("this node isn't the leader")]
    NotLeader,
    #[error("leadership was not confirmed by a quorum")]
    NoQuorum,
    /// The node is shutting down, or has failed.
    #[error("the node is shutting down")]
    ShuttingDown,
}

pub(super) type ReadIndexSender = oneshot::Sender<Result<LogIndex, ReadIndexError>>;

/// Returns true if `nodes` contains a majority of the voters. A joint configuration requires a majority of both the old
/// and the new voters.
pub(super) fn is_quorum(voter_sets: &[BTreeSet<u64>], nodes: &BTreeSet<u64>) -> bool {
    voter_sets
        .iter()
        .all(|voters| voters.intersection(nodes).count() > voters.len() / 2)
}

/// Returns the voters that this node names to others, or `None` if it has no configuration yet.
pub(super) fn voters_of(configuration: &StoredMembership) -> Option<Voters> {
    let entry = configuration.log_id().as_ref()?;
    let (term, index) = (entry.committed_leader_id().term, entry.index());
    let mut ids: Vec<u64> = configuration.voter_ids().collect();
    ids.sort_unstable();
    Some(Voters { index, ids, term })
}
