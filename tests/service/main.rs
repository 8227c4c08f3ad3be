//! Tests of the API against real server processes: streams, pages, errors and shutdown.
#![cfg(feature = "server")]

mod abuse;
mod basics;
mod bench;
mod deposed_leaders;
mod endings;
mod extremes;
mod freshness;
#[path = "../harness/mod.rs"]
mod harness;
mod leases;
mod lists;
mod settings;
mod support;
mod watch_many;
mod watching;

use harness::processes::TIMEOUT;
