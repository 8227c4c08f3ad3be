//! Checker options: tolerances, time limits and required coverage.

use std::{fs, io, path::Path, time::Duration};

use roster_core::wire::request::DEFAULT_PROGRESS_INTERVAL;

use super::coverage::RequiredCoverage;
use crate::history::Run;

/// The extension of the file that stores the options next to a history.
const OPTIONS_FILE_EXTENSION: &str = "options.json";

/// The tolerances and time limits of the checkers. The defaults are meant for real processes on an otherwise idle
/// machine.
#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct CheckOptions {
    /// The maximum relative drift between two clocks. Roster's guarantees assume a drift of at most 0.001 (0.1%).
    pub drift: f64,
    /// The tolerance for early lease expiry (L1). It can be small, because the checker already uses conservative bounds
    /// for the renewal and expiry times.
    #[serde(rename = "lease_slack")]
    pub early_expiry_slack: Duration,
    /// The extra tolerance for early lease expiry (L1). It is added once for each clock fault that may have advanced
    /// the leader's lease clock.
    #[serde(rename = "clock_jump_credit")]
    pub clock_jump_slack: Duration,
    /// The tolerance for proposing a write after its deadline (I7). It covers the request's transit time, because a
    /// node doesn't start the timeout until the request arrives.
    #[serde(rename = "late_slack")]
    pub deadline_slack: Duration,
    /// The maximum time a node may take to persist its commit index (R1). If a node is killed with `kill -9` within
    /// this time of applying an entry, that entry may be missing right after the restart.
    #[serde(rename = "marker_max")]
    pub max_commit_marker_delay: Duration,
    /// The maximum time a lease may outlive its TTL (L2). Roster guarantees 1 s; the rest is slack for slow machines.
    #[serde(rename = "expiry_max")]
    pub max_expiry_delay: Duration,
    /// The additional time a lease may outlive its TTL per leader change (L2), on top of the time without a leader.
    #[serde(rename = "leader_change")]
    pub leader_change_slack: Duration,
    /// If no write or renewal completes for this long, the checker assumes that the cluster had no leader (L2).
    #[serde(rename = "silence_min")]
    pub min_leaderless_gap: Duration,
    /// The rate at which the leader is assumed to expire leases when many are due at once (L2).
    pub expiries_per_s: u64,
    /// The maximum time between the acknowledgement of a change and its delivery to a watcher, in a cluster without
    /// faults (W11).
    #[serde(rename = "watch_delay_max")]
    pub max_watch_delay: Duration,
    /// The maximum time a node may take to end a watch whose age has exceeded its `max_age` (W11).
    #[serde(rename = "watch_end_max")]
    pub max_watch_end_delay: Duration,
    /// The `max_age` to assume for watches that don't specify one (W11).
    pub watch_max_age: Duration,
    /// The time the cluster is given to recover fully after a fault is healed.
    #[serde(rename = "calm_after")]
    pub stabilization_time: Duration,
    /// The time allowed, after a fault begins or ends, for the affected nodes to notice and for the other nodes to
    /// return to normal (A1, W11).
    pub fault_margin: Duration,
    /// The time it takes for injecting or healing a fault to take full effect (A2).
    #[serde(rename = "fault_edge")]
    pub fault_transition_time: Duration,
    /// The minimum success rate of calls to unaffected nodes while a majority is available (A1). `None` disables the
    /// check.
    #[serde(rename = "success_min")]
    pub min_success_rate: Option<f64>,
    /// The maximum latency of a call to a reachable node (A2). Roster guarantees 5 s; the rest is slack for slow
    /// machines.
    #[serde(rename = "call_max")]
    pub max_call_latency: Duration,
    /// The slack added to the renewal latency limit of min(2 s, TTL / 4) (A2).
    pub renewal_slack: Duration,
    /// The maximum time from the end of the last fault until a write succeeds (A3).
    #[serde(rename = "recovery_max")]
    pub max_recovery_time: Duration,
    /// The total time limit for the linearizability search (I5).
    #[serde(rename = "wgl_time_max")]
    pub linearizability_timeout: Duration,
    /// The number of calls per window in the linearizability search across all keys (I5). Reduce this value if more
    /// than eight clients run concurrently.
    #[serde(rename = "wgl_window")]
    pub linearizability_window: usize,
    /// The minimum coverage that the run must reach.
    pub coverage: RequiredCoverage,
}

impl Default for CheckOptions {
    fn default() -> Self {
        Self {
            drift: 0.001,
            early_expiry_slack: Duration::from_millis(10),
            clock_jump_slack: Duration::from_millis(500),
            deadline_slack: Duration::from_millis(250),
            max_commit_marker_delay: Duration::from_millis(50),
            max_expiry_delay: Duration::from_millis(1_250),
            leader_change_slack: Duration::from_millis(250),
            min_leaderless_gap: Duration::from_millis(200),
            expiries_per_s: 20_000,
            max_watch_delay: Duration::from_secs(5),
            max_watch_end_delay: Duration::from_millis(1_500),
            watch_max_age: Duration::from_secs(10),
            stabilization_time: Duration::from_secs(3),
            fault_margin: Duration::from_secs(2),
            fault_transition_time: Duration::from_millis(500),
            min_success_rate: Some(0.999),
            max_call_latency: Duration::from_millis(5_750),
            renewal_slack: Duration::from_millis(750),
            max_recovery_time: Duration::from_secs(10),
            linearizability_timeout: Duration::from_secs(60),
            linearizability_window: 2_000,
            coverage: RequiredCoverage::default(),
        }
    }
}

impl CheckOptions {
    /// Stores the options next to a history, so that `faults check` reaches the same verdict as the run.
    pub fn save(&self, history_path: &Path) -> io::Result<()> {
        fs::write(
            history_path.with_extension(OPTIONS_FILE_EXTENSION),
            serde_json::to_vec_pretty(self)?,
        )
    }

    /// Returns the options that are stored next to a history, or else the defaults for the run's harness.
    pub fn load(history_path: &Path, run: &Run) -> io::Result<Self> {
        match fs::read(history_path.with_extension(OPTIONS_FILE_EXTENSION)) {
            Ok(json) => Ok(serde_json::from_slice(&json)?),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Err(_) if run.harness == Run::SIMULATION => Ok(Self::for_simulation()),
            Err(_) => Ok(Self::default()),
        }
    }

    /// Relaxes the time limits for a run in which other processes starved the cluster of CPU. Checks that don't depend
    /// on timing are unaffected.
    #[must_use]
    pub fn relaxed_for_busy_machine(self) -> Self {
        Self {
            deadline_slack: Duration::from_secs(1),
            max_commit_marker_delay: Duration::from_millis(600),
            max_expiry_delay: Duration::from_millis(2_500),
            max_watch_delay: Duration::from_secs(20),
            max_watch_end_delay: Duration::from_secs(8),
            stabilization_time: Duration::from_secs(10),
            fault_margin: Duration::from_secs(3),
            min_success_rate: None,
            max_call_latency: Duration::from_secs(9),
            renewal_slack: Duration::from_secs(4),
            max_recovery_time: Duration::from_secs(30),
            ..self
        }
    }

    /// Returns tighter limits for simulated time, which has no scheduling jitter.
    #[must_use]
    pub fn for_simulation() -> Self {
        Self {
            deadline_slack: Duration::from_millis(100),
            max_expiry_delay: Duration::from_secs(1),
            // An idle watch only advances once per progress interval. Allow for network latency on top.
            max_watch_delay: DEFAULT_PROGRESS_INTERVAL + Duration::from_millis(250),
            max_watch_end_delay: Duration::from_secs(1),
            stabilization_time: Duration::from_secs(2),
            max_call_latency: Duration::from_millis(5_250),
            renewal_slack: Duration::from_millis(250),
            max_recovery_time: Duration::from_secs(5),
            ..Self::default()
        }
    }
}

/// Returns a duration in nanoseconds.
pub(super) fn ns(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[test]
fn saved_options_override_harness_defaults() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join(crate::history::HISTORY_FILE);
    let run = Run {
        harness: Run::SIMULATION.into(),
        seed: 1,
        nodes: 3,
        replay: String::new(),
    };
    assert_eq!(CheckOptions::load(&path, &run).unwrap(), CheckOptions::for_simulation());
    let options = CheckOptions::default().relaxed_for_busy_machine();
    options.save(&path).unwrap();
    assert_eq!(CheckOptions::load(&path, &run).unwrap(), options);
}
