//! The agent and the health checks, which are clients of a cluster.
//!
//! This crate is a part of `roster`, and has no interface of its own. See `ARCHITECTURE.md`.

pub mod agent;
pub mod health_check;

use roster_core::{key_client, model, mount, wire};
use roster_runtime::{allowed_hosts, blocking, budget, file_limit, files, listen, metrics, query, throttle, tls};
