//! TLS for HTTPS and gRPC probes.

use std::{
    io,
    sync::{Arc, LazyLock},
};

use roster_api::tls::{ALPN_HTTP2, provider};
use rustls::{
    AlertDescription::{HandshakeFailure, InsufficientSecurity, ProtocolVersion},
    ClientConfig, Error, RootCertStore,
    client::Resumption,
    pki_types::ServerName,
    sign::{CertifiedKey, SingleCertAndKey},
};
use tokio_rustls::TlsConnector;

use super::trust::Verifier;

/// The choices of one probe.
#[derive(Clone, Copy)]
pub(super) struct Handshake<'a> {
    pub(super) server_name: &'a str,
    pub(super) skip_verify: bool,
    pub(super) presents_certificate: bool,
    pub(super) is_http2: bool,
}

pub(super) struct Connectors {
    verifying: ClientConfig,
    pair: Option<Arc<SingleCertAndKey>>,
}

impl Connectors {
    /// Trusts `roots` besides the system's CAs.
    pub(super) fn new(roots: Option<RootCertStore>, pair: Option<Arc<CertifiedKey>>) -> Self {
        let mut roots = roots.unwrap_or_else(RootCertStore::empty);
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
        let builder = builder.expect("the provider supports the default versions");
        let mut verifying = (builder.dangerous())
            .with_custom_certificate_verifier(Arc::new(Verifier::Roots(roots)))
            .with_no_client_auth();
        // A resumed session would hide an expired certificate, and pass on the identity of another probe.
        verifying.resumption = Resumption::disabled();
        let pair = pair.map(|pair| Arc::new(pair.into()));
        Self { verifying, pair }
    }

    pub(super) fn system() -> &'static Self {
        static SYSTEM: LazyLock<Connectors> = LazyLock::new(|| Connectors::new(None, None));
        &SYSTEM
    }

    pub(super) fn choose(&self, handshake: Handshake<'_>) -> TlsConnector {
        let mut config = self.verifying.clone();
        if handshake.skip_verify {
            config.dangerous().set_certificate_verifier(Arc::new(Verifier::Off));
        }
        if let Some(pair) = self.pair.clone().filter(|_| handshake.presents_certificate) {
            config.client_auth_cert_resolver = pair;
        }
        if handshake.is_http2 {
            config.alpn_protocols = vec![ALPN_HTTP2.into()];
        }
        Arc::new(config).into()
    }
}

pub(crate) fn validate_server_name(name: &str) -> Result<(), String> {
    let result = ServerName::try_from(name);
    result
        .map(drop)
        .map_err(|_| format!("invalid TLS server name {name:?}"))
}

pub(super) fn failure_reason(error: &io::Error) -> &'static str {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(Error::InvalidCertificate(_)) => "tls certificate not trusted",
        Some(
            Error::PeerIncompatible(_)
            | Error::AlertReceived(ProtocolVersion | HandshakeFailure | InsufficientSecurity),
        ) => {
            "tls handshake refused: the server may want a client certificate, or only have what probes lack: \
             TLS 1.0, TLS 1.1, and suites with CBC, DHE or RSA key exchange"
        }
        _ => "tls handshake failed",
    }
}
