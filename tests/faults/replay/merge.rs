//! Merges the nodes' logs into one and checks that they agree (I1).

use std::collections::BTreeMap;

use super::LogViolation;
use crate::history::NodeLogEntry;

/// Returns the merged log in index order, and whether it is free of gaps. Most checkers can't run on a log with gaps.
///
/// All nodes that have an entry at an index must agree on its term and payload. There must be no gaps, and terms must
/// not decrease. An entry is included even if only one node reports it as committed.
pub(super) fn merge_logs<'a>(
    logs: &'a [NodeLogEntry],
    violations: &mut Vec<LogViolation>,
) -> (Vec<&'a NodeLogEntry>, bool) {
    let mut is_complete = true;
    let mut log: BTreeMap<u64, &NodeLogEntry> = BTreeMap::new();
    for entry in logs {
        let existing = log.entry(entry.index).or_insert(entry);
        if existing.term != entry.term || existing.payload != entry.payload {
            violations.push(violation(format!(
                "nodes {} and {} committed different entries at index {}:\n  {}: {}\n  {}: {}",
                existing.node,
                entry.node,
                entry.index,
                existing.node,
                describe_entry(existing),
                entry.node,
                describe_entry(entry),
            )));
        }
    }
    let log: Vec<&NodeLogEntry> = log.into_values().collect();
    if let Some(first) = log.first().filter(|first| first.index > 1) {
        violations.push(violation(format!(
            "the beginning of the log is missing on all nodes: the first entry has index {}",
            first.index
        )));
        is_complete = false;
    }
    for pair in log.windows(2) {
        let (previous, next) = (pair[0], pair[1]);
        if next.index != previous.index + 1 {
            let description = format!("no node has the entries between {} and {}", previous.index, next.index);
            violations.push(violation(description));
            is_complete = false;
        }
        if next.term < previous.term {
            violations.push(violation(format!(
                "the term decreases from {} at index {} to {} at index {}",
                previous.term, previous.index, next.term, next.index
            )));
        }
    }
    (log, is_complete)
}

fn violation(description: String) -> LogViolation {
    LogViolation {
        checker: "I1",
        description,
    }
}

fn describe_entry(entry: &NodeLogEntry) -> String {
    let text = format!("term {}, {:?}", entry.term, entry.payload);
    text.chars().take(300).collect()
}
