//! The workloads that are compared, and Roster's targets.

/// A workload, with one line in the table for each figure.
pub(super) struct Row {
    /// The name for `--only`.
    pub(super) id: &'static str,
    /// The description in the table.
    pub(super) what: &'static str,
    /// The arguments of `roster bench` and `bench-etcd etcd`.
    pub(super) arguments: &'static [&'static str],
    pub(super) beside: Beside,
    pub(super) figures: &'static [Figure],
}

/// The result with which Roster's is compared.
pub(super) enum Beside {
    /// The same workload on etcd.
    Etcd,
    /// The result of another workload on etcd, because etcd has no equivalent.
    EtcdOf(&'static str),
    /// The result of another workload on Roster.
    RosterOf(&'static str),
    /// No other result. The target is an absolute value.
    Nothing,
}

/// A figure in the results of a workload.
pub(super) struct Figure {
    pub(super) name: &'static str,
    pub(super) unit: Unit,
    /// The JSON pointer to the value in Roster's result. For a list, its mean is used.
    pub(super) roster: &'static str,
    /// The JSON pointer to the value in the other result.
    pub(super) other: &'static str,
    pub(super) goal: Goal,
}

#[derive(Clone, Copy)]
pub(super) enum Unit {
    PerSecond,
    Us,
    Bytes,
    Count,
}

/// Roster's target for a figure.
#[derive(Clone, Copy)]
pub(super) enum Goal {
    /// The minimum ratio to the other value.
    AtLeast(f64),
    /// The maximum ratio to the other value.
    AtMost(f64),
    /// The maximum absolute value.
    Within(f64),
    /// No target. The figure is only shown.
    None,
}

const fn same(name: &'static str, unit: Unit, path: &'static str, goal: Goal) -> Figure {
    Figure {
        name,
        unit,
        roster: path,
        other: path,
        goal,
    }
}

const fn rate(goal: Goal) -> Figure {
    same("rate", Unit::PerSecond, "/per_second", goal)
}

const fn p99(goal: Goal) -> Figure {
    same("p99", Unit::Us, "/p99_us", goal)
}

const fn cpu(goal: Goal) -> Figure {
    same(
        "server CPU per operation",
        Unit::Us,
        "/server/cpu_us_per_operation",
        goal,
    )
}

/// The targets for figures that should be at most a third or a sixth of etcd's.
const THIRD: Goal = Goal::AtMost(0.334);
const SIXTH: Goal = Goal::AtMost(0.167);

/// All workloads, in the order in which they run.
pub(super) const ROWS: &[Row] = &[
    Row {
        id: "register-1",
        what: "register, 1 caller at the leader",
        arguments: &["register", "--clients", "1", "--to", "leader"],
        beside: Beside::Etcd,
        figures: &[rate(Goal::AtLeast(3.0)), p99(THIRD), cpu(SIXTH)],
    },
    Row {
        id: "register-1-follower",
        what: "register, 1 caller at a follower",
        arguments: &["register", "--clients", "1", "--to", "follower"],
        beside: Beside::Etcd,
        figures: &[rate(Goal::AtLeast(3.0)), p99(THIRD), cpu(SIXTH)],
    },
    Row {
        id: "register-16",
        what: "register, 16 callers",
        arguments: &["register", "--clients", "16"],
        beside: Beside::Etcd,
        figures: &[rate(Goal::AtLeast(6.0)), p99(THIRD), cpu(SIXTH)],
    },
    Row {
        id: "register-128",
        what: "register, 128 callers",
        arguments: &["register", "--clients", "128"],
        beside: Beside::Etcd,
        figures: &[rate(Goal::AtLeast(8.0)), p99(THIRD), cpu(SIXTH)],
    },
    Row {
        id: "shared-1",
        what: "register under a shared lease, 1 caller at the leader",
        arguments: &["register-shared", "--clients", "1", "--to", "leader"],
        beside: Beside::Etcd,
        figures: &[rate(Goal::AtLeast(1.5)), p99(Goal::None), cpu(Goal::None)],
    },
    Row {
        id: "shared-1-follower",
        what: "register under a shared lease, 1 caller at a follower",
        arguments: &["register-shared", "--clients", "1", "--to", "follower"],
        beside: Beside::Etcd,
        figures: &[rate(Goal::AtLeast(1.5)), p99(Goal::None), cpu(Goal::None)],
    },
    Row {
        id: "shared-16",
        what: "register under a shared lease, 16 callers",
        arguments: &["register-shared", "--clients", "16"],
        beside: Beside::Etcd,
        figures: &[rate(Goal::AtLeast(3.0)), p99(Goal::None), cpu(Goal::None)],
    },
    Row {
        id: "shared-128",
        what: "register under a shared lease, 128 callers",
        arguments: &["register-shared", "--clients", "128"],
        beside: Beside::Etcd,
        figures: &[rate(Goal::AtLeast(4.0)), p99(Goal::None), cpu(Goal::None)],
    },
    Row {
        id: "batch",
        what: "batch-register, 100 per call, 16 callers; etcd: register, 16 callers",
        arguments: &["batch-register", "--batch", "100", "--clients", "16"],
        beside: Beside::EtcdOf("register-16"),
        figures: &[Figure {
            name: "instances",
            unit: Unit::PerSecond,
            roster: "/instances_per_second",
            other: "/per_second",
            goal: Goal::AtLeast(40.0),
        }],
    },
    Row {
        id: "keepalive-leader",
        what: "keep-alive at the leader, 10,000 leases, 16 streams, one id per message",
        arguments: &["keepalive", "--to", "leader"],
        beside: Beside::Etcd,
        figures: &[rate(Goal::AtLeast(1.0)), p99(Goal::None), cpu(Goal::None)],
    },
    Row {
        id: "keepalive-follower",
        what: "keep-alive at followers, the same",
        arguments: &["keepalive", "--to", "follower"],
        beside: Beside::Etcd,
        figures: &[rate(Goal::AtLeast(5.0)), p99(Goal::None), cpu(Goal::None)],
    },
    Row {
        id: "keepalive-all",
        what: "keep-alive over all nodes, the same",
        arguments: &["keepalive", "--to", "all"],
        beside: Beside::Etcd,
        figures: &[rate(Goal::AtLeast(2.0)), p99(Goal::None), cpu(Goal::None)],
    },
    Row {
        id: "keepalive-100",
        what: "keep-alive at the leader, 100 ids per message; etcd: one id per message",
        arguments: &["keepalive", "--to", "leader", "--ids-per-message", "100"],
        beside: Beside::EtcdOf("keepalive-leader"),
        figures: &[rate(Goal::AtLeast(5.0)), cpu(Goal::None)],
    },
    Row {
        id: "list-linearizable",
        what: "list of 100, linearizable, 16 callers",
        arguments: &["list", "--consistency", "linearizable"],
        beside: Beside::Etcd,
        figures: &[rate(Goal::AtLeast(4.0)), p99(Goal::None), cpu(Goal::None)],
    },
    Row {
        id: "list-stale",
        what: "list of 100, stale (etcd: serializable), 16 callers",
        arguments: &["list", "--consistency", "stale"],
        beside: Beside::Etcd,
        figures: &[rate(Goal::AtLeast(4.0)), p99(Goal::None), cpu(Goal::None)],
    },
    Row {
        id: "watch-none",
        what: "16 writers without watchers",
        arguments: &["watch", "--watchers", "0", "--writers", "16"],
        beside: Beside::Etcd,
        figures: &[rate(Goal::None), cpu(Goal::None)],
    },
    Row {
        id: "watch",
        what: "16 writers, 1,000 watchers on 16 streams and connections",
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
        beside: Beside::Etcd,
        figures: &[
            same("delivered", Unit::PerSecond, "/per_second", Goal::AtLeast(3.0)),
            p99(Goal::AtMost(0.5)),
            cpu(Goal::None),
            same("writes", Unit::PerSecond, "/write/per_second", Goal::None),
            same("lost", Unit::Count, "/lost_events", Goal::Within(0.0)),
            same("doubled", Unit::Count, "/doubled_events", Goal::Within(0.0)),
        ],
    },
    Row {
        id: "watch-paced",
        what: "100 writes a second, 1,000 watchers",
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
        beside: Beside::Nothing,
        figures: &[
            p99(Goal::None),
            same("lost", Unit::Count, "/lost_events", Goal::Within(0.0)),
        ],
    },
    Row {
        id: "failover",
        what: "the leader is killed: longest time without an acknowledgement, median of 5",
        arguments: &["failover", "--rounds", "5"],
        beside: Beside::Etcd,
        figures: &[
            same("write", Unit::Us, "/write_gap_median_us", Goal::AtMost(0.5)),
            same("renewal", Unit::Us, "/renewal_gap_median_us", Goal::AtMost(0.5)),
        ],
    },
    Row {
        id: "expiry-1000",
        what: "1,000 leases expire at the same time: how late",
        arguments: &["expiry", "--leases", "1000"],
        beside: Beside::Etcd,
        figures: &[p99(THIRD)],
    },
    Row {
        id: "expiry-10000",
        what: "10,000 leases expire at the same time: the last one, and other clients' renewals",
        arguments: &["expiry", "--leases", "10000", "--ttl", "20s", "--within", "5m"],
        beside: Beside::Etcd,
        figures: &[
            same("last expired after", Unit::Us, "/last_gone_after_us", Goal::Within(1e6)),
            same("renewals before, p99", Unit::Us, "/renew_before/p99_us", Goal::None),
            same(
                "renewals during expiry, p99",
                Unit::Us,
                "/renew_meanwhile/p99_us",
                Goal::None,
            ),
        ],
    },
    Row {
        id: "expiry-100000",
        what: "100,000 leases expire at the same time",
        arguments: &["expiry", "--leases", "100000", "--ttl", "60s"],
        beside: Beside::Nothing,
        figures: &[
            same("last expired after", Unit::Us, "/last_gone_after_us", Goal::Within(5e6)),
            same("renewals before, p99", Unit::Us, "/renew_before/p99_us", Goal::None),
            same(
                "renewals during expiry, p99",
                Unit::Us,
                "/renew_meanwhile/p99_us",
                Goal::None,
            ),
        ],
    },
    Row {
        id: "memory",
        what: "100,000 instances, each with its own lease",
        arguments: &["memory", "--instances", "100000", "--keep"],
        beside: Beside::Etcd,
        figures: &[
            same(
                "memory per instance and node",
                Unit::Bytes,
                "/resident_bytes_per_instance",
                Goal::AtMost(0.35),
            ),
            same("on disk, all nodes", Unit::Bytes, "/disk_bytes", Goal::None),
            same("one node's restart", Unit::Us, "/restart_one_us", Goal::AtMost(0.5)),
            same("all nodes' restart", Unit::Us, "/restart_all_us", Goal::AtMost(0.5)),
        ],
    },
    Row {
        id: "watch-cost",
        what: "16 writers with 1,000 watchers, compared with none",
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
        beside: Beside::RosterOf("watch-none"),
        figures: &[Figure {
            name: "writes",
            unit: Unit::PerSecond,
            roster: "/write/per_second",
            other: "/per_second",
            goal: Goal::AtLeast(0.8),
        }],
    },
];
