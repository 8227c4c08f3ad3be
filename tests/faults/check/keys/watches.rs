//! Checks K4: a watch on a key range delivers exactly the changes in that range, in order, and never splits a revision
//! across responses. The watch's revision must never decrease, because a client that resumed from the lower revision
//! would receive duplicate changes.
//!
//! A client resumes after the revision of its last response, so checking each stream separately also covers watches
//! that span several streams. This checker doesn't detect stalled streams.

use super::super::{CheckInput, Findings};
use crate::{
    description::{Description, format_time},
    history::keys::{KeyChange, KeyWatch, KeyWatchResponse},
};

pub(super) fn check(input: &CheckInput<'_>, findings: &mut Findings<'_>) {
    for watch in &input.history.key_watches {
        let mut position = watch.start_revision - 1;
        let compacted = [Some(watch.start_revision), overtaken_at(watch)];
        for response in &watch.responses {
            findings.count_checked("K4", 1);
            if let Some(problem) = find_problem(input, watch, &compacted, position, response) {
                let description = Description::new(format!(
                    "at {}, the watch of client {} on {} for {:?} from revision {} {problem}",
                    format_time(response.at),
                    watch.client,
                    watch.node,
                    watch.range,
                    watch.start_revision,
                ));
                findings.add_violation("K4", description.line(format!("received: {response:?}")));
                break;
            }
            position = response.revision;
        }
    }
}

/// Returns the revision that the node's history may have dropped just before the watch read it. Such a revision begins
/// a response. That is rare, so a second one in the same watch counts as a violation.
fn overtaken_at(watch: &KeyWatch) -> Option<i64> {
    let lacks_previous = |change: &KeyChange| {
        let is_creation = (change.after.as_ref()).is_some_and(|after| after.create_revision == change.revision);
        change.before.is_none() && !is_creation && change.revision != watch.start_revision
    };
    watch.responses.iter().find_map(|response| {
        let first = response.changes.chunk_by(|a, b| a.revision == b.revision).next()?;
        first.iter().any(lacks_previous).then_some(first[0].revision)
    })
}

/// Describes what is wrong with a response to a watch that has received all changes through `position`. The events of
/// the `compacted` revisions need no previous pairs.
fn find_problem(
    input: &CheckInput<'_>,
    watch: &KeyWatch,
    compacted: &[Option<i64>],
    position: i64,
    response: &KeyWatchResponse,
) -> Option<String> {
    if response.revision < position {
        return Some(format!("moved back from revision {position}"));
    }
    if !response.changes.is_sorted_by_key(|change| change.revision) {
        return Some("received changes out of order".to_owned());
    }
    // The API doesn't define an order within a revision.
    let mut received: Vec<&KeyChange> = response.changes.iter().collect();
    received.sort_by_key(|change| (change.revision, &change.key));
    let changes = input.replay.keys.changes(position + 1, response.revision).iter();
    let expected: Vec<&KeyChange> = changes.filter(|change| watch.range.contains(&change.key)).collect();
    let differs = |at: &usize| match (received.get(*at), expected.get(*at)) {
        (Some(got), Some(want)) if compacted.contains(&Some(got.revision)) && got.before.is_none() => {
            (got.revision, &got.key, &got.after) != (want.revision, &want.key, &want.after)
        }
        (got, want) => got != want,
    };
    let at = (0..received.len().max(expected.len())).find(differs)?;
    Some(format!(
        "received {:?} instead of {:?}",
        received.get(at),
        expected.get(at)
    ))
}
