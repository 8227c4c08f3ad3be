//! The budgets that all clients of the agent share, other than those of [`memory`].

use std::sync::LazyLock;

use super::memory;
use crate::budget::Budget;

/// The streams for the watches of blocking queries for keys. A node limits the streams of a connection.
pub(in crate::agent) static KEY_WATCHES: LazyLock<Budget> = LazyLock::new(|| Budget::new(1_000));
/// The writes in progress on Consul's port.
pub(in crate::agent) static CONSUL_WRITES: LazyLock<Budget> = LazyLock::new(|| Budget::new(1_024));
/// The writes that requests for several records have in flight, besides the first of each. One takes about 30 KiB.
pub(in crate::agent) static CONCURRENT_WRITES: LazyLock<Budget> = LazyLock::new(|| Budget::new(256));
/// Consul's sessions that depend on this agent.
pub(in crate::agent) static CONSUL_SESSIONS: LazyLock<Budget> = LazyLock::new(|| Budget::new(4_096));
/// The cost of matching the patterns of Redis's subscribers. It allows 32 connections to reach their own limit.
pub(in crate::agent) static REDIS_PATTERN_COST: LazyLock<Budget> = LazyLock::new(|| Budget::new(1 << 20));

/// Returns the name of each of the agent's budgets, and the amount that clients hold.
pub(in crate::agent) fn usage() -> [(&'static str, usize); 7] {
    [
        ("key_watches", KEY_WATCHES.used()),
        ("consul_writes", CONSUL_WRITES.used()),
        ("concurrent_writes", CONCURRENT_WRITES.used()),
        ("consul_sessions", CONSUL_SESSIONS.used()),
        ("redis_pattern_cost", REDIS_PATTERN_COST.used()),
        ("unread_bytes", memory::UNREAD_BYTES.used()),
        ("zookeeper_watch_bytes", memory::WATCH_BYTES.used()),
    ]
}
