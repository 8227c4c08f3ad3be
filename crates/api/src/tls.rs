//! The client side of TLS, for connections from clients and between nodes.

use std::{
    io,
    net::SocketAddr,
    path::{self, Path, PathBuf},
    sync::{Arc, Mutex, OnceLock, PoisonError},
    time::Duration,
};

use http::Uri;
use rustls::{
    ClientConfig, RootCertStore,
    crypto::{CryptoProvider, aws_lc_rs},
    pki_types::{CertificateDer, ServerName, pem::PemObject as _},
};
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::{TlsConnector, client::TlsStream};

#[doc(hidden)]
pub use crate::tls_refusal::describe_refusal;
use crate::{
    input::text_file,
    transport::{ByteStream, Connector, HANDSHAKE_FAILED, connect_tcp, host},
};

/// The ALPN name of HTTP/2.
pub const ALPN_HTTP2: &[u8] = b"h2";

/// Returns the cryptographic algorithms that Roster uses.
#[must_use]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}

/// Parses one or more certificates in PEM format.
pub fn parse_certificates(pem: &[u8]) -> io::Result<Vec<CertificateDer<'static>>> {
    let (text, ..) = encoding_rs::UTF_8.decode(pem);
    // A bundle that was concatenated from several files may have a byte order mark before each certificate.
    let text = text.replace('\u{feff}', "");
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    match certificates {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        Ok(_) => Err(io::Error::other("no certificate in PEM format found")),
        Err(error) => Err(io::Error::other(format!("invalid PEM data: {error}"))),
    }
}

/// Parses the certificates of one or more CAs in PEM format.
pub fn parse_roots(pem: &[u8]) -> io::Result<RootCertStore> {
    let mut roots = RootCertStore::empty();
    for certificate in parse_certificates(pem)? {
        let added = roots.add(certificate);
        added.map_err(|error| io::Error::other(describe_refusal(&error)))?;
    }
    Ok(roots)
}

/// Performs the handshake on a connection to `uri`. Fails with [`io::ErrorKind::Unsupported`] if the server responds in
/// plain text.
pub async fn handshake(config: Arc<ClientConfig>, uri: &Uri, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
    let name = ServerName::try_from(host(uri).to_owned()).map_err(io::Error::other)?;
    let result = TlsConnector::from(config).connect(name, stream).await;
    result.map_err(explain_handshake_error)
}

/// Converts a TLS protocol error to an error with a more readable message. Returns other errors unchanged.
#[must_use]
pub fn explain_handshake_error(error: io::Error) -> io::Error {
    let (kind, reason) = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        None => return error,
        Some(rustls::Error::InvalidMessage(_)) => (io::ErrorKind::Unsupported, "the port doesn't use TLS".into()),
        Some(cause) => (error.kind(), describe_refusal(cause)),
    };
    io::Error::new(kind, format!("{HANDSHAKE_FAILED}: {reason}"))
}

impl Connector {
    /// Creates a connector that verifies `https://` endpoints with the CA certificates in `pem`, instead of the
    /// system's.
    pub fn with_ca(pem: &[u8]) -> io::Result<Self> {
        Ok(Self::with_roots(parse_roots(pem)?))
    }

    /// Like [`Connector::with_ca`], but reads the file again for each new connection. While the file is unusable, the
    /// previous certificates stay in use.
    #[doc(hidden)]
    pub fn with_ca_file(path: &Path) -> io::Result<Self> {
        let pem = text_file::read_bytes(path)?;
        let config = client_config(parse_roots(&pem)?);
        let path = path::absolute(path)?;
        let file = Arc::new(Mutex::new(CaFile { path, pem, config }));
        Ok(Self::over_tcp(move |uri, limit| {
            let mut file = file.lock().unwrap_or_else(PoisonError::into_inner);
            let reloaded = file.reload();
            let connection = open(Arc::clone(&file.config), uri, limit);
            async move {
                connection.await.map_err(|error| match reloaded {
                    Err(cause) if error.kind() == io::ErrorKind::InvalidData => {
                        io::Error::new(error.kind(), format!("{error}; cannot reload the CA file: {cause}"))
                    }
                    _ => error,
                })
            }
        }))
    }

    pub(crate) fn with_system_roots() -> &'static Self {
        static CONNECTOR: OnceLock<Connector> = OnceLock::new();
        CONNECTOR.get_or_init(|| {
            // Unreadable certificates are skipped. If one of them is needed, the handshake reports an untrusted CA.
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            Self::with_roots(roots)
        })
    }

    fn with_roots(roots: RootCertStore) -> Self {
        let config = client_config(roots);
        Self::over_tcp(move |uri, limit| open(Arc::clone(&config), uri, limit))
    }
}

/// A file with CA certificates, and its last usable contents.
struct CaFile {
    path: PathBuf,
    pem: Vec<u8>,
    config: Arc<ClientConfig>,
}

impl CaFile {
    fn reload(&mut self) -> io::Result<()> {
        // A pipe can only be read once.
        if !self.path.metadata()?.is_file() {
            return Ok(());
        }
        let pem = text_file::read_bytes(&self.path)?;
        if pem != self.pem {
            self.config = client_config(parse_roots(&pem)?);
            self.pem = pem;
        }
        Ok(())
    }
}

fn client_config(roots: RootCertStore) -> Arc<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let builder = builder.expect("the provider supports the default versions");
    let mut config = builder.with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = vec![ALPN_HTTP2.into()];
    Arc::new(config)
}

async fn open(config: Arc<ClientConfig>, uri: Uri, limit: Duration) -> io::Result<(Box<dyn ByteStream>, SocketAddr)> {
    let stream = timeout(limit, connect_tcp(&uri)).await??;
    let address = stream.peer_addr()?;
    let stream: Box<dyn ByteStream> = match uri.scheme_str() {
        Some("https") => Box::new(handshake(config, &uri, stream).await?),
        _ => Box::new(stream),
    };
    Ok((stream, address))
}
