//! Counts notable events in a run, and fails the run if there were too few for a pass to be meaningful.

use std::fmt;

use super::{CheckInput, Findings, KeyCoverage, timeline::SNAPSHOT_INSTALLED};
use crate::{
    description::Description,
    history::{CallResult, Start},
    replay::EventKind,
};

/// The minimum coverage that a run must reach.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct RequiredCoverage {
    /// The minimum number of completed calls, including rejections.
    #[serde(rename = "done")]
    pub completed_calls: usize,
    /// The minimum number of calls completed while a fault was active.
    #[serde(rename = "done_during_faults")]
    pub completed_during_faults: usize,
    /// Requires a fault that killed or paused the leader, or partitioned it into a minority.
    pub leader_hit: bool,
    /// Requires a period without a majority.
    pub majority_lost: bool,
    /// The minimum number of leader changes.
    pub leader_changes: usize,
    /// Requires a lease expiry.
    #[serde(rename = "expiry")]
    pub lease_expiry: bool,
    /// Requires both a committed and an uncommitted write among the writes whose outcome was unknown to the client.
    #[serde(rename = "unknown_both_ways")]
    pub both_unknown_outcomes: bool,
    /// Requires a resumed watch.
    #[serde(rename = "resume")]
    pub watch_resume: bool,
    /// Requires a watch reset caused by compaction.
    #[serde(rename = "compacted")]
    pub watch_compaction: bool,
    /// Requires a snapshot install, which harnesses record as a `snapshot_installed` pseudo-fault.
    pub snapshot_installed: bool,
    /// Requires at least one occurrence of each event in [`KeyCoverage::EVENTS`].
    #[serde(default)]
    pub keys: bool,
}

/// Counts of notable events in a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    pub calls: usize,
    pub completed_calls: usize,
    pub completed_during_faults: usize,
    pub failed_calls: usize,
    pub unknown_outcomes: usize,
    pub unknown_committed: usize,
    pub unknown_uncommitted: usize,
    pub faults: usize,
    pub leader_hit: usize,
    pub majority_lost: usize,
    pub leader_changes: usize,
    pub snapshots_installed: usize,
    pub expiries: usize,
    /// Retries that were deduplicated by request id.
    pub deduplicated_retries: usize,
    pub watches: usize,
    pub changes: usize,
    pub resumes: usize,
    pub resets: usize,
    pub compaction_resets: usize,
    pub keys: KeyCoverage,
}

impl Coverage {
    pub(super) fn measure(input: &CheckInput<'_>, keys: KeyCoverage) -> Self {
        let mut coverage = Self {
            faults: input.history.faults.len(),
            leader_changes: input.replay.terms.len().saturating_sub(1),
            keys,
            ..Self::default()
        };
        coverage.count_calls(input);
        for fault in &input.history.faults {
            coverage.leader_hit += usize::from(fault.hit_leader);
            coverage.majority_lost += usize::from(!fault.majority_left);
            coverage.snapshots_installed += usize::from(fault.kind == SNAPSHOT_INSTALLED);
        }
        let expired = |event: &&crate::replay::Event| matches!(event.kind, EventKind::Expired(_));
        coverage.expiries = input.replay.events.iter().filter(expired).count();
        let is_duplicate = |event: &&crate::replay::Event| {
            matches!(
                event.kind,
                EventKind::Command {
                    duplicate_of: Some(_),
                    ..
                }
            )
        };
        coverage.deduplicated_retries = input.replay.events.iter().filter(is_duplicate).count();
        for stream in &input.history.watches {
            coverage.watches += 1;
            coverage.resumes += usize::from(matches!(stream.start, Start::After(_)) && !stream.steps.is_empty());
            for step in &stream.steps {
                coverage.changes += step.changes.len();
                coverage.resets += usize::from(step.reset.is_some());
                coverage.compaction_resets += usize::from(step.reset.as_deref() == Some("COMPACTED"));
            }
        }
        coverage
    }

    fn count_calls(&mut self, input: &CheckInput<'_>) {
        for call in &input.history.calls {
            self.calls += 1;
            match call.answer {
                CallResult::Done { .. } | CallResult::Rejected { .. } => {
                    self.completed_calls += 1;
                    let faulty = !input.timeline.is_fault_free(call.sent, call.ended);
                    self.completed_during_faults += usize::from(faulty);
                }
                CallResult::Failed { .. } => self.failed_calls += 1,
                CallResult::Unknown { .. } => self.unknown_outcomes += 1,
            }
        }
        for group in input.matches.groups.values() {
            let unknown = |call: &CallResult| matches!(call, CallResult::Unknown { .. });
            let all_unknown = group.attempts.iter().all(|it| unknown(&it.call.answer));
            if all_unknown && !group.attempts.is_empty() {
                self.unknown_committed += usize::from(!group.commands.is_empty());
                self.unknown_uncommitted += usize::from(group.commands.is_empty());
            }
        }
    }

    pub(super) fn check(&self, required: &RequiredCoverage, findings: &mut Findings<'_>) {
        findings.count_checked("coverage", 1);
        let missing = [
            (
                self.completed_calls < required.completed_calls,
                format!("only {} calls completed", self.completed_calls),
            ),
            (
                self.completed_during_faults < required.completed_during_faults,
                format!("only {} calls completed during faults", self.completed_during_faults),
            ),
            (
                required.leader_hit && self.leader_hit == 0,
                "no fault affected the leader".to_owned(),
            ),
            (
                required.majority_lost && self.majority_lost == 0,
                "the majority was never lost".to_owned(),
            ),
            (
                self.leader_changes < required.leader_changes,
                format!("the leader changed only {} times", self.leader_changes),
            ),
            (
                required.lease_expiry && self.expiries == 0,
                "no lease expired".to_owned(),
            ),
            (
                required.both_unknown_outcomes && (self.unknown_committed == 0 || self.unknown_uncommitted == 0),
                format!(
                    "need both committed and uncommitted writes with an unknown outcome, got {} and {}",
                    self.unknown_committed, self.unknown_uncommitted
                ),
            ),
            (
                required.watch_resume && self.resumes == 0,
                "no watch was resumed".to_owned(),
            ),
            (
                required.watch_compaction && self.compaction_resets == 0,
                "no watch was reset because of compaction".to_owned(),
            ),
            (
                required.snapshot_installed && self.snapshots_installed == 0,
                "no snapshot was installed".to_owned(),
            ),
        ];
        let keys = self.keys.counters();
        let keys = keys.map(|(_, error, count)| (required.keys && count == 0, error.to_owned()));
        for (_, reason) in missing.into_iter().chain(keys).filter(|(is_missing, _)| *is_missing) {
            findings.add_violation("coverage", Description::new(format!("insufficient coverage: {reason}")));
        }
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "coverage: {} calls ({} completed, {} of them during faults; {} failed; {} with unknown outcome); {} \
             ambiguous writes ({} committed); {} deduplicated retries; {} faults ({} hit the leader, {} left no \
             majority), {} leader changes, {} installed snapshots, {} expiries; {} watches with {} changes, {} \
             resumes, {} resets ({} compacted); {}",
            self.calls,
            self.completed_calls,
            self.completed_during_faults,
            self.failed_calls,
            self.unknown_outcomes,
            self.unknown_committed + self.unknown_uncommitted,
            self.unknown_committed,
            self.deduplicated_retries,
            self.faults,
            self.leader_hit,
            self.majority_lost,
            self.leader_changes,
            self.snapshots_installed,
            self.expiries,
            self.watches,
            self.changes,
            self.resumes,
            self.resets,
            self.compaction_resets,
            self.keys,
        )
    }
}
