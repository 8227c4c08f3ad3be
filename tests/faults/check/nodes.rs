//! Checks what the nodes report about themselves.
//!
//! - R1: a node's term, revision and applied index never decrease. The exception is that a restarted node may be
//!   missing entries that it applied just before a `kill -9`, or that it lost in a power cut.
//! - R2: without faults, every node catches up with acknowledged writes within a bounded time.
//! - R3: a node's content hash matches the hash of the replayed log at the same index.
//! - D2: every entry that a leader considers committed is durable on a majority of nodes.

use std::collections::{BTreeMap, BTreeSet};

use super::{CheckInput, Findings, options::ns, quorum};
use crate::{
    description::{Description, format_time},
    history::{Fault, RunNanos, Sample},
};

/// Faults after which a node's data may be older than before, or missing.
const DATA_LOSS_FAULTS: [&str; 7] = ["wipe", "roll", "swap", "restore", "damage", "flipped", "torn"];

/// Faults that make a node's disk writes slow or fail.
const DISK_FAULTS: [&str; 3] = ["disk", "slow_sync", "sync_error"];
/// Faults that terminate the process but leave its disk intact. The restart is recorded as a separate fault, such as
/// `kill_recovery`.
const EXIT_FAULTS: [&str; 4] = ["kill", "move", "stop", "stopping"];

pub(super) fn check(input: &CheckInput<'_>, findings: &mut Findings<'_>) {
    // The samples of each node since its last start.
    let mut samples_by_node: BTreeMap<&str, Vec<&Sample>> = BTreeMap::new();
    for sample in &input.history.samples {
        // Skip failed polls, which are recorded with term 0.
        if sample.term == 0 {
            continue;
        }
        let previous = samples_by_node.entry(&sample.node).or_default();
        check_monotonicity(input, previous, sample, findings);
        previous.retain(|earlier| earlier.restart_count == sample.restart_count);
        previous.push(sample);
        check_catch_up(input, sample, findings);
    }
    check_hashes(input, findings);
    check_durability(input, findings);
}

/// Checks that a node's term, applied index and revision never decrease (R1). `previous` holds the node's most recent
/// samples before `sample`, all taken from the same process.
fn check_monotonicity(input: &CheckInput<'_>, previous: &[&Sample], sample: &Sample, findings: &mut Findings<'_>) {
    let Some(earlier) = previous.last().filter(|earlier| earlier.ended < sample.sent) else {
        return;
    };
    let loses_data = |kind: &str| DATA_LOSS_FAULTS.iter().any(|changed| kind.starts_with(changed));
    let mut faults = input.timeline.faults_within(earlier.sent, sample.ended);
    if faults.any(|fault| loses_data(&fault.kind) && fault.nodes.contains(&sample.node)) {
        return;
    }
    let baseline = if earlier.restart_count == sample.restart_count {
        Some(*earlier)
    } else {
        last_persisted_sample(input, previous, sample)
    };
    findings.count_checked("R1", usize::from(baseline.is_some()));
    let (field, earlier) = match baseline {
        _ if sample.term < earlier.term => ("term", *earlier),
        Some(baseline) if sample.applied_index < baseline.applied_index => ("applied index", baseline),
        Some(baseline) if sample.revision < baseline.revision => ("revision", baseline),
        _ => return,
    };
    let description = Description::new(format!("the {field} of {} decreased", sample.node));
    let description = description.line(format_sample(earlier)).line(format_sample(sample));
    findings.add_violation("R1", description);
}

/// Returns the last sample whose state must have reached the disk before the node exited, or `None` if unknown.
fn last_persisted_sample<'a>(input: &CheckInput<'_>, previous: &[&'a Sample], sample: &Sample) -> Option<&'a Sample> {
    let (first, last) = (previous.first()?.sent, previous.last()?.sent);
    let faults_since = |from: RunNanos| {
        let faults = input.timeline.faults_within(from, sample.ended);
        faults.filter(|fault| fault.nodes.contains(&sample.node))
    };
    let is_disk_fault = |fault: &Fault| DISK_FAULTS.iter().any(|kind| fault.kind.starts_with(kind));
    if faults_since(last.saturating_sub(ns(input.options.fault_margin))).any(is_disk_fault) {
        return None;
    }
    // Ignore faults that began before the first sample in `previous`: they hit an earlier process of this node, not the
    // one that was sampled.
    let recent_faults: Vec<&Fault> = faults_since(first).filter(|fault| fault.from >= first).collect();
    if recent_faults.iter().any(|fault| fault.kind == "power_cut") {
        return None;
    }
    let end = recent_faults
        .iter()
        .find(|fault| EXIT_FAULTS.contains(&fault.kind.as_str()));
    let ended = end?.from;
    let is_written = |sample: &&&Sample| sample.ended + ns(input.options.max_commit_marker_delay) <= ended;
    previous.iter().rev().find(is_written).copied()
}

fn format_sample(sample: &Sample) -> String {
    format!(
        "{} to {}: {sample:?}",
        format_time(sample.sent),
        format_time(sample.ended)
    )
}

/// Checks R2: without faults, every node reaches a revision within `stabilization_time` of a client observing it.
fn check_catch_up(input: &CheckInput<'_>, sample: &Sample, findings: &mut Findings<'_>) {
    let settle_time = ns(input.options.stabilization_time);
    let Some(cutoff) = sample.sent.checked_sub(settle_time) else {
        return;
    };
    let from = cutoff.saturating_sub(settle_time);
    if !input.timeline.is_fault_free(from, sample.ended)
        || !quorum::is_member(input.history, &sample.node, from, sample.ended)
    {
        return;
    }
    findings.count_checked("R2", 1);
    if let Some((observed, _)) = input.order.observed_before(cutoff)
        && input.replay.revision_at(observed) > sample.revision
    {
        let description = Description::new(format!(
            "{} is at revision {}, but revision {} had been observed before {} and no fault was active",
            sample.node,
            sample.revision,
            input.replay.revision_at(observed),
            format_time(cutoff)
        ));
        findings.add_violation(
            "R2",
            description.line(format_sample(sample)).event(input.replay, observed),
        );
    }
}

fn check_hashes(input: &CheckInput<'_>, findings: &mut Findings<'_>) {
    for reported in &input.history.hashes {
        let Some(expected) = input.replay.hashes.get(&reported.applied_index) else {
            continue;
        };
        findings.count_checked("R3", 1);
        if *expected != reported.hash {
            let others = input
                .history
                .hashes
                .iter()
                .filter(|it| it.applied_index == reported.applied_index);
            let description = Description::new(format!(
                "{} has the wrong state hash at index {}: expected {expected}",
                reported.node, reported.applied_index
            ));
            let description = others.fold(description, |description, other| {
                description.line(format!("{}: {}", other.node, other.hash))
            });
            findings.add_violation("R3", description);
        }
    }
}

/// Checks D2: when a leader commits an entry, the entry is already durable on a majority of nodes.
fn check_durability(input: &CheckInput<'_>, findings: &mut Findings<'_>) {
    let mut synced: BTreeMap<&str, (RunNanos, u64)> = BTreeMap::new();
    for update in &input.history.durability_updates {
        synced.insert(&update.node, (update.at, update.synced_index));
        let Some(committed) = update.committed_index else {
            continue;
        };
        findings.count_checked("D2", 1);
        let holders = synced.iter().filter(|(_, (_, index))| *index >= committed);
        let holders: BTreeSet<&str> = holders.map(|(node, _)| *node).collect();
        if !quorum::is_quorum(input.history, &holders, update.at) {
            let description = Description::new(format!(
                "{} considered index {committed} committed at {}, but only {holders:?} had synced it",
                update.node,
                format_time(update.at)
            ));
            let description = synced.iter().fold(description, |description, (node, (at, index))| {
                description.line(format!(
                    "{node} had synced up to index {index} as of {}",
                    format_time(*at)
                ))
            });
            findings.add_violation("D2", description);
        }
    }
}
