//! TLS for HTTPS probes.

use std::{
    io,
    sync::{Arc, LazyLock},
};

use roster_api::tls::provider;
use rustls::{
    ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, RootCertStore, SignatureScheme, WantsVerifier,
    client::{
        Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    pki_types::{CertificateDer, ServerName, UnixTime},
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::connection::log_and_map_error;

static VERIFYING: LazyLock<TlsConnector> = LazyLock::new(|| {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    connector(builder().with_root_certificates(roots).with_no_client_auth())
});
static NOT_VERIFYING: LazyLock<TlsConnector> = LazyLock::new(|| {
    let builder = builder()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyCertificate));
    connector(builder.with_no_client_auth())
});

fn builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    builder.expect("the provider supports the default versions")
}

fn connector(mut config: ClientConfig) -> TlsConnector {
    // A resumed session would hide an expired certificate.
    config.resumption = Resumption::disabled();
    Arc::new(config).into()
}

pub(super) async fn handshake<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    server_name: &str,
    skip_verify: bool,
) -> Result<TlsStream<S>, String> {
    let name = ServerName::try_from(server_name.to_owned()).map_err(log_and_map_error("invalid tls server name"))?;
    let connector = if skip_verify { &NOT_VERIFYING } else { &VERIFYING };
    let result = connector.connect(name, stream).await;
    result.map_err(|error| log_and_map_error(failure_reason(&error))(error))
}

fn failure_reason(error: &io::Error) -> &'static str {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(Error::InvalidCertificate(_)) => "tls certificate not trusted",
        _ => "tls handshake failed",
    }
}

/// Accepts every server, for checks that have turned verification off.
#[derive(Debug)]
struct AnyCertificate;

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}
