//! Runs clusters of real `roster server` processes on free ports, and kills them when the test ends. A test also fails
//! if a node has logged an unexpected warning or error.

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use futures_util::future::join_all;
use roster_api::v1::{
    GetNodeStatusRequest, GetNodeStatusResponse, GetStateHashRequest, GrantLeaseRequest, ListNamespacesRequest,
    cluster_client::ClusterClient, leases_client::LeasesClient, registry_client::RegistryClient,
};
use rustix::{
    io::retry_on_intr,
    process::{Signal, WaitId, WaitIdOptions, waitid},
};
use tempfile::TempDir;
use tokio::time::Instant;
use tonic::{Status, transport::Channel};

use super::{Addresses, Node, log_check::unexpected_lines, open_log};
use crate::{loopback::free_address, poll};

/// Upper bound on any wait, generous enough for a heavily loaded machine.
pub const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A cluster of real processes.
pub struct Cluster {
    pub nodes: Vec<Node>,
    /// If true, unexpected warnings and errors in the logs fail the test.
    pub check_logs: bool,
    pub directory: TempDir,
}

impl Cluster {
    /// Starts `count` nodes and waits until each serves a linearizable read.
    pub async fn start(count: usize) -> Self {
        let mut cluster = Self::stopped(count);
        for node in &mut cluster.nodes {
            node.start();
        }
        for node in &cluster.nodes {
            node.wait_ready().await;
        }
        cluster
    }

    /// Creates a cluster of `count` nodes, but starts none of them.
    pub fn stopped(count: usize) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let addresses = (0..count).map(|_| Addresses::direct(free_address(), free_address()));
        Self {
            nodes: Node::cluster(directory.path(), addresses),
            check_logs: true,
            directory,
        }
    }

    /// Adds a node that will join the others, and returns it without starting it. It gets a new data directory even if
    /// its name has been used before.
    pub fn add_node(&mut self, name: &str) -> &mut Node {
        let directory = self.directory.path().join(self.nodes.len().to_string());
        std::fs::create_dir(&directory).unwrap();
        let mut node = Node::new(
            &directory,
            name.into(),
            Addresses::direct(free_address(), free_address()),
        );
        let seeds: Vec<_> = self
            .nodes
            .iter()
            .map(|node| node.addresses.advertised.to_string())
            .collect();
        node.flags.push(format!("--join={}", seeds.join(",")));
        self.nodes.push_mut(node)
    }

    /// Returns the client addresses of all nodes in the format of `--endpoints`.
    pub fn endpoints(&self) -> String {
        let addresses: Vec<_> = self
            .nodes
            .iter()
            .map(|node| node.addresses.client.to_string())
            .collect();
        addresses.join(",")
    }

    /// Waits until a node reports that it is the leader, and returns its index.
    pub async fn leader(&self) -> usize {
        let leader = poll(TIMEOUT, POLL_INTERVAL, async || {
            for (index, node) in self.nodes.iter().enumerate() {
                if node.try_pid().is_some() && node.status().await.is_ok_and(|status| status.role == "leader") {
                    return Some(index);
                }
            }
            None
        })
        .await;
        leader.unwrap_or_else(|| panic!("no leader within {TIMEOUT:?}\n{}", self.logs()))
    }

    /// Checks that all nodes are running and have the same state at the same log index.
    pub async fn assert_equal_states(&self) {
        let deadline = Instant::now() + TIMEOUT;
        let hashes = loop {
            match self.state_hashes().await {
                Ok(hashes) => break hashes,
                Err(status) => assert!(Instant::now() < deadline, "{status:?}"),
            }
        };
        assert!(hashes.windows(2).all(|pair| pair[0] == pair[1]), "{hashes:?}");
    }

    /// Returns every node's state hash at a log index slightly ahead of the current one. Fails if a node has already
    /// passed that index when the request arrives.
    async fn state_hashes(&self) -> Result<Vec<Vec<u8>>, Status> {
        let channels = join_all(self.nodes.iter().map(Node::channel)).await;
        let at_index = self.nodes[0].status().await?.applied_index + 20;
        let mut responses = join_all(channels.into_iter().map(async |channel| {
            let response = ClusterClient::new(channel)
                .get_state_hash(GetStateHashRequest { at_index })
                .await?;
            Ok(response.into_inner().hash)
        }));
        // An idle cluster may append nothing to its log, so grant leases until all nodes have reached the index.
        let mut leases = self.nodes[0].leases().await;
        let request = GrantLeaseRequest {
            ttl: Some(prost_types::Duration { seconds: 1, nanos: 0 }),
            ..Default::default()
        };
        loop {
            tokio::select! {
                hashes = &mut responses => return hashes.into_iter().collect(),
                result = leases.grant_lease(request.clone()) => drop(result?),
            }
        }
    }

    /// Returns the log output of all nodes, for use in failure messages.
    pub fn logs(&self) -> String {
        self.nodes
            .iter()
            .map(|node| format!("--- {}\n{}", node.name, node.log()))
            .collect()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if !self.check_logs || std::thread::panicking() {
            return;
        }
        for node in &self.nodes {
            let log = node.log();
            let lines = unexpected_lines(&log);
            assert!(lines.is_empty(), "unexpected log lines from {}: {lines:#?}", node.name);
        }
    }
}

/// Returns the path of the `roster` binary. Cargo sets `CARGO_BIN_EXE_roster` only for tests in the same package. Other
/// tests fall back to `ROSTER_BIN`, then to the target directory.
fn binary_path() -> PathBuf {
    let from_cargo = std::env::var_os("CARGO_BIN_EXE_roster");
    if let Some(path) = from_cargo.or_else(|| std::env::var_os("ROSTER_BIN")) {
        return path.into();
    }
    let test_binary = std::env::current_exe().unwrap();
    test_binary.parent().and_then(Path::parent).unwrap().join("roster")
}

/// Test helpers that panic on error.
impl Node {
    pub fn start(&mut self) {
        self.start_with(Command::new(binary_path()));
    }

    /// Starts the process with a limit on its open files.
    pub fn start_with_file_limit(&mut self, limit: u32) {
        let mut command = Command::new("prlimit");
        command.arg(format!("--nofile={limit}")).arg(binary_path());
        self.start_with(command);
    }

    fn start_with(&mut self, command: Command) {
        let log = open_log(&self.log_path).unwrap();
        if let Err(error) = self.spawn(command, &[], log.into()) {
            panic!("cannot start {}: {error}", binary_path().display());
        }
    }

    /// Suspends the process with SIGSTOP, and waits until all of its threads have stopped. The kernel keeps buffering
    /// data sent to its sockets.
    pub fn pause(&self) {
        assert!(self.signal(Signal::STOP), "{} is not running", self.name);
        // Only one thread receives the signal. Until that thread is scheduled, the others can still answer a call.
        let process = WaitId::Pid(self.try_pid().expect("the process is running"));
        let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        retry_on_intr(|| waitid(process.clone(), options)).expect("the process is a child of this one");
    }

    /// Resumes the process with SIGCONT.
    pub fn resume(&self) {
        assert!(self.signal(Signal::CONT), "{} is not running", self.name);
    }

    /// Stops the process with SIGTERM and returns its exit code.
    pub async fn terminate(&mut self) -> Option<i32> {
        assert!(self.signal(Signal::TERM), "{} is not running", self.name);
        self.wait_for_exit_code().await
    }

    /// Waits until the process exits, and returns its exit code.
    pub async fn wait_for_exit_code(&mut self) -> Option<i32> {
        let status = poll(TIMEOUT, Duration::from_millis(20), async || self.exit_status()).await;
        self.kill();
        status
            .unwrap_or_else(|| panic!("{} didn't exit in time\n{}", self.name, self.log()))
            .code()
    }

    /// Waits until the node has logged `text`.
    pub async fn wait_for_log(&self, text: &str) {
        let found = poll(TIMEOUT, POLL_INTERVAL, async || self.log().contains(text).then_some(())).await;
        assert!(found.is_some(), "{} didn't log {text:?}\n{}", self.name, self.log());
    }

    pub fn pid(&self) -> u32 {
        let pid = self.try_pid().expect("the node is running");
        pid.as_raw_nonzero().get().cast_unsigned()
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.addresses.client)
    }

    async fn connect(&self) -> Result<Channel, Status> {
        let result = Channel::from_shared(self.url()).unwrap().connect().await;
        result.map_err(|error| Status::from_error(error.into()))
    }

    pub async fn channel(&self) -> Channel {
        self.connect().await.expect("the node accepts connections")
    }

    pub async fn registry(&self) -> RegistryClient<Channel> {
        RegistryClient::new(self.channel().await)
    }

    pub async fn leases(&self) -> LeasesClient<Channel> {
        LeasesClient::new(self.channel().await)
    }

    pub async fn status(&self) -> Result<GetNodeStatusResponse, Status> {
        let mut client = ClusterClient::new(self.connect().await?);
        Ok(client.get_node_status(GetNodeStatusRequest {}).await?.into_inner())
    }

    /// Waits until the node serves a linearizable read.
    pub async fn wait_ready(&self) {
        let response = poll(TIMEOUT, POLL_INTERVAL, async || {
            let mut client = RegistryClient::new(self.connect().await.ok()?);
            client.list_namespaces(ListNamespacesRequest::default()).await.ok()
        })
        .await;
        assert!(
            response.is_some(),
            "{} wasn't ready within {TIMEOUT:?}\n{}",
            self.name,
            self.log()
        );
    }
}
