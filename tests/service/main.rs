//! Tests of the API against real server processes: streams, pages, errors and shutdown.
#![cfg(feature = "server")]

mod abuse;
mod bench;
mod boundary_values;
mod deposed_leaders;
mod freshness;
#[path = "../harness/mod.rs"]
mod harness;
mod leases;
mod lists;
mod settings;
mod smoke;
mod support;
mod unavailability;
mod watch_many;
mod watching;

use harness::processes::TIMEOUT;
