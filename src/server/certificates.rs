//! Loads the certificates that a node's configuration names.

use crate::{
    config::Config,
    transport::{Tls, TlsError},
};

/// Returns `None` if the node doesn't use TLS. Blocks on disk I/O.
pub(super) fn load_tls(config: &Config) -> Result<Option<Tls>, TlsError> {
    let Some(tls) = &config.tls else { return Ok(None) };
    Tls::load_with_peer_names(tls, config.client_ca.as_deref(), &config.peer_names).map(Some)
}
