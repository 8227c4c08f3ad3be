//! The addresses of a source, and the calls to its servers.

use std::{
    error::Error,
    io, iter,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use clap::Args;
use http::Uri;
use roster_api::{
    input::address::{Address, Scheme},
    tls::describe_refusal,
    transport::{ByteStream, Connector, connect_tcp},
};
use roster_client::host_port;
use tokio::time::timeout;

use super::tls::{Tls, TlsArgs, TlsVariables};
use crate::cli::failure::Failure;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit of a call. It is long because one response may hold all keys.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Args, Debug)]
pub(in crate::cli::import) struct ServerArgs {
    /// Address of the source, or of several of its servers with commas in between
    #[arg(value_name = "URL")]
    urls: String,
    #[command(flatten)]
    tls: TlsArgs,
}

pub(in crate::cli::import) struct Protocol {
    pub(super) name: &'static str,
    pub(super) default_port: u16,
    /// The protocol's name in the TLS handshake, which is empty if it has none.
    pub(super) alpn: &'static [u8],
    pub(super) tls_variables: TlsVariables,
    /// Returns true if the environment makes the system's own commands use TLS for an address without a scheme.
    pub(super) prefers_tls: fn() -> bool,
}

/// Connects to the servers of a source, and fails over between them.
pub(in crate::cli::import) struct Connections {
    name: &'static str,
    pub(super) urls: Vec<Uri>,
    pub(super) connector: Connector,
    pub(super) has_certificate: bool,
    current: AtomicUsize,
    has_worked: AtomicBool,
}

impl Connections {
    pub(in crate::cli::import) fn new(args: &ServerArgs, protocol: &Protocol) -> Result<Self, Failure> {
        let urls = args.parse_urls(protocol);
        let urls = urls.map_err(|reason| Failure::Usage(format!("invalid URL of {}: {reason}", protocol.name)))?;
        // Without TLS, the variables don't count, and may name files that are gone.
        let tls = urls
            .iter()
            .any(is_https)
            .then(|| args.tls.load(protocol.tls_variables, protocol.alpn));
        let tls = tls.transpose()?.map(Arc::new);
        Ok(Self {
            name: protocol.name,
            urls,
            has_certificate: tls.as_deref().is_some_and(Tls::has_certificate),
            connector: Connector::new(move |url| connect(tls.clone(), url)),
            current: AtomicUsize::new(0),
            has_worked: AtomicBool::new(false),
        })
    }

    /// Notes that the addresses and the credentials have been right once.
    pub(in crate::cli::import) fn note_success(&self) {
        self.has_worked.store(true, Ordering::Relaxed);
    }

    /// Makes a refusal temporary if the source has worked. A server that restarts may not know its tokens yet, and a
    /// password may be rotated at the source before its file is.
    pub(in crate::cli::import) fn excuse(&self, failure: Failure) -> Failure {
        match failure {
            Failure::Other(reason) if self.has_worked.load(Ordering::Relaxed) => Failure::Unavailable(reason),
            failure => failure,
        }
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
        let result = self.call_to("read", attempt).await;
        result.map_err(|failure| self.excuse(failure))
    }

    /// Like [`Self::call`], with the verb for its errors. A refusal stays one, because it may only concern this write.
    pub(super) async fn call_to<T, F>(&self, verb: &str, attempt: impl Fn(usize) -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let mut server = self.current.load(Ordering::Relaxed);
        let mut reasons = vec![String::new(); self.urls.len()];
        for _ in 0..=self.urls.len() {
            let explain = |reason| format!("cannot {verb} {} at {}: {reason}", self.name, self.urls[server]);
            let result = timeout(CALL_TIMEOUT, attempt(server)).await;
            let result = result.unwrap_or_else(|_| Err(Failure::Unavailable("no response".into())));
            match result {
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
    fn parse_urls(&self, protocol: &Protocol) -> Result<Vec<Uri>, String> {
        if self.urls.contains('@') {
            return Err("it must not contain credentials; --help lists the options for them".into());
        }
        let needs_tls = self.tls.is_set();
        let mut scheme = if needs_tls || (protocol.prefers_tls)() {
            "https"
        } else {
            "http"
        };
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
            let authority = host_port(host, address.port.unwrap_or(protocol.default_port).into());
            let url = format!("{scheme}://{authority}").parse();
            urls.push(url.map_err(|error| format!("{text:?}: {error}"))?);
        }
        Ok(urls)
    }
}

fn is_https(url: &Uri) -> bool {
    url.scheme_str() == Some("https")
}

async fn connect(tls: Option<Arc<Tls>>, url: Uri) -> io::Result<Box<dyn ByteStream>> {
    let stream = timeout(CONNECT_TIMEOUT, connect_tcp(&url)).await??;
    Ok(match tls.filter(|_| is_https(&url)) {
        Some(tls) => Box::new(timeout(CONNECT_TIMEOUT, tls.handshake(&url, stream)).await??),
        None => Box::new(stream),
    })
}

/// Describes a failed connection by its innermost cause.
pub(super) fn connection_failure(error: &(dyn Error + 'static)) -> Failure {
    let cause = iter::successors(Some(error), |&error| error.source()).last();
    let cause = cause.unwrap_or(error);
    let io_error = cause.downcast_ref::<io::Error>();
    if let Some(io::ErrorKind::ConnectionRefused | io::ErrorKind::TimedOut) = io_error.map(io::Error::kind) {
        return Failure::Unavailable(cause.to_string());
    }
    // With TLS 1.3, the rejection of a client certificate only arrives after the handshake.
    let refusal = io_error.and_then(|it| it.get_ref()?.downcast_ref());
    let reason = refusal.map_or_else(|| cause.to_string(), describe_refusal);
    Failure::Unavailable(format!(
        "{reason} (check the URL, and for TLS --source-ca, --source-cert and --source-server-name)"
    ))
}
