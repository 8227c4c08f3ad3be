//! The options that several workloads share, and their limits.

use std::time::Duration;

use clap::{Args, ValueEnum};
use roster_api::{
    limits::{LEASES_MAX_DEFAULT, TTL_MAX_MS, TTL_MIN_MS},
    time::parse_duration,
};
use serde_json::{Map, Value};

use crate::Failure;

/// The maximum number of clients, streams or watchers. Each runs as a task.
const TASKS_MAX: usize = 100_000;
/// The maximum number of connections.
const CONNECTIONS_MAX: usize = 10_000;
/// The maximum measurement duration, in seconds. Most workloads never renew their leases, so a run must fit within the
/// maximum TTL of 24 h.
const MEASUREMENT_MAX_SECONDS: u64 = 12 * 60 * 60;
/// The maximum duration of the warm-up, in seconds.
const WARMUP_MAX_SECONDS: u64 = 60 * 60;
/// The number of clients that share a connection if `--connections` isn't given.
const CLIENTS_PER_CONNECTION: usize = 16;
/// Extra TTL that keeps leases from expiring before the run finishes.
const TTL_MARGIN: Duration = Duration::from_secs(60);

/// The upper bound for delays and call timeouts.
pub(crate) const DELAY_OR_TIMEOUT_MAX: Duration = Duration::from_secs(60 * 60);
pub(crate) const TTL_MAX: Duration = Duration::from_millis(TTL_MAX_MS);

/// The nodes to send requests to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum NodeSelection {
    /// The leader
    Leader,
    /// The followers, round-robin
    Follower,
    /// All nodes, round-robin
    #[default]
    All,
}

/// Options common to all workloads.
#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "Common workload options")]
pub(crate) struct CommonArgs {
    /// Nodes in --endpoints to send requests to
    #[arg(long, value_enum, value_name = "NODES", default_value_t)]
    pub(crate) to: NodeSelection,
    /// Number of connections, spread over the target nodes [default: one per 16 clients, at least one per node]
    #[arg(long, value_name = "N", value_parser = |text: &str| parse_in_range(text, 1, CONNECTIONS_MAX))]
    pub(crate) connections: Option<usize>,
    /// PIDs of the local server processes, for measuring their CPU time and memory
    #[arg(long, value_name = "PID,…", value_delimiter = ',')]
    pub(crate) server_pids: Vec<u32>,
    /// Print progress even if standard error is not a terminal
    #[arg(long)]
    pub(crate) progress: bool,
}

impl CommonArgs {
    /// Returns the number of connections that `clients` share.
    pub(crate) fn connections_for(&self, clients: usize) -> ConnectionCount {
        match self.connections {
            Some(count) => ConnectionCount::Exactly(count),
            None => ConnectionCount::AtLeast(clients.div_ceil(CLIENTS_PER_CONNECTION)),
        }
    }
}

/// The requested number of connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionCount {
    Exactly(usize),
    /// At least this many connections, and at least one per node.
    AtLeast(usize),
}

impl ConnectionCount {
    /// Returns the number of connections to open for the given number of target nodes.
    pub(crate) fn count(self, nodes: usize) -> usize {
        match self {
            Self::Exactly(count) => count,
            Self::AtLeast(count) => count.max(nodes),
        }
    }
}

/// The duration of a workload that runs for a fixed time.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct DurationArgs {
    /// Duration of the measurement, in seconds
    #[arg(long, value_name = "S", default_value_t = 10)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=MEASUREMENT_MAX_SECONDS))]
    pub(crate) seconds: u64,
    /// Duration of the warm-up before the measurement, in seconds
    #[arg(long, value_name = "S", default_value_t = 2)]
    #[arg(value_parser = clap::value_parser!(u64).range(0..=WARMUP_MAX_SECONDS))]
    pub(crate) warmup: u64,
}

impl DurationArgs {
    pub(crate) fn warmup(self) -> Duration {
        Duration::from_secs(self.warmup)
    }

    pub(crate) fn measurement(self) -> Duration {
        Duration::from_secs(self.seconds)
    }

    /// Returns a TTL long enough for a lease to outlive the run without renewals.
    pub(crate) fn lease_ttl(self) -> Duration {
        self.warmup() + self.measurement() + TTL_MARGIN
    }

    /// Adds the durations to the parameters of a report.
    pub(crate) fn add_parameters(self, parameters: &mut Map<String, Value>) {
        parameters.insert("seconds".into(), self.seconds.into());
        parameters.insert("warmup_seconds".into(), self.warmup.into());
    }
}

/// Options for closed-loop workloads, where each client has one request in flight.
#[derive(Args, Clone, Debug)]
pub(crate) struct LoadArgs {
    /// Number of clients, each with one request in flight
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = parse_task_count)]
    pub(crate) clients: usize,
    #[command(flatten)]
    pub(crate) duration: DurationArgs,
    #[command(flatten)]
    pub(crate) common: CommonArgs,
}

impl LoadArgs {
    /// Returns the number of connections that the clients share.
    pub(crate) fn connections(&self) -> ConnectionCount {
        self.common.connections_for(self.clients)
    }

    pub(crate) fn parameters(&self) -> Map<String, Value> {
        let mut parameters = Map::new();
        parameters.insert("clients".into(), self.clients.into());
        self.duration.add_parameters(&mut parameters);
        parameters
    }
}

pub(crate) fn parse_task_count(text: &str) -> Result<usize, String> {
    parse_in_range(text, 1, TASKS_MAX)
}

/// Parses a number, which must be in the range `min..=max`.
pub(crate) fn parse_in_range(text: &str, min: usize, max: usize) -> Result<usize, String> {
    let number = text.parse().ok().filter(|number| (min..=max).contains(number));
    number.ok_or_else(|| format!("invalid number {text:?}: expected {min} to {max}"))
}

pub(crate) fn parse_lease_count(text: &str) -> Result<usize, String> {
    parse_in_range(text, 1, usize::try_from(LEASES_MAX_DEFAULT).unwrap_or(usize::MAX))
}

/// Parses a TTL: 1 s to 24 h, in whole milliseconds.
pub(crate) fn parse_ttl(text: &str) -> Result<Duration, String> {
    let duration = parse_duration(text)?;
    let valid_range = Duration::from_millis(TTL_MIN_MS)..=TTL_MAX;
    if valid_range.contains(&duration) && duration.subsec_nanos().is_multiple_of(1_000_000) {
        Ok(duration)
    } else {
        Err(format!(
            "invalid TTL {text:?}: expected 1s to 24h, in whole milliseconds"
        ))
    }
}

/// Parses a delay of at most one hour.
pub(crate) fn parse_delay(text: &str) -> Result<Duration, String> {
    match parse_duration(text)? {
        delay if delay <= DELAY_OR_TIMEOUT_MAX => Ok(delay),
        _ => Err(format!("invalid duration {text:?}: expected at most 1h")),
    }
}

/// Returns a usage error that names the option.
pub(crate) fn usage_error<T>(option: &str, message: impl AsRef<str>) -> Result<T, Failure> {
    Err(Failure::Usage(format!("{option}: {}", message.as_ref())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn out_of_range_number_is_rejected() {
        assert_eq!(parse_in_range("1", 1, 10), Ok(1));
        assert_eq!(parse_in_range("10", 1, 10), Ok(10));
        for text in ["0", "11", "-1", "1.5", "", "many"] {
            let message = parse_in_range(text, 1, 10).expect_err("out of bounds");
            assert!(message.contains("expected 1 to 10"), "{message}");
        }
    }

    #[test]
    fn invalid_ttl_is_rejected() {
        assert_eq!(parse_ttl("1s"), Ok(Duration::from_secs(1)));
        assert_eq!(parse_ttl("1500ms"), Ok(Duration::from_millis(1_500)));
        assert_eq!(parse_ttl("24h"), Ok(Duration::from_secs(86_400)));
        for text in ["999ms", "25h", "1s1us", "soon"] {
            assert!(parse_ttl(text).is_err(), "{text}");
        }
    }

    #[test]
    fn delay_is_limited_to_one_hour() {
        assert_eq!(parse_delay("0s"), Ok(Duration::ZERO));
        assert_eq!(parse_delay("1h"), Ok(DELAY_OR_TIMEOUT_MAX));
        assert!(parse_delay("61m").is_err() && parse_delay("1000000years").is_err() && parse_delay("soon").is_err());
    }

    #[test]
    fn default_connection_count_covers_every_node() {
        let mut common = CommonArgs::default();
        assert_eq!(common.connections_for(1).count(3), 3);
        assert_eq!(common.connections_for(128).count(3), 8);
        assert_eq!(common.connections_for(17).count(1), 2);
        common.connections = Some(1);
        assert_eq!(common.connections_for(128).count(3), 1);
    }

    #[test]
    fn leases_outlive_the_longest_run() {
        let duration = DurationArgs {
            seconds: MEASUREMENT_MAX_SECONDS,
            warmup: WARMUP_MAX_SECONDS,
        };
        assert!(duration.lease_ttl() <= TTL_MAX);
    }
}
