//! The global options, and the context in which commands run: a client, a namespace and the output.

use std::time::Duration;

use clap::Args;
use roster_client::{Client, DEFAULT_ENDPOINTS, Endpoints, Options};

use super::{
    output::{Format, Output},
    values,
};

/// The options that all commands accept.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Global options")]
pub(super) struct GlobalArgs {
    /// Client addresses of the nodes, tried in order; a port without a host uses the previous host
    #[arg(
        long,
        global = true,
        value_name = "HOST:PORT,…",
        env = "ROSTER_ENDPOINTS",
        default_value = DEFAULT_ENDPOINTS
    )]
    endpoints: Endpoints,
    /// Namespace to use [default: default]
    #[arg(long, short, global = true, value_name = "NAME", env = "ROSTER_NAMESPACE")]
    namespace: Option<String>,
    /// Output format
    #[arg(long, short, global = true, value_enum, value_name = "FORMAT", default_value_t)]
    pub(super) output: Format,
    /// Timeout of a call, including retries [default: 10s; health and cluster status: 2s]
    #[arg(long, global = true, value_name = "DURATION", value_parser = values::parse_nonzero_duration)]
    timeout: Option<Duration>,
}

pub(super) struct Session {
    pub(super) client: Client,
    /// The namespace given on the command line. `None` means `default`.
    pub(super) namespace: Option<String>,
    /// The timeout given on the command line.
    pub(super) timeout: Option<Duration>,
    pub(super) output: Output,
}

impl Session {
    pub(super) fn new(global: GlobalArgs, output: Output) -> Self {
        let defaults = Options::default();
        let options = Options {
            timeout: global.timeout.unwrap_or(defaults.timeout),
            // Users expect the first endpoint to be tried first.
            random_start: false,
            ..defaults
        };
        Self {
            client: Client::new(global.endpoints, options),
            namespace: global.namespace,
            timeout: global.timeout,
            output,
        }
    }

    /// Returns the namespace to send in requests. The server treats an empty string as `default`.
    pub(super) fn namespace(&self) -> String {
        self.namespace.clone().unwrap_or_default()
    }
}
