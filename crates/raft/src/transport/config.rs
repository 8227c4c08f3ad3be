//! A node's TLS settings.

use std::path::PathBuf;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsConfig {
    /// The directory with the node's certificate, its key and the trusted CAs.
    pub directory: PathBuf,
    /// The directory with the certificate and key for the client port.
    pub client_directory: PathBuf,
    /// True if the client and peer ports also accept plaintext connections, and the node falls back to plaintext for
    /// peers without TLS.
    pub is_optional: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// At the connection limit, the caller of [`Acceptor::accept`] may evict an existing connection. If no connection
    /// is evicted, the new connection is closed immediately, so that its client fails over to another node.
    ///
    /// [`Acceptor::accept`]: super::Acceptor::accept
    Client,
    /// At the connection limit, a new connection evicts the oldest pending connection from the IP address with the most
    /// pending connections. This keeps non-members from locking out the members.
    Peer,
}
