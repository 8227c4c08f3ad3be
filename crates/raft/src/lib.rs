//! Replication: Raft, its storage, and the connections between nodes.
//!
//! This crate is a part of `roster`, and has no interface of its own. See `ARCHITECTURE.md`.
#![cfg(feature = "server")]

pub mod peer;
pub mod raft;
pub mod storage;
pub mod transport;

use roster_core::{lease_clock, model, registry, watch, wire};
use roster_runtime::{blocking, budget, files, listen, metrics, throttle, tls};
