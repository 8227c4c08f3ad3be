//! Inspects a server's own certificate chain for its metrics and warnings. Nothing here verifies a signature.

use std::time::SystemTime;

use rustls::pki_types::CertificateDer;
use x509_parser::{certificate::X509Certificate, extensions::ParsedExtension, parse_x509_certificate};

/// Parses certificates, and skips the invalid ones.
pub fn parse_each<'a>(certificates: &'a [CertificateDer<'_>]) -> impl Iterator<Item = X509Certificate<'a>> {
    certificates
        .iter()
        .filter_map(|der| Some(parse_x509_certificate(der).ok()?.1))
}

/// Returns the earliest expiry on the path from the first certificate of `chain` up to and including a CA in `trusted`,
/// or as far as the path is known. Other certificates don't count, such as a CA that is being retired.
pub fn path_expiry(chain: &[CertificateDer<'_>], trusted: &[CertificateDer<'_>]) -> SystemTime {
    let chain = Vec::from_iter(parse_each(chain));
    let trusted = Vec::from_iter(parse_each(trusted));
    let Some((mut current, intermediates)) = chain.split_first() else {
        return SystemTime::UNIX_EPOCH;
    };
    let mut earliest = expiry(current);
    // The bound ends a cycle, such as a root that is its own issuer.
    for _ in 0..chain.len() {
        if let Some(ca) = find_issuer(current, &trusted) {
            return earliest.min(expiry(ca));
        }
        let Some(issuer) = find_issuer(current, intermediates) else {
            break;
        };
        earliest = earliest.min(expiry(issuer));
        current = issuer;
    }
    earliest
}

fn expiry(certificate: &X509Certificate<'_>) -> SystemTime {
    certificate.validity().not_after.to_datetime().into()
}

/// Returns the issuer that lasts longest. A renewed CA usually keeps its name, and may or may not keep its key.
fn find_issuer<'a, 'der>(
    certificate: &X509Certificate<'_>,
    candidates: &'a [X509Certificate<'der>],
) -> Option<&'a X509Certificate<'der>> {
    let issuers = candidates.iter().filter(|it| is_issued_by(certificate, it));
    issuers.max_by_key(|it| expiry(it))
}

fn is_issued_by(certificate: &X509Certificate<'_>, ca: &X509Certificate<'_>) -> bool {
    let wanted_key = certificate
        .iter_extensions()
        .find_map(|it| match it.parsed_extension() {
            ParsedExtension::AuthorityKeyIdentifier(authority) => Some(authority.key_identifier.as_ref()?.0),
            _ => None,
        });
    let key = ca.iter_extensions().find_map(|it| match it.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(key) => Some(key.0),
        _ => None,
    });
    certificate.issuer().as_raw() == ca.subject().as_raw() && wanted_key.zip(key).is_none_or(|(a, b)| a == b)
}
