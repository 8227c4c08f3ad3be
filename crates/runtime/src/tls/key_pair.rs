//! Reads a certificate and its key, and builds the TLS configuration of a port for clients.

use std::{path::Path, sync::Arc, time::SystemTime};

use roster_api::tls::{describe_refusal, parse_certificates, provider};
use rustls::{
    ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    server::danger::ClientCertVerifier,
    sign::{CertifiedKey, SingleCertAndKey},
};

use super::{
    chain::path_expiry,
    pem_file::{PemFile, TlsError},
};

/// The file names in a certificate directory, as in a Kubernetes secret.
pub const CERTIFICATE_FILE: &str = "tls.crt";
pub const KEY_FILE: &str = "tls.key";

#[derive(PartialEq)]
pub struct KeyPairFiles {
    pub certificate: PemFile,
    key: PemFile,
}

impl KeyPairFiles {
    pub fn read(directory: &Path) -> Result<Self, TlsError> {
        Ok(Self {
            certificate: PemFile::read(directory.join(CERTIFICATE_FILE))?,
            key: PemFile::read(directory.join(KEY_FILE))?,
        })
    }

    /// Parses the files, and checks that the key matches the certificate.
    pub fn parse(&self) -> Result<Arc<CertifiedKey>, TlsError> {
        let Self { certificate, key } = self;
        let chain = parse_certificates(&certificate.pem).map_err(TlsError::at(&certificate.path))?;
        check_validity(&chain).map_err(TlsError::at(&certificate.path))?;
        // Discard the parser's error, because it could contain parts of the private key.
        let der = PrivateKeyDer::from_pem_slice(&key.pem).map_err(|_| "no private key in PEM format found");
        let der = der.map_err(TlsError::at(&key.path))?;
        let pair = CertifiedKey::from_der(chain, der, &provider()).map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => {
                TlsError::at(&key.path)(format!("the key doesn't match {CERTIFICATE_FILE}"))
            }
            rustls::Error::InvalidCertificate(_) => TlsError::at(&certificate.path)(describe_refusal(&error)),
            error => TlsError::at(&key.path)(describe_refusal(&error)),
        });
        pair.map(Arc::new)
    }
}

/// Checks that the first certificate of a chain is currently valid.
fn check_validity(chain: &[CertificateDer<'_>]) -> Result<(), String> {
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
    Ok(())
}

/// The configuration of a port that serves TLS 1.2 and 1.3, and the files that it was built from.
pub struct ServerCredentials {
    pub files: KeyPairFiles,
    pub config: Arc<ServerConfig>,
    pub expires_at: SystemTime,
}

impl ServerCredentials {
    /// Without a `verifier`, the port asks for no client certificates.
    pub fn new(
        files: KeyPairFiles,
        verifier: Option<Arc<dyn ClientCertVerifier>>,
        alpn_protocols: Vec<Vec<u8>>,
    ) -> Result<Self, TlsError> {
        let pair = files.parse()?;
        let expires_at = path_expiry(&pair.cert, &[]);
        let builder = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
        let builder = builder.expect("the provider supports TLS 1.2 and 1.3");
        let builder = match verifier {
            Some(verifier) => builder.with_client_cert_verifier(verifier),
            None => builder.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(pair)));
        config.alpn_protocols = alpn_protocols;
        Ok(Self {
            files,
            config: Arc::new(config),
            expires_at,
        })
    }
}
