//! Determines which nodes were members at a given time, and whether a set of nodes formed a quorum at that time (M6).

use std::collections::BTreeSet;

use crate::history::{History, MembershipView, RunNanos};

/// Returns the membership views that were in effect at any time between `from` and `until`, inclusive.
fn views(history: &History, from: RunNanos, until: RunNanos) -> &[MembershipView] {
    let count_through = |time| history.views.partition_point(|view| view.at <= time);
    let first = count_through(from).saturating_sub(1);
    &history.views[first..count_through(until).max(first + 1).min(history.views.len())]
}

/// Returns true if the node was a member, with the same id, throughout the period.
pub(super) fn is_member(history: &History, node: &str, from: RunNanos, until: RunNanos) -> bool {
    let ids: BTreeSet<_> = views(history, from, until)
        .iter()
        .map(|view| view.nodes.get(node))
        .collect();
    ids.len() <= 1 && !ids.contains(&None)
}

/// Returns true if `nodes` were a quorum at the given time.
pub(super) fn is_quorum(history: &History, nodes: &BTreeSet<&str>, at: RunNanos) -> bool {
    match views(history, at, at).first() {
        Some(view) => view.is_quorum(|node| nodes.contains(node)),
        None => 2 * nodes.len() > history.run.nodes as usize,
    }
}

/// Returns true if the members other than `nodes` were a quorum throughout the period.
pub(super) fn is_minority(history: &History, nodes: &BTreeSet<&str>, from: RunNanos, until: RunNanos) -> bool {
    match views(history, from, until) {
        [] => 2 * nodes.len() < history.run.nodes as usize,
        views => views.iter().all(|view| view.is_quorum(|node| !nodes.contains(node))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Run;

    /// Returns a history in which n4's promotion begins at time 10 and completes at 20, and n1 loses its data at 30.
    fn history() -> History {
        let view = |at, voters: &[&[u64]], ids: &[u64]| MembershipView {
            at,
            voters: voters.iter().map(|ids| ids.iter().copied().collect()).collect(),
            nodes: ids.iter().map(|id| (format!("n{id}"), *id)).collect(),
        };
        let mut history = History::new(Run {
            harness: "test".into(),
            seed: 1,
            nodes: 3,
            replay: String::new(),
        });
        history.views = vec![
            view(0, &[&[1, 2, 3]], &[1, 2, 3]),
            view(10, &[&[1, 2, 3], &[1, 2, 3, 4]], &[1, 2, 3, 4]),
            view(20, &[&[1, 2, 3, 4]], &[1, 2, 3, 4]),
            view(30, &[&[1, 2, 3, 4]], &[2, 3, 4]),
        ];
        history
    }

    #[test]
    fn joint_quorum_needs_both_majorities() {
        let (history, two) = (history(), BTreeSet::from(["n1", "n2"]));
        assert!(is_quorum(&history, &two, 9));
        assert!(!is_quorum(&history, &two, 10));
        assert!(is_quorum(&history, &["n1", "n2", "n4"].into(), 10));
    }

    #[test]
    fn voter_without_data_counts_as_failed() {
        let (history, failed) = (history(), BTreeSet::from(["n2"]));
        assert!(is_minority(&history, &failed, 0, 29));
        assert!(!is_minority(&history, &failed, 0, 30));
        assert!(is_member(&history, "n1", 0, 29) && !is_member(&history, "n1", 0, 30));
        assert!(is_member(&history, "n4", 10, 99) && !is_member(&history, "n4", 9, 99));
    }
}
