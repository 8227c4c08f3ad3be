//! The TLS settings for a source, from flags and from the variables of the source's own commands.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use clap::Args;
use http::Uri;
use parking_lot::Mutex;
use roster_api::{input::text_file, tls, transport::ByteStream};
use roster_client::host_port;
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{PrivateKeyDer, ServerName, pem::PemObject as _},
};
use tokio::net::TcpStream;

use super::secret::variable;
use crate::cli::failure::Failure;

#[derive(Args, Debug)]
#[expect(clippy::struct_field_names, reason = "the fields are named after their flags")]
pub(super) struct TlsArgs {
    /// Certificate of the source's CA, or a directory of them; implies TLS [default: the system's root certificates]
    #[arg(long, value_name = "FILE")]
    source_ca: Option<PathBuf>,
    /// Client certificate for the source; implies TLS
    #[arg(long, value_name = "FILE", requires = "source_key")]
    source_cert: Option<PathBuf>,
    /// Private key of the client certificate
    #[arg(long, value_name = "FILE", requires = "source_cert")]
    source_key: Option<PathBuf>,
    /// Name to expect in the source's certificate, such as server.dc1.consul; implies TLS [default: the URL's host]
    #[arg(long, value_name = "NAME")]
    source_server_name: Option<String>,
}

/// The names of the environment variables that stand in for each flag.
#[derive(Clone, Copy)]
pub(super) struct TlsVariables {
    pub(super) ca: &'static [&'static str],
    pub(super) certificate: &'static [&'static str],
    pub(super) key: &'static [&'static str],
    pub(super) server_name: &'static [&'static str],
}

impl TlsVariables {
    pub(super) const NONE: Self = Self {
        ca: &[],
        certificate: &[],
        key: &[],
        server_name: &[],
    };
}

/// A value, and the flag or the variable that it came from.
struct Given<T> {
    origin: &'static str,
    value: T,
}

fn choose<T: Clone + From<String>>(
    flag: &'static str,
    value: Option<&T>,
    variables: &[&'static str],
) -> Option<Given<T>> {
    let from_variable = |origin: &&'static str| Some((*origin, variable(origin)?.into()));
    let chosen = value.map(|value| (flag, value.clone()));
    let (origin, value) = chosen.or_else(|| variables.iter().find_map(from_variable))?;
    Some(Given { origin, value })
}

impl TlsArgs {
    pub(super) fn is_set(&self) -> bool {
        self.source_ca.is_some() || self.source_cert.is_some() || self.source_server_name.is_some()
    }

    pub(super) fn load(&self, variables: TlsVariables, alpn: &'static [u8]) -> Result<Tls, Failure> {
        let certificate = choose("--source-cert", self.source_cert.as_ref(), variables.certificate);
        let identity = match (
            certificate,
            choose("--source-key", self.source_key.as_ref(), variables.key),
        ) {
            (Some(only), None) | (None, Some(only)) => {
                return Err(Failure::Usage(format!(
                    "{} is set, but a client certificate needs both a certificate and a key",
                    only.origin
                )));
            }
            (certificate, key) => certificate.zip(key),
        };
        let files = Files {
            ca: choose("--source-ca", self.source_ca.as_ref(), variables.ca),
            identity,
            alpn,
        };
        let name = self.source_server_name.as_ref();
        let name = choose("--source-server-name", name, variables.server_name);
        Ok(Tls {
            server: name.as_ref().map(parse_server_name).transpose()?,
            last: Mutex::new(files.read().map_err(Failure::Usage)?),
            files,
        })
    }
}

fn parse_server_name(Given { origin, value }: &Given<String>) -> Result<Uri, Failure> {
    let name = ServerName::try_from(value.trim()).ok();
    let url = name.and_then(|name| format!("https://{}", host_port(&name.to_str(), 443)).parse().ok());
    url.ok_or_else(|| Failure::Usage(format!("{origin}: {value:?} is neither a host name nor an IP address")))
}

pub(super) struct Tls {
    files: Files,
    last: Mutex<Arc<ClientConfig>>,
    /// A URL whose host the certificate must have, instead of the server's own.
    server: Option<Uri>,
}

impl Tls {
    pub(super) fn has_certificate(&self) -> bool {
        self.files.identity.is_some()
    }

    /// Reads the files again, so that certificates can be rotated. While they are unusable, the last ones stay in use.
    pub(super) async fn handshake(&self, url: &Uri, stream: TcpStream) -> io::Result<impl ByteStream + use<>> {
        if self.files.can_change()
            && let Ok(config) = self.files.read()
        {
            *self.last.lock() = config;
        }
        let config = Arc::clone(&self.last.lock());
        tls::handshake(config, self.server.as_ref().unwrap_or(url), stream).await
    }
}

struct Files {
    ca: Option<Given<PathBuf>>,
    /// The client certificate and its key.
    identity: Option<(Given<PathBuf>, Given<PathBuf>)>,
    alpn: &'static [u8],
}

impl Files {
    /// Returns false without files, and for a pipe, which can only be read once.
    fn can_change(&self) -> bool {
        let identity = self.identity.iter().flat_map(|(certificate, key)| [certificate, key]);
        let paths = Vec::from_iter(identity.chain(&self.ca).map(|it| &it.value));
        !paths.is_empty() && paths.iter().all(|path| path.is_file() || path.is_dir())
    }

    fn read(&self) -> Result<Arc<ClientConfig>, String> {
        let mut roots = RootCertStore::empty();
        if let Some(ca) = &self.ca {
            roots = read_pem(ca, tls::parse_roots)?;
        } else {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        let builder = ClientConfig::builder_with_provider(tls::provider())
            .with_safe_default_protocol_versions()
            .expect("the provider supports the default versions")
            .with_root_certificates(roots);
        let mut config = match &self.identity {
            None => builder.with_no_client_auth(),
            Some((certificate, key)) => {
                let chain = read_pem(certificate, tls::parse_certificates)?;
                let config = builder.with_client_auth_cert(chain, read_pem(key, parse_key)?);
                config.map_err(|error| {
                    let reason = tls::describe_refusal(&error);
                    format!("cannot use {} with {}: {reason}", certificate.origin, key.origin)
                })?
            }
        };
        config
            .alpn_protocols
            .extend((!self.alpn.is_empty()).then(|| self.alpn.into()));
        Ok(Arc::new(config))
    }
}

fn parse_key(pem: &[u8]) -> io::Result<PrivateKeyDer<'static>> {
    // The parser's error could contain parts of the key.
    PrivateKeyDer::from_pem_slice(pem).map_err(|_| io::Error::other("no private key in PEM format found"))
}

fn read_pem<T>(Given { origin, value }: &Given<PathBuf>, parse: fn(&[u8]) -> io::Result<T>) -> Result<T, String> {
    let result = read_file_or_directory(value).and_then(|pem| parse(&pem));
    result.map_err(|error| format!("{origin} {}: {error}", value.display()))
}

fn read_file_or_directory(path: &Path) -> io::Result<Vec<u8>> {
    if !path.is_dir() {
        return text_file::read_bytes(path);
    }
    let mut files = Vec::new();
    for entry in fs::read_dir(path)? {
        let path = entry?.path();
        if path.is_file() {
            files.push(text_file::read_bytes(&path)?);
        }
    }
    Ok(files.join(&b'\n'))
}
