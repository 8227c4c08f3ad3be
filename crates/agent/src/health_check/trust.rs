//! Decides whether a probe trusts a server's certificate.

use std::{slice, sync::LazyLock};

use roster_api::tls::provider;
use rustls::{
    CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
};

use crate::tls::parse_each;

static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> = LazyLock::new(|| provider().signature_verification_algorithms);

#[derive(Debug)]
pub(super) enum Verifier {
    Roots(RootCertStore),
    /// Accepts every server, for checks that have turned verification off.
    Off,
}

/// Returns true if the certificate is itself trusted. `openssl req -x509` marks it as a CA, which webpki refuses for a
/// server. Whoever has its key could issue any other certificate, so its signature doesn't matter.
fn is_root(roots: &RootCertStore, certificate: &CertificateDer<'_>) -> bool {
    let mut own = RootCertStore::empty();
    own.add_parsable_certificates([certificate.clone()]);
    (own.roots.iter()).any(|root| root.name_constraints.is_none() && roots.roots.contains(root))
}

/// Checks the dates and the name of a trusted certificate. If it has no alternative names, its common name counts.
fn verify_root(der: &CertificateDer<'_>, name: &ServerName<'_>, now: UnixTime) -> Result<(), Error> {
    let certificate = parse_each(slice::from_ref(der)).next();
    let certificate = certificate.ok_or(CertificateError::BadEncoding)?;
    let dates = certificate.validity();
    if !(dates.not_before.timestamp()..=dates.not_after.timestamp()).contains(&now.as_secs().cast_signed()) {
        return Err(CertificateError::Expired.into());
    }
    let mut common_names = certificate
        .subject()
        .iter_common_name()
        .filter_map(|it| it.as_str().ok());
    if matches!(certificate.subject_alternative_name(), Ok(None))
        && common_names.any(|it| it.eq_ignore_ascii_case(&name.to_str()))
    {
        return Ok(());
    }
    verify_server_name(&ParsedCertificate::try_from(der)?, name)
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match self {
            Self::Off => {}
            Self::Roots(roots) if is_root(roots, certificate) => verify_root(certificate, name, now)?,
            Self::Roots(roots) => {
                let parsed = ParsedCertificate::try_from(certificate)?;
                verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, ALGORITHMS.all)?;
                verify_server_name(&parsed, name)?;
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self {
            Self::Roots(_) => verify_tls12_signature(message, certificate, signature, &ALGORITHMS),
            Self::Off => Ok(HandshakeSignatureValid::assertion()),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self {
            Self::Roots(_) => verify_tls13_signature(message, certificate, signature, &ALGORITHMS),
            Self::Off => Ok(HandshakeSignatureValid::assertion()),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ALGORITHMS.supported_schemes()
    }
}
