//! Roster: a service registry that replicates lease-based instance records through Raft.
//!
//! `ARCHITECTURE.md` describes the modules and their data flow. Each module imports only from lower layers.

#[cfg(feature = "server")]
mod blocking;
pub mod cli;
#[cfg(feature = "server")]
pub mod config;
mod health_check;
#[cfg(feature = "server")]
pub mod http;
pub mod lease_clock;
pub mod model;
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
#[cfg(feature = "server")]
pub mod telemetry;
#[cfg(feature = "server")]
mod throttle;
#[cfg(feature = "server")]
pub mod transport;
pub mod watch;
pub mod wire;
