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
use x509_parser::{extensions::GeneralName, parse_x509_certificate};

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
    holder: Holder,
}

/// The kind of program whose certificates a verifier accepts.
#[derive(Debug)]
pub(super) enum Holder {
    /// A client, which may also connect without a certificate.
    Client,
    /// A node. Its certificate must allow both server and client authentication, which that of an agent doesn't. If
    /// there are `names`, it must list one of them.
    Node { names: Vec<String> },
}

impl ChainVerifier {
    pub(super) fn new(ca: &PemFile, holder: Holder) -> Result<Self, TlsError> {
        let roots = Arc::new(parse_roots(&ca.pem).map_err(TlsError::at(&ca.path))?);
        let as_client = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider()).build();
        Ok(Self {
            roots,
            as_client: as_client.map_err(TlsError::at(&ca.path))?,
            algorithms: provider().signature_verification_algorithms,
            holder,
        })
    }

    /// Checks that `chain` is valid now.
    pub(super) fn verify(&self, chain: &[CertificateDer<'_>]) -> Result<(), rustls::Error> {
        let (leaf, intermediates) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        self.verify_at(leaf, intermediates, UnixTime::now())
    }

    fn verify_at(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        check_length(intermediates)?;
        self.as_client.verify_client_cert(leaf, intermediates, now)?;
        let Holder::Node { names } = &self.holder else {
            return Ok(());
        };
        let parsed = ParsedCertificate::try_from(leaf)?;
        verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, self.algorithms.all)?;
        if !names.is_empty() && !lists_any(leaf, names) {
            let problem = format!("the certificate doesn't list --peer-name {}", names.join(" or "));
            return Err(rustls::Error::General(problem));
        }
        Ok(())
    }
}

/// Compares the DNS names as text. Otherwise, a company's wildcard certificate would match a node's name.
fn lists_any(certificate: &CertificateDer<'_>, names: &[String]) -> bool {
    let Ok((_, certificate)) = parse_x509_certificate(certificate) else {
        return false;
    };
    let Ok(Some(listed)) = certificate.subject_alternative_name() else {
        return false;
    };
    listed.value.general_names.iter().any(|listed| match listed {
        GeneralName::DNSName(listed) => names.iter().any(|name| name.eq_ignore_ascii_case(listed)),
        _ => false,
    })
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
        matches!(self.holder, Holder::Node { .. })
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
        self.verify_at(leaf, intermediates, now)?;
        Ok(ClientCertVerified::assertion())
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
        self.verify_at(leaf, intermediates, now)?;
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
        let verifier = ChainVerifier::new(&PemFile { path, pem }, Holder::Node { names: Vec::new() }).unwrap();
        let (leaf, now) = (certificate.der(), UnixTime::now());
        for (count, is_valid) in [(INTERMEDIATES_MAX, true), (INTERMEDIATES_MAX + 1, false)] {
            let intermediates = vec![leaf.clone(); count];
            assert_eq!(verifier.verify_client_cert(leaf, &intermediates, now).is_ok(), is_valid);
            let as_server = verifier.verify_server_cert(leaf, &intermediates, &"node".try_into().unwrap(), &[], now);
            assert_eq!(as_server.is_ok(), is_valid);
        }
    }
}
