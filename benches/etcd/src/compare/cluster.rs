//! Runs a local cluster of three servers.

use std::{
    fs,
    net::{SocketAddr, TcpListener},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use clap::Args;
use roster_api::transport::Connector;
use rustix::process::Signal;
use serde_json::{Value, json};

pub(crate) use super::system::System;
use super::{
    cores,
    process::{kill, spawn},
    security::{Certificates, create_etcd_token, create_roster_token},
    system::{ExtraAddresses, agent_arguments, consul_arguments, etcd_arguments, get_json},
    zookeeper,
};
use crate::{
    error::{Error, ResultExt as _},
    harness::{self, Addresses},
};

pub(super) const NODE_COUNT: usize = 3;
const PORTS_PER_NODE: usize = 5;
/// The maximum time to wait for a node to become ready.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Runs a program under the same process id, adds 700 ms to its syncs, and doesn't stop it for other system calls.
const SLOW_SYNCS: &str =
    "strace -D -f --seccomp-bpf -o /dev/null -e trace=fsync,fdatasync -e inject=fsync,fdatasync:delay_enter=700000";

/// The differences between a cluster and the default one.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Setup<'a> {
    /// Extra command-line options for each node.
    pub(crate) options: &'a [&'a str],
    /// Delays each sync with strace, because etcd doesn't call the C library.
    pub(crate) has_slow_syncs: bool,
    /// Starts an agent beside each of Roster's nodes, which serves the clients of this system.
    pub(crate) agents_for: Option<System>,
    /// Runs all servers and agents on this core.
    pub(crate) core: Option<usize>,
    /// Requires TLS and a token. This `roster` binary creates the certificates.
    pub(crate) secured_by: Option<&'a Path>,
}

/// A node's command line and current process. Saved in `nodes.json`, so that the `kill-and-restart` subcommand can
/// restart the node from a separate process.
#[derive(Clone, Debug)]
struct Node {
    command: Vec<String>,
    log: PathBuf,
    client_address: String,
    pid: u32,
}

/// A cluster in its own directory. Its nodes are killed when it is dropped.
pub(crate) struct Cluster {
    system: System,
    dir: PathBuf,
    nodes: Vec<Node>,
    agent_pids: Vec<u32>,
    extra_addresses: Vec<ExtraAddresses>,
    connector: Connector,
    /// The certificate of the CA and the clients' token, if the cluster is secure.
    pub(super) credentials: Option<(PathBuf, String)>,
}

impl Cluster {
    /// Starts three nodes with default timings, and waits until they serve requests.
    pub(crate) async fn start(system: System, binary: &Path, dir: PathBuf) -> Result<Self, Error> {
        Self::start_with(system, binary, dir, Setup::default()).await
    }

    pub(crate) async fn start_with(
        system: System,
        binary: &Path,
        dir: PathBuf,
        setup: Setup<'_>,
    ) -> Result<Self, Error> {
        fs::create_dir_all(&dir).context(dir.display())?;
        let addresses = free_addresses(PORTS_PER_NODE * NODE_COUNT)?;
        let (addresses, _) = addresses.as_chunks::<PORTS_PER_NODE>();
        let direct = addresses
            .iter()
            .map(|&[client, peer, ..]| Addresses::direct(client, peer));
        let members = harness::Node::cluster(&dir, direct);
        let certificates = match setup.secured_by {
            Some(roster) => Some(Certificates::create(roster, &dir).await?),
            None => None,
        };
        let connector = certificates.as_ref().map(Certificates::connector).transpose()?;
        let extra_addresses = addresses
            .iter()
            .map(|&[.., client, dns, gossip]| ExtraAddresses { client, dns, gossip });
        let mut cluster = Self {
            system,
            dir,
            nodes: Vec::new(),
            agent_pids: Vec::new(),
            extra_addresses: extra_addresses.collect(),
            connector: connector.unwrap_or_default(),
            credentials: None,
        };
        let tls = certificates.as_ref().map(|certificates| certificates.node.as_path());
        for index in 0..NODE_COUNT {
            cluster.start_node(binary, &members, index, setup, tls)?;
        }
        if let Some(certificates) = certificates {
            let token = cluster.create_token(binary, &members[0].data_dir).await?;
            cluster.credentials = Some((certificates.ca, token));
        } else {
            cluster.wait_until_ready().await?;
        }
        if let Some(replaced) = setup.agents_for
            && system == System::Roster
        {
            cluster.start_agents(binary, &members, replaced, setup.core).await?;
        }
        Ok(cluster)
    }

    fn start_node(
        &mut self,
        binary: &Path,
        members: &[harness::Node],
        index: usize,
        setup: Setup<'_>,
        tls: Option<&Path>,
    ) -> Result<(), Error> {
        let (member, extra) = (&members[index], self.extra_addresses[index]);
        let wrapper = SLOW_SYNCS.split(' ').filter(|_| setup.has_slow_syncs);
        let mut command = cores::wrapper(setup.core);
        command.extend(wrapper.map(str::to_owned).chain([binary.display().to_string()]));
        match self.system {
            System::Roster => {
                command.extend(member.arguments());
                command.extend(tls.map(|directory| format!("--tls={}", directory.display())));
            }
            System::Etcd => command.extend(etcd_arguments(member, members, tls)),
            System::Zookeeper => command.extend(zookeeper::prepare(index, members, &self.extra_addresses)?),
            System::Consul => command.extend(consul_arguments(member, extra, &self.extra_addresses)),
        }
        command.extend(setup.options.iter().map(|&option| option.to_owned()));
        let client_address = match (self.system, tls) {
            (System::Consul | System::Zookeeper, _) => extra.client.to_string(),
            (_, Some(_)) => format!("https://{}", member.addresses.client),
            (_, None) => member.addresses.client.to_string(),
        };
        self.nodes.push(Node {
            pid: spawn(&command, &member.log_path)?,
            command,
            log: member.log_path.clone(),
            client_address,
        });
        self.save_nodes()
    }

    /// Waits until the cluster is ready, and returns a new token.
    async fn create_token(&self, binary: &Path, data_dir: &Path) -> Result<String, Error> {
        if self.system == System::Etcd {
            self.wait_until_ready().await?;
            return create_etcd_token(&self.nodes[0].client_address, &self.connector).await;
        }
        let token = poll("the admin socket", async || create_roster_token(binary, data_dir).await).await?;
        for node in &self.nodes {
            self.wait_for_node(node, Some(&token)).await?;
        }
        Ok(token)
    }

    async fn start_agents(
        &mut self,
        binary: &Path,
        members: &[harness::Node],
        replaced: System,
        core: Option<usize>,
    ) -> Result<(), Error> {
        for (member, addresses) in members.iter().zip(&self.extra_addresses) {
            let command = [
                cores::wrapper(core),
                vec![binary.display().to_string()],
                agent_arguments(member, *addresses, replaced),
            ]
            .concat();
            self.agent_pids.push(spawn(&command, &member.log_path)?);
            let address = addresses.client.to_string();
            let check = async || match replaced {
                System::Zookeeper => zookeeper::mode(&address).await.map(drop),
                _ => get_json(&address, "/readyz").await.map(drop),
            };
            poll(&address, check).await?;
        }
        Ok(())
    }

    /// Returns the addresses of Consul's or ZooKeeper's API, and those of DNS, as comma-separated lists.
    pub(super) fn extra_endpoints(&self) -> [String; 2] {
        let list = |address: fn(&ExtraAddresses) -> SocketAddr| {
            let addresses = self.extra_addresses.iter();
            Vec::from_iter(addresses.map(|it| address(it).to_string())).join(",")
        };
        [list(|it| it.client), list(|it| it.dns)]
    }

    pub(crate) fn endpoints(&self) -> String {
        let endpoints: Vec<&str> = self.nodes.iter().map(|node| node.client_address.as_str()).collect();
        endpoints.join(",")
    }

    /// Returns the nodes' process ids as a comma-separated list, in the order of the endpoints, and then those of the
    /// agents.
    pub(crate) fn pids(&self) -> String {
        Vec::from_iter(self.all_pids().map(|pid| pid.to_string())).join(",")
    }

    fn all_pids(&self) -> impl Iterator<Item = u32> {
        let nodes = self.nodes.iter().map(|node| node.pid);
        nodes.chain(self.agent_pids.iter().copied())
    }

    /// Returns the path of the file that describes the nodes.
    pub(super) fn state_path(&self) -> PathBuf {
        self.dir.join("nodes.json")
    }

    fn save_nodes(&self) -> Result<(), Error> {
        let nodes: Vec<Value> = self.nodes.iter().map(Node::to_json).collect();
        fs::write(self.state_path(), Value::from(nodes).to_string()).context(self.state_path().display())
    }

    /// Reloads `nodes.json`. The PIDs change when `kill-and-restart` restarts a node.
    fn reload_nodes(&mut self) -> Result<(), Error> {
        self.nodes = load_nodes(&self.state_path())?;
        Ok(())
    }

    /// Waits until every node can serve linearizable reads.
    async fn wait_until_ready(&self) -> Result<(), Error> {
        for node in &self.nodes {
            self.wait_for_node(node, None).await?;
        }
        Ok(())
    }

    async fn wait_for_node(&self, node: &Node, token: Option<&str>) -> Result<(), Error> {
        let address = &node.client_address;
        let check = async || self.system.check_ready(address, &self.connector, token).await;
        poll(address, check).await.context(node.log.display())
    }

    /// Kills and restarts one follower, or every node if `all` is set. Returns how long the restart took.
    pub(super) async fn restart(&mut self, all: bool) -> Result<Duration, Error> {
        self.reload_nodes()?;
        let targets = if all {
            0..self.nodes.len()
        } else {
            self.find_follower().await.map(|index| index..index + 1)?
        };
        for node in &self.nodes[targets.clone()] {
            kill(node.pid, Signal::KILL)?;
        }
        let started_at = Instant::now();
        for node in &mut self.nodes[targets.clone()] {
            node.pid = spawn(&node.command, &node.log)?;
        }
        for node in &self.nodes[targets] {
            self.wait_for_node(node, None).await?;
        }
        let elapsed = started_at.elapsed();
        self.save_nodes()?;
        Ok(elapsed)
    }

    /// Kills a follower without restarting it, and returns its index.
    pub(crate) async fn kill_follower(&mut self) -> Result<usize, Error> {
        let index = self.find_follower().await?;
        kill(self.nodes[index].pid, Signal::KILL)?;
        Ok(index)
    }

    /// Restarts a node that was killed.
    pub(crate) fn restart_node(&mut self, index: usize) -> Result<(), Error> {
        let node = &mut self.nodes[index];
        node.pid = spawn(&node.command, &node.log)?;
        self.save_nodes()
    }

    /// Returns the client address and the process id of each node.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = (&str, u32)> {
        self.nodes.iter().map(|node| (node.client_address.as_str(), node.pid))
    }

    /// Returns the log output of a node.
    pub(crate) fn log_output(&self, index: usize) -> Result<String, Error> {
        let log = &self.nodes[index].log;
        fs::read_to_string(log).context(log.display())
    }

    /// Returns the index of a follower.
    pub(super) async fn find_follower(&self) -> Result<usize, Error> {
        self.find_node(false).await?.ok_or_else(|| "no follower found".into())
    }

    /// Returns the client address and the process id of the leader.
    pub(crate) async fn find_leader(&self) -> Result<(&str, u32), Error> {
        let leader = self.find_node(true).await?.and_then(|index| self.nodes().nth(index));
        Ok(leader.ok_or("no leader found")?)
    }

    async fn find_node(&self, is_leader: bool) -> Result<Option<usize>, Error> {
        let token = self.credentials.as_ref().map(|(_, token)| token.as_str());
        for (index, node) in self.nodes.iter().enumerate() {
            if self
                .system
                .is_leader(&node.client_address, &self.connector, token)
                .await?
                == is_leader
            {
                return Ok(Some(index));
            }
        }
        Ok(None)
    }

    /// Returns the total disk usage of all nodes, in bytes.
    pub(crate) fn disk_bytes(&self) -> u64 {
        dir_size(&self.dir)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if let Err(Error(error)) = self.reload_nodes() {
            eprintln!("bench-etcd: {error}");
        }
        for pid in self.all_pids() {
            // This is a no-op if the node has already exited.
            if let Err(Error(error)) = kill(pid, Signal::KILL) {
                eprintln!("bench-etcd: {error}");
            }
        }
    }
}

impl Node {
    fn to_json(&self) -> Value {
        json!({ "command": self.command, "log": self.log, "client": self.client_address, "pid": self.pid })
    }

    fn from_json(object: &Value) -> Option<Self> {
        let text = |field: &str| object[field].as_str().map(str::to_owned);
        let arguments = object["command"].as_array()?.iter();
        Some(Self {
            command: arguments
                .map(|argument| argument.as_str().map(str::to_owned))
                .collect::<Option<_>>()?,
            log: text("log")?.into(),
            client_address: text("client")?,
            pid: u32::try_from(object["pid"].as_u64()?).ok()?,
        })
    }
}

fn load_nodes(state: &Path) -> Result<Vec<Node>, Error> {
    let text = fs::read_to_string(state).context(state.display())?;
    let value: Value = serde_json::from_str(&text).context(state.display())?;
    let objects = value.as_array().into_iter().flatten();
    let nodes: Option<Vec<Node>> = objects.map(Node::from_json).collect();
    nodes.ok_or_else(|| Error(format!("{}: invalid list of nodes", state.display())))
}

/// Kills the leader and restarts it, for the failover workload
#[derive(Args, Debug)]
pub(crate) struct KillAndRestartArgs {
    /// File that describes the nodes of the cluster
    #[arg(long)]
    state: PathBuf,
    /// Client address of the node to kill
    #[arg(long, env = "ROSTER_LEADER_ENDPOINT")]
    endpoint: String,
    /// Delay before restarting the node, in milliseconds
    #[arg(long, default_value_t = 2_000)]
    after_ms: u64,
}

impl KillAndRestartArgs {
    pub(crate) fn run(self) -> Result<(), Error> {
        let mut nodes = load_nodes(&self.state)?;
        let node = nodes.iter_mut().find(|node| node.client_address == self.endpoint);
        let node = node.ok_or_else(|| Error(format!("--endpoint: {} is not a node of this cluster", self.endpoint)))?;
        kill(node.pid, Signal::KILL)?;
        std::thread::sleep(Duration::from_millis(self.after_ms));
        node.pid = spawn(&node.command, &node.log)?;
        let objects: Vec<Value> = nodes.iter().map(Node::to_json).collect();
        fs::write(&self.state, Value::from(objects).to_string()).context(self.state.display())
    }
}

/// Repeats `attempt` until it succeeds, or until a server should have started.
async fn poll<T>(subject: &str, attempt: impl AsyncFn() -> Result<T, Error>) -> Result<T, Error> {
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        let result = attempt().await;
        if result.is_ok() || Instant::now() > deadline {
            return result.context(format_args!("{subject} is not ready"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns free loopback addresses. The ports are below the ephemeral range, so that an outgoing connection can't take
/// a node's port while the node restarts.
fn free_addresses(count: usize) -> Result<Vec<SocketAddr>, Error> {
    let first_port = 15_000 + u16::try_from(std::process::id() % 10_000)?;
    let addresses: Vec<_> = (first_port..32_000)
        .map(|port| SocketAddr::from(([127, 0, 0, 1], port)))
        .filter(|address| TcpListener::bind(address).is_ok())
        .take(count)
        .collect();
    if addresses.len() < count {
        return Err(Error("not enough free ports".into()));
    }
    Ok(addresses)
}

fn dir_size(path: &Path) -> u64 {
    let Ok(entries) = fs::read_dir(path) else { return 0 };
    entries
        .flatten()
        .map(|entry| match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => dir_size(&entry.path()),
            Ok(metadata) => metadata.len(),
            Err(_) => 0,
        })
        .sum()
}
