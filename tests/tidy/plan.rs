//! The import rules of `src/`: the layers that each layer may import, and what it must never use. ARCHITECTURE.md has a
//! diagram of them.

/// The rules of one layer.
pub(crate) struct Layer {
    /// The top-level module.
    pub(crate) name: &'static str,
    /// The layers that it may import. Imports only point down.
    pub(crate) imports: &'static [&'static str],
    /// The crates and items that it must never use.
    pub(crate) never: &'static [&'static str],
}

/// A deterministic layer receives the time as an argument and uses no randomness, so that the same log leads to the
/// same state on every node.
const PURE: &[&str] = &[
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
    Layer { name: "model", imports: &[], never: PURE },
    Layer { name: "blocking", imports: &[], never: &["tonic", "openraft", "rocksdb", "rand", "std::fs"] },
    Layer { name: "registry", imports: &["model"], never: PURE },
    Layer { name: "lease_clock", imports: &["model"], never: PURE },
    Layer {
        name: "wire",
        imports: &["model", "registry"],
        never: &["tokio", "openraft", "rocksdb", "rand", "std::time::Instant", "std::fs", "std::net::TcpStream"],
    },
    Layer { name: "storage", imports: &["model"], never: &["tonic", "openraft", "tokio::net"] },
    Layer { name: "watch", imports: &["model", "registry"], never: &["tonic", "openraft", "rocksdb", "tokio::net"] },
    Layer { name: "peer", imports: &["model", "wire"], never: &["openraft", "rocksdb"] },
    Layer {
        name: "raft",
        imports: &["blocking", "model", "registry", "wire", "storage", "watch", "peer"],
        never: &["rocksdb"],
    },
    Layer {
        name: "node",
        imports: &["blocking", "model", "registry", "lease_clock", "wire", "watch", "peer", "raft"],
        never: &["tonic", "openraft", "rocksdb"],
    },
    Layer {
        name: "service",
        imports: &["blocking", "model", "registry", "wire", "watch", "peer", "node"],
        never: &["openraft", "rocksdb"],
    },
    // Settings are converted to the options of the layers that they configure.
    Layer { name: "config", imports: &["model", "raft"], never: &["tonic", "openraft", "rocksdb"] },
    Layer { name: "telemetry", imports: &["model"], never: &["openraft", "rocksdb"] },
    Layer {
        name: "server",
        imports: &[
            "model", "registry", "lease_clock", "wire", "storage", "watch", "peer", "raft", "node",
            "service", "config", "telemetry",
        ],
        never: &["openraft", "rocksdb"],
    },
    Layer {
        name: "cli",
        imports: &["model", "wire", "config", "telemetry", "server"],
        never: &["openraft", "rocksdb"],
    },
];

/// The only layer that `main` may import.
pub(crate) const MAIN_IMPORTS: &[&str] = &["cli"];
