//! Tests of clusters whose nodes run in this process, with real sockets and disks.
#![cfg(feature = "server")]
#![allow(clippy::unwrap_used, reason = "tests may panic")]
#![allow(clippy::print_stderr, reason = "the output helps to debug failures")]

mod format_upgrade;
mod forwarding;
#[path = "../harness/mod.rs"]
mod harness;
mod late_acknowledgements;
mod nodes;
mod regressions;
mod replication;
#[allow(dead_code, reason = "the tests of `service` use the rest")]
#[path = "../service/support.rs"]
mod support;

use harness::{in_process::TIMEOUT, writes};
