//! The transport layer below HTTP on a node's client and peer ports: connection limits, timeouts and TLS.
//!
//! | module | contents |
//! |---|---|
//! | `accept` | accepts connections, and enforces the connection limit and the timeout for the first request |
//! | `handshake` | distinguishes TLS from plaintext, and performs inbound and outbound handshakes |
//! | `config`, `tls` | a node's certificates, which are reloaded at runtime |
//! | `credentials` | builds the TLS configurations of both ports |
//! | `verifier`, `client_ca` | verifies certificates; the separate CA for those of clients |
//! | `filtered` | streams whose reads pass through a filter, such as `cert_validity` or `frame_limits` |
//! | `cert_validity` | closes connections between nodes whose certificates are no longer valid |
//! | `frame_limits` | closes client connections that flood a node with SETTINGS frames or trailers |
//! | `authority_repair` | replaces the invalid `:authority` that some etcd clients send |
//! | `frame_scanner` | finds the HTTP/2 frames for those two filters |
//! | `issue` | creates CAs, and certificates for nodes, agents and clients |
//!
//! The parts that the agent also needs are in `roster_runtime::tls`. docs/design/access.md gives the rationale.

mod accept;
mod authority_repair;
mod cert_validity;
mod client_ca;
mod config;
mod credentials;
mod filtered;
mod frame_limits;
mod frame_scanner;
mod handshake;
mod issue;
mod tls;
mod verifier;

pub use accept::{Acceptor, Connection};
pub use authority_repair::AuthorityRepair;
pub use client_ca::ClientCertificate;
pub use config::{Port, TlsConfig};
pub use credentials::CA_FILE;
pub use filtered::ReadFilter;
pub use frame_limits::FrameLimits;
pub use handshake::Handshake;
pub(crate) use handshake::peer_connector;
pub use issue::{Authority, CLIENT_CA_FILE, NODE_VALIDITY};
pub use roster_api::transport::{ByteStream, Connector};
pub use tls::Tls;

pub use crate::tls::TlsError;
pub use crate::tls::handshake::PLAIN_TEXT_REFUSED;
