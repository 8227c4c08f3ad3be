//! Checks fencing in the committed log. The `reads` module checks the same invariants in client responses.
//!
//! - N1: a deregistered incarnation never reappears.
//! - N3: the incarnations of an instance never decrease.
//!
//! A fence is evicted after a day of lease time or 100,000 newer fences, and the old incarnation may then register
//! again. If a run is long enough to evict fences, this checker skips it and adds a note to the report.

use roster::registry::RemoveReason;

use super::{Case, Findings};
use crate::{
    description::Description,
    replay::{ExpectedRecord, Position},
};

const DAY_NS: u64 = 24 * 60 * 60 * 1_000_000_000;
const FENCES_MAX: usize = 100_000;

/// The incarnations of one instance so far.
#[derive(Default)]
struct Lives {
    newest: i64,
    /// The most recently deregistered incarnation, and the log position of its removal.
    over: Option<(i64, Position)>,
}

pub(super) fn check(case: &Case<'_>, findings: &mut Findings<'_>) {
    let mut lives: std::collections::HashMap<&str, Lives> = std::collections::HashMap::new();
    let last_clock = case.witness.events.last().map_or(0, |event| event.clock_ns);
    let removed = case
        .witness
        .events
        .iter()
        .flat_map(|event| &event.changes)
        .filter(|it| it.after.is_none());
    if last_clock >= DAY_NS || removed.count() >= FENCES_MAX {
        findings.note("N1 and N3 were not checked in the log: fences may have expired".into());
        return;
    }
    for (at, event) in case.witness.events.iter().enumerate() {
        for change in &event.changes {
            let known = lives.entry(&change.key).or_default();
            match &change.after {
                Some(shown) => {
                    findings.count_checked("N1", 1);
                    findings.count_checked("N3", 1);
                    put(case, at + 1, shown, known, findings);
                }
                None if change.reason == Some(RemoveReason::Deregistered) => {
                    let over = change.before.as_ref().map_or(0, |before| before.record.incarnation);
                    known.over = Some((over, at + 1));
                }
                None => {}
            }
        }
    }
}

fn put(case: &Case<'_>, place: Position, shown: &ExpectedRecord, known: &mut Lives, findings: &mut Findings<'_>) {
    let (key, life) = (&shown.record.key, shown.record.incarnation);
    if let Some((over, ended)) = known.over.filter(|(over, _)| *over > 0 && life == *over) {
        let story = Description::new(format!("incarnation {over} of {key} reappeared after a Deregister"));
        findings.add_violation("N1", story.event(case.witness, ended).event(case.witness, place));
    } else if life < known.newest {
        let story = Description::new(format!("incarnation {life} of {key} follows newer incarnation {}", known.newest));
        findings.add_violation("N3", story.event(case.witness, place));
    }
    known.newest = known.newest.max(life);
}
