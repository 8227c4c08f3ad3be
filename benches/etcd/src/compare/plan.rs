//! The workloads to compare and Roster's performance targets.

/// A workload. Each of its metrics gets one line in the table.
pub(super) struct Row {
    /// The name for `--only`.
    pub(super) id: &'static str,
    /// The description in the table.
    pub(super) description: &'static str,
    /// The arguments of `roster bench` and `bench-etcd etcd`.
    pub(super) arguments: &'static [&'static str],
    pub(super) baseline: Baseline,
    pub(super) metrics: &'static [Metric],
}

/// The result to compare Roster against.
pub(super) enum Baseline {
    /// The same workload on etcd.
    Etcd,
    /// The result of another workload on etcd, for a workload that etcd doesn't support.
    EtcdOf(&'static str),
    /// The result of another workload on Roster.
    RosterOf(&'static str),
    /// No baseline. Only absolute targets apply.
    Nothing,
}

/// A metric extracted from a workload's report.
pub(super) struct Metric {
    pub(super) name: &'static str,
    pub(super) unit: Unit,
    /// The JSON pointer to the value in Roster's result. Arrays are averaged.
    pub(super) roster: &'static str,
    /// The JSON pointer to the value in the baseline result.
    pub(super) other: &'static str,
    pub(super) target: Target,
}

#[derive(Clone, Copy)]
pub(super) enum Unit {
    PerSecond,
    Micros,
    Bytes,
    Count,
}

/// Roster's target for a metric.
#[derive(Clone, Copy)]
pub(super) enum Target {
    /// The minimum ratio to the baseline.
    MinRatio(f64),
    /// The maximum ratio to the baseline.
    MaxRatio(f64),
    /// The maximum absolute value.
    AbsoluteMax(f64),
    /// No target. The metric is informational.
    None,
}

const fn metric(name: &'static str, unit: Unit, path: &'static str, target: Target) -> Metric {
    Metric {
        name,
        unit,
        roster: path,
        other: path,
        target,
    }
}

const fn rate(target: Target) -> Metric {
    metric("rate", Unit::PerSecond, "/per_second", target)
}

const fn p99(target: Target) -> Metric {
    metric("p99", Unit::Micros, "/p99_us", target)
}

const fn cpu(target: Target) -> Metric {
    metric(
        "server CPU per operation",
        Unit::Micros,
        "/server/cpu_us_per_operation",
        target,
    )
}

/// Targets of at most one third and one sixth of etcd's value.
const THIRD: Target = Target::MaxRatio(0.334);
const SIXTH: Target = Target::MaxRatio(0.167);

/// All workloads, in execution order.
pub(super) const ROWS: &[Row] = &[
    Row {
        id: "register-1",
        description: "register, 1 caller at the leader",
        arguments: &["register", "--clients", "1", "--to", "leader"],
        baseline: Baseline::Etcd,
        metrics: &[rate(Target::MinRatio(3.0)), p99(THIRD), cpu(SIXTH)],
    },
    Row {
        id: "register-1-follower",
        description: "register, 1 caller at a follower",
        arguments: &["register", "--clients", "1", "--to", "follower"],
        baseline: Baseline::Etcd,
        metrics: &[rate(Target::MinRatio(3.0)), p99(THIRD), cpu(SIXTH)],
    },
    Row {
        id: "register-16",
        description: "register, 16 callers",
        arguments: &["register", "--clients", "16"],
        baseline: Baseline::Etcd,
        metrics: &[rate(Target::MinRatio(6.0)), p99(THIRD), cpu(SIXTH)],
    },
    Row {
        id: "register-128",
        description: "register, 128 callers",
        arguments: &["register", "--clients", "128"],
        baseline: Baseline::Etcd,
        metrics: &[rate(Target::MinRatio(8.0)), p99(THIRD), cpu(SIXTH)],
    },
    Row {
        id: "shared-1",
        description: "register under a shared lease, 1 caller at the leader",
        arguments: &["register-shared", "--clients", "1", "--to", "leader"],
        baseline: Baseline::Etcd,
        metrics: &[rate(Target::MinRatio(1.5)), p99(Target::None), cpu(Target::None)],
    },
    Row {
        id: "shared-1-follower",
        description: "register under a shared lease, 1 caller at a follower",
        arguments: &["register-shared", "--clients", "1", "--to", "follower"],
        baseline: Baseline::Etcd,
        metrics: &[rate(Target::MinRatio(1.5)), p99(Target::None), cpu(Target::None)],
    },
    Row {
        id: "shared-16",
        description: "register under a shared lease, 16 callers",
        arguments: &["register-shared", "--clients", "16"],
        baseline: Baseline::Etcd,
        metrics: &[rate(Target::MinRatio(3.0)), p99(Target::None), cpu(Target::None)],
    },
    Row {
        id: "shared-128",
        description: "register under a shared lease, 128 callers",
        arguments: &["register-shared", "--clients", "128"],
        baseline: Baseline::Etcd,
        metrics: &[rate(Target::MinRatio(4.0)), p99(Target::None), cpu(Target::None)],
    },
    Row {
        id: "batch",
        description: "batch-register, 100 per call, 16 callers; etcd: register, 16 callers",
        arguments: &["batch-register", "--batch", "100", "--clients", "16"],
        baseline: Baseline::EtcdOf("register-16"),
        metrics: &[Metric {
            name: "instances",
            unit: Unit::PerSecond,
            roster: "/instances_per_second",
            other: "/per_second",
            target: Target::MinRatio(40.0),
        }],
    },
    Row {
        id: "keepalive-leader",
        description: "keep-alive at the leader, 10,000 leases, 16 streams, one id per message",
        arguments: &["keepalive", "--to", "leader"],
        baseline: Baseline::Etcd,
        metrics: &[rate(Target::MinRatio(1.0)), p99(Target::None), cpu(Target::None)],
    },
    Row {
        id: "keepalive-follower",
        description: "keep-alive at followers, same load",
        arguments: &["keepalive", "--to", "follower"],
        baseline: Baseline::Etcd,
        metrics: &[rate(Target::MinRatio(5.0)), p99(Target::None), cpu(Target::None)],
    },
    Row {
        id: "keepalive-all",
        description: "keep-alive at all nodes, same load",
        arguments: &["keepalive", "--to", "all"],
        baseline: Baseline::Etcd,
        metrics: &[rate(Target::MinRatio(2.0)), p99(Target::None), cpu(Target::None)],
    },
    Row {
        id: "keepalive-100",
        description: "keep-alive at the leader, 100 ids per message; etcd: one id per message",
        arguments: &["keepalive", "--to", "leader", "--ids-per-message", "100"],
        baseline: Baseline::EtcdOf("keepalive-leader"),
        metrics: &[rate(Target::MinRatio(5.0)), cpu(Target::None)],
    },
    Row {
        id: "list-linearizable",
        description: "list of 100, linearizable, 16 callers",
        arguments: &["list", "--consistency", "linearizable"],
        baseline: Baseline::Etcd,
        metrics: &[rate(Target::MinRatio(4.0)), p99(Target::None), cpu(Target::None)],
    },
    Row {
        id: "list-stale",
        description: "list of 100, stale (etcd: serializable), 16 callers",
        arguments: &["list", "--consistency", "stale"],
        baseline: Baseline::Etcd,
        metrics: &[rate(Target::MinRatio(4.0)), p99(Target::None), cpu(Target::None)],
    },
    Row {
        id: "watch-none",
        description: "16 writers without watchers",
        arguments: &["watch", "--watchers", "0", "--writers", "16"],
        baseline: Baseline::Etcd,
        metrics: &[rate(Target::None), cpu(Target::None)],
    },
    Row {
        id: "watch",
        description: "16 writers, 1,000 watchers on 16 streams and connections",
        arguments: &[
            "watch",
            "--watchers",
            "1000",
            "--writers",
            "16",
            "--streams",
            "16",
            "--connections",
            "16",
        ],
        baseline: Baseline::Etcd,
        metrics: &[
            metric("delivered", Unit::PerSecond, "/per_second", Target::MinRatio(3.0)),
            p99(Target::MaxRatio(0.5)),
            cpu(Target::None),
            metric("writes", Unit::PerSecond, "/write/per_second", Target::None),
            metric("lost", Unit::Count, "/lost_events", Target::AbsoluteMax(0.0)),
            metric("doubled", Unit::Count, "/doubled_events", Target::AbsoluteMax(0.0)),
        ],
    },
    Row {
        id: "watch-paced",
        description: "100 writes a second, 1,000 watchers",
        arguments: &[
            "watch",
            "--watchers",
            "1000",
            "--writers",
            "16",
            "--rate",
            "100",
            "--streams",
            "16",
            "--connections",
            "16",
        ],
        baseline: Baseline::Nothing,
        metrics: &[
            p99(Target::None),
            metric("lost", Unit::Count, "/lost_events", Target::AbsoluteMax(0.0)),
        ],
    },
    Row {
        id: "failover",
        description: "longest gap between acknowledgements when the leader is killed, median of 5 kills",
        arguments: &["failover", "--rounds", "5"],
        baseline: Baseline::Etcd,
        metrics: &[
            metric("write", Unit::Micros, "/write_gap_median_us", Target::MaxRatio(0.5)),
            metric("renewal", Unit::Micros, "/renewal_gap_median_us", Target::MaxRatio(0.5)),
        ],
    },
    Row {
        id: "expiry-1000",
        description: "1,000 leases expire at the same time: expiry delay",
        arguments: &["expiry", "--leases", "1000"],
        baseline: Baseline::Etcd,
        metrics: &[p99(THIRD)],
    },
    Row {
        id: "expiry-10000",
        description: "10,000 leases expire at the same time, while other clients renew theirs",
        arguments: &["expiry", "--leases", "10000", "--ttl", "20s", "--within", "5m"],
        baseline: Baseline::Etcd,
        metrics: &[
            metric(
                "delay of the last expiry",
                Unit::Micros,
                "/last_gone_after_us",
                Target::AbsoluteMax(1e6),
            ),
            metric(
                "renewals before expiry, p99",
                Unit::Micros,
                "/renew_before/p99_us",
                Target::None,
            ),
            metric(
                "renewals during expiry, p99",
                Unit::Micros,
                "/renew_meanwhile/p99_us",
                Target::None,
            ),
        ],
    },
    Row {
        id: "expiry-100000",
        description: "100,000 leases expire at the same time",
        arguments: &["expiry", "--leases", "100000", "--ttl", "60s"],
        baseline: Baseline::Nothing,
        metrics: &[
            metric(
                "delay of the last expiry",
                Unit::Micros,
                "/last_gone_after_us",
                Target::AbsoluteMax(5e6),
            ),
            metric(
                "renewals before expiry, p99",
                Unit::Micros,
                "/renew_before/p99_us",
                Target::None,
            ),
            metric(
                "renewals during expiry, p99",
                Unit::Micros,
                "/renew_meanwhile/p99_us",
                Target::None,
            ),
        ],
    },
    Row {
        id: "memory",
        description: "100,000 instances, each with its own lease",
        arguments: &["memory", "--instances", "100000", "--keep"],
        baseline: Baseline::Etcd,
        metrics: &[
            metric(
                "memory per instance and node",
                Unit::Bytes,
                "/resident_bytes_per_instance",
                Target::MaxRatio(0.35),
            ),
            metric("on disk, all nodes", Unit::Bytes, "/disk_bytes", Target::None),
            metric(
                "one node's restart",
                Unit::Micros,
                "/restart_one_us",
                Target::MaxRatio(0.5),
            ),
            metric(
                "all nodes' restart",
                Unit::Micros,
                "/restart_all_us",
                Target::MaxRatio(0.5),
            ),
        ],
    },
    Row {
        id: "watch-cost",
        description: "16 writers with 1,000 watchers, compared with no watchers",
        arguments: &[
            "watch",
            "--watchers",
            "1000",
            "--writers",
            "16",
            "--streams",
            "16",
            "--connections",
            "16",
        ],
        baseline: Baseline::RosterOf("watch-none"),
        metrics: &[Metric {
            name: "writes",
            unit: Unit::PerSecond,
            roster: "/write/per_second",
            other: "/per_second",
            target: Target::MinRatio(0.8),
        }],
    },
];
