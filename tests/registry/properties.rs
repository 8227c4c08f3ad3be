//! Property tests for the state machine. After any sequence of commands, its invariants must hold, its results must
//! match a naive reference model, and all replicas must have the same state.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use proptest::prelude::*;
use roster_core::{
    model::{Incarnation, Instance, InstanceKey, LeaseId, Revision, RuleKind},
    registry::{
        ApplyResult, Change, Command, Entry, InvalidFieldReason, InvalidSnapshot, Outcome, Registry, Rejection,
        RemoveReason, RenewalOutcome, Settings, SettingsChange, SnapshotItem, State,
    },
};

use crate::support::invariants::assert_invariants;
use crate::support::{
    entries::{any_entries, empty_registry, low_limits, with_guards},
    naive::{NaiveModel, steps},
};

type View = BTreeMap<InstanceKey, Arc<Instance>>;

fn view_of(state: &State) -> View {
    let all = roster_core::model::Selector {
        namespace: None,
        scope: roster_core::model::Scope::All,
        serving: false,
        matches: Vec::new(),
    };
    let found = state.select(&all, None);
    found.map(|record| (record.key().clone(), Arc::clone(record))).collect()
}

fn replay_changes(view: &mut View, changes: &[Change]) {
    for change in changes {
        assert_eq!(
            view.get(change.key()),
            change.before.as_ref(),
            "`before` must be the previous record"
        );
        match &change.after {
            Some(after) => view.insert(change.key().clone(), Arc::clone(after)),
            None => view.remove(change.key()),
        };
    }
}

fn snapshot_items(state: &State) -> Vec<SnapshotItem> {
    state.items().collect()
}

fn restore_from_snapshot(state: &State) -> State {
    let items: Vec<Result<SnapshotItem, InvalidSnapshot>> = state.items().map(Ok).collect();
    let restored = State::from_items(items.into_iter()).expect("snapshot of a valid state");
    assert_invariants(&restored);
    restored
}

/// Replaces the details of every `InvalidField` rejection with a fixed value, because the naive model doesn't predict
/// them.
fn normalize_rejections(mut applied: ApplyResult) -> ApplyResult {
    for reply in &mut applied.replies {
        if let Err(Rejection::InvalidField { reason, .. }) = &mut reply.result {
            *reason = InvalidFieldReason::DuplicateKey;
        }
    }
    applied
}

fn any_settings() -> impl Strategy<Value = Settings> {
    let limits = [Settings::default(), low_limits()];
    prop::sample::select([limits.clone(), limits.map(with_guards)].concat())
}

/// Checks that the revisions of an entry are consecutive, its changes are in order, and rejected commands change
/// nothing.
fn check_revisions(before: Revision, entry: &Entry, applied: &ApplyResult) {
    let sort_keys: Vec<_> = applied
        .changes
        .iter()
        .map(|change| (change.revision, change.key()))
        .collect();
    assert!(sort_keys.windows(2).all(|pair| pair[0] < pair[1]), "{sort_keys:?}");
    assert!(
        sort_keys
            .iter()
            .all(|(revision, _)| before < *revision && *revision <= applied.revision)
    );
    assert!(
        applied
            .changes
            .iter()
            .all(|change| change.before.is_some() || change.after.is_some())
    );
    let changed: BTreeSet<Revision> = sort_keys.into_iter().map(|(revision, _)| revision).collect();
    let keys_changed: BTreeSet<Revision> = applied.key_changes.iter().map(|change| change.revision).collect();
    assert_eq!(applied.replies.len(), entry.requests.len());
    assert_eq!(applied.renewals.len(), entry.renewals.len());
    let mut last = None;
    for (request, reply) in entry.requests.iter().zip(&applied.replies) {
        // A deduplicated retry returns the outcome and revision of the original attempt.
        if request.id.is_some() && reply.revision <= last.unwrap_or(before) {
            continue;
        }
        let delta = last.map(|last: Revision| reply.revision.0 - last.0);
        assert!(
            delta.is_none_or(|delta| delta <= steps(&request.command)),
            "a command advanced the revision by more than one for each step"
        );
        if reply.result.is_err() {
            assert!(
                delta.is_none_or(|delta| delta == 0),
                "a rejected command advanced the revision"
            );
        }
        if delta == Some(1) {
            let makes_no_change = matches!(
                reply.result,
                Ok(Outcome::Granted(_)
                    | Outcome::Revoked { removed: 0, .. }
                    | Outcome::FormatSet { .. }
                    | Outcome::Dismissed { .. }
                    | Outcome::Txn { .. }
                    | Outcome::SettingsChanged(_))
            );
            // These are exempt from this check, because they change no record if their instances aren't registered.
            let may_change = matches!(
                request.command,
                Command::Undrain(_) | Command::SetRule { .. } | Command::ClearRule { .. }
            );
            assert!(may_change || changed.contains(&reply.revision) != makes_no_change);
            assert!(keys_changed.contains(&reply.revision) || !matches!(reply.result, Ok(Outcome::Txn { .. })));
        }
        last = Some(reply.revision);
    }
    // Only a split that starts or stops to apply takes a revision after the last command.
    for change in applied
        .changes
        .iter()
        .filter(|change| last.is_some_and(|last| change.revision > last))
    {
        let is_excluded = |record: &Option<Arc<Instance>>| record.as_ref().unwrap().marks.rule == Some(RuleKind::Split);
        assert_ne!(is_excluded(&change.before), is_excluded(&change.after));
    }
}

/// Checks that incarnations never decrease and that a deregistered incarnation never reappears. An Update or Deregister
/// must not affect a newer incarnation. A lease is removed at most once, and can't be renewed afterwards.
#[derive(Default)]
struct IncarnationChecker {
    /// The latest incarnation of each key.
    incarnation: BTreeMap<InstanceKey, Incarnation>,
    /// The incarnations that were explicitly deregistered.
    deregistered: BTreeSet<(InstanceKey, Incarnation)>,
    removed_leases: BTreeMap<LeaseId, Revision>,
    /// The ids that callers have chosen. Those may be used again.
    chosen_leases: BTreeSet<LeaseId>,
}

impl IncarnationChecker {
    fn check(&mut self, entry: &Entry, applied: &ApplyResult) {
        for (request, reply) in entry.requests.iter().zip(&applied.replies) {
            if let (Command::GrantLease { lease_id, .. }, Ok(_)) = (&request.command, &reply.result) {
                self.chosen_leases.extend(lease_id);
            }
        }
        let renewed: BTreeSet<LeaseId> = entry
            .renewals
            .iter()
            .zip(&applied.renewals)
            .filter(|(_, renewal)| matches!(renewal, RenewalOutcome::Renewed { .. }))
            .map(|(id, _)| *id)
            .collect();
        for change in &applied.changes {
            let key = change.key().clone();
            if let Some(after) = &change.after {
                let incarnation = after.spec.incarnation;
                let last = self.incarnation.insert(key.clone(), incarnation).unwrap_or_default();
                assert!(
                    incarnation >= last,
                    "{key} went from incarnation {last} back to {incarnation}"
                );
                assert!(
                    incarnation.0 == 0 || !self.deregistered.contains(&(key.clone(), incarnation)),
                    "{key} reappeared with deregistered incarnation {incarnation}"
                );
                let lease = after.lease_id().filter(|id| !self.chosen_leases.contains(id));
                assert!(lease.is_none_or(|id| !self.removed_leases.contains_key(&id)));
            }
            let (Some(before), Some(reason)) = (&change.before, change.reason) else {
                continue;
            };
            if reason == RemoveReason::Deregistered {
                self.deregistered.insert((key, before.spec.incarnation));
                continue;
            }
            let lease = before
                .lease_id()
                .expect("only instances with a lease expire or are revoked");
            if reason == RemoveReason::Expired {
                assert!(!renewed.contains(&lease), "one entry renewed and expired lease {lease}");
            }
            let ended = *self.removed_leases.entry(lease).or_insert(change.revision);
            let is_caller_chosen = self.chosen_leases.contains(&lease);
            assert!(
                ended == change.revision || is_caller_chosen,
                "lease {lease} was removed twice"
            );
        }
        for (request, reply) in entry.requests.iter().zip(&applied.replies) {
            let requested = match &request.command {
                Command::Update(update) => Some(update.incarnation),
                Command::Deregister(deregister) => Some(deregister.incarnation),
                _ => None,
            };
            let had_effect = matches!(
                reply.result,
                Ok(Outcome::Updated { changed: true, .. } | Outcome::Deregistered { existed: true })
            );
            let Some(requested) = requested.filter(|requested| had_effect && requested.0 > 0) else {
                continue;
            };
            let change = applied.changes.iter().find(|change| change.revision == reply.revision);
            let Some(change) = change else {
                assert!(request.id.is_some(), "only a deduplicated retry can be a no-op");
                continue;
            };
            let stored = change.before.as_ref().unwrap().spec.incarnation;
            assert!(
                stored <= requested,
                "incarnation {requested} changed a record of incarnation {stored}"
            );
        }
    }
}

proptest! {
    #[test]
    fn state_machine_agrees_with_naive_model(
        entries in any_entries(40),
        settings in any_settings(),
    ) {
        let mut registry = empty_registry(settings.clone());
        let mut naive = NaiveModel::new(settings);
        let mut watched = View::new();
        for entry in &entries {
            let before = registry.state().revision();
            let applied = registry.apply(entry);
            assert_invariants(registry.state());
            check_revisions(before, entry, &applied);
            replay_changes(&mut watched, &applied.changes);
            prop_assert_eq!(&normalize_rejections(applied), &naive.apply(entry));
            prop_assert_eq!(naive.history_difference(registry.state()), None);
            prop_assert_eq!(&watched, &view_of(registry.state()));
            prop_assert_eq!(watched.values().cloned().collect::<Vec<_>>(), naive.records());
            prop_assert_eq!(registry.state().keys().iter().cloned().collect::<Vec<_>>(), naive.stored_keys());
        }
    }

    #[test]
    fn replica_restored_from_snapshot_stays_equal(
        entries in any_entries(30),
        settings in any_settings(),
        at in any::<prop::sample::Index>(),
    ) {
        let mut first = empty_registry(settings.clone());
        let mut second = empty_registry(settings);
        let at = at.index(entries.len());
        for (n, entry) in entries.iter().enumerate() {
            if n == at {
                second = Registry::from_state(restore_from_snapshot(second.state()));
            }
            prop_assert_eq!(first.apply(entry), second.apply(entry));
            prop_assert_eq!(snapshot_items(first.state()), snapshot_items(second.state()));
            prop_assert_eq!(first.next_deadline(), second.next_deadline());
            prop_assert!(first.state().services(None, None).eq(second.state().services(None, None)));
            prop_assert!(first.state().namespaces(None).eq(second.state().namespaces(None)));
            prop_assert!(first.state().leases(None).eq(second.state().leases(None)));
        }
    }

    /// Checks the expiry guard's guarantees directly, because the naive model could have the same bug as the registry.
    #[test]
    fn expiry_guard_respects_its_limits(entries in any_entries(40)) {
        let mut registry = empty_registry(with_guards(Settings::default()));
        for entry in &entries {
            registry.apply(entry);
            let state = registry.state();
            for item in state.items() {
                let SnapshotItem::Lease { lease_id, deadline, .. } = item else { continue };
                let has_keys = state.keys().of_lease(lease_id).next().is_some();
                let allowed_ms = if has_keys { 0 } else { 3_500 };
                prop_assert!(state.clock().since(deadline) <= Duration::from_millis(allowed_ms), "lease {}", lease_id);
            }
        }
        let scopes = registry.state().settings().expiry_guards.keys();
        let expiry_guards = scopes.map(|scope| (scope.clone(), None)).collect();
        let turn_off = Command::ChangeSettings(SettingsChange { expiry_guards, ..SettingsChange::default() });
        registry.apply(&Entry { requests: vec![turn_off.into()], ..Entry::default() });
        let stamp = registry.state().clock().after(Duration::from_nanos(1));
        registry.apply(&Entry { stamp, ..Entry::default() });
        prop_assert_eq!(registry.state().kept_instance_count(), 0);
    }

    #[test]
    fn cloned_state_is_unaffected_by_later_entries(
        entries in any_entries(25),
        at in any::<prop::sample::Index>(),
    ) {
        let mut registry = empty_registry(Settings::default());
        let at = at.index(entries.len());
        let mut saved = None;
        for (n, entry) in entries.iter().enumerate() {
            registry.apply(entry);
            if n == at {
                saved = Some((registry.state().clone(), snapshot_items(registry.state())));
            }
        }
        let (older, older_items) = saved.expect("`at` is the index of an entry");
        prop_assert_eq!(snapshot_items(&older), older_items);
        assert_invariants(&older);
        let changes = registry.state().changes_since(&older);
        let mut caught_up = view_of(&older);
        replay_changes(&mut caught_up, &changes);
        prop_assert_eq!(caught_up, view_of(registry.state()));
        // The diff must be the same if the two states share no memory, as is the case after restoring them from
        // snapshots.
        let unshared = restore_from_snapshot(registry.state()).changes_since(&restore_from_snapshot(&older));
        prop_assert_eq!(unshared, changes);
    }

    #[test]
    fn removed_incarnations_and_leases_never_reappear(mut entries in any_entries(40)) {
        // Leave `max_tombstones` at its default. With a low limit, the registry would forget removed incarnations and
        // let them register again.
        for request in entries.iter_mut().flat_map(|entry| &mut entry.requests) {
            if let Command::ChangeSettings(change) = &mut request.command {
                change.max_tombstones = None;
            }
        }
        // When the registry's clock jumps by a day, the tombstones of removed instances expire, so old incarnations may
        // legitimately reappear. The checker is reset after such a jump.
        let mut registry = empty_registry(Settings::default());
        let mut checker = IncarnationChecker::default();
        for entry in &entries {
            let before = registry.state().clock();
            let applied = registry.apply(entry);
            if registry.state().clock().since(before).as_secs() > 60 * 60 {
                checker = IncarnationChecker::default();
                let registered = view_of(registry.state());
                let registered = registered.into_iter().map(|(key, record)| (key, record.spec.incarnation));
                checker.incarnation = registered.collect();
                continue;
            }
            checker.check(entry, &applied);
        }
    }

    #[test]
    fn altered_snapshot_is_rejected_or_yields_valid_state(
        entries in any_entries(25),
        index in any::<prop::sample::Index>(),
        duplicate in any::<bool>(),
    ) {
        let mut registry = empty_registry(with_guards(Settings::default()));
        for entry in &entries {
            registry.apply(entry);
        }
        let mut items = snapshot_items(registry.state());
        let index = index.index(items.len());
        if duplicate {
            items.insert(index, items[index].clone());
        } else {
            items.remove(index);
        }
        let read = State::from_items(items.into_iter().map(Ok::<_, InvalidSnapshot>));
        prop_assert!(!duplicate || read.is_err());
        if let Ok(state) = read {
            assert_invariants(&state);
        }
    }
}
