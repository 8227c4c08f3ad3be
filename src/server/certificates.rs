//! Loads the certificates that a node's configuration names.

use crate::{
    config::Config,
    transport::{Tls, TlsError},
};

/// Returns `None` if the node doesn't use TLS. Blocks on disk I/O.
pub(super) fn load_tls(config: &Config) -> Result<Option<Tls>, TlsError> {
    let Some(tls) = &config.tls else { return Ok(None) };
    let tls = Tls::load_with_peer_names(tls, config.client_ca.as_deref(), &config.peer_names)?;
    if config.peer_names.is_empty() && tls.has_intermediate() {
        tracing::warn!("every certificate under the CAs in ca.crt can act as a node: set --peer-name");
    }
    Ok(Some(tls))
}
