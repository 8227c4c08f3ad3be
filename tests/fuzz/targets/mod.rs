//! Fuzz targets for the state machine and for every parser of network, disk or user input.
//!
//! Each target takes a byte string and reports whether the code under test accepted it. Any panic or failed assertion
//! indicates a bug. `scripts/fuzz` runs the targets under libFuzzer with coverage feedback. `cargo test` runs them on
//! their seeds, the stored corpus, and mutations of both (see `tests.rs`).
//!
//! Seeds are valid inputs produced by the current encoders, so they never go stale. Every target must accept its own
//! seeds, which guards against a target that rejects all input and tests nothing.

mod agent;
mod apply;
pub(crate) mod config;
mod eureka;
mod input;
mod log_record;
mod mount;
mod name;
mod page_token;
pub(crate) mod raft;
mod request;
mod response;
mod sample;
mod selector;
mod snapshot_body;
mod storage;
mod zookeeper_import;

/// Indicates whether the code under test accepted an input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Accepted,
    Rejected,
}

impl Verdict {
    /// Returns `Accepted` if the input was decoded.
    fn from_result<T, E>(result: &Result<T, E>) -> Self {
        Self::from_bool(result.is_ok())
    }

    fn from_bool(is_accepted: bool) -> Self {
        if is_accepted { Self::Accepted } else { Self::Rejected }
    }
}

/// A fuzz target.
pub(crate) struct Target {
    pub(crate) name: &'static str,
    run: fn(&[u8]) -> Verdict,
    seeds: fn() -> Vec<Vec<u8>>,
}

impl Target {
    /// Runs the target with an input. Panics if it finds a bug.
    pub(crate) fn run(&self, bytes: &[u8]) -> Verdict {
        (self.run)(bytes)
    }

    /// Returns the seed inputs, all of which the target must accept.
    pub(crate) fn seeds(&self) -> Vec<Vec<u8>> {
        (self.seeds)()
    }
}

/// All targets. `libfuzzer/Cargo.toml` has a binary for each of them.
#[rustfmt::skip] // a table is easier to read with one row per line
pub(crate) const TARGETS: &[Target] = &[
    Target { name: "answer", run: response::run, seeds: response::seeds },
    Target { name: "apply", run: apply::run, seeds: apply::seeds },
    Target { name: "config", run: config::run, seeds: config::seeds },
    Target { name: "consul", run: agent::run_consul, seeds: agent::consul_seeds },
    Target { name: "dns", run: agent::run_dns, seeds: agent::dns_seeds },
    Target { name: "etcd", run: mount::run_etcd, seeds: mount::etcd_seeds },
    Target { name: "eureka", run: eureka::run, seeds: eureka::seeds },
    Target { name: "identity", run: storage::run_identity, seeds: storage::identity_seeds },
    Target { name: "log_record", run: log_record::run, seeds: log_record::seeds },
    Target { name: "mount", run: mount::run, seeds: mount::seeds },
    Target { name: "name", run: name::run, seeds: name::seeds },
    Target { name: "page_token", run: page_token::run, seeds: page_token::seeds },
    Target { name: "peer", run: raft::run, seeds: raft::seeds },
    Target { name: "redis", run: agent::run_redis, seeds: agent::redis_seeds },
    Target { name: "request", run: request::run, seeds: request::seeds },
    Target { name: "selector", run: selector::run, seeds: selector::seeds },
    Target { name: "snapshot_body", run: snapshot_body::run, seeds: snapshot_body::seeds },
    Target { name: "snapshot_file", run: storage::run_snapshot_file, seeds: storage::snapshot_file_seeds },
    Target { name: "stored_value", run: storage::run_stored_value, seeds: storage::stored_value_seeds },
    Target { name: "write_ahead_log", run: storage::run_write_ahead_log, seeds: storage::write_ahead_log_seeds },
    Target { name: "zookeeper", run: agent::run_zookeeper, seeds: agent::zookeeper_seeds },
    Target { name: "zookeeper_import", run: zookeeper_import::run, seeds: zookeeper_import::seeds },
];

/// Returns the target with this name.
///
/// # Panics
/// Panics if the target is unknown.
pub(crate) fn find_by_name(name: &str) -> &'static Target {
    let found = TARGETS.iter().find(|target| target.name == name);
    found.unwrap_or_else(|| panic!("unknown target {name}"))
}
