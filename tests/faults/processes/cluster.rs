//! Runs a cluster of three or five nodes, each with its own disk, and the network between them.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener},
    path::{Path, PathBuf},
    time::Duration,
};

use futures_util::future::join_all;
use rand::Rng as _;
use roster_core::wire::v1::{
    GetNodeStatusRequest, GetNodeStatusResponse, GetStateHashRequest, GetStateHashResponse, ListNamespacesRequest,
    cluster_client::ClusterClient, registry_client::RegistryClient,
};
use rustix::process::Signal;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::{Instant, sleep, timeout},
};
use tonic::transport::{Channel, Endpoint};

use super::{
    disk::DiskBackend,
    names::{Resolver, host_name},
    network::{LinkEnd, Mode, Network},
    server::{LaunchOptions, Server},
};
use crate::harness::processes::{Addresses, Node};

/// The default ports. Every node can use them, because each has its own loopback address.
const CLIENT_PORT: u16 = 7400;
const PEER_PORT: u16 = 7500;
/// The proxy port of client 0. Client N uses this port plus N.
const FIRST_PROXY_PORT: u16 = 8000;
/// The index of the node that the `late-member` scenario disconnects while the cluster forms.
pub(crate) const LATE_MEMBER: usize = 1;
/// The network delay that slows down bootstrap, so that the harness can disconnect [`LATE_MEMBER`] before bootstrap
/// completes. It applies to the link from node 0 to the node that joins after [`LATE_MEMBER`].
const BOOTSTRAP_DELAY: Duration = Duration::from_millis(400);
const FORMATION_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout of a status request.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
const READ_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The nodes' state hashes are compared at the highest applied index plus this margin. The margin ensures that no node
/// has passed that index when the requests arrive.
const HASH_INDEX_MARGIN: i64 = 6;
const HASH_TIMEOUT: Duration = Duration::from_secs(5);
const HASH_ATTEMPTS: u32 = 12;

/// The configuration of a cluster.
#[derive(Clone, Debug)]
pub(crate) struct ClusterConfig {
    pub(crate) nodes: usize,
    /// The number of additional servers, which can join later.
    pub(crate) spares: usize,
    pub(crate) clients: u32,
    pub(crate) binary: PathBuf,
    pub(crate) disks: DiskBackend,
    pub(crate) flags: Vec<String>,
    pub(crate) libfaketime: Option<PathBuf>,
    /// True if the nodes write their log output to pipes.
    pub(crate) pipe_output: bool,
    /// True if [`LATE_MEMBER`] is unreachable while the cluster forms.
    pub(crate) late_member: bool,
    /// True if the nodes advertise host names instead of IP addresses.
    pub(crate) uses_names: bool,
}

/// A cluster. Dropping it kills all processes, unmounts all disks and closes all connections.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) servers: Vec<Server>,
    /// The indexes in `servers` of the spares, which are neither running nor cluster members.
    pub(crate) spares: BTreeSet<usize>,
    pub(crate) network: Network,
    pub(crate) launch_options: LaunchOptions,
    pub(crate) resolver: Resolver,
    channels: Vec<Channel>,
    clients: u32,
}

impl Cluster {
    /// Creates the disks and proxies without starting a node.
    pub(crate) async fn create(config: &ClusterConfig, dir: &Path) -> io::Result<Self> {
        let subnet = Subnet::find_unused(config.nodes + config.spares)?;
        let addresses = |node| Addresses {
            client: subnet.client(node),
            peer: subnet.peer(node),
            advertised: subnet.peer_proxy(node),
        };
        let spares = config.nodes..config.nodes + config.spares;
        let mut processes = Node::cluster(dir, (0..config.nodes).map(addresses));
        let spare = |node: usize| Node::new(dir, format!("n{}", node + 1), addresses(node));
        processes.extend(spares.clone().map(spare));
        let resolver = Resolver::new(dir, processes.iter().map(|it| it.addresses.advertised.ip()).collect())?;
        if config.uses_names {
            advertise_names(&mut processes, config.nodes);
        }
        let mut cluster = Self {
            servers: Vec::new(),
            spares: spares.collect(),
            network: Network::new(),
            launch_options: LaunchOptions {
                binary: config.binary.clone(),
                flags: config.flags.clone(),
                libfaketime: config.libfaketime.clone(),
                slow_sync_library: super::background::build_slow_sync_library(dir)?,
                resolver: config.uses_names.then(|| resolver.clone()),
                pipe_output: config.pipe_output,
            },
            resolver,
            channels: Vec::new(),
            clients: config.clients,
        };
        for (node, process) in processes.into_iter().enumerate() {
            let Addresses {
                client,
                peer,
                advertised,
            } = process.addresses;
            cluster.network.add_proxy(None, node, advertised, peer).await?;
            for number in 0..config.clients {
                let listen = subnet.client_proxy(node, number);
                cluster
                    .network
                    .add_proxy(Some(LinkEnd::Client(number)), node, listen, client)
                    .await?;
            }
            let disk = config.disks.create_disk(dir, &process.name, node)?;
            cluster.servers.push(Server::new(process, disk));
            let endpoint = Endpoint::from_shared(format!("http://{client}")).map_err(io::Error::other)?;
            cluster
                .channels
                .push(endpoint.connect_timeout(STATUS_TIMEOUT).connect_lazy());
        }
        Ok(cluster)
    }

    /// Configures every node to use `--join` with the current addresses of all members. Takes effect the next time each
    /// node starts. The cluster must already have formed.
    pub(crate) fn update_seeds(&mut self) {
        let address = |node: usize| self.servers[node].advertised_address();
        let seeds: Vec<String> = self.all_nodes().into_iter().map(address).collect();
        for server in &mut self.servers {
            server.initial_cluster.clear();
            server.flags = vec![format!("--join={}", seeds.join(","))];
        }
    }

    /// Gives a stopped node a new peer port, and a new proxy for it. The old proxy then resets all connections.
    pub(crate) async fn change_peer_address(&mut self, node: usize) -> io::Result<()> {
        let Addresses { peer, advertised, .. } = &mut self.servers[node].addresses;
        peer.set_port(peer.port() + 1);
        advertised.set_port(peer.port());
        self.network.add_proxy(None, node, *advertised, *peer).await
    }

    /// Returns the names of the nodes, and the addresses at which the given client reaches them.
    pub(crate) fn targets(&self, client: u32) -> Vec<(String, http::Uri)> {
        assert!(
            client < self.clients,
            "client {client} has no proxies: there are {} clients",
            self.clients
        );
        let uri = |node: usize| {
            let authority = self.client_proxy(node, client).to_string();
            let uri = http::Uri::builder()
                .scheme("http")
                .authority(authority)
                .path_and_query("/");
            uri.build().expect("a socket address is a valid authority")
        };
        self.servers
            .iter()
            .enumerate()
            .map(|(node, server)| (server.name.clone(), uri(node)))
            .collect()
    }

    /// Returns the address at which a client reaches a node.
    pub(crate) fn client_proxy(&self, node: usize, client: u32) -> SocketAddr {
        let port = FIRST_PROXY_PORT + u16::try_from(client).unwrap_or(u16::MAX);
        SocketAddr::new(self.servers[node].addresses.advertised.ip(), port)
    }

    /// Starts a node with its usual data directory.
    pub(crate) fn start(&mut self, node: usize) -> io::Result<()> {
        let server = &mut self.servers[node];
        let pid = server.start(&self.launch_options)?;
        server.may_exit = false;
        self.network.set_pid(node, Some(pid));
        Ok(())
    }

    /// Starts a node on another data directory than its usual one.
    pub(crate) fn start_on(&mut self, node: usize, data: &Path) -> io::Result<()> {
        let pid = self.servers[node].start_on(&self.launch_options, data)?;
        self.network.set_pid(node, Some(pid));
        Ok(())
    }

    /// Disconnects [`LATE_MEMBER`] after it has stored its identity but before it receives any log entries. Call this
    /// right after starting the nodes for the first time.
    pub(crate) async fn isolate_late_member(&self) -> io::Result<()> {
        let links = self.network.links();
        let others = self.all_nodes().into_iter().filter(|node| *node != LATE_MEMBER);
        let pairs = others.map(|other| (LinkEnd::Node(other), LinkEnd::Node(LATE_MEMBER)));
        let pairs: Vec<(LinkEnd, LinkEnd)> = pairs.collect();
        // During bootstrap, node 0 contacts the other nodes in order and then initializes the log. Delay its link to
        // the next node, so that there is time to disconnect `LATE_MEMBER`.
        let next = LATE_MEMBER + 1;
        let delayed_link = (LinkEnd::Node(0), LinkEnd::Node(next));
        links.change(delayed_link, |flow| flow.delay = BOOTSTRAP_DELAY);
        self.wait_for_identity(LATE_MEMBER).await?;
        for (other, member) in &pairs {
            links.change((*other, *member), |flow| flow.mode = Mode::Held);
        }
        // Node 0 doesn't contact `next` until `LATE_MEMBER` has responded. Once `next` has stored its identity, that
        // response must have arrived, so it is safe to block the outgoing links of `LATE_MEMBER` too.
        self.wait_for_identity(next).await?;
        for (other, member) in &pairs {
            links.change((*member, *other), |flow| flow.mode = Mode::Held);
        }
        links.change(delayed_link, |flow| flow.delay = Duration::ZERO);
        Ok(())
    }

    async fn wait_for_identity(&self, node: usize) -> io::Result<()> {
        let identity = self.servers[node].disk.data_dir().join("identity");
        let deadline = Instant::now() + FORMATION_TIMEOUT;
        while !identity.exists() {
            if Instant::now() > deadline {
                let name = &self.servers[node].name;
                return Err(io::Error::other(format!(
                    "timed out waiting for {name} to join the cluster"
                )));
            }
            sleep(Duration::from_millis(1)).await;
        }
        Ok(())
    }

    /// Sends SIGKILL to all of these nodes at once, and waits until they have exited.
    pub(crate) fn kill(&mut self, nodes: &[usize]) {
        for &node in nodes {
            self.servers[node].signal(Signal::KILL);
        }
        for &node in nodes {
            self.servers[node].kill();
            self.network.set_pid(node, None);
        }
    }

    /// Sends SIGTERM to a node, and kills it on timeout. Returns true if it exited cleanly in time.
    pub(crate) fn stop(&mut self, node: usize) -> bool {
        let clean_exit = self.servers[node].stop();
        self.network.set_pid(node, None);
        clean_exit
    }

    /// Returns the status of a node, or `None` if it doesn't respond in time.
    pub(crate) async fn status(&self, node: usize) -> Option<GetNodeStatusResponse> {
        let mut client = ClusterClient::new(self.channels[node].clone());
        let response = timeout(STATUS_TIMEOUT, client.get_node_status(GetNodeStatusRequest {})).await;
        response.ok()?.ok().map(tonic::Response::into_inner)
    }

    /// Reads a counter from a node's metrics. Returns 0 if the counter doesn't exist, or `None` if the request fails.
    pub(crate) async fn counter(&self, node: usize, name: &str) -> Option<u64> {
        let page = http_get(self.servers[node].addresses.client, "/metrics", STATUS_TIMEOUT).await?;
        let value = |line: &str| line.strip_prefix(name)?.trim().parse().ok();
        Some(page.lines().find_map(value).unwrap_or(0))
    }

    /// Returns a direct connection to a node, bypassing the proxies.
    pub(crate) fn channel(&self, node: usize) -> Channel {
        self.channels[node].clone()
    }

    /// Returns the status of each node in [`Self::all_nodes`].
    pub(crate) async fn statuses(&self) -> Vec<Option<GetNodeStatusResponse>> {
        join_all(self.all_nodes().into_iter().map(|node| self.status(node))).await
    }

    /// Returns the node that reports itself as leader, preferring the highest term.
    pub(crate) async fn leader(&self) -> Option<usize> {
        let statuses = self.statuses().await;
        let is_leader = |status: &GetNodeStatusResponse| status.role == "leader";
        let term = |status: &GetNodeStatusResponse| status.header.as_ref().map_or(0, |header| header.term);
        let leaders = self
            .all_nodes()
            .into_iter()
            .zip(&statuses)
            .filter_map(|(node, status)| {
                let status = status.as_ref().filter(|status| is_leader(status))?;
                Some((term(status), node))
            });
        leaders.max().map(|(_, node)| node)
    }

    /// Waits for a leader.
    pub(crate) async fn wait_for_leader(&self, time_limit: Duration) -> Option<usize> {
        let deadline = Instant::now() + time_limit;
        loop {
            match self.leader().await {
                Some(leader) => return Some(leader),
                None if Instant::now() > deadline => return None,
                None => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Waits until each of `nodes` serves a linearizable read, and returns the elapsed time.
    ///
    /// If a node exits or times out, returns its name and last error.
    pub(crate) async fn wait_ready(&mut self, nodes: &[usize], time_limit: Duration) -> Result<Duration, String> {
        let started_at = Instant::now();
        for &node in nodes {
            loop {
                let mut client = RegistryClient::new(self.channels[node].clone());
                let request = ListNamespacesRequest {
                    page_size: 1,
                    ..ListNamespacesRequest::default()
                };
                let message = match timeout(READ_TIMEOUT, client.list_namespaces(request)).await {
                    Ok(Ok(_)) => break,
                    Ok(Err(status)) => status.message().to_owned(),
                    Err(_elapsed) => "no response".to_owned(),
                };
                let server = &mut self.servers[node];
                if let Some(status) = server.exit_status() {
                    return Err(format!("{} exited ({status}): {}", server.name, server.log_tail()));
                }
                if started_at.elapsed() > time_limit {
                    return Err(format!(
                        "{} was not ready within {time_limit:?}: {message}",
                        server.name
                    ));
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(started_at.elapsed())
    }

    /// Returns the number of clients that have proxies.
    pub(crate) fn client_count(&self) -> u32 {
        self.clients
    }

    /// Returns the indices of all servers except the spares.
    pub(crate) fn all_nodes(&self) -> Vec<usize> {
        (0..self.servers.len())
            .filter(|node| !self.spares.contains(node))
            .collect()
    }

    /// Returns the size of a quorum.
    pub(crate) fn quorum(&self) -> usize {
        self.all_nodes().len() / 2 + 1
    }

    /// Returns true if some running node can exchange messages with a majority of the nodes. This is necessary for
    /// committing, but not sufficient.
    pub(crate) fn has_majority(&mut self) -> bool {
        self.has_eligible_majority(|_| true)
    }

    /// Like [`Self::has_majority`], but doesn't count nodes with frozen disks. Those nodes can serve reads but can't
    /// acknowledge writes.
    pub(crate) fn has_writable_majority(&mut self) -> bool {
        self.has_eligible_majority(|server| !server.disk.is_frozen())
    }

    /// Returns true if some running node can reach a quorum of nodes that satisfy `is_eligible`. That running node
    /// doesn't have to be eligible.
    fn has_eligible_majority(&mut self, is_eligible: fn(&Server) -> bool) -> bool {
        let quorum = self.quorum();
        let running: Vec<bool> = self
            .servers
            .iter_mut()
            .map(|server| server.is_running() && !server.paused && !server.is_rolled_back)
            .collect();
        let links = self.network.links();
        let connected = |a: usize, b: usize| {
            let ends = (LinkEnd::Node(a), LinkEnd::Node(b));
            a == b || (links.is_connected(ends.0, ends.1) && links.is_connected(ends.1, ends.0))
        };
        let available = |b: usize| running[b] && is_eligible(&self.servers[b]);
        let all = 0..self.servers.len();
        let reachable_count = |a: usize| all.clone().filter(|&b| available(b) && connected(a, b)).count();
        all.clone().any(|a| running[a] && reachable_count(a) >= quorum)
    }

    /// Reverts all faults on the network, disks, processes and clocks, and starts the nodes that aren't running.
    pub(crate) fn heal(&mut self) -> io::Result<()> {
        self.network.links().heal();
        self.resolver.set_fault(None)?;
        for node in self.all_nodes() {
            let server = &mut self.servers[node];
            server.disk.thaw()?;
            server.disk.remove_ballast()?;
            server.detach_strace();
            server.resume();
            if self.launch_options.libfaketime.is_some() {
                self.servers[node].set_clock_offset("+0")?;
            }
            if !self.servers[node].is_running() {
                self.servers[node].kill();
                self.start(node)?;
            }
        }
        Ok(())
    }

    /// Asks every node for the hash of its state at the same log index. Retries on failure, and returns the last error
    /// if no attempt succeeds.
    ///
    /// The chosen index is ahead of every node, so this only succeeds if the log keeps growing. One lease is enough to
    /// ensure that, because the leader periodically appends an entry to advance lease time while any lease exists.
    pub(crate) async fn state_hashes(&self) -> Result<Vec<GetStateHashResponse>, String> {
        let mut last_error = "no node returned its status".to_owned();
        for _ in 0..HASH_ATTEMPTS {
            let statuses = self.statuses().await;
            let Some(newest) = statuses.iter().flatten().map(|status| status.applied_index).max() else {
                sleep(POLL_INTERVAL).await;
                continue;
            };
            let at_index = newest + HASH_INDEX_MARGIN;
            let requests = self.all_nodes().into_iter().map(|node| {
                let mut client = ClusterClient::new(self.channel(node));
                async move { timeout(HASH_TIMEOUT, client.get_state_hash(GetStateHashRequest { at_index })).await }
            });
            let mut hashes = Vec::new();
            for response in join_all(requests).await {
                match response {
                    Ok(Ok(response)) => hashes.push(response.into_inner()),
                    Ok(Err(status)) => last_error = status.message().to_owned(),
                    Err(_elapsed) => last_error = format!("no state hash at index {at_index} within {HASH_TIMEOUT:?}"),
                }
            }
            if hashes.len() == statuses.len() {
                return Ok(hashes);
            }
        }
        Err(last_error)
    }
}

/// Makes all nodes advertise host names. The first `founders` form the cluster.
fn advertise_names(nodes: &mut [Node], founders: usize) {
    for node in nodes.iter_mut() {
        node.host_name = Some(host_name(node.addresses.advertised.ip()));
    }
    let entry = |node: &Node| format!("{}={}", node.name, node.advertised_address());
    let initial_cluster: Vec<String> = nodes[..founders].iter().map(entry).collect();
    for node in &mut nodes[..founders] {
        node.initial_cluster = initial_cluster.join(",");
    }
}

/// Returns the whole response to a request, including its head. HTTP/1.0 keeps the body from being sent in chunks.
pub(super) async fn http_get(address: SocketAddr, path: &str, time_limit: Duration) -> Option<String> {
    let response = timeout(time_limit, async {
        let mut stream = TcpStream::connect(address).await?;
        let request = format!("GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        io::Result::Ok(response)
    });
    response.await.ok()?.ok()
}

/// The loopback addresses of a cluster. Each node gets one address for itself and one for its proxies, so that another
/// process's outgoing connection can't grab the node's port while the node is down.
struct Subnet([u8; 2]);

impl Subnet {
    /// Returns an unused part of 127.0.0.0/8.
    fn find_unused(nodes: usize) -> io::Result<Self> {
        let mut last_error = None;
        for _ in 0..100 {
            let mut rng = rand::rng();
            let subnet = Self([rng.random_range(65..=250), rng.random_range(1..=250)]);
            let addresses = (0..nodes).flat_map(|node| [subnet.client(node), subnet.peer_proxy(node)]);
            let bound: io::Result<Vec<TcpListener>> = addresses.map(TcpListener::bind).collect();
            match bound {
                Ok(_free) => return Ok(subnet),
                Err(error) => last_error = Some(error),
            }
        }
        Err(last_error.unwrap_or_else(|| io::Error::other("no free loopback addresses")))
    }

    fn address(&self, host: usize, port: u16) -> SocketAddr {
        let [a, b] = self.0;
        SocketAddr::new(
            IpAddr::V4(Ipv4Addr::new(127, a, b, u8::try_from(host).unwrap_or(u8::MAX))),
            port,
        )
    }

    fn client(&self, node: usize) -> SocketAddr {
        self.address(node + 1, CLIENT_PORT)
    }

    fn peer(&self, node: usize) -> SocketAddr {
        self.address(node + 1, PEER_PORT)
    }

    fn peer_proxy(&self, node: usize) -> SocketAddr {
        self.address(node + 101, PEER_PORT)
    }

    fn client_proxy(&self, node: usize, client: u32) -> SocketAddr {
        self.address(node + 101, FIRST_PROXY_PORT + u16::try_from(client).unwrap_or(u16::MAX))
    }
}
