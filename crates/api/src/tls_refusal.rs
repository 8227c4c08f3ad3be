//! Says in words why a certificate or a handshake was refused. rustls prints most causes as Rust values.

use std::fmt::Debug;

use rustls::{AlertDescription, CertificateError, Error, PeerIncompatible};

/// The causes that rustls passes on from webpki without a variant of its own, by their names.
const WEBPKI_CAUSES: [(&str, &str); 3] = [
    (
        "UnsupportedCertVersion",
        "the certificate has X.509 version 1 or 2, but version 3 is required: issue it again with an extension, such \
         as extendedKeyUsage",
    ),
    (
        "CaUsedAsEndEntity",
        "the certificate is that of a CA: use one that the CA has issued",
    ),
    (
        "EndEntityUsedAsCa",
        "the certificate's issuer is not a CA: it lacks basicConstraints=CA:true",
    ),
];

/// Returns the cause of a refusal as a sentence without a capital or a full stop.
#[must_use]
pub fn describe_refusal(error: &Error) -> String {
    match error {
        Error::InvalidCertificate(cause) => describe_certificate(cause),
        Error::AlertReceived(alert) => format!("the other side rejected the connection: {}", describe_alert(*alert)),
        Error::NoCertificatesPresented => "the other side sent no certificate".into(),
        Error::NoApplicationProtocol => "the two sides share no application protocol (ALPN)".into(),
        Error::PeerIncompatible(
            PeerIncompatible::Tls12NotOffered
            | PeerIncompatible::Tls12NotOfferedOrEnabled
            | PeerIncompatible::SupportedVersionsExtensionRequired
            | PeerIncompatible::ServerDoesNotSupportTls12Or13
            | PeerIncompatible::SignatureAlgorithmsExtensionRequired,
        ) => "the other side's version of TLS is too old".into(),
        Error::PeerIncompatible(cause) => format!("the other side is incompatible: {}", words(cause)),
        Error::PeerMisbehaved(cause) => format!("the other side violates the protocol: {}", words(cause)),
        Error::InvalidMessage(cause) => format!("the other side sent an invalid message: {}", words(cause)),
        Error::InappropriateMessage { .. } | Error::InappropriateHandshakeMessage { .. } => {
            "the other side sent an unexpected message".into()
        }
        Error::InconsistentKeys(_) => "the key doesn't match the certificate".into(),
        Error::General(reason) => reason.clone(),
        other => other.to_string(),
    }
}

fn describe_certificate(cause: &CertificateError) -> String {
    let text = match cause {
        CertificateError::UnknownIssuer => "the certificate is not signed by a trusted CA",
        CertificateError::BadSignature => {
            "the certificate's signature is wrong: it may be from another CA with the same name"
        }
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => "the certificate has expired",
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "the certificate is not valid yet: check the clocks"
        }
        CertificateError::NotValidForNameContext { expected, .. } => {
            return format!("the certificate is not valid for {}", expected.to_str());
        }
        CertificateError::InvalidPurposeContext { required, .. } => {
            return format!("the certificate's extendedKeyUsage doesn't allow {required}");
        }
        CertificateError::BadEncoding => "the certificate is malformed",
        CertificateError::Other(other) => {
            let name = name_of(&other.0);
            let known = WEBPKI_CAUSES.iter().find(|(known, _)| *known == name);
            return known.map_or_else(
                || format!("the certificate is invalid: {}", words(&other.0)),
                |(_, text)| (*text).into(),
            );
        }
        other => return format!("the certificate is invalid: {}", words(other)),
    };
    text.into()
}

fn describe_alert(alert: AlertDescription) -> String {
    let text = match alert {
        AlertDescription::UnknownCA => "it doesn't trust the CA of this side's certificate",
        AlertDescription::CertificateRequired => "it requires a client certificate",
        AlertDescription::CertificateExpired => "this side's certificate has expired, or is not valid yet",
        AlertDescription::BadCertificate
        | AlertDescription::CertificateUnknown
        | AlertDescription::UnsupportedCertificate
        | AlertDescription::DecryptError => "this side's certificate is missing or not accepted",
        AlertDescription::ProtocolVersion => "it supports none of this side's versions of TLS",
        AlertDescription::Unknown(number) => return format!("alert {number}"),
        other => return words(&other),
    };
    text.into()
}

/// Returns the name of an enum's variant.
fn name_of(variant: &impl Debug) -> String {
    let text = format!("{variant:?}");
    text.chars().take_while(char::is_ascii_alphanumeric).collect()
}

/// Turns `NoCipherSuitesInCommon` into `no cipher suites in common`.
fn words(variant: &impl Debug) -> String {
    let (mut text, mut follows_lowercase) = (String::new(), false);
    for letter in name_of(variant).trim_end_matches("Context").chars() {
        text.extend((follows_lowercase && letter.is_ascii_uppercase()).then_some(' '));
        text.push(letter.to_ascii_lowercase());
        follows_lowercase = !letter.is_ascii_uppercase();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn causes_without_a_text_of_their_own_are_words_too() {
        let cases = [
            (
                PeerIncompatible::NoCipherSuitesInCommon.into(),
                "the other side is incompatible: no cipher suites in common",
            ),
            (
                CertificateError::UnsupportedSignatureAlgorithmContext {
                    signature_algorithm_id: vec![1],
                    supported_algorithms: Vec::new(),
                }
                .into(),
                "the certificate is invalid: unsupported signature algorithm",
            ),
            (
                Error::AlertReceived(AlertDescription::HandshakeFailure),
                "the other side rejected the connection: handshake failure",
            ),
        ];
        for (error, expected) in cases {
            assert_eq!(describe_refusal(&error), expected);
        }
    }
}
