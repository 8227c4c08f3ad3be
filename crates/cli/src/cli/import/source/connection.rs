//! The addresses, TLS settings and secrets of a source.

use std::{
    env,
    error::Error,
    io, iter,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use clap::Args;
use http::Uri;
use roster_api::{
    input::{
        address::{Address, Scheme},
        text_file,
    },
    tls,
    transport::{ByteStream, Connector, connect_tcp},
};
use roster_client::host_port;
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{PrivateKeyDer, pem::PemObject as _},
};
use tokio::time::timeout;

use crate::cli::failure::Failure;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit of a call. It is long because one response may hold all keys.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Args, Debug)]
pub(in crate::cli::import) struct ServerArgs {
    /// Address of the source, or of several of its servers with commas in between
    #[arg(value_name = "URL")]
    urls: String,
    /// Certificate of the source's CA; implies TLS [default: the system's root certificates]
    #[arg(long, value_name = "FILE")]
    source_ca: Option<PathBuf>,
    /// Client certificate for the source; implies TLS
    #[arg(long, value_name = "FILE", requires = "source_key")]
    source_cert: Option<PathBuf>,
    /// Private key of the client certificate
    #[arg(long, value_name = "FILE", requires = "source_cert")]
    source_key: Option<PathBuf>,
}

pub(in crate::cli::import) struct Protocol {
    pub(super) name: &'static str,
    pub(super) default_port: u16,
    /// The protocol's name in the TLS handshake, which is empty if it has none.
    pub(super) alpn: &'static [u8],
}

/// Connects to the servers of a source, and fails over between them.
pub(in crate::cli::import) struct Connections {
    name: &'static str,
    pub(super) urls: Vec<Uri>,
    pub(super) connector: Connector,
    current: AtomicUsize,
}

impl Connections {
    pub(in crate::cli::import) fn new(args: &ServerArgs, protocol: &Protocol) -> Result<Self, Failure> {
        let urls = args.parse_urls(protocol.default_port);
        let urls = urls.map_err(|reason| Failure::Usage(format!("invalid URL of {}: {reason}", protocol.name)))?;
        let mut config = args.tls_config()?;
        config
            .alpn_protocols
            .extend((!protocol.alpn.is_empty()).then(|| protocol.alpn.into()));
        let config = Arc::new(config);
        Ok(Self {
            name: protocol.name,
            urls,
            connector: Connector::new(move |url| connect(Arc::clone(&config), url)),
            current: AtomicUsize::new(0),
        })
    }

    pub(super) fn sorted_urls(&self) -> String {
        let mut urls = Vec::from_iter(self.urls.iter().map(Uri::to_string));
        urls.sort();
        urls.join(",")
    }

    /// Calls `attempt` with the index of each server until one is available. The first server gets a second attempt,
    /// because its connection or token may merely have been too old.
    pub(super) async fn call<T, F>(&self, attempt: impl Fn(usize) -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        self.call_to("read", attempt).await
    }

    /// Like [`Self::call`], with the verb for its errors.
    pub(super) async fn call_to<T, F>(&self, verb: &str, attempt: impl Fn(usize) -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let mut server = self.current.load(Ordering::Relaxed);
        let mut reasons = vec![String::new(); self.urls.len()];
        for _ in 0..=self.urls.len() {
            let explain = |reason| format!("cannot {verb} {} at {}: {reason}", self.name, self.urls[server]);
            let result = timeout(CALL_TIMEOUT, attempt(server)).await;
            match result.unwrap_or_else(|_| Err(Failure::Unavailable("no response".into()))) {
                Err(Failure::Unavailable(reason)) => reasons[server] = explain(reason),
                Err(failure) => return Err(Failure::Other(explain(failure.to_string()))),
                Ok(response) => return Ok(response),
            }
            server = (server + 1) % self.urls.len();
            self.current.store(server, Ordering::Relaxed);
        }
        Err(Failure::Unavailable(reasons.join("; ")))
    }
}

impl ServerArgs {
    /// Removes the path from the URLs, and returns it without the slashes at its ends.
    pub(in crate::cli::import) fn take_path(&mut self) -> Result<Option<String>, Failure> {
        // A password may contain a slash. Leave it for `parse_urls`, which rejects it without printing it.
        if self.urls.contains('@') {
            return Ok(None);
        }
        let mut servers = Vec::new();
        let mut paths = Vec::new();
        for url in self.urls.split(',') {
            let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
            let path = rest.find('/').map_or("", |start| &rest[start..]);
            servers.push(&url[..url.len() - path.len()]);
            paths.push(path.trim().trim_matches('/').to_owned());
        }
        paths.retain(|path| !path.is_empty());
        paths.dedup();
        if paths.len() > 1 {
            return Err(Failure::Usage("invalid URLs: all must have the same path".into()));
        }
        self.urls = servers.join(",");
        Ok(paths.pop())
    }

    /// Parses the addresses. As in `--endpoints`, one without a scheme or host takes that of its predecessor.
    fn parse_urls(&self, default_port: u16) -> Result<Vec<Uri>, String> {
        if self.urls.contains('@') {
            return Err("it must not contain credentials; --help lists the options for them".into());
        }
        let needs_tls = self.source_ca.is_some() || self.source_cert.is_some();
        let mut scheme = if needs_tls { "https" } else { "http" };
        let mut host = None;
        let mut urls = Vec::new();
        for text in self.urls.split(',') {
            let address = Address::parse(text).map_err(|error| format!("{text:?}: {error}"))?;
            scheme = match address.scheme {
                Some(Scheme::Http) if needs_tls => return Err(format!("{text:?}: certificates need https://")),
                Some(Scheme::Http) => "http",
                Some(Scheme::Https) => "https",
                None => scheme,
            };
            host = address.host.or(host);
            let host = host.ok_or_else(|| format!("{text:?}: the host is missing"))?;
            let authority = host_port(host, address.port.unwrap_or(default_port).into());
            let url = format!("{scheme}://{authority}").parse();
            urls.push(url.map_err(|error| format!("{text:?}: {error}"))?);
        }
        Ok(urls)
    }

    fn tls_config(&self) -> Result<ClientConfig, Failure> {
        let mut roots = RootCertStore::empty();
        if let Some(path) = &self.source_ca {
            roots = read_pem("--source-ca", path, tls::parse_roots)?;
        } else {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        let builder = ClientConfig::builder_with_provider(tls::provider())
            .with_safe_default_protocol_versions()
            .expect("the provider supports the default versions")
            .with_root_certificates(roots);
        let (Some(certificate), Some(key)) = (&self.source_cert, &self.source_key) else {
            return Ok(builder.with_no_client_auth());
        };
        let chain = read_pem("--source-cert", certificate, tls::parse_certificates)?;
        let config = builder.with_client_auth_cert(chain, read_pem("--source-key", key, parse_key)?);
        config.map_err(|error| Failure::Usage(format!("cannot use --source-cert with --source-key: {error}")))
    }
}

async fn connect(config: Arc<ClientConfig>, url: Uri) -> io::Result<Box<dyn ByteStream>> {
    let stream = timeout(CONNECT_TIMEOUT, connect_tcp(&url)).await??;
    if url.scheme_str() != Some("https") {
        return Ok(Box::new(stream));
    }
    Ok(Box::new(
        timeout(CONNECT_TIMEOUT, tls::handshake(config, &url, stream)).await??,
    ))
}

fn parse_key(pem: &[u8]) -> io::Result<PrivateKeyDer<'static>> {
    // The parser's error could contain parts of the key.
    PrivateKeyDer::from_pem_slice(pem).map_err(|_| io::Error::other("no private key in PEM format found"))
}

fn read_pem<T>(flag: &str, path: &Path, parse: fn(&[u8]) -> io::Result<T>) -> Result<T, Failure> {
    let result = text_file::read_bytes(path).and_then(|pem| parse(&pem));
    result.map_err(|error| Failure::Usage(format!("{flag} {}: {error}", path.display())))
}

/// Reads a password or token from `file`, or else from an environment variable.
pub(in crate::cli::import) fn read_secret(file: Option<&Path>, variable: &str) -> Result<Option<String>, Failure> {
    let Some(file) = file else {
        return Ok(env::var(variable).ok().filter(|secret| !secret.is_empty()));
    };
    match text_file::read(file) {
        Ok(text) => Ok(Some(text.trim_end_matches(['\r', '\n']).into())),
        // Omit the path, which may be the secret itself.
        Err(error) => Err(Failure::Usage(format!(
            "cannot read the file with the source's secret: {error}; to pass the secret itself, set {variable}"
        ))),
    }
}

/// Returns the name and password for `--source-user`.
pub(in crate::cli::import) fn read_login(
    user: Option<&str>,
    file: Option<&Path>,
    variable: &str,
) -> Result<Option<(String, String)>, Failure> {
    let Some(user) = user else { return Ok(None) };
    match (read_secret(file, variable)?, user.split_once(':')) {
        (Some(password), _) => Ok(Some((user.into(), password))),
        (None, Some((name, password))) => Ok(Some((name.into(), password.into()))),
        (None, None) => Err(Failure::Usage(format!(
            "--source-user needs a password: pass --source-password-file, or set {variable}"
        ))),
    }
}

/// Describes a failed connection by its innermost cause.
pub(super) fn connection_failure(error: &(dyn Error + 'static)) -> Failure {
    let cause = iter::successors(Some(error), |&error| error.source()).last();
    let cause = cause.unwrap_or(error);
    match cause.downcast_ref().map(io::Error::kind) {
        Some(io::ErrorKind::ConnectionRefused | io::ErrorKind::TimedOut) => Failure::Unavailable(cause.to_string()),
        _ => Failure::Unavailable(format!(
            "{cause} (check the URL, and for TLS --source-ca and --source-cert)"
        )),
    }
}
