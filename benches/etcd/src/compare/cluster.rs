//! Runs a local three-node Roster or etcd cluster.

use std::{
    fs,
    net::{SocketAddr, TcpListener},
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use clap::Args;
use etcd_client::Client;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, test_kill_process, waitpid};
use serde_json::{Value, json};

use crate::{
    error::{Error, ResultExt as _},
    harness::{self, Addresses},
};

const NODE_COUNT: usize = 3;
/// The maximum time to wait for a node to become ready.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum time to wait for a killed process to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Runs a program under the same process id, adds 700 ms to its syncs, and doesn't stop it for other system calls.
const SLOW_SYNCS: &str =
    "strace -D -f --seccomp-bpf -o /dev/null -e trace=fsync,fdatasync -e inject=fsync,fdatasync:delay_enter=700000";

/// The system under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum System {
    Roster,
    Etcd,
}

impl System {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Roster => "Roster",
            Self::Etcd => "etcd",
        }
    }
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
}

impl Cluster {
    /// Starts three nodes with default timings, and waits until they serve requests.
    pub(super) async fn start(system: System, binary: &Path, dir: PathBuf) -> Result<Self, Error> {
        Self::start_with(system, binary, dir, &[]).await
    }

    /// Like [`Self::start`], but passes extra command-line options to each node.
    pub(crate) async fn start_with(
        system: System,
        binary: &Path,
        dir: PathBuf,
        options: &[&str],
    ) -> Result<Self, Error> {
        Self::launch(system, vec![binary.display().to_string()], dir, options).await
    }

    /// Like [`Self::start`], but delays each sync. It uses strace, because etcd doesn't call the C library.
    pub(super) async fn start_with_slow_syncs(system: System, binary: &Path, dir: PathBuf) -> Result<Self, Error> {
        let program = SLOW_SYNCS
            .split(' ')
            .map(str::to_owned)
            .chain([binary.display().to_string()]);
        Self::launch(system, program.collect(), dir, &[]).await
    }

    async fn launch(system: System, program: Vec<String>, dir: PathBuf, options: &[&str]) -> Result<Self, Error> {
        fs::create_dir_all(&dir).context(dir.display())?;
        let addresses = free_addresses(2 * NODE_COUNT)?;
        let addresses = (0..NODE_COUNT).map(|index| Addresses::direct(addresses[index], addresses[NODE_COUNT + index]));
        let members = harness::Node::cluster(&dir, addresses);
        let mut cluster = Self {
            system,
            dir,
            nodes: Vec::new(),
        };
        for member in &members {
            let mut command = program.clone();
            command.extend(match system {
                System::Roster => member.arguments(),
                System::Etcd => etcd_arguments(member, &members),
            });
            command.extend(options.iter().map(|&option| option.to_owned()));
            cluster.nodes.push(Node {
                pid: spawn(&command, &member.log_path)?,
                command,
                log: member.log_path.clone(),
                client_address: member.addresses.client.to_string(),
            });
        }
        cluster.save_nodes()?;
        cluster.wait_until_ready().await?;
        Ok(cluster)
    }

    pub(crate) fn endpoints(&self) -> String {
        let endpoints: Vec<&str> = self.nodes.iter().map(|node| node.client_address.as_str()).collect();
        endpoints.join(",")
    }

    /// Returns the nodes' process ids as a comma-separated list, in the order of the endpoints.
    pub(crate) fn pids(&self) -> String {
        let pids: Vec<String> = self.nodes.iter().map(|node| node.pid.to_string()).collect();
        pids.join(",")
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
            self.wait_for_node(node).await?;
        }
        Ok(())
    }

    async fn wait_for_node(&self, node: &Node) -> Result<(), Error> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let Err(error) = self.check_ready(node).await else {
                return Ok(());
            };
            if Instant::now() > deadline {
                let log = node.log.display();
                return Err(Error(format!(
                    "{} is not ready: {}; see {log}",
                    node.client_address, error.0
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn check_ready(&self, node: &Node) -> Result<(), Error> {
        let timeout = Duration::from_secs(1);
        match self.system {
            System::Roster => {
                let options = roster_client::Options {
                    timeout,
                    unavailable_timeout: Duration::ZERO,
                    unreachable_timeout: Duration::ZERO,
                    ..Default::default()
                };
                let endpoint: roster_client::Endpoint = node.client_address.parse()?;
                let client = roster_client::Client::new(endpoint.into(), options);
                client.list_namespaces(Default::default()).await?;
            }
            System::Etcd => {
                let request = async {
                    let mut client = Client::connect([&node.client_address], None).await?;
                    client.get("a", None).await
                };
                tokio::time::timeout(timeout, request).await??;
            }
        }
        Ok(())
    }

    /// Kills and restarts one follower, or every node if `all` is set. Returns how long the restart took.
    pub(super) async fn restart(&mut self, all: bool) -> Result<Duration, Error> {
        self.reload_nodes()?;
        let targets = if all {
            0..self.nodes.len()
        } else {
            self.find_follower().await?
        };
        for node in &self.nodes[targets.clone()] {
            kill(node.pid, Signal::KILL)?;
        }
        let started_at = Instant::now();
        for node in &mut self.nodes[targets.clone()] {
            node.pid = spawn(&node.command, &node.log)?;
        }
        for node in &self.nodes[targets] {
            self.wait_for_node(node).await?;
        }
        let elapsed = started_at.elapsed();
        self.save_nodes()?;
        Ok(elapsed)
    }

    /// Kills a follower without restarting it, and returns its index.
    pub(crate) async fn kill_follower(&mut self) -> Result<usize, Error> {
        let index = self.find_follower().await?.start;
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

    async fn find_follower(&self) -> Result<std::ops::Range<usize>, Error> {
        for (index, node) in self.nodes.iter().enumerate() {
            let is_leader = match self.system {
                System::Roster => {
                    let endpoint: roster_client::Endpoint = node.client_address.parse()?;
                    let client = roster_client::Client::new(endpoint.into(), roster_client::Options::default());
                    client.node_status().await?.role == "leader"
                }
                System::Etcd => {
                    let status = Client::connect([&node.client_address], None).await?.status().await?;
                    status.header().map(etcd_client::ResponseHeader::member_id) == Some(status.leader())
                }
            };
            if !is_leader {
                return Ok(index..index + 1);
            }
        }
        Err(Error("no follower found".into()))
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
        for node in &self.nodes {
            // This is a no-op if the node has already exited.
            if let Err(Error(error)) = kill(node.pid, Signal::KILL) {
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

/// Returns the etcd command-line arguments for `node` in a cluster of `members`.
fn etcd_arguments(node: &harness::Node, members: &[harness::Node]) -> Vec<String> {
    let Addresses { client, peer, .. } = node.addresses;
    let initial_cluster: Vec<_> = members
        .iter()
        .map(|member| format!("{}=http://{}", member.name, member.addresses.peer))
        .collect();
    vec![
        format!("--name={}", node.name),
        format!("--data-dir={}", node.data_dir.display()),
        format!("--listen-client-urls=http://{client}"),
        format!("--advertise-client-urls=http://{client}"),
        format!("--listen-peer-urls=http://{peer}"),
        format!("--initial-advertise-peer-urls=http://{peer}"),
        format!("--initial-cluster={}", initial_cluster.join(",")),
        "--initial-cluster-state=new".into(),
        "--log-level=warn".into(),
    ]
}

/// Starts a process whose output is appended to a file.
fn spawn(command: &[String], log: &Path) -> Result<u32, Error> {
    let output = harness::open_log(log).context(log.display())?;
    let (program, arguments) = command
        .split_first()
        .ok_or_else(|| Error("cannot start a node: its command line is empty".into()))?;
    let mut command = Command::new(program);
    command.args(arguments);
    let child = harness::spawn(command, output.into()).context(program)?;
    // Return the PID instead of the `Child`, because the `kill-and-restart` subcommand kills and restarts nodes from a
    // separate process.
    Ok(child.id())
}

/// Sends a signal and waits until the process has exited.
fn kill(pid: u32, signal: Signal) -> Result<(), Error> {
    let process = i32::try_from(pid).ok().and_then(Pid::from_raw);
    let process = process.ok_or_else(|| Error(format!("invalid process id {pid}")))?;
    if kill_process(process, signal).is_err() {
        // The process has already exited.
        return Ok(());
    }
    let deadline = Instant::now() + EXIT_TIMEOUT;
    loop {
        // `waitpid` only works for our own children. If another process spawned the node, check instead whether the
        // node's process is gone or has become a zombie.
        let status = waitpid(Some(process), WaitOptions::NOHANG);
        if matches!(status, Ok(Some(_))) || test_kill_process(process).is_err() || is_zombie(pid) {
            return Ok(());
        }
        if Instant::now() > deadline {
            return Err(Error(format!("timed out waiting for process {pid} to exit")));
        }
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Returns true if the process is a zombie with no live threads. Checking the state alone isn't enough: the main thread
/// can exit first, and the ports aren't released until the last thread exits.
fn is_zombie(pid: u32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let state = stat.rsplit_once(") ").map(|(_, fields)| fields.starts_with('Z'));
    let threads = fs::read_dir(format!("/proc/{pid}/task")).map_or(0, Iterator::count);
    state == Some(true) && threads <= 1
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
