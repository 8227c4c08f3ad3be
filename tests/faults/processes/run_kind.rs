//! The two kinds of runs (a named scenario or random faults), and the events that each must produce to be valid.

use std::time::Duration;

use super::{
    injections::{InjectionCheck, check_injections},
    results::RunResults,
    scenarios::{COOLDOWN, Scenario},
};
use crate::{check::RequiredCoverage, history::History};

/// The time for which random faults are injected into one cluster. It is short enough that no log entries are purged
/// before the harness reads them.
pub(crate) const ROUND_DURATION: Duration = Duration::from_secs(120);
/// The minimum number of leader changes in such a round.
pub(super) const ROUND_LEADER_CHANGES: usize = 2;

/// The kind of run, which determines the faults to inject into the cluster.
#[derive(Clone, Copy)]
pub(crate) enum RunKind {
    Scenario(&'static Scenario),
    Random(Duration),
}

impl RunKind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Scenario(scenario) => scenario.name,
            Self::Random(_) => "random",
        }
    }

    /// Returns true if nodes unaffected by faults must stay available. The exception is the `snapshots` scenario, where
    /// the harness pauses nodes to copy their logs.
    pub(crate) fn requires_availability(self) -> bool {
        !matches!(self, Self::Scenario(scenario) if scenario.installs_snapshots)
    }

    /// Returns how long traffic continues after the last fault.
    pub(crate) fn cooldown(self) -> Duration {
        match self {
            Self::Scenario(scenario) => scenario.cooldown(),
            Self::Random(_) => COOLDOWN,
        }
    }

    /// Checks that the run injected all expected faults.
    pub(crate) fn check_injections(self, history: &History, results: &RunResults) -> InjectionCheck {
        match self {
            Self::Scenario(scenario) => check_injections(&scenario.expected_fault_counts(), history, results),
            // A random run must inject at least one fault. `required_coverage` lists the other events that it must
            // produce.
            Self::Random(_) if history.faults.is_empty() => {
                InjectionCheck::FaultsMissing("no fault was injected".to_owned())
            }
            Self::Random(_) => InjectionCheck::All,
        }
    }

    /// Returns the events that the history must contain for the run to be valid.
    pub(crate) fn required_coverage(self) -> RequiredCoverage {
        match self {
            Self::Scenario(scenario) => scenario.required_coverage(),
            // The last random run only gets the rest of the requested duration, which may be too short to reach the
            // minimum counts below.
            Self::Random(duration) if duration < ROUND_DURATION => RequiredCoverage::default(),
            Self::Random(_) => RequiredCoverage {
                completed_calls: 1_000,
                completed_during_faults: 100,
                leader_hit: true,
                leader_changes: ROUND_LEADER_CHANGES,
                lease_expiry: true,
                watch_resume: true,
                keys: true,
                ..RequiredCoverage::default()
            },
        }
    }
}
