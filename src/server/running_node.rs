//! Starts one node from its configuration, and shuts it down.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures_util::TryFutureExt as _;
use roster_api::transport::Connector;
use tokio::{runtime::Handle, sync::watch, time::timeout};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    ServerError,
    bootstrap::{self, Bootstrap},
    disk,
    listener::{self, ClientQuotas, Listener},
    monitoring,
    node_storage::NodeStorage,
    watchdog,
};
use crate::{
    config::Config,
    http::ClientPort,
    node::{FORMAT_UPGRADE_DELAY, Node, NodeParts, SystemClock},
    peer::{self, PeerHandlers, PeerService, Peers},
    raft::{Raft, RaftOptions},
    service::{Api, Readiness},
    storage::{Identity, LogStore},
    watch::{Hub, HubLimits},
};

/// The timeout for checking the peers' cluster ids after a restart.
const CLUSTER_ID_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for transferring the leadership and draining the calls and connections at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(6);
/// The graceful shutdown timeout, chosen so that the process exits within 10 s, including runtime shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(7);

pub(super) struct RunningNode {
    /// The address that clients connect to.
    pub(super) client_address: String,
    node: Node,
    log: LogStore,
    is_ready: watch::Sender<bool>,
    /// Tracks the background tasks, including the client listener.
    tasks: TaskTracker,
    stop_client_port: CancellationToken,
    stop_peer_port: CancellationToken,
}

impl RunningNode {
    /// Opens the data directory, joins the cluster and serves both ports. Until the node has joined, calls on the
    /// client port fail with `NOT_READY`, and the peer port serves only the bootstrap RPCs.
    pub(super) async fn start(config: &Config, raft_runtime: &Handle) -> Result<Self, ServerError> {
        let client = Listener::bind(&config.client, config.insecure).await?;
        let peer = Listener::bind(&config.peer, config.insecure).await?;
        tracing::info!(
            node = %config.name,
            client_addr = %client.address,
            peer_addr = %peer.address,
            data_dir = %config.data_dir.display(),
            version = env!("CARGO_PKG_VERSION"),
            "starting"
        );
        let storage = NodeStorage::open(config).await?;
        let (data_dir, has_log) = (storage.data_dir.clone(), storage.has_log);
        if data_dir.identity().is_none() {
            config.check_initial_cluster()?;
        }

        // Serve both ports.
        let tasks = TaskTracker::new();
        let (stop_client_port, stop_peer_port) = (CancellationToken::new(), CancellationToken::new());
        let monitored_node = Arc::new(OnceLock::new());
        let api = Api::default();
        api.set_readiness(Readiness::NotReady).await;
        let quotas = ClientQuotas::new();
        let monitoring = monitoring::router(monitored_node.clone(), storage.clone(), quotas.clone());
        let client_port = ClientPort::new(api.clone(), monitoring, &config.allowed_hosts, quotas.event_streams);
        let stop = stop_client_port.clone();
        tasks.spawn(listener::serve(client.socket, quotas.connections, client_port, stop));
        let bootstrap = Bootstrap::new(config.name.clone(), client.address.clone(), data_dir, has_log);
        let peer_service = PeerService::new(Arc::new(bootstrap.clone()));
        let shutdown = stop_peer_port.clone().cancelled_owned();
        let peer_server = peer::serve(peer.socket, peer_service.clone(), shutdown);
        raft_runtime.spawn(peer_server.inspect_err(|error| tracing::error!(%error, "peer listener failed")));

        // Join the cluster.
        let peers = Peers::new(config.name.clone(), raft_runtime.clone(), Connector::default());
        let initial_cluster = match config.initial_cluster.as_slice() {
            [] => &[(config.name.clone(), peer.address)],
            nodes => nodes,
        };
        let (identity, initial_members) = bootstrap.join(initial_cluster, &peers).await?;
        let (node, raft) = start_node(config, &identity, raft_runtime, &storage, peers.clone()).await?;
        if has_log {
            let check = bootstrap::check_members(&identity, raft.members(), &config.initial_cluster, &peers);
            timeout(CLUSTER_ID_CHECK_TIMEOUT, check).await.unwrap_or(Ok(()))?;
        }
        peer_service.set_handlers(PeerHandlers {
            cluster_id: identity.cluster_id,
            node_id: identity.node_id,
            consensus: Arc::new(raft.clone()),
            forwards: Arc::new(node.clone()),
        });
        if let Some(members) = initial_members {
            raft.initialize(&members).await?;
        }

        // Start the background tasks, and open the API to clients.
        let stop = node.stopping();
        if has_log {
            tasks.spawn(stop.run_until_cancelled_owned(announce_restart(raft, peers)));
        } else {
            tasks.spawn(stop.run_until_cancelled_owned(complete_bootstrap(raft, bootstrap)));
        }
        let is_ready = watch::Sender::new(false);
        api.start(node.clone());
        monitored_node.get_or_init(|| node.clone());
        tasks.spawn(monitoring::update_health(node.clone(), api, is_ready.clone()));
        tasks.spawn_on(watchdog::monitor(node.clone(), storage.fatal.clone()), raft_runtime);
        tasks.spawn(disk::monitor(node.clone(), storage.clone()));
        tasks.close();
        let cluster_id = identity.cluster_id;
        tracing::info!(node = %config.name, %cluster_id, client_addr = %client.address, "serving");
        Ok(Self {
            client_address: client.address,
            node,
            log: storage.log,
            is_ready,
            tasks,
            stop_client_port,
            stop_peer_port,
        })
    }

    /// Waits until the health service reports that the node is ready.
    pub(super) async fn wait_ready(&self) {
        // The channel can't close, because `self` owns the sender.
        let _ = self.is_ready.subscribe().wait_for(|is_ready| *is_ready).await;
    }

    /// Waits for a fatal error, and returns its message.
    pub(super) async fn wait_for_fatal_error(&self) -> String {
        let mut fatal = self.node.raft().fatal();
        let reason = fatal.wait_for(Option::is_some).await;
        let reason = reason.ok().and_then(|reason| reason.clone());
        reason.unwrap_or_else(|| "Raft stopped".to_owned())
    }

    /// Closes streams and connections, stops Raft and closes the Raft log. If `transfer_leadership` is true, first
    /// hands leadership to another node; pass false when stopping the whole cluster.
    pub(super) async fn shut_down(self, transfer_leadership: bool) {
        let drain = async {
            if transfer_leadership {
                self.node.transfer_leadership().await;
            }
            self.node.shut_down().await;
            self.stop_client_port.cancel();
            self.tasks.wait().await;
        };
        let shutdown = async {
            if timeout(DRAIN_TIMEOUT, drain).await.is_err() {
                tracing::warn!("timed out waiting for client connections to close");
            }
            self.node.raft().shutdown().await;
            self.stop_peer_port.cancel();
            if let Ok(Err(error)) = tokio::task::spawn_blocking(move || self.log.flush_and_close()).await {
                tracing::error!(%error, "cannot close the log");
            }
        };
        if timeout(SHUTDOWN_TIMEOUT, shutdown).await.is_err() {
            tracing::warn!("shutdown timed out");
        }
    }
}

/// Restores the state machine, then starts Raft and the node.
async fn start_node(
    config: &Config,
    identity: &Identity,
    raft_runtime: &Handle,
    storage: &NodeStorage,
    peers: Arc<Peers>,
) -> Result<(Node, Raft), ServerError> {
    let hub = Hub::new(HubLimits::default());
    let (log, snapshots) = (storage.log.clone(), storage.snapshots.clone());
    let options = RaftOptions {
        timings: config.timings,
        log_kept_entries: config.log_kept_entries,
        snapshot_after_bytes: config.snapshot_after_bytes,
        fatal: storage.fatal.clone(),
        ..RaftOptions::new(identity.clone(), raft_runtime.clone())
    };
    let raft = Raft::start(options, log, snapshots, hub.clone(), peers.clone()).await?;
    let node = Node::start(NodeParts {
        cluster_id: identity.cluster_id,
        node_id: identity.node_id,
        name: config.name.clone(),
        raft: raft.clone(),
        hub,
        peers,
        clock: Arc::new(SystemClock),
        quorum_timeout: config.timings.election_max,
        format_delay: FORMAT_UPGRADE_DELAY,
    });
    Ok((node, raft))
}

/// Notifies the other members that this node has restarted. If there is no leader, also triggers an early election,
/// since this node may have the most up-to-date log and be the only one that can win.
async fn announce_restart(raft: Raft, peers: Arc<Peers>) {
    peers.announce_start_to_all(&raft.members()).await;
    raft.elect_if_no_leader();
}

/// Marks the bootstrap as complete when the cluster has its first leader.
async fn complete_bootstrap(raft: Raft, bootstrap: Bootstrap) {
    if raft.leadership().wait_for(|state| state.leader.is_some()).await.is_ok() {
        bootstrap.mark_complete();
    }
}
