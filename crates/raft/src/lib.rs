//! Replication: Raft, its storage, and the connections between nodes.
//!
//! This crate is a part of `roster`, which re-exports its public modules. See `ARCHITECTURE.md`.
#![cfg(feature = "server")]

pub mod peer;
pub mod raft;
pub mod storage;
pub mod transport;

use roster_core::{lease_clock, model, registry, watch, wire};
use roster_runtime::{blocking, budget, files, listen, metrics, quota, throttle, tls};
