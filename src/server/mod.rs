//! Starts and stops the server process, including its runtimes, listeners and signal handlers.
//!
//! Raft has its own runtime, so that API load can't delay heartbeats.

mod admin_socket;
mod alarms;
mod bootstrap;
mod certificates;
mod delayed_stop;
mod dev;
mod disk;
mod error;
mod first_state;
mod listener;
mod lost_services;
mod metrics;
mod monitoring;
mod node_storage;
mod raft_runtime;
mod repair;
mod running_node;
mod signals;
mod watchdog;

use std::{path::PathBuf, pin::pin};

use tokio::runtime::Builder;
use tracing_subscriber::EnvFilter;

pub(crate) use self::first_state::{ADMIN_HASH_FILE, ADMIN_NAME};
pub use self::{
    dev::{DevCluster, DevOptions, run_dev},
    error::ServerError,
};
use self::{
    raft_runtime::RaftRuntime,
    running_node::RunningNode,
    signals::{SIGTERM, Signals},
};
use crate::{
    config::{Config, ConfigError, Settings},
    file_limit,
    raft::Backup,
    service,
    storage::DataDir,
    telemetry,
};

/// The maximum number of threads for Raft and the peer port. Raft does most of its work sequentially, so more threads
/// would only add wakeup overhead.
const RAFT_THREADS_MAX: usize = 2;
/// The number of CPUs per Raft thread. The API runtime gets a thread for each remaining CPU. With `--threads`, that
/// number takes the place of the number of CPUs for Raft.
const CPUS_PER_RAFT_THREAD: usize = 4;

/// Runs one node of a cluster
///
/// Each setting can be given as a flag, as an environment variable (ROSTER_*), or in the TOML file passed to --config.
/// Flags take precedence over environment variables, which take precedence over the file.
///
/// On SIGTERM, the node transfers its leadership to another node, closes its watches, and exits. A node that
/// has been removed from its cluster exits with 0. SIGHUP stops a node with exit code 129, unless it runs under nohup,
/// under the packages' systemd unit, or as a container's first process.
#[derive(clap::Args, Clone, Debug, Default)]
#[command(after_help = "\
Examples:
  roster server --name n1 --data-dir /var/lib/roster \\
      --client-addr 127.0.0.1:7400 --peer-addr 127.0.0.1:7500 \\
      --initial-cluster n1=127.0.0.1:7500,n2=127.0.0.1:7501,n3=127.0.0.1:7502
  roster server --config /etc/roster.toml --check

  # Add a node to a running cluster. Then give it a vote with `roster cluster promote n4`.
  roster server --name n4 --data-dir /var/lib/roster \\
      --client-addr 127.0.0.1:7403 --peer-addr 127.0.0.1:7503 --join 127.0.0.1:7500")]
pub struct ServerOptions {
    /// The settings from flags and environment variables.
    #[command(flatten)]
    pub settings: Settings,
    /// TOML file with settings
    #[arg(long, env = "ROSTER_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Check the configuration and exit
    #[arg(long)]
    pub check: bool,
}

/// Runs a node, blocking until the process receives SIGTERM, SIGINT or SIGHUP.
pub fn run(options: ServerOptions) -> Result<(), ServerError> {
    let settings = match &options.config {
        Some(path) => options.settings.with_fallback(Settings::from_file(path)?),
        None => options.settings,
    };
    let config = settings.validate()?;
    let log_filter = parse_log_filter(settings.log.as_deref())?;
    if options.check {
        if !DataDir::has_identity(&config.data_dir) {
            config.check_initial_cluster()?;
            config.backup_to_load().map(Backup::read).transpose()?;
        }
        certificates::load_tls(&config)?;
        return Ok(());
    }
    let log_json = settings.log_json.unwrap_or(false);
    run_process(log_filter, log_json, config.threads, async |raft_runtime, signals| {
        match run_node(config, raft_runtime, signals).await {
            // Exit with 0, so that supervisors don't restart the node.
            Err(error @ ServerError::Removed) => tracing::warn!(reason = %error, "stopped"),
            result => result?,
        }
        Ok(())
    })
}

async fn run_node(
    mut config: Config,
    raft_runtime: &mut RaftRuntime,
    signals: &mut Signals,
) -> Result<(), ServerError> {
    let (node, result) = loop {
        let node = tokio::select! {
            result = RunningNode::start(&config, raft_runtime.handle()) => result?,
            signal = signals.next() => {
                tracing::info!(signal, "stopped before joining the cluster");
                return Ok(());
            }
        };
        let result = tokio::select! {
            signal = signals.next() => Some(prepare_stop(signal, &node, &config, signals).await),
            error = node.run_until_stopped() => Some(Err(error)),
            () = node.wait_until_replaceable(), if !config.join.is_empty() => None,
        };
        match result {
            Some(result) => break (node, result),
            None => config = repair::set_aside(node, &config, raft_runtime).await?,
        }
    };
    match &result {
        Ok(()) => node.shut_down(true).await,
        Err(ServerError::Removed) => node.shut_down(false).await,
        Err(ServerError::Fatal(reason)) => tracing::error!(reason, "stopping after a fatal error"),
        Err(_) => {}
    }
    if !matches!(result, Err(ServerError::Removed)) {
        tracing::info!("stopped");
    }
    result
}

/// Waits for the other voters, if the settings ask for that. Only SIGINT or SIGHUP cut the wait short, because a kubelet
/// repeats SIGTERM.
async fn prepare_stop(
    mut signal: &'static str,
    node: &RunningNode,
    config: &Config,
    signals: &mut Signals,
) -> Result<(), ServerError> {
    let mut may_stop = pin!(node.wait_for_other_voters());
    while config.stop_waits_for_voters && signal == SIGTERM {
        tokio::select! {
            () = &mut may_stop => break,
            error = node.run_until_stopped() => return Err(error),
            next = signals.next() => signal = next,
        }
    }
    tracing::info!(signal, "shutting down");
    Ok(())
}

fn parse_log_filter(text: Option<&str>) -> Result<EnvFilter, ConfigError> {
    let text = text.unwrap_or_default();
    telemetry::parse_filter(text).map_err(|error| ConfigError::new("log", format!("{text:?}: {error}")))
}

/// Sets up logging, the runtimes and the signal handlers, then runs `main` on the API runtime. `main` receives the Raft
/// runtime. `api_threads` is the value of `--threads`.
fn run_process(
    log_filter: EnvFilter,
    log_json: bool,
    api_threads: Option<usize>,
    main: impl AsyncFnOnce(&mut RaftRuntime, &mut Signals) -> Result<(), ServerError>,
) -> Result<(), ServerError> {
    telemetry::start_buffered(log_filter, log_json).map_err(ServerError::system("cannot start logging"))?;
    telemetry::abort_on_panic();
    file_limit::raise_limit();
    let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let raft_threads = (api_threads.unwrap_or(cpus) / CPUS_PER_RAFT_THREAD).clamp(1, RAFT_THREADS_MAX);
    let api_threads = api_threads.unwrap_or(cpus.saturating_sub(raft_threads).max(1));
    let mut api = Builder::new_multi_thread();
    // With tokio's LIFO slot, a newly woken task runs next. A connection's task would then run after every single
    // response and write it with a separate system call, instead of writing several responses at once.
    #[cfg(tokio_unstable)]
    api.disable_lifo_slot();
    let api = api.thread_name("api").worker_threads(api_threads).enable_all().build();
    let api = api.map_err(ServerError::system("cannot start threads"))?;
    let mut raft = RaftRuntime::start(raft_threads)?;
    api.spawn(service::monitor_load());
    let result = api.block_on(async {
        let mut signals = Signals::new()?;
        main(&mut raft, &mut signals).await?;
        signals.check_hangup()
    });
    api.shutdown_timeout(raft_runtime::STOP_TIMEOUT);
    raft.stop();
    telemetry::flush();
    result
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};

    use super::*;

    #[test]
    fn defaults_in_help_match_actual_defaults() {
        let command = Settings::augment_args(clap::Command::new("server")).mut_args(|arg| arg.env(None));
        let defaults = command.get_arguments().filter_map(|arg| {
            let help = arg.get_help()?.to_string();
            let value = help.split_once("[default: ")?.1.strip_suffix(']')?;
            Some(format!("--{}={value}", arg.get_long()?))
        });
        let defaults: Vec<_> = defaults.collect();
        let config = |flags: &[String]| {
            let required = ["server", "--name=n1", "--data-dir=d"].map(String::from);
            let matches = command.clone().get_matches_from(required.iter().chain(flags));
            Settings::from_arg_matches(&matches).unwrap().validate().unwrap()
        };
        assert!(!defaults.is_empty());
        assert_eq!(config(&defaults), config(&[]));
    }

    #[test]
    fn config_check_ignores_initial_cluster_if_node_has_data() {
        let directory = tempfile::tempdir().unwrap();
        let settings = Settings {
            name: Some("n1".into()),
            data_dir: Some(directory.path().to_owned()),
            initial_cluster: Some("n2=127.0.0.1:7501".into()),
            ..Settings::default()
        };
        let options = ServerOptions {
            settings,
            config: None,
            check: true,
        };
        run(options.clone()).unwrap_err();
        std::fs::write(directory.path().join("identity"), "").unwrap();
        run(options).unwrap();
    }
}
