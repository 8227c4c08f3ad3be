//! Determines how changes affect a watcher's view, given its selector.

use std::{collections::HashMap, sync::Arc};

use super::{ChangeKind, RemovalReason, WatchChange};
use crate::{
    model::{Instance, Selector},
    registry::Change,
};

/// The effect of a change on a watcher's view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Put,
    Remove,
}

/// Returns the effect on a watcher's view when the record `before` is replaced by `after`, or `None` if neither matches
/// the selector. The instance must be within the selector's namespace and scope.
pub(super) fn effect(selector: &Selector, before: Option<&Instance>, after: Option<&Instance>) -> Option<Effect> {
    let has_conditions = selector.serving || !selector.matches.is_empty();
    let selects = |instance| !has_conditions || selector.selects(instance);
    if after.is_some_and(selects) {
        Some(Effect::Put)
    } else {
        before.is_some_and(selects).then_some(Effect::Remove)
    }
}

/// Returns the record's tag count before or after a change, whichever is greater. The cost of matching depends on this
/// count.
pub(super) fn tag_count(change: &Change) -> usize {
    let records = change.before.iter().chain(&change.after);
    records.map(|record| record.spec.tags.len()).max().unwrap_or(0)
}

pub(super) fn to_watch_change(change: &Change, effect: Effect) -> WatchChange {
    let kind = match (&change.after, effect) {
        (Some(instance), Effect::Put) => ChangeKind::Put(Arc::clone(instance)),
        (Some(_), Effect::Remove) => ChangeKind::Remove(change.key().clone(), Some(RemovalReason::LeftSelector)),
        (None, _) => ChangeKind::Remove(change.key().clone(), change.reason.map(RemovalReason::from)),
    };
    WatchChange {
        revision: change.revision,
        kind,
    }
}

/// Returns the net change of each selected instance, ordered by revision, then by key. Returns `None` if matching
/// the changed instances would cost more than `max_cost`.
pub(super) fn coalesce<'a>(
    selector: &Selector,
    changes: impl IntoIterator<Item = &'a Change>,
    max_cost: usize,
) -> Option<Vec<WatchChange>> {
    let cost = selector.match_cost();
    let max_instances = max_cost / cost.for_tag_count(0);
    let mut index_by_key = HashMap::new();
    let mut first_and_last = Vec::new();
    for change in changes.into_iter().filter(|change| selector.covers(change.key())) {
        let index = *index_by_key.entry(change.key()).or_insert_with(|| {
            first_and_last.push((change, change));
            first_and_last.len() - 1
        });
        first_and_last[index].1 = change;
        if index >= max_instances {
            return None;
        }
    }
    let cost_of = |(first, last): &(&Change, &Change)| cost.for_tag_count(tag_count(first).max(tag_count(last)));
    if first_and_last.iter().map(cost_of).sum::<usize>() > max_cost {
        return None;
    }
    first_and_last.sort_by_key(|(_, last)| (last.revision, last.key()));
    let net_change = |(first, last): (&Change, &Change)| {
        let effect = effect(selector, first.before.as_deref(), last.after.as_deref())?;
        let mut change = to_watch_change(last, effect);
        if first.revision != last.revision
            && let ChangeKind::Remove(_, reason) = &mut change.kind
        {
            *reason = None;
        }
        Some(change)
    };
    Some(first_and_last.into_iter().filter_map(net_change).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::Revision,
        registry::RemoveReason,
        watch::fixture::{self, in_zone, put, removed, replaced, select_all},
    };

    fn coalesce<'a>(selector: &Selector, changes: impl IntoIterator<Item = &'a Change>) -> Vec<WatchChange> {
        super::coalesce(selector, changes, usize::MAX).unwrap()
    }

    fn format_changes(changes: &[WatchChange]) -> Vec<String> {
        changes
            .iter()
            .map(|change| match &change.kind {
                ChangeKind::Put(instance) => format!("{} put {}", change.revision, instance.key().id),
                ChangeKind::Remove(key, reason) => format!("{} remove {} {reason:?}", change.revision, key.id),
            })
            .collect()
    }

    /// Converts changes to watch changes one by one, without coalescing them.
    fn to_watch_changes(selector: &Selector, changes: &[Change]) -> Vec<WatchChange> {
        changes.iter().flat_map(|change| coalesce(selector, [change])).collect()
    }

    #[test]
    fn instance_enters_and_leaves_selector() {
        let selector = in_zone("z1");
        let changes = [
            put(1, "web", "a", "z2"),
            replaced(2, "web", "a", "z2", "z1"),
            replaced(3, "web", "a", "z1", "z1"),
            replaced(4, "web", "a", "z1", "z2"),
            removed(5, "web", "a", "z2", RemoveReason::Expired),
        ];
        assert_eq!(
            format_changes(&to_watch_changes(&selector, &changes)),
            ["2 put a", "3 put a", "4 remove a Some(LeftSelector)"]
        );
    }

    #[test]
    fn removal_includes_its_reason() {
        let selector = select_all();
        for (reason, name) in [
            (RemoveReason::Deregistered, "Deregistered"),
            (RemoveReason::Expired, "Expired"),
            (RemoveReason::Revoked, "Revoked"),
        ] {
            let changes = [removed(5, "web", "a", "z", reason)];
            assert_eq!(
                format_changes(&to_watch_changes(&selector, &changes)),
                [format!("5 remove a Some({name})")]
            );
        }
    }

    #[test]
    fn coalescing_keeps_latest_change_of_each_instance() {
        let selector = select_all();
        let changes = [
            put(1, "web", "b", "z"),
            put(2, "web", "a", "z"),
            replaced(3, "web", "b", "z", "y"),
            put(4, "web", "c", "z"),
        ];
        assert_eq!(
            format_changes(&coalesce(&selector, &changes)),
            ["2 put a", "3 put b", "4 put c"]
        );
    }

    #[test]
    fn add_then_remove_coalesces_to_nothing() {
        let selector = select_all();
        let changes = [
            put(1, "web", "a", "z"),
            removed(2, "web", "a", "z", RemoveReason::Expired),
        ];
        assert!(format_changes(&coalesce(&selector, &changes)).is_empty());
    }

    #[test]
    fn coalescing_omits_transient_matches() {
        let selector = in_zone("z1");
        let changes = [replaced(1, "web", "a", "z2", "z1"), replaced(2, "web", "a", "z1", "z3")];
        assert!(format_changes(&coalesce(&selector, &changes)).is_empty());
    }

    #[test]
    fn only_coalesced_removals_lose_their_reason() {
        let selector = select_all();
        let changes = [
            replaced(1, "web", "a", "z", "y"),
            removed(2, "web", "a", "y", RemoveReason::Expired),
            removed(3, "web", "b", "y", RemoveReason::Revoked),
        ];
        assert_eq!(
            format_changes(&coalesce(&selector, &changes)),
            ["2 remove a None", "3 remove b Some(Revoked)"]
        );
    }

    #[test]
    fn remove_then_add_coalesces_to_put() {
        let selector = select_all();
        let changes = [
            removed(1, "web", "a", "z", RemoveReason::Expired),
            put(2, "web", "a", "y"),
        ];
        assert_eq!(format_changes(&coalesce(&selector, &changes)), ["2 put a"]);
    }

    #[test]
    fn changes_to_other_services_are_ignored() {
        let selector = fixture::services(&["web"]);
        let changes = [put(1, "api", "a", "z"), put(2, "web", "a", "z")];
        let matches = to_watch_changes(&selector, &changes);
        assert_eq!(matches.len(), 1);
        assert_eq!(matches[0].revision, Revision(2));
    }
}
