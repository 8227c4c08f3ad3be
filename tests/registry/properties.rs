//! Property tests of the state machine. After arbitrary commands, it keeps its invariants, agrees with a naive model,
//! and has the same state on every replica.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use proptest::prelude::*;
use roster::{
    model::{Incarnation, Instance, InstanceKey, LeaseId, Revision},
    registry::{
        Applied, Change, Command, Entry, FieldProblem, InvalidSnapshot, Outcome, Registry, Rejection, RemoveReason,
        RenewalOutcome, Settings, SnapshotItem, State,
    },
};

use crate::support::invariants::assert_invariants;
use crate::support::{
    entries::{any_entries, registry, tight},
    naive::NaiveModel,
};

type View = BTreeMap<InstanceKey, Arc<Instance>>;

fn view(state: &State) -> View {
    let all = roster::model::Selector {
        namespace: None,
        scope: roster::model::Scope::All,
        serving: false,
        matches: Vec::new(),
    };
    let found = state.select(&all, None);
    found.map(|record| (record.key().clone(), Arc::clone(record))).collect()
}

fn replay(view: &mut View, changes: &[Change]) {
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

fn items(state: &State) -> Vec<SnapshotItem> {
    state.items().collect()
}

fn restored(state: &State) -> State {
    let items: Vec<Result<SnapshotItem, InvalidSnapshot>> = state.items().map(Ok).collect();
    let restored = State::from_items(items.into_iter()).expect("snapshot of a valid state");
    assert_invariants(&restored);
    restored
}

/// Normalises the `problem` of `InvalidField` rejections, which the naive model doesn't track.
fn without_problems(mut applied: Applied) -> Applied {
    for reply in &mut applied.replies {
        if let Err(Rejection::InvalidField { problem, .. }) = &mut reply.result {
            *problem = FieldProblem::DuplicateKey;
        }
    }
    applied
}

fn settings(are_tight: bool) -> Settings {
    if are_tight { tight() } else { Settings::default() }
}

/// Checks that the revisions of an entry are consecutive, its changes are in order, and rejected commands change
/// nothing.
fn check_order(before: Revision, entry: &Entry, applied: &Applied) {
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
            delta.is_none_or(|delta| delta <= 1),
            "a command added several revisions"
        );
        if reply.result.is_err() {
            assert!(
                delta.is_none_or(|delta| delta == 0),
                "a rejected command added a revision"
            );
        }
        if delta == Some(1) {
            let makes_no_change = matches!(
                reply.result,
                Ok(Outcome::Granted(_)
                    | Outcome::Revoked { removed: 0, .. }
                    | Outcome::FormatSet { .. }
                    | Outcome::SettingsChanged(_))
            );
            assert_eq!(changed.contains(&reply.revision), !makes_no_change);
        }
        last = Some(reply.revision);
    }
    assert!(last.is_none_or(|last| last == applied.revision));
}

/// Checks that incarnations never decrease and that a deregistered incarnation never reappears. An Update or Deregister
/// must not affect a newer incarnation. A lease is removed at most once, and can't be renewed afterwards.
#[derive(Default)]
struct IncarnationChecker {
    /// The latest incarnation of each key.
    incarnation: BTreeMap<InstanceKey, Incarnation>,
    /// The incarnations that were explicitly deregistered.
    deregistered: BTreeSet<(InstanceKey, Incarnation)>,
    ended_leases: BTreeMap<LeaseId, Revision>,
}

impl IncarnationChecker {
    fn check(&mut self, entry: &Entry, applied: &Applied) {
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
                    "{key} returned with the deregistered incarnation {incarnation}"
                );
                let lease = after.lease_id().filter(|id| *id < LeaseId::FIRST_CALLER_CHOSEN);
                assert!(lease.is_none_or(|id| !self.ended_leases.contains_key(&id)));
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
            let ended = *self.ended_leases.entry(lease).or_insert(change.revision);
            let is_caller_chosen = lease >= LeaseId::FIRST_CALLER_CHOSEN;
            assert!(
                ended == change.revision || is_caller_chosen,
                "lease {lease} ended twice"
            );
        }
        for (request, reply) in entry.requests.iter().zip(&applied.replies) {
            let requested = match &request.command {
                Command::Update(update) => Some(update.incarnation),
                Command::Deregister(deregister) => Some(deregister.incarnation),
                _ => None,
            };
            let acted = matches!(
                reply.result,
                Ok(Outcome::Updated { changed: true, .. } | Outcome::Deregistered { existed: true })
            );
            let Some(requested) = requested.filter(|requested| acted && requested.0 > 0) else {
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
        is_tight in any::<bool>(),
    ) {
        let mut registry = registry(settings(is_tight));
        let mut naive = NaiveModel::new(settings(is_tight));
        let mut watched = View::new();
        for entry in &entries {
            let before = registry.state().revision();
            let applied = registry.apply(entry);
            assert_invariants(registry.state());
            check_order(before, entry, &applied);
            replay(&mut watched, &applied.changes);
            prop_assert_eq!(&without_problems(applied), &naive.apply(entry));
            prop_assert_eq!(&watched, &view(registry.state()));
            prop_assert_eq!(watched.values().cloned().collect::<Vec<_>>(), naive.records());
        }
    }

    #[test]
    fn replica_restored_from_snapshot_stays_equal(
        entries in any_entries(30),
        is_tight in any::<bool>(),
        at in any::<prop::sample::Index>(),
    ) {
        let mut first = registry(settings(is_tight));
        let mut second = registry(settings(is_tight));
        let at = at.index(entries.len());
        for (n, entry) in entries.iter().enumerate() {
            if n == at {
                second = Registry::from_state(restored(second.state()));
            }
            prop_assert_eq!(first.apply(entry), second.apply(entry));
            prop_assert_eq!(items(first.state()), items(second.state()));
            prop_assert_eq!(first.next_deadline(), second.next_deadline());
            prop_assert!(first.state().services(None, None).eq(second.state().services(None, None)));
            prop_assert!(first.state().namespaces(None).eq(second.state().namespaces(None)));
            prop_assert!(first.state().leases(None).eq(second.state().leases(None)));
        }
    }

    #[test]
    fn older_version_of_state_never_changes(
        entries in any_entries(25),
        at in any::<prop::sample::Index>(),
    ) {
        let mut registry = registry(Settings::default());
        let at = at.index(entries.len());
        let mut saved = None;
        for (n, entry) in entries.iter().enumerate() {
            registry.apply(entry);
            if n == at {
                saved = Some((registry.state().clone(), items(registry.state())));
            }
        }
        let (older, older_items) = saved.expect("`at` is the index of an entry");
        prop_assert_eq!(items(&older), older_items);
        assert_invariants(&older);
        let changes = registry.state().changes_since(&older);
        let mut caught_up = view(&older);
        replay(&mut caught_up, &changes);
        prop_assert_eq!(caught_up, view(registry.state()));
        // The diff must not depend on structural sharing between the two states.
        let unshared = restored(registry.state()).changes_since(&restored(&older));
        prop_assert_eq!(unshared, changes);
    }

    #[test]
    fn ended_incarnations_and_leases_never_return(mut entries in any_entries(40)) {
        // A low `max_fences` would evict fences and let old incarnations register again.
        for request in entries.iter_mut().flat_map(|entry| &mut entry.requests) {
            if let Command::ChangeSettings(change) = &mut request.command {
                change.max_fences = None;
            }
        }
        // A one-day clock jump expires all fences, so old incarnations may legally reappear. Reset the checker then.
        let mut registry = registry(Settings::default());
        let mut checker = IncarnationChecker::default();
        for entry in &entries {
            let before = registry.state().clock();
            let applied = registry.apply(entry);
            if registry.state().clock().since(before).as_secs() > 60 * 60 {
                checker = IncarnationChecker::default();
                let registered = view(registry.state());
                let registered = registered.into_iter().map(|(key, record)| (key, record.spec.incarnation));
                checker.incarnation = registered.collect();
                continue;
            }
            checker.check(entry, &applied);
        }
    }

    #[test]
    fn incomplete_snapshot_is_rejected_or_consistent(
        entries in any_entries(25),
        index in any::<prop::sample::Index>(),
        duplicate in any::<bool>(),
    ) {
        let mut registry = registry(Settings::default());
        for entry in &entries {
            registry.apply(entry);
        }
        let mut items = items(registry.state());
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
