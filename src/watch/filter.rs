//! Applies a selector to changes, and determines their effect on a watcher's view.

use std::{collections::HashMap, sync::Arc};

use super::{
    delivery::{ChangeKind, GoneReason, WatchChange},
    record::Record,
};
use crate::{
    model::{Instance, InstanceKey, Scope, Selector},
    registry::Change,
};

/// The selector of a watcher group.
#[derive(Debug)]
pub(super) struct Filter {
    selector: Selector,
    /// Whether the selector has conditions besides namespace and scope.
    has_conditions: bool,
}

/// The effect of a change on a watcher's view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// The instance is new in the view, or has changed.
    Put,
    /// The instance has left the view, because it was removed or is no longer selected.
    Remove,
}

impl Filter {
    pub(super) fn new(selector: Selector) -> Self {
        Self {
            has_conditions: selector.serving || !selector.matches.is_empty(),
            selector,
        }
    }

    pub(super) fn selector(&self) -> &Selector {
        &self.selector
    }

    /// Returns whether the scope includes a key that the index found for this selector. The index finds listed services
    /// exactly, but doesn't compare prefixes.
    pub(super) fn admits(&self, key: &InstanceKey) -> bool {
        match &self.selector.scope {
            Scope::Services(_) | Scope::All => true,
            Scope::Prefix(prefix) => key.service.as_str().starts_with(prefix.as_str()),
        }
    }

    /// Returns whether the namespace and the scope include the key.
    pub(super) fn covers(&self, key: &InstanceKey) -> bool {
        self.selector.covers(key)
    }

    /// Returns the effect of a change on the view, or `None` if it has none. The filter must cover the change.
    pub(super) fn effect_of(&self, record: &Record) -> Option<Effect> {
        self.effect(record.change.before.as_ref(), record.change.after.as_ref())
    }

    /// Returns the effect of replacing `before` with `after`, or `None` if it has none. The filter must cover their
    /// key.
    fn effect(&self, before: Option<&Arc<Instance>>, after: Option<&Arc<Instance>>) -> Option<Effect> {
        if self.selects(after) {
            Some(Effect::Put)
        } else if self.selects(before) {
            Some(Effect::Remove)
        } else {
            None
        }
    }

    fn selects(&self, side: Option<&Arc<Instance>>) -> bool {
        side.is_some_and(|instance| !self.has_conditions || self.selector.selects(instance))
    }

    /// Converts the changes to what this watcher sees, one by one.
    pub(super) fn to_watch_changes<'a>(&self, changes: impl IntoIterator<Item = &'a Change>) -> Vec<WatchChange> {
        changes
            .into_iter()
            .filter(|change| self.covers(change.key()))
            .filter_map(|change| {
                let effect = self.effect(change.before.as_ref(), change.after.as_ref())?;
                Some(to_watch_change(change, effect))
            })
            .collect()
    }

    /// Returns the latest change of each instance in the records, in revision order, then by key. The state of an
    /// instance before its first change tells whether the watcher has it. An instance that the watcher neither had nor
    /// gets is left out.
    pub(super) fn coalesce<'a>(&self, records: impl Iterator<Item = &'a Arc<Record>>) -> Vec<WatchChange> {
        let mut place: HashMap<&InstanceKey, usize> = HashMap::new();
        let mut first_and_last: Vec<(&Change, &Change)> = Vec::new();
        for record in records.filter(|record| self.covers(record.key())) {
            let at = *place.entry(record.key()).or_insert_with(|| {
                first_and_last.push((&record.change, &record.change));
                first_and_last.len() - 1
            });
            first_and_last[at].1 = &record.change;
        }
        first_and_last.sort_by_key(|(_, last)| (last.revision, last.key()));
        first_and_last
            .into_iter()
            .filter_map(|(first, last)| {
                let effect = self.effect(first.before.as_ref(), last.after.as_ref())?;
                let mut change = to_watch_change(last, effect);
                if first.revision != last.revision
                    && let ChangeKind::Remove(_, reason) = &mut change.kind
                {
                    *reason = None;
                }
                Some(change)
            })
            .collect()
    }
}

/// Converts a change with this effect to what the watcher sees.
pub(super) fn to_watch_change(change: &Change, effect: Effect) -> WatchChange {
    let kind = match (&change.after, effect) {
        (Some(instance), Effect::Put) => ChangeKind::Put(Arc::clone(instance)),
        (Some(instance), Effect::Remove) => ChangeKind::Remove(instance.key().clone(), Some(GoneReason::LeftSelector)),
        (None, _) => ChangeKind::Remove(change.key().clone(), change.reason.map(GoneReason::from)),
    };
    WatchChange {
        revision: change.revision,
        kind,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::Revision,
        registry::RemoveReason,
        watch::sample::{self, all, in_zone, put, removed, replaced},
    };

    fn kinds(changes: &[WatchChange]) -> Vec<String> {
        changes
            .iter()
            .map(|change| match &change.kind {
                ChangeKind::Put(instance) => format!("{} put {}", change.revision, instance.key().id),
                ChangeKind::Remove(key, reason) => format!("{} remove {} {reason:?}", change.revision, key.id),
            })
            .collect()
    }

    fn coalesced(filter: &Filter, changes: Vec<Change>) -> Vec<String> {
        let records: Vec<_> = changes.into_iter().map(sample::record).collect();
        kinds(&filter.coalesce(records.iter()))
    }

    #[test]
    fn instance_enters_and_leaves_selector() {
        let filter = Filter::new(in_zone("z1"));
        let changes = [
            put(1, "web", "a", "z2"),
            replaced(2, "web", "a", "z2", "z1"),
            replaced(3, "web", "a", "z1", "z1"),
            replaced(4, "web", "a", "z1", "z2"),
            removed(5, "web", "a", "z2", RemoveReason::Expired),
        ];
        assert_eq!(
            kinds(&filter.to_watch_changes(&changes)),
            ["2 put a", "3 put a", "4 remove a Some(LeftSelector)"]
        );
    }

    #[test]
    fn removal_contains_reason() {
        let filter = Filter::new(all());
        for (reason, seen) in [
            (RemoveReason::Deregistered, "Deregistered"),
            (RemoveReason::Expired, "Expired"),
            (RemoveReason::Revoked, "Revoked"),
        ] {
            let changes = [removed(5, "web", "a", "z", reason)];
            assert_eq!(
                kinds(&filter.to_watch_changes(&changes)),
                [format!("5 remove a Some({seen})")]
            );
        }
    }

    #[test]
    fn coalescing_keeps_latest_change_of_each_instance() {
        let filter = Filter::new(all());
        let changes = vec![
            put(1, "web", "b", "z"),
            put(2, "web", "a", "z"),
            replaced(3, "web", "b", "z", "y"),
            put(4, "web", "c", "z"),
        ];
        assert_eq!(coalesced(&filter, changes), ["2 put a", "3 put b", "4 put c"]);
    }

    #[test]
    fn added_and_removed_instance_is_left_out() {
        let filter = Filter::new(all());
        let changes = vec![
            put(1, "web", "a", "z"),
            removed(2, "web", "a", "z", RemoveReason::Expired),
        ];
        assert!(coalesced(&filter, changes).is_empty());
    }

    #[test]
    fn instance_that_matched_only_briefly_is_left_out() {
        let filter = Filter::new(in_zone("z1"));
        let changes = vec![replaced(1, "web", "a", "z2", "z1"), replaced(2, "web", "a", "z1", "z3")];
        assert!(coalesced(&filter, changes).is_empty());
    }

    #[test]
    fn only_coalesced_removals_lose_their_reason() {
        let filter = Filter::new(all());
        let changes = vec![
            replaced(1, "web", "a", "z", "y"),
            removed(2, "web", "a", "y", RemoveReason::Expired),
            removed(3, "web", "b", "y", RemoveReason::Revoked),
        ];
        assert_eq!(
            coalesced(&filter, changes),
            ["2 remove a None", "3 remove b Some(Revoked)"]
        );
    }

    #[test]
    fn removed_and_added_instance_is_a_put() {
        let filter = Filter::new(all());
        let changes = vec![
            removed(1, "web", "a", "z", RemoveReason::Expired),
            put(2, "web", "a", "y"),
        ];
        assert_eq!(coalesced(&filter, changes), ["2 put a"]);
    }

    #[test]
    fn other_services_are_not_covered() {
        let filter = Filter::new(sample::services(&["web"]));
        let changes = [put(1, "api", "a", "z"), put(2, "web", "a", "z")];
        let seen = filter.to_watch_changes(&changes);
        assert_eq!(seen.len(), 1);
        assert_eq!(seen[0].revision, Revision(2));
    }
}
