//! Roster: a service registry that replicates lease-based instance records through Raft.
//!
//! This crate is the program `roster`, and has no stable Rust interface. To call a cluster, use `roster-client`.
//!
//! `ARCHITECTURE.md` describes the modules and their data flow. Each module imports only from lower layers.

pub mod cli;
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

use roster_agent::agent;
use roster_core::model;
#[cfg(feature = "server")]
use roster_core::{lease_clock, mount, registry, watch, wire};
#[cfg(feature = "server")]
use roster_raft::{peer, raft, storage, transport};
#[cfg(feature = "server")]
use roster_runtime::{allowed_hosts, blocking, budget, fair_queue, files, listen, metrics, query, quota};
use roster_runtime::{file_limit, throttle};
