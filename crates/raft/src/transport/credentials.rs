//! Reads certificates and keys, and builds TLS configurations from them.
//!
//! Nodes use mutual TLS 1.3. Each side verifies that the other's certificate is signed by a CA in `ca.crt`, and lists
//! a `--peer-name`, unless `roster cert` made the CA. It ignores the other's address, because addresses change. Clients use TLS 1.2 or
//! 1.3, and need no certificates.

use std::{path::Path, sync::Arc, time::SystemTime};

use roster_api::tls::{ALPN_HTTP2, describe_refusal, parse_certificates, provider};
use rustls::{
    ClientConfig, ServerConfig, client::Resumption, pki_types::CertificateDer, sign::SingleCertAndKey, version::TLS13,
};

use super::{
    TlsError,
    client_ca::ClientCa,
    issue::is_own_ca,
    verifier::{ChainVerifier, Holder},
};
use crate::tls::{KeyPairFiles, PemFile, ServerCredentials, path_expiry};

/// The file with the trusted CAs in a certificate directory, as in a Kubernetes secret.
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
    pub(super) names: Vec<String>,
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(super) verifier: Arc<ChainVerifier>,
    pub(super) server: Arc<ServerConfig>,
    pub(super) dialer: Arc<ClientConfig>,
    pub(super) expires_at: SystemTime,
}

impl PeerCredentials {
    pub(super) fn new(files: PeerFiles, names: Vec<String>) -> Result<Self, TlsError> {
        let verifier = Arc::new(ChainVerifier::new(&files.ca, Holder::Node { names: names.clone() })?);
        let pair = files.node.parse()?;
        let trusted = parse_certificates(&files.ca.pem).map_err(TlsError::at(&files.ca.path))?;
        let expires_at = path_expiry(&pair.cert, &trusted);
        let result = verifier.verify(&pair.cert).map_err(|error| {
            let error = describe_refusal(&error);
            format!(
                "other nodes would reject this certificate: {error}; it must be signed by {CA_FILE}, and be valid now \
                 for both server and client authentication"
            )
        });
        result.map_err(TlsError::at(&files.node.certificate.path))?;
        if names.is_empty() && !trusted.iter().all(|ca| is_own_ca(ca)) {
            let problem = "`roster cert` didn't make this CA, so any of its certificates could join as a node: set \
                           --peer-name to a DNS name that only the nodes' certificates list";
            return Err(TlsError::at(&files.ca.path)(problem));
        }
        let chain = pair.cert.clone();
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
            names,
            chain,
            verifier,
            server: Arc::new(server),
            dialer: Arc::new(dialer),
            expires_at,
        })
    }

    /// Fails unless the certificates of clients can be told from those of nodes.
    pub(super) fn check_client_ca(&self, ca: &ClientCa) -> Result<(), TlsError> {
        let has_names = !self.names.is_empty();
        ca.check_separate_from(&self.files.ca, has_names)?;
        if has_names && ca.accepts(&self.chain) {
            let problem = "the client CA must be separate from the CAs that issued this node's certificate";
            return Err(TlsError::at(&ca.file.path)(problem));
        }
        Ok(())
    }
}
