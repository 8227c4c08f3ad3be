//! The handle through which other modules use Raft.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::{FutureExt as _, future::BoxFuture};
use openraft::{
    Instant as _,
    async_runtime::watch::WatchReceiver as _,
    errors::{ClientWriteError, ForwardReason, ForwardToLeader, RaftError},
    raft::ClientWriteResult,
};
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::{Notify, Semaphore, mpsc, oneshot, watch},
    time::Instant,
};
use tokio_util::{
    sync::CancellationToken,
    task::{AbortOnDropHandle, TaskTracker},
};

use super::{
    Core, DiskSpace,
    apply_progress::{ApplyProgress, SNAPSHOT_NO_SPACE_BACKOFF, StateAt},
    codec,
    disk_space::{self, Disks},
    error::{InitializeError, ProposeError, ReadIndexError, StartError},
    failover::{self, LeaderContact},
    fatal::Fatal,
    leadership::{self, Leadership},
    log::Log,
    network::ConnectionFactory,
    options::{self, RaftOptions},
    quarantine::Acknowledgements,
    read_index::{self, ReadIndexes, is_quorum},
    snapshot::{self, SNAPSHOT_HEADROOM_BYTES},
    state_machine::StateMachine,
    status::{RaftStatus, Role, role_of, status_of},
    types::{CommittedLeader, LogEntry, NodeAddress, ProposalResponder, TypeConfig},
};
use crate::{
    blocking,
    model::{LeaseTime, LogIndex, Member, NodeId, Revision, Term},
    peer::Peers,
    registry::{Applied, State},
    storage::{LogStorage, SnapshotStore},
    watch::Hub,
    wire::log::Proposal,
};

/// The delay between attempts to trigger a snapshot.
const SNAPSHOT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The interval at which the peers' acknowledgements are stored.
const ACK_STORE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which a leadership transfer checks whether it is complete.
const TRANSFER_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The maximum time that a shutdown waits for the tasks that still call openraft.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// A handle to Raft; cheap to clone. Raft stops when the last clone is dropped or [`Raft::shutdown`] is called.
#[derive(Clone)]
pub struct Raft(pub(super) Arc<Inner>);

pub(super) struct Inner {
    pub(super) node_id: NodeId,
    pub(super) core: Core,
    pub(super) log: Log,
    pub(super) snapshots: SnapshotStore,
    pub(super) leader_contact: Arc<LeaderContact>,
    /// Ensures that the node receives one snapshot at a time.
    pub(super) snapshot_semaphore: Semaphore,
    /// Notified when this node or another member has started.
    pub(super) member_started: Arc<Notify>,
    pub(super) runtime: Handle,
    /// Cancelled when the node stops serving other nodes.
    pub(super) stopping: CancellationToken,
    /// The tasks, calls and append streams that send messages to openraft's core. A shutdown waits for them.
    pub(super) core_tasks: TaskTracker,
    pub(super) hub: Arc<Hub>,
    pub(super) disks: Arc<Disks>,
    progress: Arc<ApplyProgress>,
    read_sender: mpsc::Sender<read_index::ReadIndexSender>,
    read_indexes: ReadIndexes,
    leadership: watch::Receiver<Leadership>,
    format: u32,
    tasks: Mutex<Vec<AbortOnDropHandle<()>>>,
}

/// An entry that has been committed and applied.
#[derive(Clone, Debug, PartialEq)]
pub struct Committed {
    /// The entry's log index.
    pub index: LogIndex,
    /// The results of applying the entry. Its `changes` are empty, because they have been moved to the watch hub.
    pub applied: Applied,
}

impl Raft {
    /// Restores the state from the latest snapshot and the log, and starts Raft. `hub` receives the restored state.
    /// `peers` receives this node's identity, and the addresses of the members in the log.
    pub async fn start(
        options: RaftOptions,
        log: impl LogStorage,
        snapshots: SnapshotStore,
        hub: Arc<Hub>,
        peers: Arc<Peers>,
    ) -> Result<Self, StartError> {
        let runtime = options.runtime.clone();
        let task = runtime.spawn(Self::start_on_runtime(options, Arc::new(log), snapshots, hub, peers));
        task.await.map_err(|_| StartError::ShuttingDown)?
    }

    #[allow(clippy::too_many_lines, reason = "wires up the components in dependency order")]
    async fn start_on_runtime(
        options: RaftOptions,
        log: Arc<dyn LogStorage>,
        snapshots: SnapshotStore,
        hub: Arc<Hub>,
        peers: Arc<Peers>,
    ) -> Result<Self, StartError> {
        let node_id = options.identity.node_id;
        peers.set_identity(options.identity.cluster_id, node_id);
        let fatal = options.fatal.clone();
        let log = Log::new(log, fatal.clone());
        let progress = Arc::new(ApplyProgress::new(options.snapshot_after_bytes));
        let acknowledgements = Arc::new(load_acknowledgements(&log)?);
        let state_machine = StateMachine::new(
            Arc::clone(&hub),
            snapshots.clone(),
            log.clone(),
            Arc::clone(&progress),
            options.format,
        );
        let disks = Arc::new(Disks::new(options.timings.liveness_timeout()));
        let network = ConnectionFactory {
            node_id,
            peers: Arc::clone(&peers),
            acknowledgements: Arc::clone(&acknowledgements),
            disks: Arc::clone(&disks),
        };
        let core = Core::new(
            node_id.0,
            options::config(&options)?,
            network,
            log.clone(),
            state_machine,
        )
        .await;
        let core = core.map_err(|error| restore_error(&fatal, &error))?;
        wait_for_members(&core).await?;

        let (leadership_sender, leadership) = watch::channel(Leadership::default());
        let (leader_contact, disconnects) = LeaderContact::new();
        let leader_contact = Arc::new(leader_contact);
        let (read_sender, read_receiver) = mpsc::channel(read_index::QUEUE_CAPACITY);
        let read_indexes = ReadIndexes {
            node_id,
            core: core.clone(),
            log: log.clone(),
            peers: Arc::clone(&peers),
            acknowledgements: Arc::clone(&acknowledgements),
            term_start: progress.term_start(),
        };
        let member_started = Arc::new(Notify::new());
        let (stopping, core_tasks) = (CancellationToken::new(), TaskTracker::new());
        let spawn_cancellable =
            |task: BoxFuture<'static, ()>| core_tasks.spawn(stopping.clone().run_until_cancelled_owned(task).map(drop));
        let timings = options.timings;
        let tasks = [
            failover::handle_started_members(core.clone(), leadership.clone(), member_started.clone(), timings).boxed(),
            failover::handle_closed_connections(core.clone(), leader_contact.clone(), disconnects, timings).boxed(),
            take_snapshots(core.clone(), progress.clone(), snapshots.clone(), hub.clone()).boxed(),
            disk_space::handle_low_space(core.clone(), disks.clone(), progress.clone()).boxed(),
            read_indexes.clone().run(read_receiver).boxed(),
            store_acknowledgements(log.clone(), acknowledgements).boxed(),
        ];
        let mut tasks = Vec::from(tasks.map(spawn_cancellable));
        // This task outlives the core, to report why the core has stopped.
        tasks.push(tokio::spawn(leadership::track(
            core.clone(),
            progress.clone(),
            peers,
            leadership_sender,
            fatal,
            (leader_contact.clone(), timings),
        )));
        Ok(Self(Arc::new(Inner {
            node_id,
            core,
            log,
            snapshots,
            leader_contact,
            snapshot_semaphore: Semaphore::new(1),
            member_started,
            runtime: options.runtime,
            stopping,
            core_tasks,
            hub,
            disks,
            progress,
            read_sender,
            read_indexes,
            leadership,
            format: options.format,
            tasks: Mutex::new(tasks.into_iter().map(AbortOnDropHandle::new).collect()),
        })))
    }

    /// Creates the log with the cluster's initial configuration, and requests an election. Must be called on one node
    /// only, and only once. Callers may ignore `AlreadyInitialized`.
    pub async fn initialize(&self, members: &[Member]) -> Result<(), InitializeError> {
        use openraft::errors::InitializeError as OpenraftError;
        let nodes: BTreeMap<u64, NodeAddress> = members
            .iter()
            .map(|member| (member.node_id.0, codec::address_of(member)))
            .collect();
        self.0.core.initialize(nodes).await.map_err(|error| match error {
            RaftError::APIError(OpenraftError::NotAllowed(_)) => InitializeError::AlreadyInitialized,
            RaftError::APIError(OpenraftError::NotInMembers(error)) => InitializeError::Members(error.to_string()),
            RaftError::Fatal(_) => InitializeError::ShuttingDown,
        })?;
        self.elect_if_no_leader();
        Ok(())
    }

    /// Returns a receiver for the current leadership.
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.0.leadership.clone()
    }

    /// Proposes an entry for a term that this node is the leader. The entry is enqueued before this method returns, so
    /// entries are appended in call order. Dropping the future doesn't cancel the proposal.
    pub fn propose(
        &self,
        term: Term,
        proposal: Proposal,
    ) -> impl Future<Output = Result<Committed, ProposeError>> + Send + use<> {
        let (responder, receiver) = ProposalResponder::new();
        let write = self
            .0
            .core
            .write(LogEntry::new(proposal))
            .with_leader(CommittedLeader::new(term.0))
            .responder(responder);
        // A single poll enqueues the entry, or has no effect if the core's queue is full. Without
        // `unconstrained`, tokio's cooperative scheduling could look like a full queue.
        let enqueue_result = tokio::task::unconstrained(write.into_future()).now_or_never();
        let enqueue_result = match enqueue_result {
            Some(Ok(())) => Ok(()),
            Some(Err(_)) => Err(ProposeError::ShuttingDown),
            None if self.is_stopped() => Err(ProposeError::ShuttingDown),
            None => Err(ProposeError::NoQuorum),
        };
        async move {
            enqueue_result?;
            // openraft drops the responder only when it stops. The entry may have been appended by then.
            receiver.await.map_or(Err(ProposeError::Unknown), convert_write_result)
        }
    }

    /// Returns the read index for reads that arrived before this call. Fails unless a quorum of voters has confirmed
    /// since then that this node is the leader.
    pub async fn read_index(&self) -> Result<LogIndex, ReadIndexError> {
        let (sender, receiver) = oneshot::channel();
        if self.0.read_sender.send(sender).await.is_err() {
            return Err(ReadIndexError::ShuttingDown);
        }
        receiver.await.unwrap_or(Err(ReadIndexError::ShuttingDown))
    }

    /// Returns this node's last log index if its latest vote is for `leader` in `term`, which confirms that leadership.
    #[must_use]
    pub fn confirm_leader(&self, term: Term, leader: NodeId) -> Option<LogIndex> {
        if self.0.stopping.is_cancelled() {
            return None;
        }
        self.0.read_indexes.confirm_leader(term, leader)
    }

    /// Returns the read index for reads on a follower. The follower has confirmed this leader of `term` since the reads
    /// arrived, and reported `last` as its last log index. Asks other voters only if these two nodes aren't a quorum.
    pub async fn read_index_for(
        &self,
        follower: NodeId,
        term: Term,
        last: LogIndex,
    ) -> Result<LogIndex, ReadIndexError> {
        let _guard = self.0.core_tasks.token();
        if self.0.stopping.is_cancelled() {
            return Err(ReadIndexError::ShuttingDown);
        }
        match self.0.read_indexes.confirm_with_follower(term, follower, last).await? {
            Some(index) => Ok(index),
            None => self.read_index().await,
        }
    }

    /// Returns the time at which this leader *sent* the last message that a quorum has acknowledged. The result may be
    /// too early, but never too late. Returns `None` if this node isn't the leader.
    #[must_use]
    pub fn last_quorum_ack(&self) -> Option<Instant> {
        // A leader that can't store its own proposals must not act as if a quorum had acknowledged them.
        if self.0.disks.local() == DiskSpace::Exhausted {
            return None;
        }
        // Read the clock before the metrics, so that the result can only be too early.
        let now = Instant::now();
        let metrics = self.0.core.metrics();
        let metrics = metrics.borrow_watched();
        if role_of(&metrics) != Role::Leader {
            return None;
        }
        let is_sole_voter = metrics.membership_config.voter_ids().eq([self.0.node_id.0]);
        if is_sole_voter {
            return Some(now);
        }
        now.checked_sub(metrics.last_quorum_acked.as_ref()?.elapsed())
    }

    /// Returns how much space this node's disk has.
    #[must_use]
    pub fn disk_space(&self) -> DiskSpace {
        self.0.disks.local()
    }

    /// Sets how much space this node's disk has. Must be called whenever that changes.
    pub fn set_disk_space(&self, space: DiskSpace) {
        self.0.disks.set_local(space);
    }

    /// Returns an approximate upper bound on the size of the next snapshot.
    #[must_use]
    pub fn next_snapshot_bytes(&self) -> u64 {
        self.0.progress.next_snapshot_bytes()
    }

    /// Returns whether a quorum of the voters reports free disk space. Only meaningful on the leader.
    #[must_use]
    pub fn quorum_has_space(&self) -> bool {
        let disks = &self.0.disks;
        let metrics = self.0.core.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let voters_with_space = disks.voters_with_space(self.0.node_id, membership.voter_ids());
        voters_with_space.is_none_or(|voters_with_space| is_quorum(membership, &voters_with_space))
    }

    /// Returns the earliest deadline of all leases, as of the last entry that this node has applied. Without leases,
    /// returns the time at which the remembered request ids expire, if they use enough space to be worth freeing.
    #[must_use]
    pub fn next_deadline(&self) -> Option<LeaseTime> {
        self.0.progress.next_deadline()
    }

    /// Returns this node's view of its Raft state, with or without a quorum.
    #[must_use]
    pub fn status(&self) -> RaftStatus {
        let mut status = status_of(&self.0.core.metrics().borrow_watched());
        let leadership = self.0.leadership.borrow();
        // The metrics may still report the former leader: see `leadership::publish_if_changed`.
        if leadership.term > status.term {
            (status.term, status.leader) = (leadership.term, leadership.leader);
            if status.role == Role::Leader {
                status.role = Role::Follower;
            }
        }
        status
    }

    /// Returns the members according to the latest configuration in this node's log.
    #[must_use]
    pub fn members(&self) -> Vec<Member> {
        codec::members_of(self.0.core.metrics().borrow_watched().membership_config.membership())
    }

    /// Waits until this node has applied the entry at `index`, and returns the state at exactly that index. Returns
    /// `None` if a later index has already been applied, if a snapshot skips `index`, or if too many callers are
    /// waiting.
    pub async fn state_at(&self, index: LogIndex) -> Option<State> {
        let view = || {
            let view = self.0.hub.view();
            (view.applied, view.state.clone())
        };
        match self.0.progress.state_at(index, view) {
            StateAt::Ready(state) => state.map(|state| *state),
            StateAt::Pending(state) => state.await.ok(),
        }
    }

    /// Transfers leadership to the best successor, if this node is the leader and another voter responds. Returns
    /// whether another node is the leader within `timeout`.
    pub async fn transfer_leadership(&self, timeout: Duration) -> bool {
        let Some(target) = leadership::successor(&self.0.core, &self.0.disks) else {
            return false;
        };
        if self.0.core.trigger().transfer_leader(target).await.is_err() {
            return false;
        }
        let wait_for_new_leader = async {
            loop {
                let leader = self.0.core.metrics().borrow_watched().current_leader;
                if leader.is_some_and(|leader| leader != self.0.node_id.0) {
                    return;
                }
                tokio::time::sleep(TRANSFER_POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(timeout, wait_for_new_leader).await.is_ok()
    }

    /// Returns a receiver for the error after which the process must exit. See [`RaftOptions::fatal`].
    #[must_use]
    pub fn fatal(&self) -> watch::Receiver<Option<String>> {
        self.0.log.fatal.subscribe()
    }

    /// Returns the newest format that this node supports.
    #[must_use]
    pub fn newest_format(&self) -> u32 {
        self.0.format
    }

    /// Stops Raft and waits until all of its tasks have exited. Proposals that have no result by then fail with
    /// [`ProposeError::Unknown`]. The caller must close the log.
    pub async fn shutdown(&self) {
        // Stop the core's users first: openraft logs an error if a message arrives after its core has stopped.
        self.0.stopping.cancel();
        self.0.core_tasks.close();
        // A timeout is harmless: at worst, openraft logs that error.
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, self.0.core_tasks.wait()).await;
        if self.0.core.shutdown().await.is_err() {
            tracing::warn!("raft did not shut down cleanly");
        }
        let tasks = std::mem::take(&mut *self.0.tasks.lock());
        for task in tasks {
            task.abort();
            // The task has either finished or been aborted.
            let _ = task.await;
        }
    }

    fn is_stopped(&self) -> bool {
        self.0.core.metrics().borrow_watched().running_state.is_err()
    }
}

fn convert_write_result(result: ClientWriteResult<TypeConfig>) -> Result<Committed, ProposeError> {
    match result {
        Ok(response) => Ok(Committed {
            index: LogIndex(response.log_id.index()),
            applied: response.data,
        }),
        // Only this variant means that nothing was appended. A discarded entry may still be committed.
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

fn restore_error(fatal: &Fatal, error: &impl ToString) -> StartError {
    match fatal.reason() {
        Some(reason) => StartError::Fatal(reason),
        None => StartError::Restore(error.to_string()),
    }
}

/// Waits until openraft's metrics reflect the membership in the log, because [`Raft::members`] reads the metrics.
async fn wait_for_members(core: &Core) -> Result<(), StartError> {
    let membership_log_id = core
        .with_raft_state(|state| *state.membership_state.effective().log_id())
        .await;
    let membership_log_id = membership_log_id.map_err(|_| StartError::ShuttingDown)?;
    let mut metrics = core.metrics();
    while *metrics.borrow_and_update().membership_config.log_id() != membership_log_id {
        metrics.changed().await.map_err(|_| StartError::ShuttingDown)?;
    }
    Ok(())
}

/// Starts a snapshot whenever one is needed, unless the disk lacks the space for it. openraft ignores requests while it
/// builds a snapshot, so this task repeats the request as long as a snapshot is needed.
async fn take_snapshots(core: Core, progress: Arc<ApplyProgress>, snapshots: SnapshotStore, hub: Arc<Hub>) {
    let mut deferred = false;
    let mut size_cache = None;
    loop {
        progress.snapshot_due().await;
        let estimated_bytes = progress.next_snapshot_bytes();
        let (store, hub) = (snapshots.clone(), Arc::clone(&hub));
        let task = blocking::run(move || {
            let shortage = space_shortage(&store, estimated_bytes, &hub.view().state, &mut size_cache);
            (shortage, size_cache)
        });
        let Ok((shortage, updated_cache)) = task.await else {
            return;
        };
        size_cache = updated_cache;
        if let Some((free_bytes, needed_bytes)) = shortage {
            if !std::mem::replace(&mut deferred, true) {
                tracing::warn!(free_bytes, needed_bytes, "snapshot deferred: not enough disk space");
            }
            tokio::time::sleep(SNAPSHOT_NO_SPACE_BACKOFF).await;
            continue;
        }
        deferred = false;
        if core.trigger().snapshot().await.is_err() {
            return;
        }
        tokio::time::sleep(SNAPSHOT_RETRY_DELAY).await;
    }
}

/// Returns the free and the needed bytes if the disk has no space for a snapshot of `state`. Performs blocking I/O.
///
/// `estimated_bytes` is an upper bound of the snapshot's size. `size_cache` caches the real size, because encoding a
/// large state takes seconds.
fn space_shortage(
    store: &SnapshotStore,
    estimated_bytes: u64,
    state: &State,
    size_cache: &mut Option<((Revision, u64), u64)>,
) -> Option<(u64, u64)> {
    let needed = estimated_bytes.saturating_add(SNAPSHOT_HEADROOM_BYTES);
    store.shortage(needed)?;
    // After many removals, the state is much smaller than the last snapshot.
    // It also shrinks without a new revision when remembered request ids expire.
    let cache_key = (state.revision(), state.remembered_bytes() >> 20);
    let cached = size_cache.filter(|(key, _)| *key == cache_key);
    let (_, bytes) = *size_cache.insert(cached.unwrap_or_else(|| (cache_key, snapshot::encoded_bytes(state))));
    let needed = needed.min(bytes.saturating_add(SNAPSHOT_HEADROOM_BYTES));
    store.shortage(needed).map(|free| (free, needed))
}

fn load_acknowledgements(log: &Log) -> Result<Acknowledgements, StartError> {
    let stored = log.stored_acknowledgements();
    let result = stored.map_or_else(
        || Ok(Acknowledgements::default()),
        |bytes| Acknowledgements::from_bytes(&bytes),
    );
    result.map_err(|error| StartError::Restore(error.to_string()))
}

async fn store_acknowledgements(log: Log, acknowledgements: Arc<Acknowledgements>) {
    loop {
        tokio::time::sleep(ACK_STORE_INTERVAL).await;
        if let Some(bytes) = acknowledgements.encode_if_changed() {
            log.store_acknowledgements(bytes);
        }
    }
}
