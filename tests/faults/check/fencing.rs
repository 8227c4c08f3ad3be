//! Checks fencing in the committed log. The `reads` module checks the same invariants in client responses.
//!
//! - N1: a deregistered incarnation never reappears.
//! - N3: the incarnations of an instance never decrease.
//!
//! The tombstone of a deregistered incarnation is evicted after a day on the replicated clock, or once there
//! are 100,000 newer tombstones. The old incarnation may then register again. If a run is long enough to evict
//! tombstones, this checker skips the run and adds a note to the report.

use roster_core::registry::RemoveReason;

use super::{CheckInput, Findings};
use crate::{
    description::Description,
    replay::{ExpectedRecord, Position},
};

const TOMBSTONE_RETENTION_NS: u64 = 24 * 60 * 60 * 1_000_000_000;
const MAX_TOMBSTONES: usize = 100_000;

/// The incarnations of one instance that have appeared in the log so far.
#[derive(Default)]
struct Incarnations {
    newest: i64,
    /// The most recently deregistered incarnation, and the log position of its removal.
    deregistered: Option<(i64, Position)>,
}

pub(super) fn check(input: &CheckInput<'_>, findings: &mut Findings<'_>) {
    let mut by_key: std::collections::HashMap<&str, Incarnations> = std::collections::HashMap::new();
    let last_clock = input.replay.events.last().map_or(0, |event| event.clock_ns);
    let removed = input
        .replay
        .events
        .iter()
        .flat_map(|event| &event.changes)
        .filter(|it| it.after.is_none());
    if last_clock >= TOMBSTONE_RETENTION_NS || removed.count() >= MAX_TOMBSTONES {
        findings.note("N1 and N3 were not checked in the log: tombstones may have expired".into());
        return;
    }
    for (index, event) in input.replay.events.iter().enumerate() {
        for change in &event.changes {
            let incarnations = by_key.entry(&change.key).or_default();
            match &change.after {
                Some(stored) => {
                    findings.count_checked("N1", 1);
                    findings.count_checked("N3", 1);
                    check_put(input, index + 1, stored, incarnations, findings);
                }
                None if change.reason == Some(RemoveReason::Deregistered) => {
                    let deregistered = change.before.as_ref().map_or(0, |before| before.record.incarnation);
                    incarnations.deregistered = Some((deregistered, index + 1));
                }
                None => {}
            }
        }
    }
}

fn check_put(
    input: &CheckInput<'_>,
    position: Position,
    stored: &ExpectedRecord,
    incarnations: &mut Incarnations,
    findings: &mut Findings<'_>,
) {
    let (key, incarnation) = (&stored.record.key, stored.record.incarnation);
    if let Some((deregistered, removed_at)) = incarnations
        .deregistered
        .filter(|(deregistered, _)| *deregistered > 0 && incarnation == *deregistered)
    {
        let description = Description::new(format!(
            "incarnation {deregistered} of {key} reappeared after a Deregister"
        ));
        findings.add_violation(
            "N1",
            description
                .event(input.replay, removed_at)
                .event(input.replay, position),
        );
    } else if incarnation < incarnations.newest {
        let description = Description::new(format!(
            "incarnation {incarnation} of {key} follows newer incarnation {}",
            incarnations.newest
        ));
        findings.add_violation("N3", description.event(input.replay, position));
    }
    incarnations.newest = incarnations.newest.max(incarnation);
}
