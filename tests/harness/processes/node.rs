//! Controls a single `roster server` process: builds its command line, sends signals, and reads its exit status and
//! log.
//!
//! `benches/etcd` includes this file, so it may use only the standard library and `rustix`.

use std::{
    fs::{self, File},
    io,
    net::SocketAddr,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};

const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The size of the log tail included in reports.
const LOG_TAIL_BYTES: u64 = 1_500;

/// The addresses of a node.
#[derive(Clone, Copy, Debug)]
pub struct Addresses {
    pub client: SocketAddr,
    pub peer: SocketAddr,
    /// The address that other nodes connect to. It differs from `peer` if there is a proxy in between.
    pub advertised: SocketAddr,
}

impl Addresses {
    /// Returns the addresses of a node without a proxy.
    pub fn direct(client: SocketAddr, peer: SocketAddr) -> Self {
        Self {
            client,
            peer,
            advertised: peer,
        }
    }
}

/// A node, running or stopped. Dropping it kills its process.
#[derive(Debug)]
pub struct Node {
    pub name: String,
    pub addresses: Addresses,
    pub data_dir: PathBuf,
    pub log_path: PathBuf,
    /// The host name that the node advertises instead of the IP address in `addresses.advertised`.
    pub host_name: Option<String>,
    /// The value of `--initial-cluster`, or empty to omit it.
    pub initial_cluster: String,
    /// Extra command-line arguments, passed every time the node starts.
    pub flags: Vec<String>,
    child: Option<Child>,
    /// The exit status, set once `child` has been reaped. After that the PID may be reused, so it must not be
    /// signalled.
    exit_status: Option<ExitStatus>,
}

impl Node {
    /// Returns the nodes `n1`, `n2`, … of a new cluster, with data and logs in `directory`. Doesn't start them.
    pub fn cluster(directory: &Path, addresses: impl IntoIterator<Item = Addresses>) -> Vec<Self> {
        let members: Vec<_> = (1..).map(|number| format!("n{number}")).zip(addresses).collect();
        let initial_cluster: Vec<_> = members
            .iter()
            .map(|(name, addresses)| format!("{name}={}", addresses.advertised))
            .collect();
        let node = |(name, addresses)| {
            let mut node = Self::new(directory, name, addresses);
            node.initial_cluster = initial_cluster.join(",");
            node
        };
        members.into_iter().map(node).collect()
    }

    /// Returns a node that isn't part of an initial cluster. Doesn't start it.
    pub fn new(directory: &Path, name: String, addresses: Addresses) -> Self {
        Self {
            data_dir: directory.join(&name),
            log_path: directory.join(format!("{name}.log")),
            host_name: None,
            initial_cluster: String::new(),
            flags: Vec::new(),
            name,
            addresses,
            child: None,
            exit_status: None,
        }
    }

    /// Returns the peer address as other nodes know it.
    pub fn advertised_address(&self) -> String {
        match &self.host_name {
            Some(host) => format!("{host}:{}", self.addresses.advertised.port()),
            None => self.addresses.advertised.to_string(),
        }
    }

    /// Returns the `roster` command-line arguments for this node.
    pub fn arguments(&self) -> Vec<String> {
        let Addresses {
            client,
            peer,
            advertised,
        } = self.addresses;
        let mut arguments = vec![
            "server".to_owned(),
            format!("--name={}", self.name),
            format!("--data-dir={}", self.data_dir.display()),
            format!("--client-addr={client}"),
            format!("--peer-addr={peer}"),
        ];
        if !self.initial_cluster.is_empty() {
            arguments.push(format!("--initial-cluster={}", self.initial_cluster));
        }
        arguments.extend(self.flags.iter().cloned());
        if advertised != peer {
            arguments.push(format!("--peer-advertise-addr={}", self.advertised_address()));
        }
        arguments
    }

    /// Starts the node by running `command` (the `roster` binary) with the node's arguments, followed by `flags`.
    pub fn spawn(&mut self, mut command: Command, flags: &[String], output: OwnedFd) -> io::Result<()> {
        command.args(self.arguments()).args(flags);
        self.child = Some(spawn(command, output)?);
        self.exit_status = None;
        Ok(())
    }

    /// Returns the process id, or `None` if the node wasn't started or has been killed.
    pub fn try_pid(&self) -> Option<Pid> {
        self.child.as_ref().map(Pid::from_child)
    }

    /// Returns true if the process is alive, even if it is paused.
    pub fn is_running(&mut self) -> bool {
        self.child.is_some() && self.exit_status().is_none()
    }

    /// Returns the exit status, or `None` if the process is still running or was stopped by [`Node::kill`].
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.exit_status = self.child.as_mut()?.try_wait().ok()?;
        self.exit_status
    }

    /// Blocks until the process exits, and returns its exit status. Returns `None` after `timeout`.
    pub fn wait_for_exit(&mut self, timeout: Duration) -> Option<ExitStatus> {
        let deadline = Instant::now() + timeout;
        while self.is_running() && Instant::now() <= deadline {
            thread::sleep(POLL_INTERVAL);
        }
        self.exit_status()
    }

    /// Sends a signal to the process. Returns false if there is no process.
    pub fn signal(&self, signal: Signal) -> bool {
        self.exit_status.is_none() && self.try_pid().is_some_and(|pid| kill_process(pid, signal).is_ok())
    }

    /// Sends SIGKILL and blocks until the process has exited.
    pub fn kill(&mut self) {
        self.signal(Signal::KILL);
        if let Some(mut child) = self.take_child() {
            child.wait().expect("the process is a child of this one");
        }
    }

    /// Transfers ownership of the process to the caller. The node is then treated as stopped.
    pub fn take_child(&mut self) -> Option<Child> {
        self.child.take()
    }

    /// Returns the number of open file descriptors.
    pub fn open_fd_count(&self) -> u64 {
        let fd_dir = self.try_pid().map(|pid| format!("/proc/{}/fd", pid.as_raw_nonzero()));
        fd_dir
            .and_then(|fd_dir| fs::read_dir(fd_dir).ok())
            .map_or(0, |open| open.count() as u64)
    }

    /// Returns the resident memory in KiB.
    pub fn resident_kib(&self) -> u64 {
        self.child.as_ref().map_or(0, |child| resident_kib(child.id()))
    }

    /// Returns everything that the node has logged.
    pub fn log(&self) -> String {
        self.log_since(0)
    }

    /// Returns the tail of the log output, for use in failure reports.
    pub fn log_tail(&self) -> String {
        self.log_since(self.log_bytes().saturating_sub(LOG_TAIL_BYTES))
    }

    /// Returns the size of the node's log output, in bytes.
    pub fn log_bytes(&self) -> u64 {
        fs::metadata(&self.log_path).map_or(0, |metadata| metadata.len())
    }

    /// Returns the log output starting at a byte offset.
    pub fn log_since(&self, offset: u64) -> String {
        let log = fs::read(&self.log_path).unwrap_or_default();
        let start = usize::try_from(offset).map_or(log.len(), |start| start.min(log.len()));
        String::from_utf8_lossy(&log[start..]).into_owned()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Returns the resident memory of a process in KiB, or 0 if the process has exited.
pub fn resident_kib(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let value = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    value
        .and_then(|value| value.trim().trim_end_matches(" kB").parse().ok())
        .unwrap_or_default()
}

/// Opens a log file for appending, so that a restart keeps the earlier output.
pub fn open_log(path: &Path) -> io::Result<File> {
    File::options().create(true).append(true).open(path)
}

/// Starts a process whose stdout and stderr go to `output`.
pub fn spawn(mut command: Command, output: OwnedFd) -> io::Result<Child> {
    command
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output)
        .spawn()
}
