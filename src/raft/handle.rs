//! The handle through which other modules use Raft.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use futures_util::FutureExt as _;
use openraft::{
    Instant as _,
    async_runtime::watch::WatchReceiver as _,
    errors::{ClientWriteError, ForwardReason, ForwardToLeader, RaftError},
    raft::ClientWriteResult,
};
use tokio::{
    runtime::Handle,
    sync::{Semaphore, mpsc, oneshot, watch},
    time::Instant,
};
use tokio_util::{
    sync::CancellationToken,
    task::{AbortOnDropHandle, TaskTracker},
};

use super::{
    Core, DiskSpace,
    apply_progress::{ApplyProgress, SNAPSHOT_DEFERRED_FOR, StateAt},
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

/// The delay before a snapshot that is still due is requested again.
const SNAPSHOT_RETRY: Duration = Duration::from_millis(100);
/// The interval at which the peers' acknowledgements are stored.
const STORE_ACKNOWLEDGED_EVERY: Duration = Duration::from_secs(1);
/// The interval at which a leadership transfer checks whether it is complete.
const TRANSFER_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The maximum time that a shutdown waits for the append streams to send their last responses and close.
const APPEND_STREAMS_END_MAX: Duration = Duration::from_secs(1);

/// A handle to Raft; cheap to clone. Raft stops when the last clone is dropped or [`Raft::shutdown`] is called.
#[derive(Clone)]
pub struct Raft(pub(super) Arc<Inner>);

pub(super) struct Inner {
    pub(super) node_id: NodeId,
    pub(super) core: Core,
    pub(super) log: Log,
    pub(super) snapshots: SnapshotStore,
    pub(super) heard: Arc<LeaderContact>,
    /// Ensures that the node receives one snapshot at a time.
    pub(super) receiving: Semaphore,
    /// Ensures that the node requests one election at a time if there is no leader.
    pub(super) electing: Semaphore,
    pub(super) runtime: Handle,
    /// Cancelled when the node stops serving other nodes.
    pub(super) stopping: CancellationToken,
    /// The append streams from other nodes. Each holds one token for its requests and one for its responses.
    pub(super) append_streams: TaskTracker,
    pub(super) hub: Arc<Hub>,
    pub(super) disks: Arc<Disks>,
    progress: Arc<ApplyProgress>,
    reads: mpsc::Sender<read_index::ReadIndexSender>,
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
    /// The results of applying the entry. The changes are missing, because they have already been published to the
    /// watches.
    pub applied: Applied,
}

impl Raft {
    /// Restores the state from the latest snapshot and the log, and starts Raft. `hub` receives the restored state.
    /// `peers` receives this node's identity, and the addresses of the members in the log.
    ///
    /// # Errors
    /// See [`StartError`].
    pub async fn start(
        options: RaftOptions,
        log: impl LogStorage,
        snapshots: SnapshotStore,
        hub: Arc<Hub>,
        peers: Arc<Peers>,
    ) -> Result<Self, StartError> {
        let runtime = options.runtime.clone();
        let starting = runtime.spawn(Self::start_on_runtime(options, Arc::new(log), snapshots, hub, peers));
        starting.await.map_err(|_stopped| StartError::ShuttingDown)?
    }

    #[allow(clippy::too_many_lines, reason = "the parts depend on each other in this order")]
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
        let acknowledgements = Arc::new(read_acknowledged(&log)?);
        let machine = StateMachine::new(
            Arc::clone(&hub),
            snapshots.clone(),
            log.clone(),
            Arc::clone(&progress),
            options.format,
        );
        let disks = Arc::new(Disks::new(options.timings.silence()));
        let exchange = ConnectionFactory {
            node_id,
            peers: Arc::clone(&peers),
            acknowledgements: Arc::clone(&acknowledgements),
            disks: Arc::clone(&disks),
        };
        let core = Core::new(node_id.0, options::config(&options)?, exchange, log.clone(), machine).await;
        let core = core.map_err(|error| restore_error(&fatal, &error))?;
        wait_for_members(&core).await?;

        let (leadership_sender, leadership) = watch::channel(Leadership::default());
        let (heard, departed) = LeaderContact::new();
        let heard = Arc::new(heard);
        let (reads, asked) = mpsc::channel(read_index::WAITING_MAX);
        let read_indexes = ReadIndexes {
            node_id,
            core: core.clone(),
            log: log.clone(),
            peers: Arc::clone(&peers),
            acknowledgements: Arc::clone(&acknowledgements),
            opened: progress.opened(),
        };
        let tasks = [
            tokio::spawn(leadership::track(
                core.clone(),
                Arc::clone(&progress),
                peers,
                leadership_sender,
                fatal,
                (Arc::clone(&heard), options.timings),
            )),
            tokio::spawn(failover::handle_closed_connections(
                core.clone(),
                Arc::clone(&heard),
                departed,
                options.timings,
            )),
            tokio::spawn(take_snapshots(
                core.clone(),
                progress.clone(),
                snapshots.clone(),
                hub.clone(),
            )),
            tokio::spawn(disk_space::save_space(core.clone(), disks.clone(), progress.clone())),
            tokio::spawn(read_indexes.clone().run(asked)),
            tokio::spawn(store_acknowledged(log.clone(), acknowledgements)),
        ];
        Ok(Self(Arc::new(Inner {
            node_id,
            core,
            log,
            snapshots,
            heard,
            receiving: Semaphore::new(1),
            electing: Semaphore::new(1),
            runtime: options.runtime,
            stopping: CancellationToken::new(),
            append_streams: TaskTracker::new(),
            hub,
            disks,
            progress,
            reads,
            read_indexes,
            leadership,
            format: options.format,
            tasks: Mutex::new(tasks.into_iter().map(AbortOnDropHandle::new).collect()),
        })))
    }

    /// Creates the log with the cluster's initial configuration, and requests an election. Must be called on one node
    /// only, and only once.
    ///
    /// # Errors
    /// See [`InitializeError`]. Callers may ignore `AlreadyInitialized`.
    pub async fn initialize(&self, members: &[Member]) -> Result<(), InitializeError> {
        use openraft::errors::InitializeError as Refused;
        let nodes: BTreeMap<u64, NodeAddress> = members
            .iter()
            .map(|member| (member.node_id.0, codec::address_of(member)))
            .collect();
        self.0.core.initialize(nodes).await.map_err(|error| match error {
            RaftError::APIError(Refused::NotAllowed(_)) => InitializeError::AlreadyInitialized,
            RaftError::APIError(Refused::NotInMembers(refused)) => InitializeError::Members(refused.to_string()),
            RaftError::Fatal(_) => InitializeError::ShuttingDown,
        })
    }

    /// Returns a receiver for the current leadership.
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.0.leadership.clone()
    }

    /// Proposes an entry for a term that this node leads. Entries are appended in the order of the calls, not of the
    /// polls. Dropping the future abandons the result, not the entry.
    pub fn propose(
        &self,
        term: Term,
        proposal: Proposal,
    ) -> impl Future<Output = Result<Committed, ProposeError>> + Send + use<> {
        let (reply, replied) = ProposalResponder::new();
        let write = self
            .0
            .core
            .write(LogEntry::new(proposal))
            .with_leader(CommittedLeader::new(term.0))
            .responder(reply);
        // A single poll enqueues the entry, or has no effect if the core's queue is full. Without
        // `unconstrained`, tokio's cooperative scheduling could look like a full queue.
        let handed_over = tokio::task::unconstrained(write.into_future()).now_or_never();
        let handed_over = match handed_over {
            Some(Ok(())) => Ok(()),
            Some(Err(_stopped)) => Err(ProposeError::ShuttingDown),
            None if self.is_stopped() => Err(ProposeError::ShuttingDown),
            None => Err(ProposeError::NoQuorum),
        };
        async move {
            handed_over?;
            // openraft drops the responder only when it stops. The entry may have been appended by then.
            replied.await.map_or(Err(ProposeError::Unknown), committed)
        }
    }

    /// Returns the read index for reads that arrived before this call. Fails unless a quorum of voters has confirmed
    /// since then that this node leads.
    ///
    /// # Errors
    /// See [`ReadIndexError`].
    pub async fn read_index(&self) -> Result<LogIndex, ReadIndexError> {
        let (answer, answered) = oneshot::channel();
        if self.0.reads.send(answer).await.is_err() {
            return Err(ReadIndexError::ShuttingDown);
        }
        answered.await.unwrap_or(Err(ReadIndexError::ShuttingDown))
    }

    /// Confirms `leader` if this node's latest vote is for it in `term`, and returns the last index of this node's log.
    #[must_use]
    pub fn confirm_leader(&self, term: Term, leader: NodeId) -> Option<LogIndex> {
        if self.0.stopping.is_cancelled() {
            return None;
        }
        self.0.read_indexes.confirm_leader(term, leader)
    }

    /// Returns the read index for reads on a follower. The follower has confirmed this leader of `term` since the reads
    /// arrived, and reported `last` as its last log index. Asks other voters only if these two nodes aren't a quorum.
    ///
    /// # Errors
    /// See [`ReadIndexError`].
    pub async fn read_index_for(
        &self,
        follower: NodeId,
        term: Term,
        last: LogIndex,
    ) -> Result<LogIndex, ReadIndexError> {
        match self.0.read_indexes.confirmed_by_follower(term, follower, last).await? {
            Some(index) => Ok(index),
            None => self.read_index().await,
        }
    }

    /// Returns the time at which this leader *sent* the last message that a quorum has acknowledged. The result may be
    /// too early, but never too late. Returns `None` if this node doesn't lead.
    #[must_use]
    pub fn last_quorum_ack(&self) -> Option<Instant> {
        // A leader that can't store its own proposals must not act as if a quorum had acknowledged them.
        if self.0.disks.own() == DiskSpace::Exhausted {
            return None;
        }
        // Read the clock before the metrics, so that the result can only be too early.
        let now = Instant::now();
        let metrics = self.0.core.metrics();
        let metrics = metrics.borrow_watched();
        if role_of(&metrics) != Role::Leader {
            return None;
        }
        let alone = metrics.membership_config.voter_ids().eq([self.0.node_id.0]);
        if alone {
            return Some(now);
        }
        now.checked_sub(metrics.last_quorum_acked.as_ref()?.elapsed())
    }

    /// Returns how much space this node's disk has.
    #[must_use]
    pub fn disk_space(&self) -> DiskSpace {
        self.0.disks.own()
    }

    /// Sets how much space this node's disk has. Must be called whenever that changes.
    pub fn set_disk_space(&self, space: DiskSpace) {
        self.0.disks.set_own(space);
    }

    /// Returns approximately the maximum space that the next snapshot will need.
    #[must_use]
    pub fn next_snapshot_bytes(&self) -> u64 {
        self.0.progress.next_snapshot_bytes()
    }

    /// Returns whether a quorum of the voters has space for more data, according to their reports to this node as the
    /// leader.
    #[must_use]
    pub fn quorum_has_space(&self) -> bool {
        let disks = &self.0.disks;
        let metrics = self.0.core.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let with_space = disks.with_space(self.0.node_id, membership.voter_ids());
        with_space.is_none_or(|with_space| is_quorum(membership, &with_space))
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
        // The metrics may still name the former leader: see `leadership::publish_if_changed`.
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

    /// Returns the member with this id.
    #[must_use]
    pub fn member(&self, node_id: NodeId) -> Option<Member> {
        self.members().into_iter().find(|member| member.node_id == node_id)
    }

    /// Waits until this node has applied the entry at `index`, and returns the state at exactly that index. Returns
    /// `None` if the index has passed, if a snapshot skips it, or if too many callers are waiting.
    pub async fn state_at(&self, index: LogIndex) -> Option<State> {
        let view = || {
            let view = self.0.hub.view();
            (view.applied, view.state.clone())
        };
        match self.0.progress.state_at(index, view) {
            StateAt::Known(state) => state.map(|state| *state),
            StateAt::Awaited(state) => state.await.ok(),
        }
    }

    /// Transfers leadership to the best successor, if this node leads and another voter responds. Returns whether
    /// another node leads within `timeout`.
    pub async fn transfer_leadership(&self, timeout: Duration) -> bool {
        let Some(to) = leadership::successor(&self.0.core, &self.0.disks) else {
            return false;
        };
        if self.0.core.trigger().transfer_leader(to).await.is_err() {
            return false;
        }
        let handed_over = async {
            loop {
                let leader = self.0.core.metrics().borrow_watched().current_leader;
                if leader.is_some_and(|leader| leader != self.0.node_id.0) {
                    return;
                }
                tokio::time::sleep(TRANSFER_POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(timeout, handed_over).await.is_ok()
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
        // Stop serving other nodes first: openraft logs an error if a message arrives after its core has stopped.
        self.0.stopping.cancel();
        self.0.append_streams.close();
        // If a stream doesn't close in time, the only consequence is that logged error.
        let _in_time = tokio::time::timeout(APPEND_STREAMS_END_MAX, self.0.append_streams.wait()).await;
        if self.0.core.shutdown().await.is_err() {
            tracing::warn!("raft did not shut down cleanly");
        }
        let tasks = std::mem::take(&mut *self.0.tasks.lock().unwrap_or_else(PoisonError::into_inner));
        for task in tasks {
            task.abort();
            // The task has either finished or been aborted.
            let _ended = task.await;
        }
    }

    fn is_stopped(&self) -> bool {
        self.0.core.metrics().borrow_watched().running_state.is_err()
    }
}

fn committed(result: ClientWriteResult<TypeConfig>) -> Result<Committed, ProposeError> {
    match result {
        Ok(written) => Ok(Committed {
            index: LogIndex(written.log_id.index()),
            applied: written.data,
        }),
        // Only this variant means that nothing was appended. A discarded entry may still be committed.
        Err(ClientWriteError::ForwardToLeader(ForwardToLeader { leader_id, reason, .. })) => Err(match reason {
            ForwardReason::LeaseExpired => ProposeError::NoQuorum,
            ForwardReason::NotLeader | ForwardReason::LeadershipTransfer => {
                let leader = leader_id.map(NodeId);
                ProposeError::NotLeader { leader }
            }
        }),
        Err(
            ClientWriteError::LogEntryDiscarded(_)
            | ClientWriteError::ChangeMembershipError(_)
            | ClientWriteError::PreconditionFailed(_),
        ) => Err(ProposeError::Unknown),
    }
}

/// Returns the error for a log or snapshot that can't be restored.
fn restore_error(fatal: &Fatal, error: &impl ToString) -> StartError {
    match fatal.reason() {
        Some(reason) => StartError::Fatal(reason),
        None => StartError::Restore(error.to_string()),
    }
}

/// Waits until the metrics, from which the members are read, contain the configuration in the log.
async fn wait_for_members(core: &Core) -> Result<(), StartError> {
    let configured = core
        .with_raft_state(|state| *state.membership_state.effective().log_id())
        .await;
    let configured = configured.map_err(|_stopped| StartError::ShuttingDown)?;
    let mut metrics = core.metrics();
    while *metrics.borrow_and_update().membership_config.log_id() != configured {
        metrics.changed().await.map_err(|_stopped| StartError::ShuttingDown)?;
    }
    Ok(())
}

/// Starts a snapshot whenever one is due, unless the disk lacks the space for it. openraft ignores requests while it
/// builds a snapshot, so this task repeats the request as long as a snapshot is due.
async fn take_snapshots(core: Core, progress: Arc<ApplyProgress>, snapshots: SnapshotStore, hub: Arc<Hub>) {
    let mut deferred = false;
    let mut encoded = None;
    loop {
        progress.snapshot_due().await;
        let estimated = progress.next_snapshot_bytes();
        let (store, hub) = (snapshots.clone(), Arc::clone(&hub));
        let measuring = blocking::run(move || {
            let shortage = space_shortage(&store, estimated, &hub.view().state, &mut encoded);
            (shortage, encoded)
        });
        let Ok((shortage, measured)) = measuring.await else {
            return;
        };
        encoded = measured;
        if let Some((free_bytes, needed_bytes)) = shortage {
            if !std::mem::replace(&mut deferred, true) {
                tracing::warn!(free_bytes, needed_bytes, "snapshot deferred: not enough disk space");
            }
            tokio::time::sleep(SNAPSHOT_DEFERRED_FOR).await;
            continue;
        }
        deferred = false;
        if core.trigger().snapshot().await.is_err() {
            return;
        }
        tokio::time::sleep(SNAPSHOT_RETRY).await;
    }
}

/// Returns the free and the needed bytes if the disk has no space for a snapshot of `state`. Blocks.
///
/// `estimated` is an upper bound of the snapshot's size. `encoded` caches the real size, because encoding a
/// large state takes seconds.
fn space_shortage(
    store: &SnapshotStore,
    estimated: u64,
    state: &State,
    encoded: &mut Option<((Revision, u64), u64)>,
) -> Option<(u64, u64)> {
    let needed = estimated.saturating_add(SNAPSHOT_HEADROOM_BYTES);
    store.shortage(needed)?;
    // After many removals, the state is much smaller than the last snapshot.
    // It also shrinks without a new revision when remembered request ids expire.
    let version = (state.revision(), state.remembered_bytes() >> 20);
    let known = encoded.filter(|(measured, _)| *measured == version);
    let (_, bytes) = *encoded.insert(known.unwrap_or_else(|| (version, snapshot::encoded_bytes(state))));
    let needed = needed.min(bytes.saturating_add(SNAPSHOT_HEADROOM_BYTES));
    store.shortage(needed).map(|free| (free, needed))
}

/// Restores what [`store_acknowledged`] stored.
fn read_acknowledged(log: &Log) -> Result<Acknowledgements, StartError> {
    let stored = log.acknowledged();
    let read = stored.map_or_else(
        || Ok(Acknowledgements::default()),
        |bytes| Acknowledgements::from_bytes(&bytes),
    );
    read.map_err(|error| StartError::Restore(error.to_string()))
}

/// Stores the peers' acknowledgements periodically.
async fn store_acknowledged(log: Log, acknowledgements: Arc<Acknowledgements>) {
    loop {
        tokio::time::sleep(STORE_ACKNOWLEDGED_EVERY).await;
        if let Some(bytes) = acknowledgements.to_store() {
            log.store_acknowledged(bytes);
        }
    }
}
