//! Reads certificates and keys, and builds TLS configurations from them.
//!
//! Nodes use mutual TLS 1.3. Each side verifies that the other's certificate is signed by a CA in `ca.crt`, but skips
//! hostname verification, because addresses change. Clients use TLS 1.2 or 1.3, and need no certificates.

use std::{path::Path, sync::Arc, time::SystemTime};

use roster_api::tls::{ALPN_HTTP2, parse_certificates, provider};
use rustls::{
    ClientConfig, ServerConfig,
    client::Resumption,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    sign::{CertifiedKey, SingleCertAndKey},
    version::TLS13,
};

use super::{TlsError, client_ca::ClientCa, pem_file::PemFile, verifier::ChainVerifier};

/// The file names in a certificate directory, as in a Kubernetes secret.
#[doc(hidden)]
pub const CA_FILE: &str = "ca.crt";
pub(super) const CERTIFICATE_FILE: &str = "tls.crt";
pub(super) const KEY_FILE: &str = "tls.key";

const EXPECT_TLS_VERSIONS: &str = "the provider supports TLS 1.2 and 1.3";

#[derive(PartialEq)]
pub(super) struct KeyPairFiles {
    certificate: PemFile,
    key: PemFile,
}

impl KeyPairFiles {
    pub(super) fn read(directory: &Path) -> Result<Self, TlsError> {
        Ok(Self {
            certificate: PemFile::read(directory.join(CERTIFICATE_FILE))?,
            key: PemFile::read(directory.join(KEY_FILE))?,
        })
    }

    /// Parses the files, and checks that the key matches the certificate. Returns the key pair and the certificate's
    /// expiry time.
    fn parse(&self) -> Result<(Arc<CertifiedKey>, SystemTime), TlsError> {
        let Self { certificate, key } = self;
        let chain = parse_certificates(&certificate.pem).map_err(TlsError::at(&certificate.path))?;
        let expires_at = check_validity(&chain).map_err(TlsError::at(&certificate.path))?;
        // Discard the parser's error, because it could contain parts of the private key.
        let der = PrivateKeyDer::from_pem_slice(&key.pem).map_err(|_| "no private key in PEM format found");
        let der = der.map_err(TlsError::at(&key.path))?;
        let pair = CertifiedKey::from_der(chain, der, &provider()).map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => format!("the key doesn't match {CERTIFICATE_FILE}"),
            error => error.to_string(),
        });
        Ok((Arc::new(pair.map_err(TlsError::at(&key.path))?), expires_at))
    }
}

/// Checks that the first certificate of a chain is currently valid, and returns its expiry time.
fn check_validity(chain: &[CertificateDer<'_>]) -> Result<SystemTime, String> {
    let leaf = chain
        .first()
        .and_then(|der| x509_parser::parse_x509_certificate(der).ok());
    let (_, leaf) = leaf.ok_or("invalid certificate")?;
    let validity = leaf.validity();
    let [start, end] = [validity.not_before, validity.not_after].map(|time| SystemTime::from(time.to_datetime()));
    if !(start..=end).contains(&SystemTime::now()) {
        let (start, end) = (validity.not_before, validity.not_after);
        return Err(format!(
            "the certificate is only valid from {start} to {end}: renew it, or check the clock"
        ));
    }
    Ok(end)
}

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
    pub(super) files: KeyPairFiles,
    pub(super) client_ca: Option<Arc<ClientCa>>,
    pub(super) server: Arc<ServerConfig>,
    pub(super) expires_at: SystemTime,
}

impl ClientPortCredentials {
    pub(super) fn new(files: KeyPairFiles, client_ca: Option<Arc<ClientCa>>) -> Result<Self, TlsError> {
        let (pair, expires_at) = files.parse()?;
        let builder = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
        let builder = builder.expect(EXPECT_TLS_VERSIONS);
        let builder = match &client_ca {
            Some(ca) => builder.with_client_cert_verifier(ca.verifier.clone()),
            None => builder.with_no_client_auth(),
        };
        let mut server = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(pair)));
        server.alpn_protocols = vec![ALPN_HTTP2.into(), b"http/1.1".into()];
        Ok(Self {
            files,
            client_ca,
            server: Arc::new(server),
            expires_at,
        })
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
        let (pair, expires_at) = files.node.parse()?;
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
