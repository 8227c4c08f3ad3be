//! The import rules for each layer. See ARCHITECTURE.md for a diagram.

/// The crates that hold the lower layers of `roster`.
pub(crate) const PART_CRATES: [&str; 6] = [
    "roster_runtime",
    "roster_core",
    "roster_raft",
    "roster_agent",
    "roster_kubernetes",
    "roster_cli",
];

/// The submodules of a module, in rows from the bottom up. Each may only import from lower rows.
pub(crate) type Order = &'static [&'static [&'static str]];

/// The modules whose submodules have an order.
pub(crate) const ORDERS: &[(&str, Order)] = &[
    ("service", SERVICE_ORDER),
    ("agent", AGENT_ORDER),
    ("agent::adapters", ADAPTER_ORDER),
];

const SERVICE_ORDER: Order = &[
    &["call_kind", "status"],
    &["call"],
    &["limits"],
    &["caller"],
    &["shared"],
    &["v1", "etcd", "xds"],
    &["incoming_call"],
    &["api", "forward_handler"],
];

const AGENT_ORDER: Order = &[
    &["anonymous", "consul_model", "protocol"],
    &["error"],
    &["import"],
    &["policy", "service_settings"],
    &["config"],
    &["limits"],
    &["copy"],
    &["backend"],
    &["local"],
    &["shared"],
    &["adapters"],
    &["startup"],
];

/// The adapters share one row, so none may import another.
const ADAPTER_ORDER: Order = &[&["consul", "dns", "eureka", "redis", "zookeeper"]];

/// The modules that may only read and write through `agent::backend`.
pub(crate) const BACKEND_USERS: &[&str] = &["agent::adapters", "agent::shared"];

/// The modules and items with which they could go around it.
pub(crate) const BEHIND_BACKEND: &[&str] = &[
    "agent::copy",
    "key_client",
    "roster_client::Client",
    "roster_client::key_client",
    "tonic::transport",
];

/// The layers that log under the name of another, because the log filters of a release know their code by that name.
pub(crate) const LOG_TARGETS: &[(&str, &str)] = &[("tls", "transport")];

/// The rules of one layer.
pub(crate) struct Layer {
    /// The name of the top-level module.
    pub(crate) name: &'static str,
    /// The layers that this layer may import. All of them are lower layers.
    pub(crate) imports: &'static [&'static str],
    /// The crates and items that this layer must never use.
    pub(crate) banned: &'static [&'static str],
}

/// The crates and items banned in deterministic layers. These layers must not use clocks, randomness or I/O, so that
/// the same log produces the same state on every node.
const NONDETERMINISTIC_ITEMS: &[&str] = &[
    "tokio",
    "tonic",
    "openraft",
    "rocksdb",
    "rand",
    "tracing",
    "std::time::Instant",
    "std::time::SystemTime",
    "std::fs",
    "std::net::TcpStream",
    "std::net::TcpListener",
    "std::net::UdpSocket",
    "std::net::ToSocketAddrs",
    "std::thread",
    "std::env",
];

/// All layers, from the bottom up.
#[rustfmt::skip] // a table is easier to read with one layer per row
pub(crate) const LAYERS: &[Layer] = &[
    Layer { name: "model", imports: &[], banned: NONDETERMINISTIC_ITEMS },
    Layer { name: "fair_queue", imports: &[], banned: &["tonic", "openraft", "rocksdb"] },
    Layer { name: "blocking", imports: &["fair_queue"], banned: &["tonic", "openraft", "rocksdb", "rand", "std::fs"] },
    Layer { name: "budget", imports: &[], banned: &["tonic", "openraft", "rocksdb"] },
    Layer { name: "quota", imports: &["budget"], banned: &["tonic", "openraft", "rocksdb"] },
    Layer { name: "throttle", imports: &[], banned: &["tonic", "openraft", "rocksdb"] },
    Layer { name: "metrics", imports: &["throttle"], banned: &["openraft", "rocksdb"] },
    Layer { name: "allowed_hosts", imports: &[], banned: &["tonic", "openraft", "rocksdb"] },
    Layer { name: "file_limit", imports: &[], banned: &["tonic", "openraft", "rocksdb"] },
    Layer { name: "memory", imports: &[], banned: &["tonic", "openraft", "rocksdb"] },
    Layer { name: "files", imports: &[], banned: &["tonic", "openraft", "rocksdb"] },
    Layer { name: "query", imports: &[], banned: &["tonic", "openraft", "rocksdb"] },
    Layer { name: "listen", imports: &[], banned: &["tonic", "openraft", "rocksdb"] },
    Layer { name: "tls", imports: &["throttle"], banned: &["tonic", "openraft", "rocksdb"] },
    Layer { name: "registry", imports: &["model"], banned: NONDETERMINISTIC_ITEMS },
    Layer { name: "lease_clock", imports: &["model"], banned: NONDETERMINISTIC_ITEMS },
    Layer {
        name: "wire",
        imports: &["model", "registry"],
        banned: &["tokio", "openraft", "rocksdb", "rand", "std::time::Instant", "std::fs", "std::net::TcpStream"],
    },
    Layer { name: "key_client", imports: &["model", "wire"], banned: &["openraft", "rocksdb"] },
    Layer { name: "mount", imports: &["model", "registry", "wire"], banned: &["tokio", "tonic", "std::fs"] },
    Layer {
        name: "storage",
        imports: &["files", "metrics", "model", "registry", "wire"],
        banned: &["tonic", "openraft", "tokio::net"],
    },
    Layer {
        name: "watch",
        imports: &["fair_queue", "model", "registry", "mount"],
        banned: &["tonic", "openraft", "rocksdb", "tokio::net"],
    },
    Layer {
        name: "transport",
        imports: &["blocking", "budget", "files", "listen", "model", "throttle", "tls"],
        banned: &["openraft", "rocksdb"],
    },
    Layer {
        name: "peer",
        imports: &["budget", "model", "throttle", "transport", "wire"],
        banned: &["openraft", "rocksdb"],
    },
    Layer {
        name: "raft",
        imports: &[
            "blocking", "metrics", "model", "registry", "lease_clock", "throttle", "wire", "storage", "watch", "peer",
        ],
        banned: &["rocksdb"],
    },
    // `config` imports `raft` to convert settings into Raft options.
    Layer {
        name: "config",
        imports: &["allowed_hosts", "memory", "model", "wire", "mount", "transport", "raft"],
        banned: &["tonic", "openraft", "rocksdb"],
    },
    Layer {
        name: "node",
        imports: &[
            "blocking", "model", "registry", "lease_clock", "throttle", "wire", "mount", "watch", "peer", "raft",
            "metrics", "config",
        ],
        banned: &["tonic", "openraft", "rocksdb"],
    },
    Layer {
        name: "service",
        imports: &[
            "blocking", "fair_queue", "metrics", "model", "registry", "throttle", "wire", "mount", "watch",
            "budget", "transport", "peer", "node",
        ],
        banned: &["openraft", "rocksdb"],
    },
    // The HTTP API only reaches the node through the gRPC services.
    Layer {
        name: "http",
        imports: &[
            "allowed_hosts", "blocking", "budget", "fair_queue", "metrics", "model", "query", "wire", "mount", "service",
        ],
        banned: &["openraft", "rocksdb"],
    },
    Layer { name: "telemetry", imports: &["model"], banned: &["openraft", "rocksdb"] },
    Layer { name: "health_check", imports: &["blocking", "tls"], banned: &["openraft", "rocksdb"] },
    // The agent is a client of the cluster, so it must not import server-side code.
    Layer {
        name: "agent",
        imports: &[
            "allowed_hosts", "blocking", "file_limit", "listen", "model", "throttle", "wire", "mount", "health_check",
            "budget", "files", "query", "metrics", "key_client", "tls",
        ],
        banned: &["openraft", "rocksdb"],
    },
    Layer { name: "sync", imports: &["listen", "metrics", "model", "throttle", "wire"], banned: &["openraft", "rocksdb"] },
    Layer {
        name: "server",
        imports: &[
            "model", "registry", "lease_clock", "wire", "storage", "watch", "peer", "raft", "node",
            "blocking", "budget", "files", "metrics", "tls",
            "quota", "throttle", "transport", "service", "http", "config", "telemetry", "file_limit", "listen", "agent",
        ],
        banned: &["openraft", "rocksdb"],
    },
    Layer {
        name: "cli",
        imports: &[
            "file_limit", "model", "wire", "mount", "health_check", "transport", "storage", "raft", "config",
            "files", "telemetry", "throttle", "agent", "server", "key_client", "listen", "sync",
        ],
        banned: &["openraft", "rocksdb"],
    },
];

/// The only layer that `main` may import.
pub(crate) const MAIN_IMPORTS: &[&str] = &["cli"];
