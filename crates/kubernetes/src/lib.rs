//! Registers the endpoints of Kubernetes Services in Roster.
//!
//! This crate is a part of `roster`, and has no interface of its own. See `ARCHITECTURE.md`.

pub mod sync;

use roster_core::{model, wire};
use roster_runtime::{listen, metrics, throttle};
