//! Roster: a service registry that replicates lease-based instance records through Raft.
//!
//! `ARCHITECTURE.md` describes the modules and their data flow. Each module imports only from lower layers.

pub mod agent;
pub mod allowed_hosts;
mod blocking;
#[doc(hidden)]
pub mod budget;
pub mod cli;
#[deprecated = "use the `roster-client` crate; docs/compatibility.md lists the new names"]
#[allow(deprecated, reason = "the module uses the other names of its release")]
pub mod client;
#[cfg(feature = "server")]
pub mod config;
mod fair_queue;
mod file_limit;
mod health_check;
#[cfg(feature = "server")]
pub mod http;
pub mod lease_clock;
mod listen;
pub mod metrics;
pub mod model;
pub mod mount;
#[cfg(feature = "server")]
pub mod node;
#[cfg(feature = "server")]
pub mod peer;
#[cfg(feature = "server")]
pub mod quota;
#[cfg(feature = "server")]
pub mod raft;
pub mod registry;
#[cfg(feature = "server")]
pub mod server;
#[cfg(feature = "server")]
pub mod service;
#[cfg(feature = "server")]
pub mod storage;
pub mod telemetry;
mod throttle;
#[cfg(feature = "server")]
pub mod transport;
/// The part of the transport layer that clients need.
#[cfg(not(feature = "server"))]
pub mod transport {
    pub use roster_api::transport::{ByteStream, Connector};
}
pub mod watch;
pub mod wire;
