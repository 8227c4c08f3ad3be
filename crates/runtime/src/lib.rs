//! Limits, ports, files and metrics. Nothing here knows the registry.
//!
//! This crate is a part of `roster`, and has no interface of its own. See `ARCHITECTURE.md`.

pub mod files;
mod limits;
pub mod metrics;
mod net;
pub mod tls;

pub use self::{
    limits::{blocking, budget, fair_queue, memory, quota, throttle},
    net::{allowed_hosts, file_limit, listen, query},
};
