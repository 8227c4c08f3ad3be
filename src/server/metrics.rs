//! The metrics of a node, in the text format that Prometheus scrapes.

use std::sync::atomic::Ordering;

use prometheus_client::{
    encoding::text::encode,
    metrics::{counter::ConstCounter, gauge::ConstGauge},
    registry::Registry,
};

use super::{listener::ClientQuotas, node_storage::NodeStorage};
use crate::{
    node::Node,
    raft::{DiskSpace, Role},
    telemetry,
    transport::Tls,
};

/// The parts of a server that have metrics, apart from the node itself.
#[derive(Clone)]
pub(super) struct Sources {
    pub(super) storage: NodeStorage,
    pub(super) quotas: ClientQuotas,
    pub(super) tls: Option<Tls>,
}

pub(super) fn render(node: &Node, Sources { storage, quotas, tls }: &Sources) -> String {
    let (log, usable_disk_bytes) = (storage.log.stats(), storage.usable_bytes.load(Ordering::Relaxed));
    let (status, state, hub) = (node.status(), node.state(), node.hub().stats());
    let disk_full = node.raft().disk_space() >= DiskSpace::Full;
    let members = node.raft().members();
    let voters = || members.iter().filter(|member| member.voter);
    let is_voter = voters().any(|member| member.node_id == node.node_id());
    let age = node.age().map_or(-1.0, |age| age.as_secs_f64());
    #[rustfmt::skip] // a table is easiest to read with one row per line
    let (gauges, seconds, counters) = ([
        ("is_leader", "1 while this node is the leader", u64::from(status.role == Role::Leader)),
        ("has_leader", "1 while this node has a known leader", status.leader.is_some().into()),
        ("is_voter", "1 if this node is a voter, 0 if it is a learner", is_voter.into()),
        ("voters", "The number of voters in the cluster", voters().count() as u64),
        ("term", "The current Raft term of this node", node.term().0),
        ("log_index", "The index of the last log entry", status.log_index.0),
        ("log_durable_index", "The index of the last synced log entry", log.durable_index.unwrap_or(0)),
        ("log_queued_writes", "Log writes that are waiting for the disk", log.queued_writes as u64),
        ("applied_index", "The index of the last applied entry", status.applied_index.0),
        ("revision", "The registry's revision on this node", state.revision().0),
        ("instances", "Registered instances", state.instance_count() as u64),
        ("leases", "Active leases", state.lease_count() as u64),
        ("keys", "Stored keys", state.keys().count() as u64),
        ("key_bytes", "The size of the stored keys in bytes", state.keys().size_bytes()),
        ("key_bytes_limit", "The maximum size of the stored keys in bytes", state.settings().max_total_key_bytes),
        ("client_connections", "Open connections on the client port", quotas.connections.used() as u64),
        ("client_connections_limit", "The maximum number of client connections", quotas.connections.limit() as u64),
        ("event_streams", "Open HTTP event streams", quotas.event_streams.used() as u64),
        ("watches", "Open watches on this node", hub.watches as u64),
        ("watch_queued_bytes", "The total size of all watch queues in bytes", hub.queued_bytes),
        ("watch_history_changes", "The number of instance changes in the watch history", hub.history_changes as u64),
        ("watch_history_bytes", "The size of the watch history in bytes", hub.history_bytes as u64),
        ("watch_oldest_revision", "The oldest revision for resuming instance watches", hub.compacted_revision.0),
        ("lease_clock_running", "1 if lease TTLs are known to be counting down", status.lease_clock_running.into()),
        ("disk_full", "1 while this node's disk is full or nearly full", disk_full.into()),
        ("disk_usable_bytes", "Bytes left before the disk is considered full", usable_disk_bytes),
    ], [
        ("state_age_seconds", "Upper bound on how stale this node's data is; -1 if unknown", age),
        ("log_write_wait_seconds", "The age of the oldest unsynced log write", log.oldest_write_age.as_secs_f64()),
        ("uptime_seconds", "The time since this node started", status.uptime.as_secs_f64()),
    ], [
        ("watch_overflows", "Watch queue overflows caused by slow watchers", hub.overflows),
        ("watch_resets", "Snapshots sent to watchers in place of individual changes", hub.resets),
        ("log_lines_dropped", "Log lines that were dropped because stderr was blocked", telemetry::dropped_lines()),
        ("log_syncs", "Syncs of the Raft log", log.syncs),
    ]);
    let mut registry = Registry::with_prefix("roster");
    for (name, help, value) in gauges {
        registry.register(name, help, ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX)));
    }
    for (name, help, value) in seconds {
        registry.register(name, help, ConstGauge::new(value));
    }
    for (name, help, value) in counters {
        registry.register(name, help, ConstCounter::new(value));
    }
    if let Some(tls) = tls {
        let help = "The time until the first of this node's certificates expires";
        let time_left = ConstGauge::new(tls.time_until_expiry().as_secs_f64());
        registry.register("certificate_expiry_seconds", help, time_left);
        let help = "1 while the certificate files are invalid, so that the previous certificates stay in use";
        let is_failing = ConstGauge::new(i64::from(tls.is_reload_failing()));
        registry.register("certificate_reload_failing", help, is_failing);
    }
    let mut page = String::new();
    encode(&mut page, &registry).expect("writing to a string can't fail");
    page
}
