//! The commands of `roster` that are clients of a cluster.
//!
//! This crate is a part of `roster`, and has no interface of its own. See `ARCHITECTURE.md`.

pub mod cli;

use roster_agent::{agent, health_check};
use roster_core::{key_client, model, mount, wire};
