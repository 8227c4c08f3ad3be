//! Tests of clusters whose nodes run in this process, with real sockets and disks.
#![cfg(feature = "server")]
#![allow(clippy::unwrap_used, reason = "tests may panic")]
#![allow(clippy::print_stderr, reason = "the output helps debug failures")]

mod delayed_acks;
mod format_upgrade;
mod forwarding;
#[path = "../harness/mod.rs"]
mod harness;
mod membership;
mod nodes;
mod regressions;
mod replication;
#[allow(dead_code, reason = "some helpers are only used by the `service` tests")]
#[path = "../service/support.rs"]
mod support;

use harness::{in_process::TIMEOUT, writes};
