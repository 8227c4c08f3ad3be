//! Checker options: tolerances, time limits and required coverage.

use std::{fs, io, path::Path, time::Duration};

use roster::wire::request::PROGRESS_DEFAULT;

use super::coverage::RequiredCoverage;
use crate::history::Run;

/// The extension of the file that stores the options next to a history.
const EXTENSION: &str = "options.json";

/// Checker options. The defaults suit real processes on a machine whose only load is the test itself.
#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct CheckOptions {
    /// The maximum relative drift between two clocks. Roster's guarantees hold up to 0.001.
    pub drift: f64,
    /// L1: the tolerance for early expiry. It can be small, because the checker already uses conservative bounds for
    /// the renewal and expiry times.
    pub lease_slack: Duration,
    /// L1: the extra tolerance for each clock fault that may have pushed the leader's lease clock forward.
    pub clock_jump_credit: Duration,
    /// I7: the tolerance for proposing a write after its deadline. It is needed because a node only starts the timeout
    /// when the request arrives.
    pub late_slack: Duration,
    /// R1: entries applied within this window before a `kill -9` may be missing right after the restart.
    pub marker_max: Duration,
    /// L2: how long a lease may outlive its TTL. The guarantee is 1 s; the rest is slack for slow machines.
    pub expiry_max: Duration,
    /// L2: the extra lease lifetime allowed per leader change, on top of the leaderless period itself.
    pub leader_change: Duration,
    /// L2: a gap of at least this length between completed writes or renewals is treated as a leaderless period.
    pub silence_min: Duration,
    /// L2: the assumed expiry rate when many leases are due at once.
    pub expiries_per_s: u64,
    /// W11: the maximum time between the acknowledgement of a change and its delivery to a watcher, in a cluster
    /// without faults.
    pub watch_delay_max: Duration,
    /// W11: how long a node may take to end a watch whose age has exceeded its `max_age`.
    pub watch_end_max: Duration,
    /// W11: the `max_age` of a watch that doesn't set one.
    pub watch_max_age: Duration,
    /// The time the cluster is given to recover fully after a fault is healed.
    pub calm_after: Duration,
    /// A1, W11: the time allowed for affected nodes to notice a fault and for the other nodes to return to normal.
    pub fault_margin: Duration,
    /// A2: the time it takes for injecting or healing a fault to take full effect.
    pub fault_edge: Duration,
    /// A1: the minimum success rate of calls to unaffected nodes while there is a majority. `None` disables the check.
    pub success_min: Option<f64>,
    /// A2: the maximum latency of a call to a reachable node. The guarantee is 5 s; the rest is slack for slow
    /// machines.
    pub call_max: Duration,
    /// A2: the slack added to the renewal latency limit of min(2 s, TTL / 4).
    pub renewal_slack: Duration,
    /// A3: a write must succeed within this time after the last fault.
    pub recovery_max: Duration,
    /// I5: the total time budget for all searches.
    pub wgl_time_max: Duration,
    /// I5: the number of calls per window when all keys are checked together. Reduce it if more than eight clients run
    /// concurrently.
    pub wgl_window: usize,
    /// The minimum coverage that the run must reach.
    pub coverage: RequiredCoverage,
}

impl Default for CheckOptions {
    fn default() -> Self {
        Self {
            drift: 0.001,
            lease_slack: Duration::from_millis(10),
            clock_jump_credit: Duration::from_millis(500),
            late_slack: Duration::from_millis(250),
            marker_max: Duration::from_millis(50),
            expiry_max: Duration::from_millis(1_250),
            leader_change: Duration::from_millis(250),
            silence_min: Duration::from_millis(200),
            expiries_per_s: 20_000,
            watch_delay_max: Duration::from_secs(5),
            watch_end_max: Duration::from_millis(1_500),
            watch_max_age: Duration::from_secs(10),
            calm_after: Duration::from_secs(3),
            fault_margin: Duration::from_secs(2),
            fault_edge: Duration::from_millis(500),
            success_min: Some(0.999),
            call_max: Duration::from_millis(5_750),
            renewal_slack: Duration::from_millis(750),
            recovery_max: Duration::from_secs(10),
            wgl_time_max: Duration::from_secs(60),
            wgl_window: 2_000,
            coverage: RequiredCoverage::default(),
        }
    }
}

impl CheckOptions {
    /// Stores the options next to a history, so that `faults check` reaches the same verdict as the run.
    pub fn save(&self, history_path: &Path) -> io::Result<()> {
        fs::write(history_path.with_extension(EXTENSION), serde_json::to_vec_pretty(self)?)
    }

    /// Returns the options that are stored next to a history, or else the defaults for the run's harness.
    pub fn load(history_path: &Path, run: &Run) -> io::Result<Self> {
        match fs::read(history_path.with_extension(EXTENSION)) {
            Ok(json) => Ok(serde_json::from_slice(&json)?),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Err(_) if run.harness == Run::SIMULATION => Ok(Self::in_simulated_time()),
            Err(_) => Ok(Self::default()),
        }
    }

    /// Relaxes the time limits for a run in which other processes starved the cluster of CPU. Checks that don't depend
    /// on timing are unaffected.
    #[must_use]
    pub fn on_a_busy_machine(self) -> Self {
        Self {
            late_slack: Duration::from_secs(1),
            marker_max: Duration::from_millis(600),
            expiry_max: Duration::from_millis(2_500),
            watch_delay_max: Duration::from_secs(20),
            watch_end_max: Duration::from_secs(8),
            calm_after: Duration::from_secs(10),
            fault_margin: Duration::from_secs(3),
            success_min: None,
            call_max: Duration::from_secs(9),
            renewal_slack: Duration::from_secs(4),
            recovery_max: Duration::from_secs(30),
            ..self
        }
    }

    /// Returns tighter limits for simulated time, which has no scheduling jitter.
    #[must_use]
    pub fn in_simulated_time() -> Self {
        Self {
            late_slack: Duration::from_millis(100),
            expiry_max: Duration::from_secs(1),
            // An idle watch only advances once per progress interval. Allow for network latency on top.
            watch_delay_max: PROGRESS_DEFAULT + Duration::from_millis(250),
            watch_end_max: Duration::from_secs(1),
            calm_after: Duration::from_secs(2),
            call_max: Duration::from_millis(5_250),
            renewal_slack: Duration::from_millis(250),
            recovery_max: Duration::from_secs(5),
            ..Self::default()
        }
    }
}

/// Returns a duration in nanoseconds.
pub(super) fn ns(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[test]
fn stored_history_keeps_the_options_of_its_run() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join(crate::history::HISTORY_FILE);
    let run = Run {
        harness: Run::SIMULATION.into(),
        seed: 1,
        nodes: 3,
        replay: String::new(),
    };
    assert_eq!(
        CheckOptions::load(&path, &run).unwrap(),
        CheckOptions::in_simulated_time()
    );
    let options = CheckOptions::default().on_a_busy_machine();
    options.save(&path).unwrap();
    assert_eq!(CheckOptions::load(&path, &run).unwrap(), options);
}
