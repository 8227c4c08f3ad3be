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
