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
    admin_socket, alarms,
    bootstrap::{
        Bootstrap,
        checks::{check_peer_cluster_ids, check_peer_releases},
    },
    certificates::load_tls,
    delayed_stop::DelayedStop,
    disk,
    error::ServerError,
    first_state::FirstState,
    listener::{self, BoundPort, ClientQuotas},
    lost_services, metrics, monitoring,
    node_storage::NodeStorage,
    watchdog,
};
use crate::{
    config::{Config, ConfigError},
    http::ClientPort,
    model::{Member, MemberRole},
    node::{FORMAT_UPGRADE_DELAY, Node, NodeParts, Remote, StopReason, SystemClock},
    peer::{self, Addresses, PeerHandlers, PeerService, Peers},
    raft::{Raft, RaftOptions},
    registry::Format,
    service::{Api, Readiness},
    storage::{DataDir, Identity},
    transport::Tls,
    watch::{Hub, HubLimits},
};

/// The timeout for checking the peers' cluster ids after a restart.
const PEER_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for transferring leadership and draining calls and connections during shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(6);
/// The graceful shutdown timeout, chosen so that the process exits within 10 s, including runtime shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(7);

pub(super) struct RunningNode {
    pub(super) addresses: Addresses,
    /// The peer addresses in the node's settings.
    seeds: Vec<String>,
    node: Node,
    storage: NodeStorage,
    is_ready: watch::Sender<bool>,
    delayed_stop: DelayedStop,
    ports: Ports,
}

/// The ports of a node. The node starts to serve them before it has joined its cluster.
struct Ports {
    api: Api,
    /// The node that `/readyz` and `/metrics` report on, once it has started.
    monitored_node: Arc<OnceLock<Node>>,
    peer_service: PeerService,
    /// Tracks the background tasks, including the client listener.
    tasks: TaskTracker,
    stop_client_port: CancellationToken,
    stop_peer_port: CancellationToken,
}

impl Ports {
    /// Serves the client port, the admin socket and the peer port. Until the node has joined, API calls fail with
    /// `NOT_READY`, and the peer port serves only the bootstrap RPCs.
    async fn serve(
        config: &Config,
        (clients, peer): (Vec<BoundPort>, BoundPort),
        sources: metrics::Sources,
        peer_service: PeerService,
        raft_runtime: &Handle,
    ) -> Result<Self, ServerError> {
        let clients = clients
            .into_iter()
            .map(BoundPort::listen)
            .collect::<Result<Vec<_>, _>>()?;
        let peer = peer.listen()?;
        let ports = Self {
            api: Api::default(),
            monitored_node: Arc::default(),
            peer_service,
            tasks: TaskTracker::new(),
            stop_client_port: CancellationToken::new(),
            stop_peer_port: CancellationToken::new(),
        };
        ports
            .api
            .last_backup()
            .keep_in(sources.storage.data_dir.last_backup_path());
        if clients
            .iter()
            .any(|it| it.local_addr().is_ok_and(|at| at.ip().is_unspecified()))
        {
            ports.api.host_addresses().listen_everywhere();
        }
        ports.api.set_readiness(Readiness::NotReady).await;
        let monitoring = monitoring::router(ports.monitored_node.clone(), ports.api.clone(), sources.clone());
        let metrics::Sources {
            storage, quotas, tls, ..
        } = sources;
        let service = ClientPort::new(
            ports.api.clone(),
            monitoring,
            config.allowed_hosts.clone(),
            quotas.event_streams.clone(),
            config.mounts.clone(),
        );
        let stop = ports.stop_client_port.clone();
        let admin_server = admin_socket::serve(storage.data_dir, service.clone(), stop.clone());
        ports.tasks.spawn(admin_server);
        for socket in clients {
            let (quotas, service) = (quotas.clone(), service.clone());
            ports
                .tasks
                .spawn(listener::serve(socket, quotas, tls.clone(), service, stop.clone()));
        }
        let shutdown = ports.stop_peer_port.clone().cancelled_owned();
        let peer_server = peer::serve(peer, tls, ports.peer_service.clone(), shutdown);
        raft_runtime.spawn(peer_server.inspect_err(|error| tracing::error!(%error, "peer listener failed")));
        Ok(ports)
    }
}

impl RunningNode {
    /// Waits until the node has read all remote datacenters, but at most 10 s.
    pub(super) async fn wait_for_mirrors(&self) {
        let is_loading = |remote: &Arc<Remote>| remote.mirror().is_none() && remote.time_without_news().as_secs() < 10;
        while self.node.datacenters().remotes.iter().any(is_loading) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Opens the data directory, starts serving on the node's ports, and joins the cluster.
    pub(super) async fn start(config: &Config, raft_runtime: &Handle) -> Result<Self, ServerError> {
        if DataDir::is_removed(&config.data_dir) {
            return Err(ServerError::Removed);
        }
        let tls = load_tls(config)?;
        let (listeners, addresses) = bind(config).await?;
        let is_guarded = !config.is_insecure && !listeners.0.iter().all(BoundPort::is_loopback);
        let storage = NodeStorage::open(config).await?;
        let (data_dir, has_log) = (storage.data_dir.clone(), storage.has_log);
        let first_state = FirstState::read(config, &storage)?;

        let peers = new_peers(config, raft_runtime, tls.clone());
        let (name, other_clusters) = (config.name.clone(), peers.other_clusters().clone());
        let bootstrap = Bootstrap::new(name, addresses.client.clone(), peers.nonce(), data_dir, has_log)
            .with_ancestor(first_state.ancestor())
            .with_config(config, other_clusters.clone());
        let peer_service = PeerService::new(Arc::new(bootstrap.clone())).with_other_clusters(other_clusters);
        let sources = metrics::Sources::new(
            storage.clone(),
            ClientQuotas::new(config.capacity.connections, config.connections_per_address),
            tls.clone(),
            raft_runtime.clone(),
        );
        let ports = Ports::serve(config, listeners, sources.clone(), peer_service, raft_runtime).await?;
        if let Some(tls) = tls {
            let peers = peers.clone();
            let reload = tls.reload_periodically(move || peers.reconnect());
            ports
                .tasks
                .spawn(ports.stop_client_port.clone().run_until_cancelled_owned(reload));
        }

        // Join the cluster.
        let (identity, initial_members) = obtain_identity(config, &bootstrap, &addresses, &peers).await?;
        if let Some(members) = &initial_members {
            first_state.store(&identity, config, bootstrap.initial_format(), members, &storage)?;
        }
        let (node, raft) = start_node(config, &identity, raft_runtime, &storage, peers.clone()).await?;
        node.set_guarded(is_guarded);
        node.start_mirrors(&config.datacenters);
        if has_log {
            check_peers(config, &identity, &node).await?;
        }
        ports.peer_service.set_handlers(PeerHandlers {
            cluster_id: identity.cluster_id,
            node_id: identity.node_id,
            consensus: Arc::new(raft.clone()),
            forwards: Arc::new(node.clone()),
        });
        if initial_members.is_some() {
            raft.elect_if_no_leader();
        }

        // Start the background tasks, and open the API to clients.
        let (tasks, stop) = (&ports.tasks, node.stopping());
        if has_log {
            tasks.spawn(stop.run_until_cancelled_owned(announce_restart(raft, peers)));
        } else {
            tasks.spawn(stop.run_until_cancelled_owned(complete_bootstrap(raft, bootstrap)));
        }
        let is_ready = watch::Sender::new(false);
        ports.api.start(node.clone());
        ports.monitored_node.get_or_init(|| node.clone());
        tasks.spawn(monitoring::update_health(
            node.clone(),
            ports.api.clone(),
            is_ready.clone(),
        ));
        tasks.spawn(warn_if_anonymous_admin(node.clone(), is_ready.subscribe()));
        let delayed_stop = sources.delayed_stop.clone();
        spawn_monitors(tasks, &node, sources, config, raft_runtime);
        tasks.close();
        let cluster_id = identity.cluster_id;
        tracing::info!(node = %config.name, %cluster_id, client_addr = %addresses.client, "serving");
        Ok(Self {
            addresses,
            seeds: config.seeds(),
            node,
            storage,
            is_ready,
            delayed_stop,
            ports,
        })
    }

    /// Waits until the health service reports that the node is ready.
    pub(super) async fn wait_ready(&self) {
        // The channel can't close, because `self` owns the sender.
        let _ = self.is_ready.subscribe().wait_for(|is_ready| *is_ready).await;
    }

    /// Keeps the node's membership up to date until the node must stop. Returns the reason for stopping.
    pub(super) async fn run_until_stopped(&self) -> ServerError {
        let mut fatal = self.node.raft().fatal();
        let stop_reason = tokio::select! {
            stop_reason = self.node.maintain_membership(&self.addresses, &self.seeds) => stop_reason,
            reason = fatal.wait_for(Option::is_some) => {
                let reason = reason.ok().and_then(|reason| reason.clone());
                return ServerError::Fatal(reason.unwrap_or_else(|| "Raft stopped".to_owned()));
            }
        };
        if let StopReason::Duplicate(reason) = stop_reason {
            return ServerError::Fatal(reason);
        }
        if let Err(error) = self.storage.data_dir.mark_removed() {
            tracing::warn!(%error, "cannot record the removal in the data directory");
        }
        ServerError::Removed
    }

    /// Waits until this node can stop without leaving the cluster short of a second voter.
    pub(super) async fn wait_for_other_voters(&self) {
        self.delayed_stop.wait(&self.node).await;
    }

    /// Waits until this node has lost log entries, and the cluster can replace it.
    pub(super) async fn wait_until_replaceable(&self) {
        self.node.raft().wait_until_replaceable().await;
    }

    /// Returns the peer addresses of the members in this node's log.
    pub(super) fn member_addresses(&self) -> impl Iterator<Item = String> {
        self.node.raft().members().into_iter().map(|member| member.peer_address)
    }

    /// Shuts the node down, so that it starts without its data the next time. The data is kept in a subdirectory.
    pub(super) async fn shut_down_for_repair(self) -> Result<(), ServerError> {
        let data_dir = self.storage.data_dir.clone();
        self.shut_down(false).await;
        Ok(data_dir.set_aside_at_next_open()?)
    }

    /// Closes streams and connections, stops Raft and closes the Raft log. If `transfer_leadership` is true, first
    /// hands leadership to another node; pass false when stopping the whole cluster.
    pub(super) async fn shut_down(self, transfer_leadership: bool) {
        let drain = async {
            if transfer_leadership {
                self.node.transfer_leadership().await;
            }
            self.node.shut_down().await;
            self.ports.stop_client_port.cancel();
            self.ports.tasks.wait().await;
        };
        let shutdown = async {
            if timeout(DRAIN_TIMEOUT, drain).await.is_err() {
                tracing::warn!("timed out waiting for client connections to close");
            }
            self.node.raft().shutdown().await;
            self.ports.stop_peer_port.cancel();
            let log = self.storage.log.clone();
            if let Ok(Err(error)) = tokio::task::spawn_blocking(move || log.flush_and_close()).await {
                tracing::error!(%error, "cannot close the log");
            }
        };
        if timeout(SHUTDOWN_TIMEOUT, shutdown).await.is_err() {
            tracing::warn!("shutdown timed out");
        }
    }
}

/// Starts the tasks that watch a node for problems until it stops.
fn spawn_monitors(tasks: &TaskTracker, node: &Node, sources: metrics::Sources, config: &Config, raft_runtime: &Handle) {
    tasks.spawn_on(
        watchdog::monitor(node.clone(), Handle::current(), sources.storage.fatal.clone()),
        raft_runtime,
    );
    tasks.spawn(disk::monitor(node.clone(), sources.storage.clone()));
    let leader_changes = metrics::count_leader_changes(node.clone(), sources.counts.clone());
    tasks.spawn(node.stopping().run_until_cancelled_owned(leader_changes));
    let losses = lost_services::log_changes(node.clone());
    tasks.spawn(node.stopping().run_until_cancelled_owned(losses));
    let alarms = alarms::monitor(node.clone(), sources, config.timings, config.state_check_interval);
    tasks.spawn(node.shutting_down().run_until_cancelled_owned(alarms));
}

fn new_peers(config: &Config, raft_runtime: &Handle, tls: Option<Tls>) -> Arc<Peers> {
    let (name, runtime) = (config.name.clone(), raft_runtime.clone());
    match tls {
        Some(tls) => Peers::with_tls(name, runtime, tls),
        None => Peers::new(name, runtime, Connector::default()),
    }
}

/// Binds the client ports and the peer port, without listening. Opening a slow or full disk takes long, and a client
/// whose connection is refused meanwhile tries another node at once.
async fn bind(config: &Config) -> Result<((Vec<BoundPort>, BoundPort), Addresses), ServerError> {
    let mut clients = Vec::new();
    for port in [&config.client].into_iter().chain(&config.extra_client_ports) {
        clients.push(BoundPort::bind(port, config.allows_remote, &clients).await?);
    }
    let client = &clients[0];
    let peer = BoundPort::bind(&config.peer, config.allows_remote, &clients).await?;
    tracing::info!(
        node = %config.name,
        client_addr = %client.address,
        peer_addr = %peer.address,
        tls = config.tls.as_ref().map_or("off", |tls| if tls.is_optional { "optional" } else { "required" }),
        data_dir = %config.data_dir.display(),
        version = env!("CARGO_PKG_VERSION"),
        "starting"
    );
    let addresses = Addresses {
        peer: peer.address.clone(),
        client: client.address.clone(),
    };
    Ok(((clients, peer), addresses))
}

/// Returns the node's identity. A node without an identity first bootstraps or joins a cluster. If this node creates
/// the cluster, also returns the initial members.
async fn obtain_identity(
    config: &Config,
    bootstrap: &Bootstrap,
    own: &Addresses,
    peers: &Peers,
) -> Result<(Identity, Option<Vec<Member>>), ServerError> {
    let is_new = || !bootstrap.has_identity();
    if !(is_new() && config.is_join_only()) {
        let initial_cluster = match config.initial_cluster.as_slice() {
            [] => &[(config.name.clone(), own.peer.clone())],
            nodes => nodes,
        };
        match bootstrap.form_cluster(initial_cluster, &config.join, peers).await {
            Err(ServerError::AlreadyRunning { cluster_id, .. }) if is_new() && config.restore.is_some() => {
                return Err(ServerError::Bootstrap(format!(
                    "cannot restore the backup: cluster {cluster_id} is still running. Stop all its members and \
                     move their data aside, or remove --restore to join it"
                )));
            }
            Err(ServerError::AlreadyRunning { .. }) if is_new() && !config.join.is_empty() => {}
            result => return result,
        }
    }
    Ok((bootstrap.join_as_learner(&config.seeds(), own, peers).await?, None))
}

/// Fails if the members that respond in time show that this node has the wrong data directory, or a too new release.
async fn check_peers(config: &Config, identity: &Identity, node: &Node) -> Result<(), ServerError> {
    let check = check_peer_cluster_ids(identity, node.raft().members(), &config.initial_cluster, node.peers());
    timeout(PEER_CHECK_TIMEOUT, check).await.unwrap_or(Ok(()))?;
    // A release that is too old can't be a member of a cluster in a newer format.
    if node.state().format().number >= Format::OLDEST_WRITABLE {
        return Ok(());
    }
    let check = check_peer_releases(identity, node.raft().members(), node.peers());
    timeout(PEER_CHECK_TIMEOUT, check).await.unwrap_or(Ok(()))
}

/// Once the node is ready, logs a warning if it uses TLS but anonymous callers still have admin access.
async fn warn_if_anonymous_admin(node: Node, mut is_ready: watch::Receiver<bool>) {
    let ready = async { is_ready.wait_for(|is_ready| *is_ready).await.is_ok() };
    let is_ready = node.stopping().run_until_cancelled(ready).await == Some(true);
    if is_ready && node.peers().uses_tls() && node.state().access().is_open_by_default() {
        tracing::warn!("callers without a token have admin access: see `roster auth anonymous --help`");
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
    let limits = HubLimits {
        history_changes: config.history_changes,
        watches: config.capacity.watches,
        ..HubLimits::default()
    };
    let hub = Hub::with_mounts(limits, &config.mounts);
    let (log, snapshots) = (storage.log.clone(), storage.snapshots.clone());
    let options = RaftOptions {
        timings: config.timings,
        log_kept_entries: config.log_kept_entries,
        snapshot_after_bytes: config.snapshot_after_bytes,
        fatal: storage.fatal.clone(),
        ..RaftOptions::new(identity.clone(), raft_runtime.clone())
    };
    let raft = Raft::start(options, log, snapshots, hub.clone(), peers.clone()).await?;
    let is_own_voter = |member: &Member| member.voter && member.node_id == identity.node_id;
    if config.role == Some(MemberRole::Replica) && raft.members().iter().any(is_own_voter) {
        raft.shutdown().await;
        let reason =
            "this node is a voter: to make it a replica, remove it from the cluster and empty its data directory";
        return Err(ConfigError::new("role", reason).into());
    }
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
        mounts: config.mounts.clone(),
    });
    node.set_role(config.role);
    Ok((node, raft))
}

/// Notifies the other members that this node has restarted. If there is no leader, also triggers an early election,
/// since this node may have the most up-to-date log and be the only one that can win.
async fn announce_restart(raft: Raft, peers: Arc<Peers>) {
    peers.announce_start_to_all(&raft.members()).await;
    raft.elect_if_no_leader();
}

/// Marks the bootstrap as complete once the cluster has elected its first leader.
async fn complete_bootstrap(raft: Raft, bootstrap: Bootstrap) {
    if raft.leadership().wait_for(|state| state.leader.is_some()).await.is_ok() {
        bootstrap.mark_complete();
    }
}
