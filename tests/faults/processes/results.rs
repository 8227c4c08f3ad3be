//! Collects violations and statistics, and prints the summary.

use std::{collections::BTreeMap, fmt, time::Duration};

use tokio::{task::JoinSet, time::timeout};

use super::gaps::AvailabilityGaps;
use crate::history::{CallResult, History};

/// The checker name used for harness failures and inconclusive runs.
pub(crate) const HARNESS_FAILURE: &str = "harness-failure";

/// A failed check.
#[derive(Clone, Debug)]
pub(crate) struct Violation {
    /// The name of the check that failed.
    pub(crate) checker: String,
    /// A description of what happened.
    pub(crate) description: String,
}

/// Faults of one kind that were not injected.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SkippedFaults {
    /// The total number of skipped faults.
    pub(crate) count: u64,
    /// The number of faults skipped because this machine doesn't support them.
    pub(crate) unsupported: u64,
    /// The reason for the most recent skip.
    pub(crate) reason: String,
}

/// The results of one run, or the sum of several.
#[derive(Debug, Default)]
pub(crate) struct RunResults {
    pub(crate) violations: Vec<Violation>,
    /// The number of injected faults of each kind.
    pub(crate) faults: BTreeMap<String, u64>,
    /// The faults that were not injected, by kind.
    pub(crate) skipped: BTreeMap<String, SkippedFaults>,
    /// The scenarios that this machine doesn't fully support, each with the reason.
    pub(crate) skipped_scenarios: Vec<(String, String)>,
    pub(crate) runs: u64,
    pub(crate) calls: u64,
    pub(crate) acknowledged: u64,
    pub(crate) steps: u64,
    pub(crate) gaps: AvailabilityGaps,
    /// Gaps measured while the machine was busy. They are reported but not checked.
    pub(crate) unchecked_gaps: AvailabilityGaps,
    /// The longest time it took for all nodes to become ready after the last fault.
    pub(crate) recovery_time: Duration,
    /// The peak number of other fault test processes that ran on this machine at the same time.
    pub(crate) other_campaigns: usize,
    pub(crate) elapsed: Duration,
}

impl RunResults {
    /// Waits for all clients to stop. A client panic is reported as a violation, because it leaves the history
    /// incomplete.
    pub(crate) async fn wait_for_clients(&mut self, clients: &mut JoinSet<()>, time_limit: Duration) {
        let all = timeout(time_limit, async {
            while let Some(result) = clients.join_next().await {
                if let Err(error) = result {
                    self.add_violation(HARNESS_FAILURE, format!("a client panicked: {error}"));
                }
            }
        });
        if all.await.is_err() {
            let description = format!("a client did not stop within {time_limit:?}");
            self.add_violation("clients-end", description);
        }
    }

    pub(crate) fn add_violation(&mut self, checker: impl Into<String>, description: impl Into<String>) {
        self.violations.push(Violation {
            checker: checker.into(),
            description: description.into(),
        });
    }

    /// Records faults that this machine can't inject.
    pub(crate) fn record_unsupported(&mut self, kind: &str, times: u64, reason: &str) {
        let skipped = self.add_to_skipped(kind, times, reason);
        skipped.unsupported += times;
    }

    /// Records a supported fault that wasn't injected or had no effect.
    pub(crate) fn record_skipped(&mut self, kind: &str, reason: &str) {
        self.add_to_skipped(kind, 1, reason);
    }

    fn add_to_skipped(&mut self, kind: &str, times: u64, reason: &str) -> &mut SkippedFaults {
        let skipped = self.skipped.entry(kind.to_owned()).or_default();
        skipped.count += times;
        reason.clone_into(&mut skipped.reason);
        skipped
    }

    /// Counts the calls and watch steps in the history of a run.
    pub(crate) fn count_operations(&mut self, history: &History) {
        self.calls = history.calls.len() as u64;
        let done = history
            .calls
            .iter()
            .filter(|call| matches!(call.answer, CallResult::Done { .. }));
        self.acknowledged = done.count() as u64;
        self.steps = history.watches.iter().map(|watch| watch.steps.len() as u64).sum();
    }

    pub(crate) fn merge(&mut self, other: Self) {
        self.violations.extend(other.violations);
        for (kind, count) in other.faults {
            *self.faults.entry(kind).or_default() += count;
        }
        for (
            kind,
            SkippedFaults {
                count,
                unsupported,
                reason,
            },
        ) in other.skipped
        {
            let skipped = self.skipped.entry(kind).or_default();
            *skipped = SkippedFaults {
                count: skipped.count + count,
                unsupported: skipped.unsupported + unsupported,
                reason,
            };
        }
        self.skipped_scenarios.extend(other.skipped_scenarios);
        self.runs += other.runs;
        self.calls += other.calls;
        self.acknowledged += other.acknowledged;
        self.steps += other.steps;
        self.gaps.merge(other.gaps);
        self.unchecked_gaps.merge(other.unchecked_gaps);
        self.recovery_time = self.recovery_time.max(other.recovery_time);
        self.other_campaigns = self.other_campaigns.max(other.other_campaigns);
        self.elapsed += other.elapsed;
    }

    /// Returns the number of injected faults.
    pub(crate) fn fault_count(&self) -> u64 {
        self.faults.values().sum()
    }

    /// Returns the number of faults that were not injected.
    pub(crate) fn skipped_count(&self) -> u64 {
        self.skipped.values().map(|skipped| skipped.count).sum()
    }
}

impl fmt::Display for RunResults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let minutes = self.elapsed.as_secs_f64() / 60.0;
        writeln!(
            f,
            "{} runs in {minutes:.1} minutes: {} calls ({} acknowledged), {} watch steps, {} faults",
            self.runs,
            self.calls,
            self.acknowledged,
            self.steps,
            self.fault_count()
        )?;
        let kinds: Vec<String> = self
            .faults
            .iter()
            .map(|(kind, count)| format!("{kind} {count}"))
            .collect();
        writeln!(
            f,
            "faults: {}",
            if kinds.is_empty() {
                "none".to_owned()
            } else {
                kinds.join(", ")
            }
        )?;
        if !self.gaps.is_empty() || self.unchecked_gaps.is_empty() {
            write!(f, "{}", self.gaps)?;
        }
        if !self.unchecked_gaps.is_empty() {
            write!(f, "not checked (busy machine or --untimed): {}", self.unchecked_gaps)?;
        }
        if !self.recovery_time.is_zero() {
            let within_ms = self.recovery_time.as_millis();
            writeln!(f, "all nodes recovered within {within_ms} ms of the last fault")?;
        }
        if self.other_campaigns > 0 {
            writeln!(
                f,
                "other fault tests running on this machine at the same time: {}",
                self.other_campaigns
            )?;
        }
        for (kind, skipped) in &self.skipped {
            // `scripts/test --strict` fails on what the machine can't do, but not on a fault that found no target.
            let verdict = if skipped.unsupported > 0 { "SKIPPED" } else { "left out" };
            writeln!(f, "{verdict} {} × {kind}: {}", skipped.count, skipped.reason)?;
        }
        for (name, reason) in &self.skipped_scenarios {
            writeln!(f, "SKIPPED {name}: {reason}")?;
        }
        writeln!(
            f,
            "skipped: {} faults, {} scenarios",
            self.skipped_count(),
            self.skipped_scenarios.len()
        )?;
        for Violation { checker, description } in &self.violations {
            writeln!(f, "VIOLATION {checker}: {description}")?;
        }
        writeln!(f, "violations: {}", self.violations.len())
    }
}
