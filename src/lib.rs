//! Roster: a service registry that replicates lease-based instance records through Raft.
//!
//! This crate runs a node, an agent or the command line within another program. To call a cluster, use `roster-client`.
//! The modules that this documentation omits are internal, but keep their released paths (`docs/compatibility.md`).
//!
//! `ARCHITECTURE.md` describes the modules and their data flow. Each module imports only from lower layers.

pub mod cli;
#[deprecated = "use the `roster-client` crate; docs/compatibility.md lists the new names"]
#[allow(deprecated, reason = "the module uses the other names of its release")]
pub mod client;
#[cfg(feature = "server")]
pub mod config;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod http;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod node;
#[cfg(feature = "server")]
pub mod server;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod service;
#[doc(hidden)]
pub mod telemetry;
/// The part of the transport layer that clients need.
#[cfg(not(feature = "server"))]
#[doc(hidden)]
pub mod transport {
    pub use roster_api::transport::{ByteStream, Connector};
}

pub use roster_agent::agent;
#[doc(hidden)]
pub use roster_core::{lease_clock, model, mount, registry, watch, wire};
#[cfg(feature = "server")]
#[doc(hidden)]
pub use roster_raft::{peer, raft, storage, transport};
#[cfg(feature = "server")]
#[doc(hidden)]
pub use roster_runtime::quota;
#[doc(hidden)]
pub use roster_runtime::{allowed_hosts, metrics};
#[cfg(feature = "server")]
use roster_runtime::{blocking, budget, fair_queue, files, listen, query};
use roster_runtime::{file_limit, throttle};
