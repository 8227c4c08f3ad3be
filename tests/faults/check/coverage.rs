//! Counts notable events in a run, and fails runs that exercised too little to be meaningful.

use std::fmt;

use super::{CheckInput, Findings, timeline::SNAPSHOT_INSTALLED};
use crate::{
    description::Description,
    history::{Answer, Start},
    replay::EventKind,
};

/// The minimum coverage that a run must reach.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct RequiredCoverage {
    /// The minimum number of completed calls, including rejections.
    pub done: usize,
    /// The minimum number of calls completed while a fault was active.
    pub done_during_faults: usize,
    /// Requires a fault that killed or paused the leader, or partitioned it into a minority.
    pub leader_hit: bool,
    /// Requires a period without a majority.
    pub majority_lost: bool,
    /// The minimum number of leader changes.
    pub leader_changes: usize,
    /// Requires a lease expiry.
    pub expiry: bool,
    /// Requires that, of the writes with an unknown outcome, at least one was committed and at least one wasn't.
    pub unknown_both_ways: bool,
    /// Requires a resumed watch.
    pub resume: bool,
    /// Requires a watch reset caused by compaction.
    pub compacted: bool,
    /// Requires a snapshot install, which harnesses record as a `snapshot_installed` pseudo-fault.
    pub snapshot_installed: bool,
}

/// Counts of notable events in a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    pub calls: usize,
    pub done: usize,
    pub done_during_faults: usize,
    pub failed: usize,
    pub unknown: usize,
    pub unknown_found: usize,
    pub unknown_not_found: usize,
    pub faults: usize,
    pub leader_hit: usize,
    pub majority_lost: usize,
    pub leader_changes: usize,
    pub snapshots_installed: usize,
    pub expiries: usize,
    /// Retries that were deduplicated by request id.
    pub repeated: usize,
    pub watches: usize,
    pub changes: usize,
    pub resumes: usize,
    pub resets: usize,
    pub compacted: usize,
}

impl Coverage {
    pub(super) fn of(input: &CheckInput<'_>) -> Self {
        let mut coverage = Self {
            faults: input.history.faults.len(),
            leader_changes: input.replay.terms.len().saturating_sub(1),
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
        let repeated = |event: &&crate::replay::Event| {
            matches!(
                event.kind,
                EventKind::Command {
                    duplicate_of: Some(_),
                    ..
                }
            )
        };
        coverage.repeated = input.replay.events.iter().filter(repeated).count();
        for stream in &input.history.watches {
            coverage.watches += 1;
            coverage.resumes += usize::from(matches!(stream.start, Start::After(_)) && !stream.steps.is_empty());
            for step in &stream.steps {
                coverage.changes += step.changes.len();
                coverage.resets += usize::from(step.reset.is_some());
                coverage.compacted += usize::from(step.reset.as_deref() == Some("COMPACTED"));
            }
        }
        coverage
    }

    fn count_calls(&mut self, input: &CheckInput<'_>) {
        for call in &input.history.calls {
            self.calls += 1;
            match call.answer {
                Answer::Done { .. } | Answer::Rejected { .. } => {
                    self.done += 1;
                    let faulty = !input.timeline.is_fault_free(call.sent, call.ended);
                    self.done_during_faults += usize::from(faulty);
                }
                Answer::Failed { .. } => self.failed += 1,
                Answer::Unknown { .. } => self.unknown += 1,
            }
        }
        for group in input.matches.groups.values() {
            let unknown = |call: &Answer| matches!(call, Answer::Unknown { .. });
            let all_unknown = group.attempts.iter().all(|it| unknown(&it.call.answer));
            if all_unknown && !group.attempts.is_empty() {
                self.unknown_found += usize::from(!group.commands.is_empty());
                self.unknown_not_found += usize::from(group.commands.is_empty());
            }
        }
    }

    pub(super) fn check(&self, required: &RequiredCoverage, findings: &mut Findings<'_>) {
        findings.count_checked("coverage", 1);
        let missing = [
            (self.done < required.done, format!("only {} calls completed", self.done)),
            (
                self.done_during_faults < required.done_during_faults,
                format!("only {} calls completed during faults", self.done_during_faults),
            ),
            (
                required.leader_hit && self.leader_hit == 0,
                "no fault hit a leader".to_owned(),
            ),
            (
                required.majority_lost && self.majority_lost == 0,
                "the majority was never lost".to_owned(),
            ),
            (
                self.leader_changes < required.leader_changes,
                format!("the leader changed only {} times", self.leader_changes),
            ),
            (required.expiry && self.expiries == 0, "no lease expired".to_owned()),
            (
                required.unknown_both_ways && (self.unknown_found == 0 || self.unknown_not_found == 0),
                format!(
                    "need both committed and uncommitted writes with an unknown outcome, got {} and {}",
                    self.unknown_found, self.unknown_not_found
                ),
            ),
            (required.resume && self.resumes == 0, "no watch was resumed".to_owned()),
            (
                required.compacted && self.compacted == 0,
                "no watch was reset by COMPACTED".to_owned(),
            ),
            (
                required.snapshot_installed && self.snapshots_installed == 0,
                "no snapshot was installed".to_owned(),
            ),
        ];
        for (_, problem) in missing.into_iter().filter(|(is_missing, _)| *is_missing) {
            findings.add_violation(
                "coverage",
                Description::new(format!("insufficient coverage: {problem}")),
            );
        }
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "coverage: {} calls ({} completed, {} of them during faults; {} failed; {} with unknown outcome); {} \
             ambiguous writes ({} committed); {} deduplicated retries; {} faults ({} hit the leader, {} left no \
             majority), {} leader changes, {} installed snapshots, {} expiries; {} watches with {} changes, {} resumes, \
             {} resets ({} compacted)",
            self.calls,
            self.done,
            self.done_during_faults,
            self.failed,
            self.unknown,
            self.unknown_found + self.unknown_not_found,
            self.unknown_found,
            self.repeated,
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
            self.compacted,
        )
    }
}
