//! The registry's types, state machine, encodings and watches, and the client for stored keys.
//!
//! This crate is a part of `roster`, and has no interface of its own. See `ARCHITECTURE.md`.

pub mod key_client;
pub mod lease_clock;
pub mod model;
pub mod mount;
pub mod registry;
pub mod watch;
pub mod wire;

use roster_runtime::fair_queue;
