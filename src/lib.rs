//! Roster: a service registry that replicates lease-based instance records through Raft.
//!
//! `ARCHITECTURE.md` describes the modules and their data flow. Each module imports only from lower layers.

pub mod cli;
#[deprecated = "use the `roster-client` crate; docs/compatibility.md lists the new names"]
#[allow(deprecated, reason = "the module uses the other names of its release")]
pub mod client;
#[cfg(feature = "server")]
pub mod config;
#[cfg(feature = "server")]
pub mod http;
#[cfg(feature = "server")]
pub mod node;
#[cfg(feature = "server")]
pub mod server;
#[cfg(feature = "server")]
pub mod service;
pub mod telemetry;
/// The part of the transport layer that clients need.
#[cfg(not(feature = "server"))]
pub mod transport {
    pub use roster_api::transport::{ByteStream, Connector};
}

pub use roster_agent::agent;
pub use roster_core::{lease_clock, model, mount, registry, watch, wire};
#[cfg(feature = "server")]
pub use roster_raft::{peer, raft, storage, transport};
#[cfg(feature = "server")]
pub use roster_runtime::quota;
pub use roster_runtime::{allowed_hosts, metrics};
#[cfg(feature = "server")]
use roster_runtime::{blocking, budget, fair_queue, files, listen, query};
use roster_runtime::{file_limit, throttle};
