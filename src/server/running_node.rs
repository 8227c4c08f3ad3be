//! Starts one node from its configuration, and shuts it down.

use std::{sync::Arc, time::Duration};

use roster_api::transport::Connector;
use tokio::{runtime::Handle, sync::watch};
use tokio_util::sync::CancellationToken;

use super::{
    ServerError,
    bootstrap_service::BootstrapService,
    disk, http,
    node_storage::NodeStorage,
    ports::{Listeners, Ports},
    watchdog,
};
use crate::{
    config::Config,
    model::{Member, NodeId, NodeName},
    node::{
        Clock, FORMAT_DELAY, MachineClock, Node, NodeParts,
        bootstrap::{self, BootstrapState, ClusterIdentity, InitialCluster},
    },
    peer::{PeerHandlers, Peers, PeersConfig},
    raft::{Fatal, InitializeError, Leadership, Raft, RaftOptions},
    service::{self, Api, Readiness},
    storage::{DataDir, Identity, LogStore, SnapshotStore},
    watch::{Hub, HubLimits},
};

/// The interval at which the health service is updated.
const HEALTH_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum time that a restarting node waits for its peers to say which cluster they belong to.
const CHECK_MEMBERS_MAX: Duration = Duration::from_secs(2);

pub(super) struct RunningNode {
    node: Node,
    raft: Raft,
    log: LogStore,
    ready: watch::Sender<bool>,
    client_address: String,
    ports: Ports,
}

impl RunningNode {
    /// Opens the data directory, joins the cluster and serves both ports.
    #[allow(clippy::too_many_lines, reason = "the startup sequence reads best in one place")]
    pub(super) async fn start(
        config: &Config,
        listeners: Listeners,
        raft_runtime: &Handle,
    ) -> Result<Self, ServerError> {
        let Listeners {
            client,
            peer,
            client_address,
            peer_address,
        } = listeners;
        let opened = NodeStorage::open(config).await?;
        if opened.identity.is_none() {
            config.check_initial_cluster()?;
        }
        let known = opened.identity.as_ref().map(|identity| ClusterIdentity {
            cluster_id: identity.cluster_id,
            node_id: identity.node_id,
            members: Vec::new(),
        });
        let bootstrap_state = BootstrapState::new(
            config.name.clone(),
            client_address.clone(),
            known.clone(),
            opened.has_log,
        );
        let store = opened.identity_writer(&config.name);
        let bootstrap_service = BootstrapService::new(bootstrap_state.clone(), store.clone());
        let ports = Ports::open(client, peer, bootstrap_service, raft_runtime);
        // The process is healthy, even before it has a cluster.
        ports.health.set(Readiness::NotReady).await;

        let peers = Peers::new(PeersConfig {
            name: config.name.clone(),
            runtime: raft_runtime.clone(),
            connector: Connector::default(),
        });
        let listed = initial_cluster(config, &peer_address);
        // If this node already has an identity, its id decides, not the list: the node that was listed first got id 1.
        let creates_cluster = !opened.has_log
            && match &known {
                Some(cluster) => cluster.node_id == NodeId(1),
                None => listed.first().is_some_and(|(name, _)| *name == config.name),
            };
        let cluster = match known {
            None => {
                bootstrap::join_initial_cluster(&bootstrap_state, &listed, &peers, |cluster| store(cluster)).await?
            }
            Some(cluster) if creates_cluster => {
                bootstrap::resume_bootstrap(&bootstrap_state, &listed, &peers, cluster).await?
            }
            Some(cluster) => cluster,
        };
        if creates_cluster {
            bootstrap::send_identity(&config.name, &cluster, &peers).await?;
        }
        let NodeStorage {
            data,
            log,
            snapshots,
            fatal,
            has_log,
            ..
        } = opened;
        let storage = (log.clone(), snapshots);
        let (node, raft) = start_node(config, &cluster, raft_runtime, storage, peers.clone(), fatal.clone()).await?;
        if has_log {
            check_members(config, &cluster, raft.members(), &peers).await?;
        }
        ports.peers.set_handlers(PeerHandlers {
            cluster_id: cluster.cluster_id,
            node_id: cluster.node_id,
            consensus: Arc::new(raft.clone()),
            forwards: Arc::new(service::Forwards::new(node.clone())),
        });
        if has_log {
            let greeting = greet_members(config.name.clone(), raft.clone(), peers);
            ports.tasks.spawn(node.stopping().run_until_cancelled_owned(greeting));
        }
        if creates_cluster {
            begin_log(&raft, &cluster).await?;
        }
        let running = Self {
            node,
            raft,
            log,
            ready: watch::Sender::new(false),
            client_address,
            ports,
        };
        running.start_tasks(bootstrap_state, data, &fatal, raft_runtime);
        tracing::info!(
            node = %config.name,
            cluster_id = %cluster.cluster_id,
            client_addr = %running.client_address,
            "serving"
        );
        Ok(running)
    }

    /// Starts the background tasks and opens the API to clients.
    fn start_tasks(&self, bootstrap_state: Arc<BootstrapState>, data: DataDir, fatal: &Fatal, raft_runtime: &Handle) {
        let Self {
            node,
            raft,
            log,
            ready,
            ports,
            ..
        } = self;
        let (tasks, stop) = (&ports.tasks, node.stopping());
        tasks.spawn(mark_running(bootstrap_state, raft.leadership(), stop));
        tasks.spawn(http::update_health(
            node.clone(),
            ports.health.clone(),
            ready.clone(),
            HEALTH_INTERVAL,
        ));
        tasks.spawn(disk::monitor(node.clone(), data, log.clone(), fatal.clone()));
        tasks.spawn_on(watchdog::monitor(node.clone(), fatal.clone()), raft_runtime);
        let api = Api::new(node.clone(), ports.health_service.clone());
        ports.clients.set(api.and(http::router(node.clone())));
    }

    /// Returns the address that clients connect to.
    pub(super) fn client_address(&self) -> &str {
        &self.client_address
    }

    /// Waits until the node would answer a linearizable read and the health service says so.
    pub(super) async fn wait_ready(&self) {
        let mut ready = self.ready.subscribe();
        // The channel can't close, because `self` owns the sender.
        let _ready = ready.wait_for(|ready| *ready).await;
    }

    /// Returns a channel that receives the message of a fatal error.
    pub(super) fn fatal(&self) -> watch::Receiver<Option<String>> {
        self.raft.fatal()
    }

    /// Closes streams and connections, stops Raft and closes the log. With `transfer_leadership`, first transfers the
    /// leadership, which is useless if the whole cluster stops.
    pub(super) async fn shut_down(self, transfer_leadership: bool) {
        if transfer_leadership {
            self.node.transfer_leadership().await;
        }
        self.node.shut_down().await;
        self.ports.stop.cancel();
        self.ports.tasks.close();
        self.ports.tasks.wait().await;
        self.raft.shutdown().await;
        self.ports.stop_peers.cancel();
        self.ports.peer_port.close();
        self.ports.peer_port.wait().await;
        // Closing writes and syncs what is queued. That blocks, so it must not run on a thread of the runtime.
        match tokio::task::spawn_blocking(move || self.log.flush_and_close()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!(%error, "could not close the log"),
            Err(error) => tracing::error!(%error, "could not close the log"),
        }
    }
}

/// Restores the state and starts Raft and the node.
async fn start_node(
    config: &Config,
    cluster: &ClusterIdentity,
    raft_runtime: &Handle,
    (log, snapshots): (LogStore, SnapshotStore),
    peers: Arc<Peers>,
    fatal: Fatal,
) -> Result<(Node, Raft), ServerError> {
    let clock: Arc<dyn Clock> = Arc::new(MachineClock);
    let hub = Hub::new(HubLimits::default());
    let identity = Identity {
        cluster_id: cluster.cluster_id,
        node_id: cluster.node_id,
        name: config.name.clone(),
    };
    let options = RaftOptions {
        timings: config.timings,
        kept_behind_snapshot: config.log_kept_records,
        snapshot_after_bytes: config.snapshot_after_bytes,
        fatal,
        ..RaftOptions::new(identity, raft_runtime.clone())
    };
    let raft = Raft::start(options, log, snapshots, hub.clone(), peers.clone()).await?;
    let node = Node::start(NodeParts {
        cluster_id: cluster.cluster_id,
        node_id: cluster.node_id,
        name: config.name.clone(),
        raft: raft.clone(),
        hub,
        peers,
        clock,
        quorum_timeout: config.timings.election_max,
        format_delay: FORMAT_DELAY,
    });
    Ok((node, raft))
}

/// Tells the other members that this node is back. If there is no leader, asks for an election, because this node may
/// have the longest log.
async fn greet_members(name: NodeName, raft: Raft, peers: Arc<Peers>) {
    bootstrap::announce_to_members(name, raft.members(), peers).await;
    raft.elect_if_no_leader();
}

/// Starts the log with the cluster's first configuration.
async fn begin_log(raft: &Raft, cluster: &ClusterIdentity) -> Result<(), ServerError> {
    match raft.initialize(&cluster.members).await {
        // An earlier process crashed after it had stored the first configuration.
        Ok(()) | Err(InitializeError::AlreadyInitialized) => Ok(()),
        Err(error) => Err(ServerError::Fatal(error.to_string())),
    }
}

/// Reports the cluster as running in the responses to Hello, as soon as it has had a leader.
async fn mark_running(
    bootstrap_state: Arc<BootstrapState>,
    mut leadership: watch::Receiver<Leadership>,
    stop: CancellationToken,
) {
    tokio::select! {
        () = stop.cancelled() => {}
        elected = leadership.wait_for(|leadership| leadership.leader.is_some()) => {
            if elected.is_ok() {
                bootstrap_state.set_bootstrapped();
            }
        }
    }
}

/// Returns the listed nodes, or only this node if there is no list.
fn initial_cluster(config: &Config, peer_address: &str) -> InitialCluster {
    if config.initial_cluster.is_empty() {
        vec![(config.name.clone(), peer_address.to_owned())]
    } else {
        config.initial_cluster.clone()
    }
}

/// Checks that the members in the log and the nodes in `--initial-cluster` belong to this node's cluster.
///
/// The list no longer defines the members. But if a node of another cluster has a listed name and address, this node
/// was started with the wrong data directory.
async fn check_members(
    config: &Config,
    cluster: &ClusterIdentity,
    mut members: Vec<Member>,
    peers: &Peers,
) -> Result<(), ServerError> {
    for (name, address) in &config.initial_cluster {
        if !members.iter().any(|member| member.peer_address == *address) {
            members.push(Member {
                node_id: NodeId(0),
                name: name.clone(),
                peer_address: address.clone(),
                client_address: String::new(),
                voter: false,
            });
        }
    }
    let check = bootstrap::check_members(&config.name, cluster.cluster_id, &members, peers);
    match tokio::time::timeout(CHECK_MEMBERS_MAX, check).await {
        Ok(checked) => Ok(checked?),
        // Members that don't respond in time are skipped, because each later connection is checked anyway.
        Err(_elapsed) => Ok(()),
    }
}
