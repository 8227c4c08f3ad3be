//! Tests of clusters whose nodes run in this process, with real sockets and disks.
#![allow(clippy::unwrap_used, reason = "tests may panic")]
#![allow(clippy::print_stderr, reason = "the output helps debug failures")]

mod delayed_acks;
mod fake_voter;
mod format_upgrade;
mod forwarding;
mod membership;
mod nodes;
mod regressions;
mod replication;
mod rival_leaders;

use std::{sync::Arc, time::Duration};

use roster::node::{Node, SystemClock};
use roster_harness::{self as harness, in_process::RaftNode, writes};

/// Starts a [`Node`] on top of a running Raft node.
fn start_registry_node(raft_node: &RaftNode, format_delay: Duration) -> Node {
    harness::start_node!(raft_node, Arc::new(SystemClock), format_delay)
}
