//! Merges the nodes' logs into one and checks that they agree (I1).

use std::collections::BTreeMap;

use super::Flaw;
use crate::history::NodeLog;

/// Returns the merged log in index order, and whether it is complete. The other checkers need a complete log.
///
/// All nodes that have an entry at an index must agree on its term and payload. There must be no gaps, and terms must
/// not decrease. An entry is included even if only one node reports it as committed.
pub(super) fn join<'a>(logs: &'a [NodeLog], flaws: &mut Vec<Flaw>) -> (Vec<&'a NodeLog>, bool) {
    let mut is_complete = true;
    let mut log: BTreeMap<u64, &NodeLog> = BTreeMap::new();
    for record in logs {
        let known = log.entry(record.index).or_insert(record);
        if known.term != record.term || known.payload != record.payload {
            flaws.push(flaw(format!(
                "nodes {} and {} committed different entries at index {}:\n  {}: {}\n  {}: {}",
                known.node,
                record.node,
                record.index,
                known.node,
                describe(known),
                record.node,
                describe(record),
            )));
        }
    }
    let log: Vec<&NodeLog> = log.into_values().collect();
    if let Some(first) = log.first().filter(|first| first.index > 1) {
        flaws.push(flaw(format!(
            "the beginning of the log is missing on all nodes: the first entry has index {}",
            first.index
        )));
        is_complete = false;
    }
    for pair in log.windows(2) {
        let (one, next) = (pair[0], pair[1]);
        if next.index != one.index + 1 {
            let story = format!("no node has the entries between {} and {}", one.index, next.index);
            flaws.push(flaw(story));
            is_complete = false;
        }
        if next.term < one.term {
            flaws.push(flaw(format!(
                "the term decreases from {} at index {} to {} at index {}",
                one.term, one.index, next.term, next.index
            )));
        }
    }
    (log, is_complete)
}

fn flaw(story: String) -> Flaw {
    Flaw {
        checker: "I1",
        description: story,
    }
}

fn describe(record: &NodeLog) -> String {
    let text = format!("term {}, {:?}", record.term, record.payload);
    text.chars().take(300).collect()
}
