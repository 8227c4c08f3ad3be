//! The global options, and the context in which commands run: a client, a namespace and the output.

use std::{env, path::PathBuf, time::Duration};

use clap::Args;
use roster_api::transport::Connector;
use roster_client::{Client, DEFAULT_ENDPOINTS, Endpoint, Endpoints, Options, Token};

use super::{
    failure::Failure,
    output::{Format, Output},
    values,
};
use crate::model::ADMIN_SOCKET_FILE;

/// The timeout for a read that a command only makes to decide whether to print a warning.
pub(super) const WARNING_TIMEOUT: Duration = Duration::from_secs(1);

/// The options that all commands accept.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Global options")]
pub struct GlobalArgs {
    /// Client addresses of the nodes, tried in order; https:// selects TLS; a port without a host uses the previous
    /// host [default: 127.0.0.1:7400,7401,7402]
    #[arg(long, global = true, value_name = "HOST:PORT,…", env = "ROSTER_ENDPOINTS")]
    #[allow(rustdoc::bare_urls, reason = "this is help text")]
    endpoints: Option<Endpoints>,
    /// Certificate of the CA that signed the nodes' certificates; implies TLS [default: the system's root certificates]
    #[arg(long, global = true, value_name = "FILE", env = "ROSTER_CA")]
    ca: Option<PathBuf>,
    /// Token file, reloaded when it changes [default: the token in ROSTER_TOKEN, if any]
    #[arg(long, global = true, value_name = "FILE", env = "ROSTER_TOKEN_FILE")]
    token_file: Option<PathBuf>,
    /// Connect to the admin socket in this data directory instead of --endpoints [default: ROSTER_DATA_DIR, if no
    /// endpoints are set]
    // Don't bind `ROSTER_DATA_DIR` with clap's `env`, because `roster dev` would inherit the value.
    #[arg(long, global = true, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Namespace to use [default: default]
    #[arg(long, short, global = true, value_name = "NAME", env = "ROSTER_NAMESPACE")]
    namespace: Option<String>,
    /// True if `namespace` is the value of the variable. Only clap's matches know that.
    #[arg(skip)]
    pub has_inherited_namespace: bool,
    /// Output format
    #[arg(long, short, global = true, value_enum, value_name = "FORMAT", default_value_t)]
    pub output: Format,
    /// Timeout of a call, including retries [default: 10s; health and cluster status: 2s; cluster promote: 1m]
    #[arg(long, global = true, value_name = "DURATION", value_parser = values::parse_nonzero_duration)]
    timeout: Option<Duration>,
}

pub struct Session {
    pub client: Client,
    /// The value of `--namespace` or `ROSTER_NAMESPACE`. `None` means `default`.
    pub namespace: Option<String>,
    has_inherited_namespace: bool,
    /// The timeout given on the command line.
    pub(super) timeout: Option<Duration>,
    /// The value of `--data-dir`. Unlike `ROSTER_DATA_DIR`, it also allows reading the data of a stopped node.
    pub data_dir: Option<PathBuf>,
    ca: Option<PathBuf>,
    token_file: Option<PathBuf>,
    pub output: Output,
}

impl Session {
    pub fn new(global: GlobalArgs, output: Output) -> Self {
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
            has_inherited_namespace: global.has_inherited_namespace,
            timeout: global.timeout,
            data_dir: global.data_dir,
            ca: global.ca,
            token_file: global.token_file,
            output,
        }
    }

    /// Configures the client with the token and the CA certificate, if provided. Specifying a CA enables TLS.
    pub fn load_credentials(&mut self) -> Result<(), Failure> {
        let (mut endpoints, mut options) = (self.client.endpoints().clone(), self.client.options().clone());
        let invalid = |source: String| move |error| Failure::Usage(format!("{source}: {error}"));
        if let Some(path) = &self.ca {
            let connector = Connector::with_ca_file(path);
            options.connector = connector.map_err(invalid(format!("--ca {}", path.display())))?;
            endpoints = endpoints.with_tls();
        }
        let secret = env::var_os("ROSTER_TOKEN").filter(|secret| !secret.is_empty());
        options.token = match (&self.token_file, secret) {
            // The admin socket needs no token. Don't read the token file: it may not exist yet, because the first token
            // is created through this socket.
            _ if endpoints.as_slice().iter().all(Endpoint::is_unix) => None,
            // The path looks like a token. The usual error includes the path, and would leak the secret.
            (Some(path), _) if path.to_string_lossy().starts_with("roster_") && !path.exists() => {
                let message = "--token-file: no such file; to pass the token itself, set ROSTER_TOKEN";
                return Err(Failure::Usage(message.into()));
            }
            (Some(path), _) => {
                Some(Token::from_file(path).map_err(invalid(format!("--token-file {}", path.display())))?)
            }
            (None, Some(secret)) => {
                Some(Token::new(&secret.to_string_lossy()).map_err(invalid("ROSTER_TOKEN".into()))?)
            }
            (None, None) => None,
        };
        if options.token.is_some() {
            let result = endpoints.check_for_token();
            result.map_err(|error| Failure::Usage(error.to_string()))?;
        }
        self.client = Client::new(endpoints, options);
        Ok(())
    }

    /// Fails with `message` if `--namespace` was given. Setting `ROSTER_NAMESPACE` isn't an error, because the variable
    /// may be intended for other commands.
    pub(super) fn reject_namespace_flag(&self, message: &str) -> Result<(), Failure> {
        if self.namespace.is_some() && self.namespace != env::var("ROSTER_NAMESPACE").ok() {
            return Err(Failure::Usage(message.into()));
        }
        Ok(())
    }

    pub(super) fn namespace_flag(&self) -> Option<&str> {
        self.namespace.as_deref().filter(|_| !self.has_inherited_namespace)
    }

    /// Returns the namespace for a request that has `--all-namespaces`, which wins over the variable.
    pub(super) fn namespace_unless(&self, all_namespaces: bool) -> Result<String, Failure> {
        if !all_namespaces {
            return Ok(self.namespace());
        }
        self.reject_namespace_flag("--all-namespaces cannot be used with --namespace")?;
        Ok(String::new())
    }

    /// Returns the namespace that applies beside `SERVICE/ID`, or beside `NAMESPACE/SERVICE/ID`, which wins over the variable.
    pub(super) fn namespace_beside(&self, path: &str) -> Option<&str> {
        if path.matches('/').count() > 1 {
            self.namespace_flag()
        } else {
            self.namespace.as_deref()
        }
    }

    /// Returns the namespace to send in requests. The server treats an empty string as `default`.
    pub(super) fn namespace(&self) -> String {
        self.namespace.clone().unwrap_or_default()
    }
}
