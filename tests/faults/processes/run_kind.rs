//! Defines what happens to one cluster, and what its history must contain.

use std::time::Duration;

use super::{
    findings::Findings,
    injections::{InjectionCheck, check_injections},
    scenarios::{CALM_END, Scenario},
};
use crate::{check::RequiredCoverage, history::History};

/// The duration of random faults on one cluster. Within this time, the nodes don't purge log entries that the harness
/// hasn't read yet.
pub(crate) const ROUND: Duration = Duration::from_secs(120);

/// The faults that are injected into one cluster.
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

    /// Returns whether nodes that no fault hits must answer as usual. That isn't so in the `snapshots` scenario, where
    /// the harness pauses nodes to copy their logs.
    pub(crate) fn is_timely(self) -> bool {
        !matches!(self, Self::Scenario(scenario) if scenario.installs_snapshots)
    }

    /// Returns how long traffic continues after the last fault.
    pub(crate) fn calm_end(self) -> Duration {
        match self {
            Self::Scenario(scenario) => scenario.calm_end(),
            Self::Random(_) => CALM_END,
        }
    }

    /// Returns whether the run injected the faults that it was supposed to.
    pub(crate) fn check_injections(self, history: &History, findings: &Findings) -> InjectionCheck {
        match self {
            Self::Scenario(scenario) => check_injections(&scenario.injections(), history, findings),
            // `demands` checks the rest.
            Self::Random(_) if history.faults.is_empty() => InjectionCheck::TooFew("no fault was injected".to_owned()),
            Self::Random(_) => InjectionCheck::All,
        }
    }

    /// Returns what the history must contain, because the run proves nothing otherwise.
    pub(crate) fn demands(self) -> RequiredCoverage {
        match self {
            Self::Scenario(scenario) => scenario.demands(),
            // The end of the campaign cuts this round short, so little may happen in it.
            Self::Random(duration) if duration < ROUND => RequiredCoverage::default(),
            Self::Random(_) => RequiredCoverage {
                done: 1_000,
                done_during_faults: 100,
                leader_hit: true,
                leader_changes: 2,
                expiry: true,
                resume: true,
                ..RequiredCoverage::default()
            },
        }
    }
}
