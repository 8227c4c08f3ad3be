//! `roster server` and `roster dev`, the only commands that need the server's modules. The module `config` defines the
//! settings with their options and environment variables, and `server` runs the nodes.

use std::path::PathBuf;

use clap::{Args, builder::BoolishValueParser};
use serde_json::json;

use super::{failure::Failure, output::Output};
use crate::{
    config::Settings,
    server::{self, DEV_NODES_MAX, DevOptions, ServerError, ServerOptions},
};

/// The log options of `roster dev`.
#[derive(Args, Clone, Debug)]
struct LogArgs {
    /// Log level or filter: error, warn, info, debug, or for example info,roster::raft=debug
    #[arg(long, env = "ROSTER_LOG", value_name = "FILTER")]
    log: Option<String>,
    /// Log one JSON object per line
    #[arg(long, env = "ROSTER_LOG_JSON", value_parser = BoolishValueParser::new())]
    log_json: bool,
}

/// Runs one node of a cluster
///
/// Each setting is an option, an environment variable (ROSTER_*) or a key of the TOML file given with --config. Options
/// take precedence over the environment, and the environment over the file.
///
/// On SIGTERM, the node transfers its leadership to another node, closes its watches, and exits.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster server --name n1 --data-dir /var/lib/roster \\
      --client-addr 127.0.0.1:7400 --peer-addr 127.0.0.1:7500 \\
      --initial-cluster n1=127.0.0.1:7500,n2=127.0.0.1:7501,n3=127.0.0.1:7502
  roster server --config /etc/roster.toml --check")]
pub(super) struct ServerArgs {
    #[command(flatten)]
    settings: Settings,
    /// TOML file with settings
    #[arg(long, env = "ROSTER_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// Check the configuration and exit
    #[arg(long)]
    check: bool,
}

/// Runs a whole cluster in one process, for development
///
/// Prints the endpoints once all nodes are ready. Ctrl-C stops the cluster.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster dev
  roster dev --nodes 3 --data-dir ./roster-data")]
pub(super) struct DevArgs {
    /// Number of nodes
    #[arg(long, default_value_t = 1, value_parser = nodes)]
    nodes: usize,
    /// Directory for the data [default: a temporary directory, removed on exit]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Client port of the first node; each further node uses the next port; 0 = any free ports
    #[arg(long, value_name = "PORT", default_value_t = 7400)]
    port: u16,
    #[command(flatten)]
    log: LogArgs,
}

fn nodes(text: &str) -> Result<usize, String> {
    let count = text.parse().ok().filter(|count| (1..=DEV_NODES_MAX).contains(count));
    count.ok_or_else(|| format!("invalid number of nodes {text:?}: expected 1 to {DEV_NODES_MAX}"))
}

impl From<ServerError> for Failure {
    fn from(error: ServerError) -> Self {
        match error {
            ServerError::Config(error) => Self::Usage(error.to_string()),
            error => Self::Failed(error.to_string()),
        }
    }
}

impl ServerArgs {
    /// Runs the node until it is stopped.
    pub(super) fn run(self, output: &mut Output) -> Result<(), Failure> {
        let check = self.check;
        server::run(ServerOptions {
            settings: self.settings,
            config: self.config,
            check,
        })?;
        if check {
            output.line("the configuration is valid")?;
        }
        Ok(())
    }
}

impl DevArgs {
    /// Runs the cluster until it is stopped.
    pub(super) fn run(self, output: &mut Output) -> Result<(), Failure> {
        let options = DevOptions {
            nodes: self.nodes,
            data_dir: self.data_dir,
            port: self.port,
            log: self.log.log,
            log_json: self.log.log_json,
        };
        let mut print_result = Ok(());
        server::run_dev(&options, |endpoints| print_result = print_endpoints(output, endpoints))?;
        // A closed pipe didn't stop the cluster, so it isn't an error.
        match print_result {
            Err(Failure::ClosedPipe) => Ok(()),
            print_result => print_result,
        }
    }
}

fn print_endpoints(output: &mut Output, endpoints: &[String]) -> Result<(), Failure> {
    if output.is_json() {
        output.line(&json!({ "endpoints": endpoints }).to_string())?;
    } else {
        output.line(&format!("export ROSTER_ENDPOINTS={}", endpoints.join(",")))?;
        output.note("the cluster is ready; press Ctrl-C to stop it");
    }
    output.flush()
}
