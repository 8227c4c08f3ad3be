//! The workloads to compare and Roster's performance targets.

use super::spec::{Baseline, Metric, Target, Unit, WorkloadSpec};

const fn metric(name: &'static str, unit: Unit, path: &'static str, target: Target) -> Metric {
    Metric {
        name,
        unit,
        roster_path: path,
        baseline_path: path,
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

const fn instances(target: Target) -> Metric {
    metric("instances", Unit::PerSecond, "/instances_per_second", target)
}

const fn quiet_restart(target: Target) -> Metric {
    metric(
        "the same after a quiet period",
        Unit::Micros,
        "/restart_quiet_us",
        target,
    )
}

const fn bulk_arguments(node: &'static str) -> [&'static str; 9] {
    [
        "batch-register",
        "--batch",
        "10",
        "--clients",
        "64",
        "--connections",
        "1",
        "--to",
        node,
    ]
}

/// The targets of the workloads that have no higher goal: Roster is no worse than the baseline.
const AT_LEAST_EQUAL: Target = Target::MinRatio(1.0);
const AT_MOST_EQUAL: Target = Target::MaxRatio(1.0);

/// The option that makes a workload use plain keys. Such a workload uses the same etcd client for both Roster and etcd.
pub(super) const KEYS_OPTION: &str = "--keys";

/// The option that gives a fleet a cluster with TLS and tokens.
pub(super) const SECURE_OPTION: &str = "--secure";
/// The option that starts a fleet on one follower, and kills it.
pub(super) const RECONNECT_OPTION: &str = "--reconnect";

/// The id of the workload whose nodes have slow disks.
pub(super) const SLOW_DISKS_ID: &str = "failover-slow-disks";

const USUAL_METRICS: &[Metric] = &[rate(AT_LEAST_EQUAL), p99(Target::None), cpu(Target::None)];
/// The goals for writes that take one call on both systems, with 1 and 16 callers.
const SINGLE_WRITE_METRICS: &[Metric] = &[
    rate(Target::MinRatio(2.0)),
    p99(Target::None),
    cpu(Target::MaxRatio(0.4)),
];
const CONCURRENT_WRITE_METRICS: &[Metric] = &[rate(Target::MinRatio(3.0)), p99(Target::None), cpu(Target::None)];
/// The goal for the rate of such writes with 128 callers.
const BUSY_WRITE_RATE: Metric = rate(Target::MinRatio(2.4));
const BUSY_PUT_METRICS: &[Metric] = &[BUSY_WRITE_RATE, p99(Target::None), cpu(Target::MaxRatio(0.3))];

const FLEET_METRICS: &[Metric] = &[
    metric("all views complete", Unit::Micros, "/duration_us", AT_MOST_EQUAL),
    cpu(Target::None),
    metric("failed calls", Unit::Count, "/errors", Target::None),
];

macro_rules! fleet {
    ($id:literal, $description:literal, $clients:literal, $baseline:ident, [$($option:expr),*]) => {
        WorkloadSpec {
            id: concat!("fleet-", $id, "-", $clients),
            description: concat!("a fleet ", $description, "; clients: ", $clients),
            arguments: &["fleet", "--clients", $clients, $($option),*],
            baseline: Baseline::$baseline,
            metrics: FLEET_METRICS,
        }
    };
}

const LIBRARY_METRICS: &[Metric] = &[
    metric("all views complete", Unit::Micros, "/duration_us", Target::None),
    metric(
        "server CPU per idle client and second",
        Unit::Micros,
        "/idle_cpu_us",
        Target::MaxRatio(0.7),
    ),
    metric("server memory per client", Unit::Bytes, "/memory_bytes", Target::None),
    metric(
        "all recovered from a killed leader",
        Unit::Micros,
        "/recovery_us",
        Target::None,
    ),
    metric("lost leases", Unit::Count, "/lost_leases", Target::AbsoluteMax(0.0)),
];

macro_rules! libraries {
    ($name:literal, $description:literal, $clients:literal, [$($argument:expr),*]) => {
        WorkloadSpec {
            id: concat!($name, "-", $clients),
            description: concat!("a fleet that uses the Rust library", $description, "; clients: ", $clients),
            arguments: &["libraries", "--clients", $clients, $($argument),*],
            baseline: Baseline::Etcd,
            metrics: LIBRARY_METRICS,
        }
    };
}

/// Describes a workload on plain keys. `$callers` is appended to the arguments, so the last argument must be the option
/// that sets the number of clients, writers or watchers.
macro_rules! keys {
    ($name:literal, $callers:literal, $description:literal, $write:literal, $metrics:expr, [$($argument:literal),*]) => {
        WorkloadSpec {
            id: concat!("keys-", $name, "-", $callers),
            description: concat!("keys: ", $description, ": ", $callers),
            arguments: &[$($argument,)* $callers, KEYS_OPTION, $write],
            baseline: Baseline::Etcd,
            metrics: $metrics,
        }
    };
    (put, $callers:literal, $metrics:expr) => {
        keys!("put", $callers, "put; clients", "put", $metrics, ["watch", "--watchers", "0", "--writers"])
    };
    (get, $callers:literal) => {
        keys!("get", $callers, "linearizable get; clients", "put", USUAL_METRICS,
            ["list", "--instances", "1", "--clients"])
    };
    (watch, $callers:literal) => {
        keys!("watch", $callers, "deliveries of the puts of 16 clients; watchers", "put", USUAL_METRICS,
            ["watch", "--watchers"])
    };
    (txn, $callers:literal, $metrics:expr) => {
        keys!("txn", $callers, "compare-and-swap; clients", "compare-and-swap", $metrics,
            ["watch", "--watchers", "0", "--writers"])
    };
}

/// All workloads, in execution order.
pub(super) const WORKLOADS: &[WorkloadSpec] = &[
    WorkloadSpec {
        id: "register-1",
        description: "register, 1 client on the leader",
        arguments: &["register", "--clients", "1", "--to", "leader"],
        baseline: Baseline::Etcd,
        metrics: &[rate(AT_LEAST_EQUAL), p99(AT_MOST_EQUAL), cpu(AT_MOST_EQUAL)],
    },
    WorkloadSpec {
        id: "register-1-follower",
        description: "register, 1 client on a follower",
        arguments: &["register", "--clients", "1", "--to", "follower"],
        baseline: Baseline::Etcd,
        metrics: &[rate(AT_LEAST_EQUAL), p99(AT_MOST_EQUAL), cpu(AT_MOST_EQUAL)],
    },
    WorkloadSpec {
        id: "register-16",
        description: "register, 16 clients",
        arguments: &["register", "--clients", "16"],
        baseline: Baseline::Etcd,
        metrics: &[rate(Target::MinRatio(7.0)), p99(AT_MOST_EQUAL), cpu(AT_MOST_EQUAL)],
    },
    WorkloadSpec {
        id: "register-128",
        description: "register, 128 clients",
        arguments: &["register", "--clients", "128"],
        baseline: Baseline::Etcd,
        metrics: &[rate(Target::MinRatio(6.5)), p99(AT_MOST_EQUAL), cpu(AT_MOST_EQUAL)],
    },
    WorkloadSpec {
        id: "shared-1",
        description: "register under a shared lease, 1 client on the leader",
        arguments: &["register-shared", "--clients", "1", "--to", "leader"],
        baseline: Baseline::Etcd,
        metrics: SINGLE_WRITE_METRICS,
    },
    WorkloadSpec {
        id: "shared-1-follower",
        description: "register under a shared lease, 1 client on a follower",
        arguments: &["register-shared", "--clients", "1", "--to", "follower"],
        baseline: Baseline::Etcd,
        metrics: USUAL_METRICS,
    },
    WorkloadSpec {
        id: "shared-16",
        description: "register under a shared lease, 16 clients",
        arguments: &["register-shared", "--clients", "16"],
        baseline: Baseline::Etcd,
        metrics: CONCURRENT_WRITE_METRICS,
    },
    WorkloadSpec {
        id: "shared-128",
        description: "register under a shared lease, 128 clients",
        arguments: &["register-shared", "--clients", "128"],
        baseline: Baseline::Etcd,
        metrics: &[BUSY_WRITE_RATE, p99(Target::None), cpu(Target::None)],
    },
    WorkloadSpec {
        id: "batch",
        description: "batch-register, 100 per call, 16 clients; etcd: register, 16 clients",
        arguments: &["batch-register", "--batch", "100", "--clients", "16"],
        baseline: Baseline::OtherEtcdWorkload("register-16"),
        metrics: &[Metric {
            name: "instances",
            unit: Unit::PerSecond,
            roster_path: "/instances_per_second",
            baseline_path: "/per_second",
            target: AT_LEAST_EQUAL,
        }],
    },
    WorkloadSpec {
        id: "bulk-leader",
        description: "batch-register, 10 per call, 64 clients on one connection to the leader",
        arguments: &bulk_arguments("leader"),
        baseline: Baseline::None,
        metrics: &[instances(Target::None), cpu(Target::None)],
    },
    WorkloadSpec {
        id: "bulk-follower",
        description: "the same on a follower, compared with the leader",
        arguments: &bulk_arguments("follower"),
        baseline: Baseline::OtherRosterWorkload("bulk-leader"),
        metrics: &[instances(Target::MinRatio(0.9)), cpu(Target::None)],
    },
    WorkloadSpec {
        id: "keepalive-leader",
        description: "keep-alive on the leader, 10,000 leases, 16 streams, one id per message",
        arguments: &["keepalive", "--to", "leader"],
        baseline: Baseline::Etcd,
        metrics: USUAL_METRICS,
    },
    WorkloadSpec {
        id: "keepalive-follower",
        description: "keep-alive on followers, same load",
        arguments: &["keepalive", "--to", "follower"],
        baseline: Baseline::Etcd,
        metrics: USUAL_METRICS,
    },
    WorkloadSpec {
        id: "keepalive-all",
        description: "keep-alive on all nodes, same load",
        arguments: &["keepalive", "--to", "all"],
        baseline: Baseline::Etcd,
        metrics: USUAL_METRICS,
    },
    WorkloadSpec {
        id: "keepalive-100",
        description: "keep-alive on the leader, 100 ids per message; etcd: one id per message",
        arguments: &["keepalive", "--to", "leader", "--ids-per-message", "100"],
        baseline: Baseline::OtherEtcdWorkload("keepalive-leader"),
        metrics: &[rate(AT_LEAST_EQUAL), cpu(Target::None)],
    },
    WorkloadSpec {
        id: "list-linearizable",
        description: "list of 100, linearizable, 16 clients",
        arguments: &["list", "--consistency", "linearizable"],
        baseline: Baseline::Etcd,
        metrics: USUAL_METRICS,
    },
    WorkloadSpec {
        id: "list-stale",
        description: "list of 100, stale (etcd: serializable), 16 clients",
        arguments: &["list", "--consistency", "stale"],
        baseline: Baseline::Etcd,
        metrics: USUAL_METRICS,
    },
    WorkloadSpec {
        id: "watch-none",
        description: "16 writers without watchers",
        arguments: &["watch", "--watchers", "0", "--writers", "16"],
        baseline: Baseline::Etcd,
        metrics: &[rate(Target::None), cpu(Target::None)],
    },
    WorkloadSpec {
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
            metric("delivered", Unit::PerSecond, "/per_second", AT_LEAST_EQUAL),
            p99(AT_MOST_EQUAL),
            cpu(Target::None),
            metric("writes", Unit::PerSecond, "/write/per_second", Target::None),
            metric("lost", Unit::Count, "/lost_events", Target::AbsoluteMax(0.0)),
            metric("duplicated", Unit::Count, "/doubled_events", Target::AbsoluteMax(0.0)),
        ],
    },
    WorkloadSpec {
        id: "watch-paced",
        description: "100 writes per second, 1,000 watchers",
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
        baseline: Baseline::None,
        metrics: &[
            p99(Target::None),
            metric("lost", Unit::Count, "/lost_events", Target::AbsoluteMax(0.0)),
        ],
    },
    WorkloadSpec {
        id: "failover",
        description: "longest gap between acknowledgements when the leader is killed, median of 5 kills",
        arguments: &["failover", "--rounds", "5"],
        baseline: Baseline::Etcd,
        metrics: &[
            metric("write", Unit::Micros, "/write_gap_median_us", AT_MOST_EQUAL),
            metric("renewal", Unit::Micros, "/renewal_gap_median_us", AT_MOST_EQUAL),
        ],
    },
    WorkloadSpec {
        id: SLOW_DISKS_ID,
        description: "longest gap when the leader is killed and all syncs take 700 ms, median of 5 kills",
        arguments: &["failover", "--rounds", "5", "--timeout", "5s"],
        baseline: Baseline::Etcd,
        metrics: &[metric("write", Unit::Micros, "/write_gap_median_us", AT_MOST_EQUAL)],
    },
    WorkloadSpec {
        id: "expiry-1000",
        description: "1,000 leases expire at the same time: expiry delay",
        arguments: &["expiry", "--leases", "1000"],
        baseline: Baseline::Etcd,
        metrics: &[p99(AT_MOST_EQUAL)],
    },
    WorkloadSpec {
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
    WorkloadSpec {
        id: "expiry-100000",
        description: "100,000 leases expire at the same time",
        arguments: &["expiry", "--leases", "100000", "--ttl", "60s"],
        baseline: Baseline::None,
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
    WorkloadSpec {
        id: "memory",
        description: "100,000 instances, each with its own lease",
        arguments: &["memory", "--instances", "100000", "--keep"],
        baseline: Baseline::Etcd,
        metrics: &[
            metric(
                "memory per instance, per node",
                Unit::Bytes,
                "/resident_bytes_per_instance",
                AT_MOST_EQUAL,
            ),
            metric("disk usage, all nodes", Unit::Bytes, "/disk_bytes", Target::None),
            metric("restart time, one node", Unit::Micros, "/restart_one_us", AT_MOST_EQUAL),
            metric(
                "restart time, all nodes",
                Unit::Micros,
                "/restart_all_us",
                AT_MOST_EQUAL,
            ),
            quiet_restart(Target::None),
        ],
    },
    WorkloadSpec {
        id: "memory-million",
        description: "a million instances, compared with 100,000",
        arguments: &["memory", "--instances", "1000000", "--keep"],
        baseline: Baseline::OtherRosterWorkload("memory"),
        metrics: &[
            metric("restart time, all nodes", Unit::Micros, "/restart_all_us", Target::None),
            quiet_restart(Target::MaxRatio(10.0)),
        ],
    },
    WorkloadSpec {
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
        baseline: Baseline::OtherRosterWorkload("watch-none"),
        metrics: &[Metric {
            name: "writes",
            unit: Unit::PerSecond,
            roster_path: "/write/per_second",
            baseline_path: "/per_second",
            target: Target::None,
        }],
    },
    keys!(put, "1", SINGLE_WRITE_METRICS),
    keys!(put, "16", CONCURRENT_WRITE_METRICS),
    keys!(put, "128", BUSY_PUT_METRICS),
    keys!(get, "1"),
    keys!(get, "16"),
    keys!(get, "128"),
    keys!(watch, "1"),
    keys!(watch, "16"),
    keys!(watch, "128"),
    keys!(txn, "1", USUAL_METRICS),
    keys!(txn, "16", USUAL_METRICS),
    keys!(txn, "128", USUAL_METRICS),
    fleet!("start", "starts", "5000", Etcd, []),
    fleet!("start", "starts", "500", Etcd, []),
    fleet!("secure", "starts with TLS and tokens", "5000", Etcd, [SECURE_OPTION]),
    fleet!("secure", "starts with TLS and tokens", "500", Etcd, [SECURE_OPTION]),
    fleet!("reconnect", "reconnects", "5000", Etcd, [RECONNECT_OPTION]),
    fleet!("reconnect", "reconnects", "500", Etcd, [RECONNECT_OPTION]),
    fleet!(
        "secure-reconnect",
        "reconnects with TLS and tokens",
        "5000",
        Etcd,
        [SECURE_OPTION, RECONNECT_OPTION]
    ),
    fleet!(
        "secure-reconnect",
        "reconnects with TLS and tokens",
        "500",
        Etcd,
        [SECURE_OPTION, RECONNECT_OPTION]
    ),
    fleet!(
        "separate",
        "starts with separate calls for each service",
        "5000",
        Etcd,
        ["--separate-calls"]
    ),
    fleet!(
        "etcd-api",
        "of etcd's clients starts",
        "5000",
        Etcd,
        ["--protocol", "etcd"]
    ),
    fleet!(
        "consul-api",
        "of Consul's clients starts",
        "500",
        Consul,
        ["--protocol", "consul"]
    ),
    libraries!("libraries", "", "2000", []),
    libraries!("libraries", "", "5000", []),
    libraries!("libraries-secure", ", with TLS and tokens", "5000", [SECURE_OPTION]),
    WorkloadSpec {
        id: "list-20",
        description: "list of 20, linearizable, 16 clients",
        arguments: &["list", "--instances", "20"],
        baseline: Baseline::None,
        metrics: &[rate(Target::None), p99(Target::None), cpu(Target::None)],
    },
    WorkloadSpec {
        id: "list-20-http",
        description: "the same over HTTP, compared with gRPC",
        arguments: &["lookup", "list", "--clients", "16"],
        baseline: Baseline::OtherRosterWorkload("list-20"),
        metrics: &[rate(Target::None), p99(Target::None), cpu(Target::None)],
    },
    WorkloadSpec {
        id: "consul-health",
        description: "Consul's health query for 20 instances, 16 clients",
        arguments: &["lookup", "health", "--clients", "16"],
        baseline: Baseline::Consul,
        metrics: USUAL_METRICS,
    },
    WorkloadSpec {
        id: "consul-dns",
        description: "DNS query for 20 addresses, 16 clients",
        arguments: &["lookup", "dns", "--clients", "16"],
        baseline: Baseline::Consul,
        metrics: USUAL_METRICS,
    },
    WorkloadSpec {
        id: "consul-blocking",
        description: "changes delivered to 1,000 blocking queries on one service",
        arguments: &["lookup", "blocking", "--clients", "1000"],
        baseline: Baseline::Consul,
        metrics: USUAL_METRICS,
    },
    WorkloadSpec {
        id: "zookeeper-pipeline",
        description: "ZooKeeper: 2,000 pipelined creates",
        arguments: &["zookeeper", "pipeline"],
        baseline: Baseline::Zookeeper,
        metrics: &[rate(Target::MinRatio(3.0)), cpu(Target::None)],
    },
    WorkloadSpec {
        id: "zookeeper-register",
        description: "ZooKeeper: 200 sessions start, register and close",
        arguments: &["zookeeper", "register"],
        baseline: Baseline::Zookeeper,
        metrics: &[rate(Target::MinRatio(1.5)), cpu(Target::None)],
    },
    WorkloadSpec {
        id: "zookeeper-queue",
        description: "ZooKeeper: items through a queue, 4 sessions on 3 servers",
        arguments: &["zookeeper", "queue"],
        baseline: Baseline::Zookeeper,
        metrics: &[rate(Target::MinRatio(1.2)), cpu(Target::None)],
    },
    WorkloadSpec {
        id: "zookeeper-queue-local",
        description: "ZooKeeper: items through a queue, 4 sessions on 1 server",
        arguments: &["zookeeper", "queue", "--one-server"],
        baseline: Baseline::Zookeeper,
        metrics: &[rate(AT_LEAST_EQUAL), cpu(Target::None)],
    },
];
