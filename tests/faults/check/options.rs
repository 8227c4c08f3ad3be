//! The options of the checkers: tolerances, time limits and the required coverage.

use std::{fs, io, path::Path, time::Duration};

use roster::wire::request::PROGRESS_DEFAULT;

use super::coverage::RequiredCoverage;
use crate::history::Run;

/// The extension of the file that stores the options next to a history.
const EXTENSION: &str = "options.json";

/// Options of the checkers. The defaults are for real processes on a machine that is busy with the run.
#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct CheckOptions {
    /// The maximum difference between the rates of two clocks. Roster's promises hold up to 0.001.
    pub drift: f64,
    /// L1: how much earlier than promised a lease may appear to end. The checker already takes both times
    /// conservatively, so little is needed.
    pub lease_slack: Duration,
    /// L1: the lease time that a jump of a leader's clock may add. It applies to each `clock_…` fault in the meantime.
    pub clock_jump_credit: Duration,
    /// I7: how long after its deadline a write may still be proposed. A node counts the deadline from the arrival of
    /// the request.
    pub late_slack: Duration,
    /// R1: how long before a `kill -9` a node may have applied what it lacks after the restart.
    pub marker_max: Duration,
    /// L2: how long after its TTL a lease may still exist. The promised limit is 1 s; the rest allows for a slow
    /// machine.
    pub expiry_max: Duration,
    /// L2: how much longer a lease may exist for each leader change, in addition to the time in which nothing was
    /// answered.
    pub leader_change: Duration,
    /// L2: the minimum length of a period without responses that counts as a time without a leader.
    pub silence_min: Duration,
    /// L2: the number of leases that end per second when many are due at once.
    pub expiries_per_s: u64,
    /// W11: the maximum time between the acknowledgement of a change and its delivery to a watcher, in a cluster
    /// without faults.
    pub watch_delay_max: Duration,
    /// W11: how long a node may take to end a watch whose age has exceeded its `max_age`.
    pub watch_end_max: Duration,
    /// W11: the `max_age` of a watch that doesn't set one.
    pub watch_max_age: Duration,
    /// The time after the end of a fault until the cluster must behave as if there had been none.
    pub calm_after: Duration,
    /// A1, W11: the time until nodes that a fault didn't hit work as before, and those that it hit notice it.
    pub fault_margin: Duration,
    /// A2: the time until a fault, or its end, has reached everything that it affects.
    pub fault_edge: Duration,
    /// A1: the minimum share of successful calls to nodes that no fault hit, while there is a majority; `None` = not
    /// checked.
    pub success_min: Option<f64>,
    /// A2: the maximum duration of a call to a node that can respond. The promised limit is 5 s; the rest allows for a
    /// slow machine.
    pub call_max: Duration,
    /// A2: how much longer than min(2 s, TTL / 4) a renewal may take at a node that can respond.
    pub renewal_slack: Duration,
    /// A3: the time after the last fault within which a write must succeed.
    pub recovery_max: Duration,
    /// I5: the time limit of all searches together.
    pub wgl_time_max: Duration,
    /// I5: the number of calls in a window over the whole state. It must be smaller if more than eight clients are
    /// active.
    pub wgl_window: usize,
    /// The minimum that must have happened in the run.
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

    /// Relaxes the time limits, for a machine on which other processes took the CPU time that the cluster needed.
    /// Everything else is checked as usual.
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

    /// Returns options for simulated time, in which nothing is delayed by chance.
    #[must_use]
    pub fn in_simulated_time() -> Self {
        Self {
            late_slack: Duration::from_millis(100),
            expiry_max: Duration::from_secs(1),
            // An idle watch receives its position at this interval, and then the message needs some time to arrive.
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
