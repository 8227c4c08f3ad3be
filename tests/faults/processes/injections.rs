//! Verifies that a scenario injected all of its faults, so that it can't pass without testing anything.

use std::collections::BTreeMap;

use super::results::{RunResults, SkippedFaults};
use crate::history::History;

/// The number of faults of each kind.
pub(crate) type FaultCounts = BTreeMap<&'static str, u64>;

/// The result of [`check_injections`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum InjectionCheck {
    /// All faults were injected.
    All,
    /// Some faults were not injected because this machine can't inject them. Contains the reasons.
    Unsupported(String),
    /// Some supported faults were not injected. Contains a description.
    FaultsMissing(String),
}

/// Compares the faults in the history with those that the scenario must inject.
pub(crate) fn check_injections(expected: &FaultCounts, history: &History, results: &RunResults) -> InjectionCheck {
    let mut skips = Vec::new();
    for (&kind, &times) in expected {
        let recorded = history.faults.iter().filter(|fault| fault.kind == kind).count() as u64;
        if recorded >= times {
            continue;
        }
        let skipped = results.skipped.get(kind).cloned().unwrap_or_default();
        let SkippedFaults {
            unsupported, reason, ..
        } = skipped;
        let summary = format!("{recorded} of {times} {kind} faults");
        if recorded + unsupported < times {
            let reason = if reason.is_empty() {
                String::new()
            } else {
                format!(": {reason}")
            };
            return InjectionCheck::FaultsMissing(format!("{summary} were injected{reason}"));
        }
        skips.push(format!("{summary} were injected: {reason}"));
    }
    if skips.is_empty() {
        InjectionCheck::All
    } else {
        InjectionCheck::Unsupported(skips.join("; "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Fault, Run};

    fn history(kinds: &[&str]) -> History {
        let fault = |kind: &&str| Fault {
            kind: (*kind).to_owned(),
            nodes: Vec::new(),
            hit_leader: false,
            majority_left: true,
            from: 0,
            until: Some(1),
            client_impact: Default::default(),
            details: String::new(),
        };
        let mut history = History::new(Run {
            harness: "test".to_owned(),
            seed: 1,
            nodes: 3,
            replay: String::new(),
        });
        history.faults = kinds.iter().map(fault).collect();
        history
    }

    #[test]
    fn missing_faults_are_reported() {
        let expected = FaultCounts::from([("kill", 2), ("power_cut", 3)]);
        let mut results = RunResults::default();
        let all = ["kill", "power_cut", "kill", "power_cut", "power_cut"];
        assert_eq!(
            check_injections(&expected, &history(&all), &results),
            InjectionCheck::All
        );
        // Faults are missing, and none was reported as skipped.
        let result = check_injections(&expected, &history(&all[..1]), &results);
        assert_eq!(
            result,
            InjectionCheck::FaultsMissing("1 of 2 kill faults were injected".to_owned())
        );
        // Power cuts aren't supported on this machine.
        results.record_unsupported("power_cut", 3, "not root");
        let skips = check_injections(&expected, &history(&["kill", "kill"]), &results);
        assert_eq!(
            skips,
            InjectionCheck::Unsupported("0 of 3 power_cut faults were injected: not root".to_owned())
        );
        // Unsupported power cuts must not mask a missing `kill`.
        results.record_skipped("kill", "no leader");
        let result = check_injections(&expected, &history(&["kill"]), &results);
        assert_eq!(
            result,
            InjectionCheck::FaultsMissing("1 of 2 kill faults were injected: no leader".to_owned())
        );
    }
}
