//! The metrics of a node, grouped by topic. `docs/reference/metrics.md` lists them for operators.

use std::{sync::Arc, time::SystemTime};

use tokio::runtime::Handle;

use super::{
    alarms::StateCheckCounts, delayed_stop::DelayedStop, listener::ClientQuotas, monitoring::is_ready,
    node_storage::NodeStorage,
};
use crate::{
    metrics::{Counter, Page, add_process_metrics, http_responses},
    model::Status,
    node::{AlarmKind, Node},
    raft::{DiskSpace, MemberProgress, Role},
    service::{self, Api},
    telemetry,
    transport::Tls,
};

/// The server components that provide metrics, other than the node itself and its API.
#[derive(Clone)]
pub(super) struct Sources {
    pub(super) storage: NodeStorage,
    pub(super) quotas: ClientQuotas,
    pub(super) tls: Option<Tls>,
    pub(super) counts: Arc<Counts>,
    pub(super) delayed_stop: DelayedStop,
    started_at: SystemTime,
    runtimes: [(&'static str, Handle); 2],
}

impl Sources {
    /// Must be called on the API runtime.
    pub(super) fn new(storage: NodeStorage, quotas: ClientQuotas, tls: Option<Tls>, raft_runtime: Handle) -> Self {
        Self {
            storage,
            quotas,
            tls,
            counts: Arc::default(),
            delayed_stop: DelayedStop::default(),
            started_at: SystemTime::now(),
            runtimes: [("api", Handle::current()), ("raft", raft_runtime)],
        }
    }
}

/// The counters that the server's background tasks maintain.
#[derive(Debug, Default)]
pub(super) struct Counts {
    leader_changes: Counter,
    pub(super) state_checks: StateCheckCounts,
}

/// Counts the terms in which this node learns of a leader. Runs until Raft stops.
pub(super) async fn count_leader_changes(node: Node, counts: Arc<Counts>) {
    let (mut leadership, mut counted_term) = (node.raft().leadership(), None);
    while let Ok(state) = leadership
        .wait_for(|state| state.leader.is_some() && Some(state.term) != counted_term)
        .await
    {
        counted_term = Some(state.term);
        counts.leader_changes.increment();
    }
}

/// Returns the page that Prometheus scrapes. Blocks while it reads `/proc`.
pub(super) fn render(node: &Node, api: &Api, sources: &Sources) -> String {
    let mut page = Page::default();
    add_alarms(&mut page, node, sources);
    add_client_traffic(&mut page, node, api, &sources.quotas);
    add_quorum(&mut page, node, &sources.counts);
    add_disk(&mut page, node, &sources.storage);
    add_backups(&mut page, api);
    add_leases(&mut page, node);
    add_watches(&mut page, node);
    add_registry(&mut page, node);
    add_history(&mut page, node);
    add_remotes(&mut page, node);
    add_resources(&mut page, sources);
    add_process_metrics(&mut page, sources.started_at);
    page.encode()
}

fn add_gauges<const N: usize>(page: &mut Page, gauges: [(&str, &str, u64); N]) {
    for (name, help, value) in gauges {
        page.gauge(name, help, i64::try_from(value).unwrap_or(i64::MAX));
    }
}

fn add_resources(page: &mut Page, sources: &Sources) {
    let runtimes = sources.runtimes.iter();
    let tasks = runtimes.map(|(name, runtime)| ([("runtime", *name)], runtime.metrics().num_alive_tasks() as u64));
    page.gauges("tasks", "Asynchronous tasks that have not ended", tasks);
    let runtimes = sources.runtimes.iter();
    let wakeups = runtimes.filter_map(|(name, it)| Some(([("runtime", *name)], crate::metrics::task_wakeups(it)?)));
    page.counters("task_wakeups", "Times that an asynchronous task has run", wakeups);
    let budgets = service::budget_usage().map(|(name, used)| ([("budget", name)], used as u64));
    page.gauges(
        "budget_used",
        "The amount of a limited resource that calls hold",
        budgets,
    );
}

fn add_backups(page: &mut Page, api: &Api) {
    let age = api.last_backup().age().map_or(f64::INFINITY, |age| age.as_secs_f64());
    let help = "The time since a client last confirmed a backup to this node";
    page.gauge("backup_age_seconds", help, age);
}

fn add_remotes(page: &mut Page, node: &Node) {
    let remotes = node.datacenters().remotes.iter();
    let remotes = remotes.map(|remote| ([("datacenter", remote.config.name.to_string())], remote.assess(None)));
    let usable = remotes
        .clone()
        .map(|(labels, (usability, _))| (labels, u64::from(usability.is_served())));
    page.gauges(
        "remote_usable",
        "1 while this node serves its mirror of a datacenter",
        usable,
    );
    let ages = remotes
        .clone()
        .map(|(labels, (_, mirror))| (labels, mirror.map_or(f64::INFINITY, |it| it.age().as_secs_f64())));
    page.gauges("remote_age_seconds", "An upper bound on the age of a mirror", ages);
    let sizes = remotes.map(|(labels, (_, mirror))| {
        (
            labels,
            mirror.map_or(0, |it| it.hub.view().state.instance_count() as u64),
        )
    });
    page.gauges("remote_instances", "The instances in a mirror", sizes);
}

fn add_alarms(page: &mut Page, node: &Node, sources: &Sources) {
    let (health, checks) = (node.health(), &sources.counts.state_checks);
    let is_raised = |kind| u64::from(health.alarms.iter().any(|alarm| alarm.kind == kind));
    let alarms = AlarmKind::ALL
        .iter()
        .map(|kind| ([("kind", kind.name())], is_raised(*kind)));
    page.gauges("alarm", "1 while this node has raised an alarm of this kind", alarms);
    let checks = [
        ("equal", &checks.equal),
        ("different", &checks.different),
        ("incomplete", &checks.incomplete),
    ];
    let checks = checks.map(|(outcome, count)| ([("outcome", outcome)], count.value()));
    page.counters(
        "state_checks",
        "Cluster-wide state hash checks that this node has run",
        checks,
    );
    if let Some(tls) = &sources.tls {
        let help = "The time until the first of this node's certificates expires";
        page.gauge(
            "certificate_expiry_seconds",
            help,
            tls.time_until_expiry().as_secs_f64(),
        );
    }
}

#[rustfmt::skip] // a table is easiest to read with one row per line
fn add_client_traffic(page: &mut Page, node: &Node, api: &Api, quotas: &ClientQuotas) {
    add_gauges(page, [
        ("ready", "1 while this node can serve linearizable reads", is_ready(node).into()),
        ("client_connections", "Open connections on the client port", quotas.connections.used() as u64),
        ("client_connections_limit", "The maximum number of client connections", quotas.connections.capacity() as u64),
        ("event_streams", "Open HTTP event streams", quotas.event_streams.used() as u64),
        ("overloaded", "1 while calls wait more than 200 ms for the CPU", service::is_overloaded().into()),
        ("unread_bytes", "Memory used by in-flight requests and unread responses", service::charged_bytes() as u64),
    ]);
    page.gauge("uptime_seconds", "The time since this node started", node.uptime().as_secs_f64());
    api.request_metrics().add_to(page);
    http_responses::add_to(page);
    page.counter("overload_rejections", "Calls that admission control has rejected", service::overload_rejections());
    page.counter("evicted_connections", "Connections closed to free memory or connection slots", service::evicted_connections());
    page.counter("log_lines_dropped", "Log lines dropped because stderr was blocked", telemetry::dropped_lines());
}

#[rustfmt::skip] // a table is easiest to read with one row per line
fn add_quorum(page: &mut Page, node: &Node, counts: &Counts) {
    let (status, configuration) = (node.status(), node.raft().configuration());
    let voters = || configuration.members.iter().filter(|member| member.voter);
    let is_voter = voters().any(|member| member.node_id == node.node_id());
    add_gauges(page, [
        ("is_leader", "1 while this node is the leader", (status.role == Role::Leader).into()),
        ("has_leader", "1 while this node has a known leader", status.leader.is_some().into()),
        ("is_voter", "1 if this node is a voter, 0 if it is a learner", is_voter.into()),
        ("voters", "The number of voters in the cluster", voters().count() as u64),
        ("term", "The current Raft term of this node", node.term().0),
    ]);
    page.counter("leader_changes", "Leader elections seen by this node", counts.leader_changes.value());
    page.gauge("quorum_age_seconds", "The time since this node heard from a quorum", status.quorum_age().as_secs_f64());

    let others = configuration.members.iter().filter(|member| member.node_id != node.node_id());
    // A replacement has the name of its predecessor, and a name must label only one series.
    let others = others.filter(|member| member.predecessor(&configuration.members).is_none());
    let others = others.filter_map(|member| {
        Some(([("member", member.name.to_string())], *configuration.progress.get(&member.node_id)?))
    });
    let silence = |progress: MemberProgress| progress.since_contact.map_or(f64::INFINITY, |time| time.as_secs_f64());
    let lags = others.clone().map(|(labels, progress)| (labels, progress.lag));
    page.gauges("member_lag", "On the leader, the log entries that a member hasn't acknowledged", lags);
    let contacts = others.map(|(labels, progress)| (labels, silence(progress)));
    page.gauges("member_contact_seconds", "On the leader, the time since a member responded", contacts);
}

#[rustfmt::skip] // a table is easiest to read with one row per line
fn add_disk(page: &mut Page, node: &Node, storage: &NodeStorage) {
    let (log, disk, snapshot) = (storage.log.stats(), *storage.disk.lock(), storage.snapshots.latest());
    let (snapshot_index, snapshot_bytes) = snapshot.map_or((0, 0), |file| (file.index, file.size_bytes));
    let is_full = node.raft().disk_space() >= DiskSpace::Full;
    add_gauges(page, [
        ("log_index", "The index of the last log entry", node.raft().status().last_log_index.0),
        ("log_durable_index", "The index of the last synced log entry", log.durable_index.unwrap_or(0)),
        ("log_queued_writes", "Log writes that are waiting for the disk", log.queued_writes as u64),
        ("disk_full", "1 while this node's disk is full or nearly full", is_full.into()),
        ("snapshot_index", "The last log index that the latest snapshot covers", snapshot_index),
        ("snapshot_bytes", "The size of the latest snapshot", snapshot_bytes),
    ]);
    if let Some(free) = disk.free_bytes {
        let usable = free.saturating_sub(disk.full_threshold_bytes);
        add_gauges(page, [
            ("disk_free_bytes", "Free space on the disk that holds the data directory", free),
            ("disk_usable_bytes", "Bytes left before the disk is considered full", usable),
        ]);
    }
    let snapshot_duration = *node.raft().stats().snapshot_duration.lock();
    page.gauge("snapshot_seconds", "The time taken to write the last snapshot", snapshot_duration.as_secs_f64());
    page.gauge("log_write_wait_seconds", "The age of the oldest unsynced write", log.oldest_write_age.as_secs_f64());
    page.counter("log_syncs", "Syncs of the Raft log", log.syncs);
    page.histogram("log_fsync_seconds", "The time to write and sync log entries", storage.log.sync_durations());
}

#[rustfmt::skip] // a table is easiest to read with one row per line
fn add_leases(page: &mut Page, node: &Node) {
    let is_running = node.status().lease_clock_running;
    add_gauges(page, [
        ("leases", "Active leases", node.state().lease_count() as u64),
        ("lease_clock_running", "1 if the lease clock is running, as far as this node knows", is_running.into()),
        ("renewal_backlog", "1 while renewals can't get into this node or, on the leader, into any; lease time is then slowed", node.raft().has_backlog().into()),
    ]);
    let renewals = node.renewal_counts();
    page.counters("renewals", "Lease renewals that this node's clients have sent", [
        ([("outcome", "renewed")], renewals.renewed.value()),
        ([("outcome", "not_found")], renewals.not_found.value()),
        ([("outcome", "unconfirmed")], renewals.unconfirmed.value()),
    ]);
    let delays = node.raft().stats().expiry_delays.sample();
    page.counter("expired_instances", "Instances that expired while this node was the leader", delays.count());
    page.histogram("expiry_delay_seconds", "Time from lease expiry to instance removal, on the lease clock", delays);
}

#[rustfmt::skip] // a table is easiest to read with one row per line
fn add_watches(page: &mut Page, node: &Node) {
    let (hub, keys) = (node.hub().stats(), node.hub().key_history());
    add_gauges(page, [
        ("watches", "Open watches on this node", node.watch_count() as u64),
        ("watch_queued_bytes", "The total size of all watch queues in bytes", hub.queued_bytes),
        ("watch_history_changes", "The number of instance changes in the watch history", hub.history_changes as u64),
        ("watch_history_bytes", "The size of the watch history in bytes", hub.history_bytes as u64),
        ("watch_oldest_revision", "The oldest revision for resuming instance watches", hub.compacted_revision.0),
        ("key_history_changes", "The number of changes in the history of stored keys", keys.change_count() as u64),
        ("key_history_bytes", "The size of the old versions in the history of stored keys", keys.size_bytes()),
    ]);
    page.counter("watch_changes", "Instance changes delivered, counted once per watcher", hub.delivered_changes);
    page.counter("watch_overflows", "Watch queues dropped to limit memory or filtering time", hub.overflows);
    page.counters("watch_resets", "Snapshots sent to watchers in place of individual changes", [
        ([("reason", "compacted")], hub.resets.compacted),
        ([("reason", "lagged")], hub.resets.lagged),
        ([("reason", "other_cluster")], hub.resets.other_cluster),
    ]);
}

#[rustfmt::skip] // a table is easiest to read with one row per line
fn add_registry(page: &mut Page, node: &Node) {
    let view = node.hub().view();
    let (state, statuses) = (&view.state, [Status::Starting, Status::Up, Status::Draining, Status::Down]);
    let instances = statuses.map(|status| ([("status", status.name())], state.count_with_status(status)));
    page.gauges("instances", "Registered instances", instances);
    add_gauges(page, [
        ("kept_instances", "Instances kept registered by an expiry guard", state.kept_instance_count() as u64),
        ("keys", "Stored keys", state.keys().count() as u64),
        ("key_bytes", "The size of the stored keys in bytes", state.keys().size_bytes()),
        ("key_bytes_limit", "The maximum size of the stored keys in bytes", state.settings().max_total_key_bytes),
        ("revision", "The registry's revision on this node", state.revision().0),
        ("applied_index", "The index of the last applied entry", view.applied.0),
    ]);
    let age = node.age().map_or(-1.0, |age| age.as_secs_f64());
    page.gauge("state_age_seconds", "Upper bound on how stale this node's data is; -1 if unknown", age);
    let (version, format) = (env!("CARGO_PKG_VERSION").to_owned(), node.raft().newest_format().to_string());
    let build = [("version", version), ("format", format)];
    page.gauges("build_info", "Always 1; labels: Roster version and newest supported log format", [(build, 1_u64)]);
}

/// No label names a service or a namespace, because anybody may read the metrics.
#[rustfmt::skip] // a table is easiest to read with one row per line
fn add_history(page: &mut Page, node: &Node) {
    let state = node.state();
    let (history, versions) = (state.service_history(), state.key_versions());
    let failures = history.iter().filter(|event| event.is_recent_failure(state.clock()));
    add_gauges(page, [
        ("lost_services", "Services whose last instance expired or failed", history.losses(None, None).count() as u64),
        ("unavailable_services", "Services with instances, none of which serves", state.unavailable_service_count()),
        ("recent_instance_failures", "Instances that failed or expired in the last hour", failures.count() as u64),
        ("timeline_entries", "The number of entries in the timeline", state.timeline().count() as u64),
        ("service_events", "The number of events in the histories of all services", history.count() as u64),
        ("key_version_bytes", "The size of the kept versions of keys in bytes", versions.size_bytes() as u64),
    ]);
}
