//! The transport layer below HTTP on a node's client and peer ports: connection limits, timeouts and TLS.
//!
//! | module | contents |
//! |---|---|
//! | `accept` | accepts connections, and enforces the connection limit and the timeout for the first request |
//! | `handshake` | distinguishes TLS from plaintext, and performs inbound and outbound handshakes |
//! | `config`, `tls` | a node's certificates, which are reloaded at runtime |
//! | `credentials` | reads certificates and keys, and builds TLS configurations |
//! | `filtered` | streams whose reads pass through a filter, such as `cert_validity` or `frame_limits` |
//! | `cert_validity` | closes connections between nodes whose certificates are no longer valid |
//! | `frame_limits` | closes client connections that flood a node with SETTINGS frames or trailers |
//! | `issue` | creates a CA and certificates for nodes |
//!
//! ADR 22 gives the rationale.

mod accept;
mod cert_validity;
mod config;
mod credentials;
mod filtered;
mod frame_limits;
mod handshake;
mod issue;
mod tls;

pub use accept::{Acceptor, Connection};
pub use config::{Port, TlsConfig};
pub use credentials::CA_FILE;
pub use filtered::ReadFilter;
pub use frame_limits::FrameLimits;
pub(crate) use handshake::peer_connector;
pub use handshake::{Handshake, PLAIN_TEXT_REFUSED};
pub use issue::{Authority, NODE_VALIDITY};
pub use roster_api::transport::{ByteStream, Connector};
pub use tls::{Tls, TlsError};
