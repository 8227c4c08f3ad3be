//! Reads certificates and keys, and builds TLS configurations from them.
//!
//! Nodes use mutual TLS 1.3. Each side verifies that the other's certificate is signed by a CA in `ca.crt`, but skips
//! hostname verification, because addresses change. Clients use TLS 1.2 or 1.3, and need no certificates.

use std::{path::Path, sync::Arc, time::SystemTime};

use roster_api::tls::{ALPN_HTTP2, parse_certificates, provider};
use rustls::{ClientConfig, ServerConfig, client::Resumption, sign::SingleCertAndKey, version::TLS13};

use super::{TlsError, client_ca::ClientCa, verifier::ChainVerifier};
use crate::tls::{KeyPairFiles, PemFile, ServerCredentials, path_expiry};

/// The file with the trusted CAs in a certificate directory, as in a Kubernetes secret.
#[doc(hidden)]
pub const CA_FILE: &str = "ca.crt";

const EXPECT_TLS_VERSIONS: &str = "the provider supports TLS 1.2 and 1.3";

#[derive(PartialEq)]
pub(super) struct PeerFiles {
    node: KeyPairFiles,
    pub(super) ca: PemFile,
}

impl PeerFiles {
    pub(super) fn read(directory: &Path) -> Result<Self, TlsError> {
        Ok(Self {
            node: KeyPairFiles::read(directory)?,
            ca: PemFile::read(directory.join(CA_FILE))?,
        })
    }
}

pub(super) struct ClientPortCredentials {
    pub(super) server: ServerCredentials,
    pub(super) client_ca: Option<Arc<ClientCa>>,
}

impl ClientPortCredentials {
    pub(super) fn new(files: KeyPairFiles, client_ca: Option<Arc<ClientCa>>) -> Result<Self, TlsError> {
        let verifier = client_ca.as_ref().map(|ca| Arc::clone(&ca.verifier) as _);
        let server = ServerCredentials::new(files, verifier, vec![ALPN_HTTP2.into(), b"http/1.1".into()])?;
        Ok(Self { server, client_ca })
    }
}

/// The TLS configurations for inbound and outbound peer connections.
pub(super) struct PeerCredentials {
    pub(super) files: PeerFiles,
    pub(super) verifier: Arc<ChainVerifier>,
    pub(super) server: Arc<ServerConfig>,
    pub(super) dialer: Arc<ClientConfig>,
    pub(super) expires_at: SystemTime,
}

impl PeerCredentials {
    pub(super) fn new(files: PeerFiles) -> Result<Self, TlsError> {
        let verifier = Arc::new(ChainVerifier::new(&files.ca)?);
        let pair = files.node.parse()?;
        let trusted = parse_certificates(&files.ca.pem).map_err(TlsError::at(&files.ca.path))?;
        let expires_at = path_expiry(&pair.cert, &trusted);
        let result = verifier.verify(&pair.cert).map_err(|error| {
            format!(
                "other nodes would reject this certificate: {error}; it must be signed by {CA_FILE}, and be valid now \
                 for both server and client authentication"
            )
        });
        result.map_err(TlsError::at(&files.node.certificate.path))?;
        let pair = Arc::new(SingleCertAndKey::from(pair));

        let builder = ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]);
        let builder = builder.expect(EXPECT_TLS_VERSIONS);
        let builder = builder.with_client_cert_verifier(verifier.clone());
        let mut server = builder.with_cert_resolver(pair.clone());
        server.alpn_protocols = vec![ALPN_HTTP2.into()];
        // Disable session tickets, because a resumed session would skip certificate verification.
        server.send_tls13_tickets = 0;

        let builder = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]);
        let builder = builder.expect(EXPECT_TLS_VERSIONS).dangerous();
        let builder = builder.with_custom_certificate_verifier(verifier.clone());
        let mut dialer = builder.with_client_cert_resolver(pair);
        dialer.alpn_protocols = vec![ALPN_HTTP2.into()];
        dialer.resumption = Resumption::disabled();

        Ok(Self {
            files,
            verifier,
            server: Arc::new(server),
            dialer: Arc::new(dialer),
            expires_at,
        })
    }
}
