//! The global options, and the context in which commands run: a client, a namespace and the output.

use std::{
    env, fs,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use roster_api::transport::Connector;
use roster_client::{Client, DEFAULT_ENDPOINTS, Endpoint, Endpoints, Options};

use super::{
    failure::Failure,
    output::{Format, Output},
    values,
};
use crate::model::ADMIN_SOCKET_FILE;

/// The options that all commands accept.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Global options")]
pub(super) struct GlobalArgs {
    /// Client addresses of the nodes, tried in order; https:// selects TLS; a port without a host uses the previous
    /// host [default: 127.0.0.1:7400,7401,7402]
    #[arg(long, global = true, value_name = "HOST:PORT,…", env = "ROSTER_ENDPOINTS")]
    #[allow(rustdoc::bare_urls, reason = "this is a help text")]
    endpoints: Option<Endpoints>,
    /// Certificate of the CA that signed the nodes' certificates; implies TLS [default: the system's root certificates]
    #[arg(long, global = true, value_name = "FILE", env = "ROSTER_CA")]
    ca: Option<PathBuf>,
    /// Use the node with this data directory instead of --endpoints, through its admin socket [default:
    /// ROSTER_DATA_DIR, if no endpoints are set]
    // The variable isn't bound here, because `roster dev` would inherit the value.
    #[arg(long, global = true, value_name = "DIR")]
    pub(super) data_dir: Option<PathBuf>,
    /// Namespace to use [default: default]
    #[arg(long, short, global = true, value_name = "NAME", env = "ROSTER_NAMESPACE")]
    namespace: Option<String>,
    /// Output format
    #[arg(long, short, global = true, value_enum, value_name = "FORMAT", default_value_t)]
    pub(super) output: Format,
    /// Timeout of a call, including retries [default: 10s; health and cluster status: 2s; cluster promote: 1m]
    #[arg(long, global = true, value_name = "DURATION", value_parser = values::parse_nonzero_duration)]
    timeout: Option<Duration>,
}

pub(super) struct Session {
    pub(super) client: Client,
    /// The namespace given on the command line. `None` means `default`.
    pub(super) namespace: Option<String>,
    /// The timeout given on the command line.
    pub(super) timeout: Option<Duration>,
    /// The value of `--data-dir`. Unlike `ROSTER_DATA_DIR`, it also allows reading the data of a stopped node.
    #[cfg_attr(not(feature = "server"), expect(dead_code, reason = "only backups need it"))]
    pub(super) data_dir: Option<PathBuf>,
    ca: Option<PathBuf>,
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
        let from_env = env::var_os("ROSTER_DATA_DIR").filter(|path| !path.is_empty() && global.endpoints.is_none());
        let data_dir = global.data_dir.clone().or(from_env.map(PathBuf::from));
        let endpoints = match (&data_dir, global.endpoints) {
            (Some(data_dir), _) => Endpoint::unix(&data_dir.join(ADMIN_SOCKET_FILE)).into(),
            (None, Some(endpoints)) => endpoints,
            (None, None) => DEFAULT_ENDPOINTS.parse().expect("the default is valid"),
        };
        Self {
            client: Client::new(endpoints, options),
            namespace: global.namespace,
            timeout: global.timeout,
            data_dir: global.data_dir,
            ca: global.ca,
            output,
        }
    }

    /// Reads the file given with `--ca`, if any, and makes the client use TLS with that CA.
    pub(super) fn load_ca(&mut self) -> Result<(), Failure> {
        let Some(path) = &self.ca else { return Ok(()) };
        let read = |path: &Path| Connector::with_ca(&fs::read(path)?);
        let connector = read(path).map_err(|error| Failure::Usage(format!("--ca {}: {error}", path.display())))?;
        let options = Options {
            connector,
            ..self.client.options().clone()
        };
        self.client = Client::new(self.client.endpoints().clone().with_tls(), options);
        Ok(())
    }

    /// Fails if `--namespace` was given to a command on keys. `ROSTER_NAMESPACE` may be meant for other commands.
    pub(super) fn reject_namespace_flag(&self) -> Result<(), Failure> {
        if self.namespace.is_some() && self.namespace != env::var("ROSTER_NAMESPACE").ok() {
            return Err(Failure::Usage(
                "keys and locks have no namespace: remove --namespace, and use a prefix such as prod/".into(),
            ));
        }
        Ok(())
    }

    /// Returns the namespace to send in requests. The server treats an empty string as `default`.
    pub(super) fn namespace(&self) -> String {
        self.namespace.clone().unwrap_or_default()
    }
}
