//! Verifies the certificate chains of nodes and clients.

use std::sync::Arc;

use roster_api::tls::{parse_roots, provider};
use rustls::{
    DigitallySignedStruct, DistinguishedName, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor,
    },
    crypto::WebPkiSupportedAlgorithms,
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{
        ParsedCertificate, WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};

use crate::tls::{PemFile, TlsError};

/// The maximum number of intermediate certificates in a chain. Building a path to the CA takes exponential time: half a
/// minute for a crafted chain of 89 certificates.
const INTERMEDIATES_MAX: usize = 4;

/// Verifies certificates against the trusted CAs, without hostname verification.
#[derive(Debug)]
pub(super) struct ChainVerifier {
    roots: Arc<RootCertStore>,
    as_client: Arc<dyn ClientCertVerifier>,
    algorithms: WebPkiSupportedAlgorithms,
    is_mandatory: bool,
}

impl ChainVerifier {
    pub(super) fn new(ca: &PemFile) -> Result<Self, TlsError> {
        let roots = Arc::new(parse_roots(&ca.pem).map_err(TlsError::at(&ca.path))?);
        let as_client = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider()).build();
        Ok(Self {
            roots,
            as_client: as_client.map_err(TlsError::at(&ca.path))?,
            algorithms: provider().signature_verification_algorithms,
            is_mandatory: true,
        })
    }

    /// Returns a verifier that also lets clients without a certificate connect.
    pub(super) fn optional(self) -> Self {
        Self {
            is_mandatory: false,
            ..self
        }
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

impl ClientCertVerifier for ChainVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.is_mandatory
    }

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

impl ServerCertVerifier for ChainVerifier {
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
        let (path, pem) = ("ca.crt".into(), certificate.pem().into());
        let verifier = ChainVerifier::new(&PemFile { path, pem }).unwrap();
        let (leaf, now) = (certificate.der(), UnixTime::now());
        for (count, is_valid) in [(INTERMEDIATES_MAX, true), (INTERMEDIATES_MAX + 1, false)] {
            let intermediates = vec![leaf.clone(); count];
            assert_eq!(verifier.verify_client_cert(leaf, &intermediates, now).is_ok(), is_valid);
            assert_eq!(verifier.verify_as_server(leaf, &intermediates, now).is_ok(), is_valid);
        }
    }
}
