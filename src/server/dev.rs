//! `roster dev`: runs a whole cluster in one process, for trying Roster out and for testing code that uses it.

use std::{
    fs,
    path::{Path, PathBuf},
};

use tokio::net::TcpListener;

use super::{Listeners, RunningNode, Runtimes, ServerError, Signals, file_limit};
use crate::{
    config::Config,
    model::{NodeName, limits::INITIAL_MEMBERS_MAX},
    raft::{KEPT_BEHIND_SNAPSHOT, SNAPSHOT_AFTER_BYTES, Timings},
    telemetry,
};

/// The default client port of the first node. The other nodes use the ports after it.
const FIRST_CLIENT_PORT: u16 = 7400;
const PEER_PORTS_FILE: &str = "peer-ports";
/// The maximum number of nodes.
pub const DEV_NODES_MAX: usize = INITIAL_MEMBERS_MAX;

/// The options of `roster dev`.
#[derive(Clone, Debug)]
pub struct DevOptions {
    /// The number of nodes.
    pub nodes: usize,
    /// The data directory. Defaults to a temporary directory that is deleted on exit.
    pub data_dir: Option<PathBuf>,
    /// The first client port, or 0 to pick free ports.
    pub port: u16,
    /// The log filter.
    pub log: Option<String>,
    /// Whether to log in JSON.
    pub log_json: bool,
}

impl Default for DevOptions {
    fn default() -> Self {
        Self {
            nodes: 1,
            data_dir: None,
            port: FIRST_CLIENT_PORT,
            log: None,
            log_json: false,
        }
    }
}

/// Runs a cluster until the process receives SIGTERM or SIGINT. Calls `ready` with the client endpoints once all nodes
/// are ready. Blocks.
///
/// # Errors
/// The cluster could not start, or had to stop because of an error.
pub fn run_dev(options: &DevOptions, ready: impl FnOnce(&[String])) -> Result<(), ServerError> {
    let log = options.log.as_deref().unwrap_or("warn");
    let _logging = telemetry::start(Some(log), options.log_json).map_err(ServerError::Telemetry)?;
    telemetry::abort_on_panic();
    file_limit::raise_limit();
    let temporary = match &options.data_dir {
        Some(_) => None,
        None => Some(TemporaryFolder::new()?),
    };
    let root = options
        .data_dir
        .clone()
        .or_else(|| temporary.as_ref().map(|folder| folder.0.clone()))
        .unwrap_or_default();
    let runtimes = Runtimes::new()?;
    let result = runtimes.api.block_on(run_cluster(options, &root, &runtimes, ready));
    runtimes.stop();
    result
}

async fn run_cluster(
    options: &DevOptions,
    root: &Path,
    runtimes: &Runtimes,
    ready: impl FnOnce(&[String]),
) -> Result<(), ServerError> {
    let mut signals = Signals::new()?;
    let peer_ports = peer_ports(root, options.nodes).await?;
    let names: Vec<NodeName> = (1..=options.nodes)
        .map(|number| NodeName::parse(&format!("n{number}")).expect("n followed by a number is a valid name"))
        .collect();
    let address = |port: u16| format!("127.0.0.1:{port}");
    let list: Vec<_> = names
        .iter()
        .cloned()
        .zip(peer_ports.iter().copied().map(address))
        .collect();
    let mut starts = Vec::new();
    for (at, name) in names.iter().enumerate() {
        let offset = u16::try_from(at).unwrap_or(u16::MAX);
        let client_port = if options.port == 0 {
            0
        } else {
            options.port.saturating_add(offset)
        };
        let config = Config {
            name: name.clone(),
            data_dir: root.join(name.as_str()),
            client_addr: address(client_port),
            peer_addr: list[at].1.clone(),
            client_advertise: None,
            peer_advertise: None,
            initial_cluster: list.clone(),
            insecure: false,
            timings: Timings::default(),
            snapshot_after_bytes: SNAPSHOT_AFTER_BYTES,
            log_kept_records: KEPT_BEHIND_SNAPSHOT,
        };
        let listeners = Listeners::bind(&config).await?;
        let raft = runtimes.raft.handle().clone();
        starts.push(async move { RunningNode::start(&config, listeners, &raft).await });
    }
    let nodes = tokio::select! {
        nodes = futures_util::future::try_join_all(starts) => nodes?,
        _ = signals.next() => return Ok(()),
    };
    let endpoints: Vec<String> = nodes.iter().map(|node| node.client_address().to_owned()).collect();
    tokio::select! {
        _ = futures_util::future::join_all(nodes.iter().map(RunningNode::wait_ready)) => {}
        _ = signals.next() => return Ok(()),
    }
    ready(&endpoints);
    let mut fatal = Box::pin(futures_util::future::select_all(nodes.iter().map(|node| {
        let mut fatal = node.fatal();
        Box::pin(async move {
            fatal
                .wait_for(Option::is_some)
                .await
                .ok()
                .and_then(|reason| reason.clone())
        })
    })));
    let result = tokio::select! {
        _ = signals.next() => Ok(()),
        (reason, ..) = &mut fatal => Err(ServerError::Fatal(reason.unwrap_or_else(|| "Raft stopped".to_owned()))),
    };
    drop(fatal);
    let shutdowns = nodes.into_iter().map(|node| node.shut_down(false));
    if tokio::time::timeout(super::SHUTDOWN_MAX, futures_util::future::join_all(shutdowns))
        .await
        .is_err()
    {
        tracing::warn!("shutdown timed out");
    }
    result
}

/// Returns the peer ports of a cluster of `count` nodes whose data is in `root`.
///
/// The log contains the members' addresses, so a cluster must have the same ports whenever it starts again. They are
/// stored beside the data. A new cluster gets free ports.
async fn peer_ports(root: &Path, count: usize) -> Result<Vec<u16>, ServerError> {
    let file = root.join(PEER_PORTS_FILE);
    let system = || ServerError::system(format!("could not set up the peer ports in {}", file.display()));
    if let Ok(text) = fs::read_to_string(&file) {
        let ports: Vec<u16> = text.split_whitespace().filter_map(|port| port.parse().ok()).collect();
        if ports.len() == count {
            return Ok(ports);
        }
        return Err(ServerError::Identity(format!(
            "{}: the directory has a cluster of {} nodes, not {count}: use --nodes {}, or another directory",
            root.display(),
            ports.len(),
            ports.len()
        )));
    }
    let mut listeners = Vec::new();
    for _ in 0..count {
        listeners.push(TcpListener::bind("127.0.0.1:0").await.map_err(system())?);
    }
    let mut ports = Vec::new();
    for listener in &listeners {
        ports.push(listener.local_addr().map_err(system())?.port());
    }
    fs::create_dir_all(root).map_err(system())?;
    let text: String = ports.iter().map(|port| format!("{port}\n")).collect();
    fs::write(&file, text).map_err(system())?;
    Ok(ports)
}

/// A temporary directory that is deleted when this value is dropped.
struct TemporaryFolder(PathBuf);

impl TemporaryFolder {
    fn new() -> Result<Self, ServerError> {
        let path = std::env::temp_dir().join(format!("roster-dev-{}", std::process::id()));
        fs::create_dir_all(&path).map_err(ServerError::system(format!("could not create {}", path.display())))?;
        Ok(Self(path))
    }
}

impl Drop for TemporaryFolder {
    fn drop(&mut self) {
        // If this fails, the directory stays among the system's temporary files.
        let _left_behind = fs::remove_dir_all(&self.0);
    }
}
