//! Starts and stops a server: its runtimes, listeners and signal handlers, in the right order.
//!
//! Raft has its own runtime, so that no load of API calls can delay a heartbeat.

mod bootstrap_service;
mod dev;
mod disk;
mod file_limit;
mod http;
mod listener;
mod metrics;
mod node_storage;
mod ports;
mod running_node;
mod swappable_api;
mod watchdog;

use std::{path::PathBuf, time::Duration};

use tokio::runtime::{Builder, Runtime};

pub use self::dev::{DEV_NODES_MAX, DevOptions, run_dev};
use self::{ports::Listeners, running_node::RunningNode};
use crate::{
    config::{Config, ConfigError, Settings},
    telemetry,
};

/// The maximum number of threads for Raft and the peer port. Raft does most of its work sequentially, so more threads
/// would only wake each other.
const RAFT_THREADS_MAX: usize = 2;
/// The number of processors per Raft thread. The API's threads use the remaining processors.
const PROCESSORS_PER_RAFT_THREAD: usize = 4;
/// The maximum time that a runtime may take to stop.
const RUNTIME_STOP_MAX: Duration = Duration::from_secs(1);
/// The timeout of a graceful shutdown. Together with stopping both runtimes, shutdown takes less than 10 s.
const SHUTDOWN_MAX: Duration = Duration::from_secs(7);

/// The options of `roster server`.
#[derive(Clone, Debug, Default)]
pub struct ServerOptions {
    /// The settings from options and environment variables.
    pub settings: Settings,
    /// A TOML file with further settings.
    pub config: Option<PathBuf>,
    /// Whether to check the configuration and exit.
    pub check: bool,
}

/// An error that stops a server, or prevents it from starting.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// Logging could not be started.
    #[error("{0}")]
    Telemetry(String),
    /// A call to the operating system failed, for example to start a thread or create a directory.
    #[error("{what}: {error}")]
    System {
        /// The operation that failed.
        what: String,
        /// The error of the operating system.
        #[source]
        error: std::io::Error,
    },
    /// The server can't listen on an address.
    #[error("--{setting} {address}: {problem}")]
    Listen {
        /// The setting that contains the address.
        setting: &'static str,
        /// The address as configured.
        address: String,
        /// The problem, and what to do about it.
        problem: String,
    },
    /// The data directory can't be used.
    #[error(transparent)]
    Data(#[from] crate::storage::OpenError),
    /// The data directory belongs to another node or cluster.
    #[error("{0}")]
    Identity(String),
    /// The node can't join its cluster.
    #[error(transparent)]
    Bootstrap(#[from] crate::node::bootstrap::BootstrapError),
    /// Raft could not start from the stored state.
    #[error(transparent)]
    Raft(#[from] crate::raft::StartError),
    /// The running node hit a fatal error.
    #[error("the node stopped: {0}")]
    Fatal(String),
}

impl ServerError {
    fn system(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> Self {
        let what = what.into();
        move |error| Self::System { what, error }
    }
}

/// Runs a node until it receives SIGTERM or SIGINT. Blocks.
///
/// # Errors
/// The node could not start, or had to stop because of an error.
pub fn run(options: ServerOptions) -> Result<(), ServerError> {
    let settings = match &options.config {
        Some(path) => options.settings.over(Settings::read(path)?),
        None => options.settings,
    };
    let (log, log_json) = (settings.log.clone(), settings.log_json.unwrap_or(false));
    let config = settings.check()?;
    if options.check {
        config.check_initial_cluster()?;
        return telemetry::check(log.as_deref()).map_err(ServerError::Telemetry);
    }
    let _logging = telemetry::start(log.as_deref(), log_json).map_err(ServerError::Telemetry)?;
    telemetry::abort_on_panic();
    file_limit::raise_limit();
    let runtimes = Runtimes::new()?;
    let result = runtimes.api.block_on(run_node(&config, &runtimes));
    runtimes.stop();
    result
}

struct Runtimes {
    api: Runtime,
    raft: Runtime,
}

impl Runtimes {
    fn new() -> Result<Self, ServerError> {
        let processors = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let raft_threads = (processors / PROCESSORS_PER_RAFT_THREAD).clamp(1, RAFT_THREADS_MAX);
        let api = Builder::new_multi_thread()
            .enable_all()
            .worker_threads(processors.saturating_sub(raft_threads).max(1))
            .thread_name("api")
            .build();
        let raft = Builder::new_multi_thread()
            .enable_all()
            .worker_threads(raft_threads)
            .thread_name("raft")
            .build();
        Ok(Self {
            api: api.map_err(ServerError::system("could not start threads"))?,
            raft: raft.map_err(ServerError::system("could not start threads"))?,
        })
    }

    fn stop(self) {
        self.api.shutdown_timeout(RUNTIME_STOP_MAX);
        self.raft.shutdown_timeout(RUNTIME_STOP_MAX);
    }
}

async fn run_node(config: &Config, runtimes: &Runtimes) -> Result<(), ServerError> {
    // Install the handlers first, so that a signal during startup also causes a clean exit.
    let mut signals = Signals::new()?;
    let listeners = Listeners::bind(config).await?;
    tracing::info!(
        node = %config.name,
        client_addr = %listeners.client_address,
        peer_addr = %listeners.peer_address,
        data_dir = %config.data_dir.display(),
        version = env!("CARGO_PKG_VERSION"),
        "starting"
    );
    let running = tokio::select! {
        running = RunningNode::start(config, listeners, runtimes.raft.handle()) => running?,
        signal = signals.next() => {
            tracing::info!(signal, "stopped before joining the cluster");
            return Ok(());
        }
    };
    let mut fatal = running.fatal();
    let result = tokio::select! {
        signal = signals.next() => {
            tracing::info!(signal, "shutting down");
            Ok(())
        }
        reason = fatal.wait_for(Option::is_some) => {
            let reason = reason.ok().and_then(|reason| reason.clone()).unwrap_or_else(|| "Raft stopped".to_owned());
            tracing::error!(reason, "stopping after a fatal error");
            Err(ServerError::Fatal(reason))
        }
    };
    if result.is_ok()
        && tokio::time::timeout(SHUTDOWN_MAX, running.shut_down(true))
            .await
            .is_err()
    {
        tracing::warn!("shutdown timed out");
    }
    tracing::info!("stopped");
    result
}

/// The signals that stop a node.
struct Signals {
    terminate: tokio::signal::unix::Signal,
    interrupt: tokio::signal::unix::Signal,
}

impl Signals {
    fn new() -> Result<Self, ServerError> {
        use tokio::signal::unix::{SignalKind, signal};
        let handler = |kind| signal(kind).map_err(ServerError::system("could not handle signals"));
        Ok(Self {
            terminate: handler(SignalKind::terminate())?,
            interrupt: handler(SignalKind::interrupt())?,
        })
    }

    async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}
