//! Clusters of three real Roster or etcd nodes.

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
    harness::{self, Addresses},
    problem::{Problem, While as _},
};

const NODES: usize = 3;
/// The maximum time until a cluster serves requests.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum time until a killed process has exited.
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// The registry that a cluster runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Roster,
    Etcd,
}

impl Kind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Roster => "Roster",
            Self::Etcd => "etcd",
        }
    }
}

/// A node: the command that starts it, and its current process. `nodes.json` has the same data, so that another process
/// can kill and restart nodes.
#[derive(Clone, Debug)]
struct Node {
    command: Vec<String>,
    log: PathBuf,
    client: String,
    pid: u32,
}

/// A cluster in its own directory. Its nodes are killed when it is dropped.
pub(crate) struct Cluster {
    kind: Kind,
    folder: PathBuf,
    nodes: Vec<Node>,
}

impl Cluster {
    /// Starts three nodes with default timings, and waits until they serve requests.
    pub(super) async fn start(kind: Kind, binary: &Path, folder: PathBuf) -> Result<Self, Problem> {
        Self::start_with(kind, binary, folder, &[]).await
    }

    /// Starts a cluster like [`Self::start`], with further command line options for each node.
    pub(crate) async fn start_with(
        kind: Kind,
        binary: &Path,
        folder: PathBuf,
        options: &[&str],
    ) -> Result<Self, Problem> {
        fs::create_dir_all(&folder).when(folder.display())?;
        let addresses = free_addresses(2 * NODES)?;
        let addresses = (0..NODES).map(|index| Addresses::direct(addresses[index], addresses[NODES + index]));
        let members = harness::Node::cluster(&folder, addresses);
        let mut cluster = Self {
            kind,
            folder,
            nodes: Vec::new(),
        };
        for member in &members {
            let mut command = vec![binary.display().to_string()];
            command.extend(match kind {
                Kind::Roster => member.arguments(),
                Kind::Etcd => etcd_arguments(member, &members),
            });
            command.extend(options.iter().map(|&option| option.to_owned()));
            cluster.nodes.push(Node {
                pid: spawn(&command, &member.log_path)?,
                command,
                log: member.log_path.clone(),
                client: member.addresses.client.to_string(),
            });
        }
        cluster.write()?;
        cluster.wait().await?;
        Ok(cluster)
    }

    pub(crate) fn endpoints(&self) -> String {
        let each: Vec<&str> = self.nodes.iter().map(|node| node.client.as_str()).collect();
        each.join(",")
    }

    /// Returns the process ids of the nodes, in the order of the endpoints.
    pub(crate) fn pids(&self) -> String {
        let each: Vec<String> = self.nodes.iter().map(|node| node.pid.to_string()).collect();
        each.join(",")
    }

    /// Returns the path of the file that describes the nodes.
    pub(super) fn state(&self) -> PathBuf {
        self.folder.join("nodes.json")
    }

    fn write(&self) -> Result<(), Problem> {
        let nodes: Vec<Value> = self.nodes.iter().map(Node::object).collect();
        fs::write(self.state(), Value::from(nodes).to_string()).when(self.state().display())
    }

    /// Reads the file of the nodes, because another process may have restarted some of them.
    fn read(&mut self) -> Result<(), Problem> {
        self.nodes = nodes(&self.state())?;
        Ok(())
    }

    /// Waits until each node serves reads that need a leader.
    async fn wait(&self) -> Result<(), Problem> {
        for node in &self.nodes {
            self.wait_for(node).await?;
        }
        Ok(())
    }

    async fn wait_for(&self, node: &Node) -> Result<(), Problem> {
        let until = Instant::now() + START_TIMEOUT;
        loop {
            let Err(problem) = self.serves(node).await else {
                return Ok(());
            };
            if Instant::now() > until {
                let log = node.log.display();
                return Err(Problem(format!(
                    "{} does not serve requests: {}; see {log}",
                    node.client, problem.0
                )));
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    async fn serves(&self, node: &Node) -> Result<(), Problem> {
        let limit = Duration::from_secs(1);
        match self.kind {
            Kind::Roster => {
                let options = roster_client::Options {
                    timeout: limit,
                    unavailable_timeout: Duration::ZERO,
                    unreachable_timeout: Duration::ZERO,
                    ..Default::default()
                };
                let endpoint: roster_client::Endpoint = node.client.parse()?;
                let client = roster_client::Client::new(endpoint.into(), options);
                client.list_namespaces(Default::default()).await?;
            }
            Kind::Etcd => {
                let request = async {
                    let mut client = Client::connect([&node.client], None).await?;
                    client.get("a", None).await
                };
                tokio::time::timeout(limit, request).await??;
            }
        }
        Ok(())
    }

    /// Kills a follower, or all nodes, and restarts them. Returns the time until they serve requests again.
    pub(super) async fn restart(&mut self, all: bool) -> Result<Duration, Problem> {
        self.read()?;
        let chosen = if all {
            0..self.nodes.len()
        } else {
            self.follower().await?
        };
        for node in &self.nodes[chosen.clone()] {
            kill(node.pid, Signal::KILL)?;
        }
        let started_at = Instant::now();
        for node in &mut self.nodes[chosen.clone()] {
            node.pid = spawn(&node.command, &node.log)?;
        }
        for node in &self.nodes[chosen] {
            self.wait_for(node).await?;
        }
        let elapsed = started_at.elapsed();
        self.write()?;
        Ok(elapsed)
    }

    /// Kills a follower without restarting it, and returns its index.
    pub(crate) async fn kill_follower(&mut self) -> Result<usize, Problem> {
        let at = self.follower().await?.start;
        kill(self.nodes[at].pid, Signal::KILL)?;
        Ok(at)
    }

    /// Restarts a node that was killed.
    pub(crate) fn restart_node(&mut self, at: usize) -> Result<(), Problem> {
        let node = &mut self.nodes[at];
        node.pid = spawn(&node.command, &node.log)?;
        self.write()
    }

    /// Returns the client address and the process id of each node.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = (&str, u32)> {
        self.nodes.iter().map(|node| (node.client.as_str(), node.pid))
    }

    /// Returns the log output of a node.
    pub(crate) fn log_output(&self, at: usize) -> Result<String, Problem> {
        let log = &self.nodes[at].log;
        fs::read_to_string(log).when(log.display())
    }

    async fn follower(&self) -> Result<std::ops::Range<usize>, Problem> {
        for (at, node) in self.nodes.iter().enumerate() {
            let leads = match self.kind {
                Kind::Roster => {
                    let endpoint: roster_client::Endpoint = node.client.parse()?;
                    let client = roster_client::Client::new(endpoint.into(), roster_client::Options::default());
                    client.node_status().await?.role == "leader"
                }
                Kind::Etcd => {
                    let status = Client::connect([&node.client], None).await?.status().await?;
                    status.header().map(etcd_client::ResponseHeader::member_id) == Some(status.leader())
                }
            };
            if !leads {
                return Ok(at..at + 1);
            }
        }
        Err(Problem("there is no follower".into()))
    }

    /// Returns the size on disk of all nodes' data together, in bytes.
    pub(crate) fn disk_bytes(&self) -> u64 {
        size(&self.folder)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if let Err(Problem(problem)) = self.read() {
            eprintln!("bench-etcd: {problem}");
        }
        for node in &self.nodes {
            // If the node has exited already, this does nothing.
            if let Err(Problem(problem)) = kill(node.pid, Signal::KILL) {
                eprintln!("bench-etcd: {problem}");
            }
        }
    }
}

impl Node {
    fn object(&self) -> Value {
        json!({ "command": self.command, "log": self.log, "client": self.client, "pid": self.pid })
    }

    fn read(object: &Value) -> Option<Self> {
        let text = |field: &str| object[field].as_str().map(str::to_owned);
        let words = object["command"].as_array()?.iter();
        Some(Self {
            command: words
                .map(|word| word.as_str().map(str::to_owned))
                .collect::<Option<_>>()?,
            log: text("log")?.into(),
            client: text("client")?,
            pid: u32::try_from(object["pid"].as_u64()?).ok()?,
        })
    }
}

fn nodes(state: &Path) -> Result<Vec<Node>, Problem> {
    let text = fs::read_to_string(state).when(state.display())?;
    let value: Value = serde_json::from_str(&text).when(state.display())?;
    let each = value.as_array().into_iter().flatten();
    let read: Option<Vec<Node>> = each.map(Node::read).collect();
    read.ok_or_else(|| Problem(format!("{}: invalid list of nodes", state.display())))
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
    /// Time until the node is restarted, in milliseconds
    #[arg(long, default_value_t = 2_000)]
    after_ms: u64,
}

impl KillAndRestartArgs {
    pub(crate) fn run(self) -> Result<(), Problem> {
        let mut nodes = nodes(&self.state)?;
        let node = nodes.iter_mut().find(|node| node.client == self.endpoint);
        let node =
            node.ok_or_else(|| Problem(format!("--endpoint: {} is not a node of this cluster", self.endpoint)))?;
        kill(node.pid, Signal::KILL)?;
        std::thread::sleep(Duration::from_millis(self.after_ms));
        node.pid = spawn(&node.command, &node.log)?;
        let objects: Vec<Value> = nodes.iter().map(Node::object).collect();
        fs::write(&self.state, Value::from(objects).to_string()).when(self.state.display())
    }
}

/// Returns the arguments with which etcd runs `node` as one of `members`.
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
fn spawn(command: &[String], log: &Path) -> Result<u32, Problem> {
    let output = harness::open_log(log).when(log.display())?;
    let (program, arguments) = command.split_first().ok_or_else(|| Problem("no command".into()))?;
    let mut command = Command::new(program);
    command.args(arguments);
    let child = harness::spawn(command, output.into()).when(program)?;
    // Only the process id is kept, because another process may kill the node and restart it.
    Ok(child.id())
}

/// Sends a signal and waits until the process has exited.
fn kill(pid: u32, signal: Signal) -> Result<(), Problem> {
    let process = i32::try_from(pid).ok().and_then(Pid::from_raw);
    let process = process.ok_or_else(|| Problem(format!("invalid process id {pid}")))?;
    if kill_process(process, signal).is_err() {
        // The process has already exited.
        return Ok(());
    }
    let until = Instant::now() + EXIT_TIMEOUT;
    loop {
        // The process may be a child of this one, or of another one that doesn't wait for it.
        let waited = waitpid(Some(process), WaitOptions::NOHANG);
        if matches!(waited, Ok(Some(_))) || test_kill_process(process).is_err() || is_zombie(pid) {
            return Ok(());
        }
        if Instant::now() > until {
            return Err(Problem(format!("process {pid} does not exit")));
        }
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Returns whether a process has exited but its parent hasn't waited for it, according to `pid (name) state …`. The
/// main thread can exit before the others, and the ports are only free when all threads have exited.
fn is_zombie(pid: u32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let state = stat.rsplit_once(") ").map(|(_, fields)| fields.starts_with('Z'));
    let threads = fs::read_dir(format!("/proc/{pid}/task")).map_or(0, Iterator::count);
    state == Some(true) && threads <= 1
}

/// Returns free loopback addresses. Their ports are below the range that the kernel uses for outgoing
/// connections, so that a restarted node finds its ports free.
fn free_addresses(count: usize) -> Result<Vec<SocketAddr>, Problem> {
    let from = 15_000 + u16::try_from(std::process::id() % 10_000)?;
    let addresses: Vec<_> = (from..32_000)
        .map(|port| SocketAddr::from(([127, 0, 0, 1], port)))
        .filter(|address| TcpListener::bind(address).is_ok())
        .take(count)
        .collect();
    if addresses.len() < count {
        return Err(Problem("not enough free ports".into()));
    }
    Ok(addresses)
}

fn size(path: &Path) -> u64 {
    let Ok(entries) = fs::read_dir(path) else { return 0 };
    entries
        .flatten()
        .map(|entry| match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => size(&entry.path()),
            Ok(metadata) => metadata.len(),
            Err(_) => 0,
        })
        .sum()
}
