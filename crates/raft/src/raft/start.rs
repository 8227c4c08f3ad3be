//! Restores the state, and starts openraft and the background tasks.

use std::{fmt::Display, sync::Arc, time::Duration};

use futures_util::FutureExt as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, OnceCell, Semaphore, mpsc, watch},
    task::JoinHandle,
};
use tokio_util::{
    sync::CancellationToken,
    task::{AbortOnDropHandle, TaskTracker},
};

use super::{
    Raft,
    apply_progress::ApplyProgress,
    disk_space::DiskSpaceTracker,
    failover,
    leader_contact::{Leader, LeaderContact},
    leadership,
    log::Log,
    membership,
    network::Network,
    options::{self, RaftOptions, StartError},
    presence::{self, StartCheck},
    quarantine::Acknowledgements,
    read_index,
    shared::{ReadIndexSender, SharedState},
    state_machine::{Core, StateMachine},
    tasks::{
        low_space::handle_low_space,
        snapshots::{detect_quiet_writes, take_snapshots},
    },
    types::Leadership,
    withdrawal,
};
use crate::{
    model::NodeId,
    peer::{LogReport, Peers},
    storage::{LogStorage, Marker, Quarantine, SnapshotStore},
    watch::Hub,
};

const ACK_PERSIST_INTERVAL: Duration = Duration::from_secs(1);

impl Raft {
    /// Restores the state from the latest snapshot and the log, and starts Raft. Publishes the restored state to `hub`,
    /// and sets this node's identity and the members' addresses in `peers`.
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

    async fn start_on_runtime(
        options: RaftOptions,
        log: Arc<dyn LogStorage>,
        snapshots: SnapshotStore,
        hub: Arc<Hub>,
        peers: Arc<Peers>,
    ) -> Result<Self, StartError> {
        let node_id = options.identity.node_id;
        peers.set_identity(options.identity.cluster_id, node_id);
        let log = Log::new(log, options.fatal.clone());
        let progress = Arc::new(ApplyProgress::new(options.snapshot_after_bytes));
        let acknowledgements = Acknowledgements::from_bytes(&log.marker(Marker::Acknowledged).unwrap_or_default());
        let network = Network {
            node_id,
            peers,
            acknowledgements: Arc::new(acknowledgements.map_err(|error| StartError::Restore(error.to_string()))?),
            standing: Arc::default(),
            disks: Arc::new(DiskSpaceTracker::new(options.timings.liveness_timeout())),
            backlogs: Arc::default(),
            quiet_periods: Arc::default(),
            log: log.clone(),
            timings: options.timings,
        };
        let (config, format) = (options::config(&options)?, options.format);
        let restore_error = |error: &dyn Display| match options.fatal.reason() {
            Some(reason) => StartError::Fatal(reason),
            None => StartError::Restore(error.to_string()),
        };
        let quarantine = snapshots.data_dir().read_quarantine();
        let quarantine = quarantine.map_err(|error| restore_error(&error))?;
        let mut machine = StateMachine::new(hub.clone(), snapshots.clone(), log.clone(), progress.clone(), format);
        machine.restore().await.map_err(|error| restore_error(&error))?;
        let core = Core::new(node_id.0, config, network.clone(), log.clone(), machine).await;
        let core = core.map_err(|error| restore_error(&error))?;
        network.quiet_periods.attach(&core);
        wait_for_members(&core).await?;

        let (leadership_sender, leadership) = watch::channel(Leadership::default());
        let (leader_contact, closed_connections) = LeaderContact::new();
        let (read_sender, read_receiver) = mpsc::channel(read_index::QUEUE_CAPACITY);
        let (incoming_reports, report_receiver) = mpsc::channel(presence::QUEUE_CAPACITY);
        let shared = Arc::new(SharedState {
            node_id,
            last_index_at_start: log.last_index(),
            options,
            core,
            log,
            snapshots,
            peers: network.peers,
            acknowledgements: network.acknowledgements,
            standing: network.standing,
            incoming_reports,
            leader_contact,
            snapshot_semaphore: Semaphore::new(1),
            member_started: Notify::new(),
            stopping: CancellationToken::new(),
            core_tasks: TaskTracker::new(),
            core_stopped: OnceCell::new(),
            hub,
            disks: network.disks,
            backlogs: network.backlogs,
            progress,
            read_sender,
            leadership,
            change_lock: Arc::default(),
        });
        let channels = TaskChannels {
            leadership_sender,
            closed_connections,
            read_receiver,
            report_receiver,
        };
        let tasks = spawn_tasks(&shared, channels, quarantine);
        let tasks = Arc::new(Mutex::new(tasks.into_iter().map(AbortOnDropHandle::new).collect()));
        Ok(Self { shared, tasks })
    }
}

/// The ends of the shared state's channels that belong to its tasks.
struct TaskChannels {
    leadership_sender: watch::Sender<Leadership>,
    closed_connections: mpsc::Receiver<Leader>,
    read_receiver: mpsc::Receiver<ReadIndexSender>,
    report_receiver: mpsc::Receiver<(NodeId, LogReport)>,
}

/// Starts the background tasks. `quarantine` is the one in the data directory, if there is one.
fn spawn_tasks(
    shared: &Arc<SharedState>,
    channels: TaskChannels,
    quarantine: Option<Quarantine>,
) -> Vec<JoinHandle<()>> {
    let TaskChannels {
        leadership_sender,
        closed_connections,
        read_receiver,
        report_receiver,
    } = channels;
    let was_quarantined = quarantine.is_some();
    if let Some(quarantine) = quarantine {
        shared.withdraw(quarantine);
    }
    let start_check = StartCheck::begin(shared);
    let tasks = [
        failover::handle_started_members(shared.clone()).boxed(),
        failover::handle_closed_connections(shared.clone(), closed_connections).boxed(),
        take_snapshots(shared.clone()).boxed(),
        detect_quiet_writes(shared.clone()).boxed(),
        handle_low_space(shared.clone()).boxed(),
        shared.clone().serve_read_indexes(read_receiver).boxed(),
        persist_acknowledgements(shared.clone()).boxed(),
        membership::complete_interrupted_changes(shared.clone()).boxed(),
    ];
    let tasks = tasks.map(|task| shared.stopping.clone().run_until_cancelled_owned(task).map(drop));
    let mut tasks = Vec::from(tasks.map(|task| shared.core_tasks.spawn(task)));
    // These tasks keep running after openraft has stopped, so that they can report the reason.
    let reporting_tasks = [
        leadership::track_leadership(shared.clone(), leadership_sender).boxed(),
        presence::exchange_reports(shared.clone(), start_check, report_receiver).boxed(),
        withdrawal::stop_when_quarantined(shared.clone(), was_quarantined).boxed(),
    ];
    tasks.extend(reporting_tasks.map(tokio::spawn));
    tasks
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

/// Periodically stores which log entries each peer has acknowledged. The data becomes durable with the next fsync.
async fn persist_acknowledgements(raft: Arc<SharedState>) {
    loop {
        tokio::time::sleep(ACK_PERSIST_INTERVAL).await;
        let (effective, committed) = raft.metrics(|metrics| {
            (
                metrics.membership_config.clone(),
                metrics.committed_membership_config.clone(),
            )
        });
        let is_member = |id| {
            [&effective, &committed]
                .iter()
                .any(|config| config.membership().get_node(&id).is_some())
        };
        raft.acknowledgements.retain(is_member);
        if let Some(bytes) = raft.acknowledgements.encode_if_changed() {
            raft.log.store.set_marker(Marker::Acknowledged, bytes, None);
        }
    }
}
