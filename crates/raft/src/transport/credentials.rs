//! Reads certificates and keys, and builds TLS configurations from them.
//!
//! Nodes use mutual TLS 1.3. Each side verifies that the other's certificate is signed by a CA in `ca.crt`, but skips
//! hostname verification, because addresses change. Clients use TLS 1.2 or 1.3, and don't present certificates.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use roster_api::{
    input::text_file,
    tls::{ALPN_HTTP2, parse_certificates, parse_roots, provider},
};
use rustls::{
    ClientConfig, DigitallySignedStruct, DistinguishedName, RootCertStore, ServerConfig, SignatureScheme,
    client::{
        Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor,
    },
    crypto::WebPkiSupportedAlgorithms,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject as _},
    server::{
        ParsedCertificate, WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    sign::{CertifiedKey, SingleCertAndKey},
    version::TLS13,
};

use super::TlsError;

/// The file names in a certificate directory, as in a Kubernetes secret.
#[doc(hidden)]
pub const CA_FILE: &str = "ca.crt";
pub(super) const CERTIFICATE_FILE: &str = "tls.crt";
pub(super) const KEY_FILE: &str = "tls.key";

/// The maximum number of intermediate certificates in a chain. Building a path to the CA takes exponential time: half a
/// minute for a crafted chain of 89 certificates.
const INTERMEDIATES_MAX: usize = 4;

const EXPECT_TLS_VERSIONS: &str = "the provider supports TLS 1.2 and 1.3";

/// A file and its contents. It doesn't implement `Debug`, because it may hold a private key.
#[derive(PartialEq)]
struct PemFile {
    path: PathBuf,
    pem: Vec<u8>,
}

impl PemFile {
    fn read(directory: &Path, name: &str) -> Result<Self, TlsError> {
        let path = directory.join(name);
        let pem = text_file::read_bytes(&path).map_err(TlsError::at(&path))?;
        Ok(Self { path, pem })
    }
}

#[derive(PartialEq)]
pub(super) struct KeyPairFiles {
    certificate: PemFile,
    key: PemFile,
}

impl KeyPairFiles {
    pub(super) fn read(directory: &Path) -> Result<Self, TlsError> {
        Ok(Self {
            certificate: PemFile::read(directory, CERTIFICATE_FILE)?,
            key: PemFile::read(directory, KEY_FILE)?,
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
    ca: PemFile,
}

impl PeerFiles {
    pub(super) fn read(directory: &Path) -> Result<Self, TlsError> {
        Ok(Self {
            node: KeyPairFiles::read(directory)?,
            ca: PemFile::read(directory, CA_FILE)?,
        })
    }
}

pub(super) struct ClientPortCredentials {
    pub(super) files: KeyPairFiles,
    pub(super) server: Arc<ServerConfig>,
    pub(super) expires_at: SystemTime,
}

impl ClientPortCredentials {
    pub(super) fn new(files: KeyPairFiles) -> Result<Self, TlsError> {
        let (pair, expires_at) = files.parse()?;
        let builder = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
        let builder = builder.expect(EXPECT_TLS_VERSIONS).with_no_client_auth();
        let mut server = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(pair)));
        server.alpn_protocols = vec![ALPN_HTTP2.into(), b"http/1.1".into()];
        Ok(Self {
            files,
            server: Arc::new(server),
            expires_at,
        })
    }
}

/// The TLS configurations for inbound and outbound peer connections.
pub(super) struct PeerCredentials {
    pub(super) files: PeerFiles,
    pub(super) verifier: Arc<NodeVerifier>,
    pub(super) server: Arc<ServerConfig>,
    pub(super) dialer: Arc<ClientConfig>,
    pub(super) expires_at: SystemTime,
}

impl PeerCredentials {
    pub(super) fn new(files: PeerFiles) -> Result<Self, TlsError> {
        let verifier = Arc::new(NodeVerifier::new(&files.ca)?);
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

/// Verifies node certificates against the trusted CAs, without hostname verification.
#[derive(Debug)]
pub(super) struct NodeVerifier {
    roots: Arc<RootCertStore>,
    as_client: Arc<dyn ClientCertVerifier>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl NodeVerifier {
    fn new(ca: &PemFile) -> Result<Self, TlsError> {
        let roots = Arc::new(parse_roots(&ca.pem).map_err(TlsError::at(&ca.path))?);
        let as_client = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider()).build();
        Ok(Self {
            roots,
            as_client: as_client.map_err(TlsError::at(&ca.path))?,
            algorithms: provider().signature_verification_algorithms,
        })
    }

    /// Checks that a node can use `chain` both to accept and to open connections.
    pub(super) fn verify(&self, chain: &[CertificateDer<'_>]) -> Result<(), rustls::Error> {
        let (leaf, intermediates) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        let now = UnixTime::now();
        self.verify_client_cert(leaf, intermediates, now)?;
        self.verify_as_server(leaf, intermediates, now)
    }

    fn verify_as_server(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        check_length(intermediates)?;
        let leaf = ParsedCertificate::try_from(leaf)?;
        verify_server_cert_signed_by_trust_anchor(&leaf, &self.roots, intermediates, now, self.algorithms.all)
    }
}

fn check_length(intermediates: &[CertificateDer<'_>]) -> Result<(), rustls::Error> {
    if intermediates.len() > INTERMEDIATES_MAX {
        let problem = format!("the chain has more than {INTERMEDIATES_MAX} intermediate certificates");
        return Err(rustls::Error::General(problem));
    }
    Ok(())
}

impl ClientCertVerifier for NodeVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.as_client.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        check_length(intermediates)?;
        self.as_client.verify_client_cert(leaf, intermediates, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.as_client.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.as_client.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.verify_as_server(leaf, intermediates, now)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.as_client.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.as_client.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_chains_are_rejected_in_both_directions() {
        let certificate = rcgen::generate_simple_self_signed(["node".to_owned()]).unwrap().cert;
        let (path, pem) = (CA_FILE.into(), certificate.pem().into());
        let verifier = NodeVerifier::new(&PemFile { path, pem }).unwrap();
        let (leaf, now) = (certificate.der(), UnixTime::now());
        for (count, is_valid) in [(INTERMEDIATES_MAX, true), (INTERMEDIATES_MAX + 1, false)] {
            let intermediates = vec![leaf.clone(); count];
            assert_eq!(verifier.verify_client_cert(leaf, &intermediates, now).is_ok(), is_valid);
            assert_eq!(verifier.verify_as_server(leaf, &intermediates, now).is_ok(), is_valid);
        }
    }
}
