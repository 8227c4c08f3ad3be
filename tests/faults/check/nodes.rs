//! Checks what the nodes report about themselves.
//!
//! - R1: a node's term, revision and applied index never decrease. The exception is that a restarted node may be
//!   missing entries that it applied just before a `kill -9`, or that it lost in a power cut.
//! - R2: without faults, every node catches up with acknowledged writes within a bounded time.
//! - R3: a node's content hash matches the hash of the replayed log at the same index.
//! - D2: everything that a leader considers committed is synced on a majority.

use std::collections::BTreeMap;

use super::{Case, Findings, options::ns};
use crate::{
    description::{Description, time},
    history::{Fault, RunNanos, Sample},
};

/// Faults after which a node's data may be older than before, or missing.
const DATA_CHANGED: [&str; 7] = ["wipe", "roll", "swap", "restore", "damage", "flipped", "torn"];

/// Faults that make a node's disk writes slow or fail.
const WRITES_LATE: [&str; 3] = ["disk", "slow_sync", "sync_error"];
/// Faults that terminate the process but leave its disk intact. The restart is recorded as a separate fault, such as
/// `kill_recovery`.
const PROCESS_ENDS: [&str; 3] = ["kill", "stop", "stopping"];

pub(super) fn check(case: &Case<'_>, findings: &mut Findings<'_>) {
    // The samples of each node since its last start.
    let mut lives: BTreeMap<&str, Vec<&Sample>> = BTreeMap::new();
    for sample in &case.history.samples {
        // A node that didn't respond has term 0.
        if sample.term == 0 {
            continue;
        }
        let life = lives.entry(&sample.node).or_default();
        check_progress(case, life, sample, findings);
        life.retain(|earlier| earlier.life == sample.life);
        life.push(sample);
        check_catch_up(case, sample, findings);
    }
    hashes(case, findings);
    durable(case, findings);
}

/// Checks R1. `previous` holds the node's most recent samples before `sample`, all taken from the same process.
fn check_progress(case: &Case<'_>, life: &[&Sample], sample: &Sample, findings: &mut Findings<'_>) {
    let Some(earlier) = life.last().filter(|earlier| earlier.ended < sample.sent) else {
        return;
    };
    let data = |kind: &str| DATA_CHANGED.iter().any(|changed| kind.starts_with(changed));
    let mut faults = case.timeline.faults_within(earlier.sent, sample.ended);
    if faults.any(|fault| data(&fault.kind) && fault.nodes.contains(&sample.node)) {
        return;
    }
    let kept = if earlier.life == sample.life {
        Some(*earlier)
    } else {
        written_before_end(case, life, sample)
    };
    findings.count_checked("R1", usize::from(kept.is_some()));
    let (falls, earlier) = match kept {
        _ if sample.term < earlier.term => ("term", *earlier),
        Some(kept) if sample.applied_index < kept.applied_index => ("applied index", kept),
        Some(kept) if sample.revision < kept.revision => ("revision", kept),
        _ => return,
    };
    let story = Description::new(format!("the {falls} of {} decreased", sample.node));
    let story = story.line(line(earlier)).line(line(sample));
    findings.add_violation("R1", story);
}

/// Returns the last sample whose state must have reached the disk before the node exited, or `None` if unknown.
fn written_before_end<'a>(case: &Case<'_>, life: &[&'a Sample], sample: &Sample) -> Option<&'a Sample> {
    let (first, last) = (life.first()?.sent, life.last()?.sent);
    let hits = |from: RunNanos| {
        let faults = case.timeline.faults_within(from, sample.ended);
        faults.filter(|fault| fault.nodes.contains(&sample.node))
    };
    let is_late = |fault: &Fault| WRITES_LATE.iter().any(|kind| fault.kind.starts_with(kind));
    if hits(last.saturating_sub(ns(case.options.fault_margin))).any(is_late) {
        return None;
    }
    // Ignore faults that began before this process's first sample, because they hit an earlier process.
    let since: Vec<&Fault> = hits(first).filter(|fault| fault.from >= first).collect();
    if since.iter().any(|fault| fault.kind == "power_cut") {
        return None;
    }
    let end = since.iter().find(|fault| PROCESS_ENDS.contains(&fault.kind.as_str()));
    let ended = end?.from;
    let is_written = |sample: &&&Sample| sample.ended + ns(case.options.marker_max) <= ended;
    life.iter().rev().find(is_written).copied()
}

fn line(sample: &Sample) -> String {
    format!("{} to {}: {sample:?}", time(sample.sent), time(sample.ended))
}

/// Checks R2: without faults, every node reaches a revision within `calm_after` of a client observing it.
fn check_catch_up(case: &Case<'_>, sample: &Sample, findings: &mut Findings<'_>) {
    let calm = ns(case.options.calm_after);
    let Some(then) = sample.sent.checked_sub(calm) else {
        return;
    };
    if !case.timeline.is_calm(then.saturating_sub(calm), sample.ended) {
        return;
    }
    findings.count_checked("R2", 1);
    if let Some((shown, _)) = case.order.observed_before(then)
        && case.witness.revision_at(shown) > sample.revision
    {
        let story = Description::new(format!(
            "{} is at revision {}, but revision {} had been observed before {} (no faults)",
            sample.node,
            sample.revision,
            case.witness.revision_at(shown),
            time(then)
        ));
        findings.add_violation("R2", story.line(line(sample)).event(case.witness, shown));
    }
}

fn hashes(case: &Case<'_>, findings: &mut Findings<'_>) {
    for asked in &case.history.hashes {
        let Some(expected) = case.witness.hashes.get(&asked.applied_index) else {
            continue;
        };
        findings.count_checked("R3", 1);
        if *expected != asked.hash {
            let others = case
                .history
                .hashes
                .iter()
                .filter(|it| it.applied_index == asked.applied_index);
            let story = Description::new(format!(
                "{} has the wrong state hash at index {}: expected {expected}",
                asked.node, asked.applied_index
            ));
            let story = others.fold(story, |story, other| {
                story.line(format!("{}: {}", other.node, other.hash))
            });
            findings.add_violation("R3", story);
        }
    }
}

/// Checks D2: whatever a leader considers committed is synced on a majority at that time.
fn durable(case: &Case<'_>, findings: &mut Findings<'_>) {
    let quorum = case.history.run.nodes as usize / 2 + 1;
    let mut synced: BTreeMap<&str, (RunNanos, u64)> = BTreeMap::new();
    for fact in &case.history.durable {
        synced.insert(&fact.node, (fact.at, fact.synced_index));
        let Some(committed) = fact.committed_index else {
            continue;
        };
        findings.count_checked("D2", 1);
        let safe = synced.values().filter(|(_, index)| *index >= committed).count();
        if safe < quorum {
            let story = Description::new(format!(
                "{} considered index {committed} committed at {}, but only {safe} nodes had synced it",
                fact.node,
                time(fact.at)
            ));
            let story = synced.iter().fold(story, |story, (node, (at, index))| {
                story.line(format!("{node} had synced up to index {index} as of {}", time(*at)))
            });
            findings.add_violation("D2", story);
        }
    }
}
