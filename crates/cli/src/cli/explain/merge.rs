//! Merges the histories that the nodes report for one instance. All nodes agree on the change at any given revision,
//! but each node may retain a different range of revisions.

use std::{cmp::Reverse, collections::BTreeMap};

use roster_api::v1;

#[derive(Debug, Default, PartialEq)]
pub(super) struct History {
    /// The changes, newest first.
    pub(super) events: Vec<v1::InstanceEvent>,
    /// The revision after which the nodes' combined history has no gaps. Older changes may be missing.
    pub(super) since_revision: i64,
    /// True if older changes were omitted because of the limit.
    pub(super) has_more: bool,
    /// The removals that the cluster remembers, newest first. They have authors, and outlast the nodes' histories.
    pub(super) removals: Vec<v1::ServiceEvent>,
    /// The drains, undrains and updates of the instance, newest first.
    pub(super) actions: Vec<v1::TimelineRow>,
}

pub(super) fn merge(responses: impl Iterator<Item = v1::ExplainInstanceResponse>, limit: usize) -> History {
    let (mut events, mut ranges, mut has_more) = (BTreeMap::new(), Vec::new(), false);
    for response in responses {
        // A truncated response doesn't cover the revisions before its oldest event, which is listed last.
        let cut_at = response
            .events
            .last()
            .filter(|_| response.more)
            .map(|oldest| oldest.revision - 1);
        ranges.push((
            cut_at.unwrap_or(response.since_revision),
            response.header.unwrap_or_default().revision,
        ));
        has_more |= response.more;
        events.extend(response.events.into_iter().map(|event| (event.revision, event)));
    }
    // Extend the newest range backwards, up to the first gap.
    ranges.sort_by_key(|(_, end)| Reverse(*end));
    let extend = |since: i64, &(start, end): &(i64, i64)| if end >= since { since.min(start) } else { since };
    History {
        since_revision: ranges
            .iter()
            .fold(ranges.first().map_or(0, |(start, _)| *start), extend),
        has_more: has_more || events.len() > limit,
        events: events.into_values().rev().take(limit).collect(),
        ..History::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the response of a node whose history covers the revisions after `since`, up to `revision`.
    fn response(since: i64, revision: i64, events: &[i64]) -> v1::ExplainInstanceResponse {
        let event = |&revision| v1::InstanceEvent {
            revision,
            ..Default::default()
        };
        v1::ExplainInstanceResponse {
            header: Some(v1::Header {
                revision,
                ..Default::default()
            }),
            events: events.iter().map(event).collect(),
            since_revision: since,
            more: false,
        }
    }

    fn merged(responses: Vec<v1::ExplainInstanceResponse>, limit: usize) -> (Vec<i64>, i64, bool) {
        let history = merge(responses.into_iter(), limit);
        let revisions = history.events.iter().map(|event| event.revision);
        (revisions.collect(), history.since_revision, history.has_more)
    }

    #[test]
    fn overlapping_histories_are_joined() {
        let responses = || vec![response(0, 6, &[5, 1]), response(4, 9, &[8, 5]), response(9, 9, &[])];
        assert_eq!(merged(responses(), 3), (vec![8, 5, 1], 0, false));
        assert_eq!(merged(responses(), 2), (vec![8, 5], 0, true));
    }

    #[test]
    fn history_is_only_complete_after_a_gap() {
        let responses = vec![response(0, 3, &[1]), response(4, 9, &[8])];
        assert_eq!(merged(responses, 9), (vec![8, 1], 4, false));
        let cut_short = v1::ExplainInstanceResponse {
            more: true,
            ..response(0, 9, &[8])
        };
        assert_eq!(merged(vec![cut_short], 9), (vec![8], 7, true));
    }
}
