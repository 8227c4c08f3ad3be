//! The connections on a node's two ports, below HTTP: limits, timeouts and TLS.
//!
//! | module | contents |
//! |---|---|
//! | `accept` | accepts connections, and limits their number and the time until their first request |
//! | `handshake` | tells TLS from plain text, and performs the handshake in both directions |
//! | `config`, `tls` | a node's certificates, which are reloaded while it runs |
//! | `credentials` | reads certificates and keys, and builds TLS configurations |
//! | `filtered` | streams whose reads pass through a filter, such as the next two |
//! | `reverified` | closes connections between nodes whose certificates are no longer valid |
//! | `frame_limits` | closes client connections that flood a node with SETTINGS frames or trailers |
//! | `issue` | creates a CA and certificates for nodes |
//!
//! ADR 22 gives the rationale.

mod accept;
mod config;
mod credentials;
mod filtered;
mod frame_limits;
mod handshake;
mod issue;
mod reverified;
mod tls;

pub(crate) use accept::{Acceptor, Connection, Port};
pub use config::TlsConfig;
pub(crate) use credentials::CA_FILE;
pub(crate) use filtered::ReadFilter;
pub(crate) use frame_limits::FrameLimits;
pub(crate) use handshake::{Handshake, PLAIN_TEXT_REFUSED, peer_connector};
pub(crate) use issue::{Authority, NODE_VALIDITY};
pub use tls::{Tls, TlsError};
