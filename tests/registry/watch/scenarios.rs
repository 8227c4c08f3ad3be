//! Tests of individual watch scenarios.

use std::{sync::Arc, time::Duration};

use roster::{
    model::{Hold, LogIndex, Namespace, Revision, Scope, Selector},
    watch::{ChangeKind, Changes, Delivery, HubLimits, RemovalReason, ResetReason, Start, WatchError},
};

use super::world::{
    Observer, Outcome, World, all, batch, deregister, grant, in_zone, key, lease, limits, put, register, services,
    spec, ttl, wait_revision,
};

/// Returns a world with `n` instances of `web`, registered at revisions 1 to `n`.
fn with_instances(limits: HubLimits, n: u64) -> World {
    let mut world = World::new(limits);
    for i in 1..=n {
        world.apply(0, vec![put("web", &format!("i{i}"), "z1")]);
    }
    assert_eq!(world.revision(), Revision(n));
    world
}

fn tight(history_changes: usize, queue_changes: usize) -> HubLimits {
    HubLimits {
        history_changes,
        queue_changes,
        ..limits()
    }
}

fn step(revision: u64) -> Outcome {
    Outcome::Step(Revision(revision))
}

fn next_changes(watch: &mut roster::watch::Watch) -> Changes {
    let Some(Delivery::Changes { changes, .. }) = watch.try_next() else {
        panic!("no step is ready");
    };
    changes
}

/// Returns the removals in the next delivery.
fn removals(watch: &mut roster::watch::Watch) -> Vec<(String, Option<RemovalReason>)> {
    let changes = next_changes(watch);
    let removals = changes.iter().filter_map(|change| match &change.kind {
        ChangeKind::Remove(key, reason) => Some((key.id.to_string(), *reason)),
        ChangeKind::Put(_) => None,
    });
    removals.collect()
}

#[test]
fn watch_sends_snapshot_then_changes() {
    let mut world = with_instances(limits(), 3);
    let mut watcher = world.open(services(&["web"]), Start::Snapshot).unwrap();
    assert_eq!(watcher.watch_position(), Revision(0));
    world.apply(
        0,
        vec![put("web", "i4", "z1"), put("api", "i1", "z1"), put("web", "i5", "z1")],
    );
    assert_eq!(watcher.drain(), [Outcome::Snapshot(None), step(4), step(6)]);
    assert_eq!(watcher.view.len(), 5);
}

#[test]
fn empty_selection_sends_snapshot() {
    let world = World::new(limits());
    let mut watcher = world.open(services(&["nobody"]), Start::Snapshot).unwrap();
    assert_eq!(watcher.drain(), [Outcome::Snapshot(None)]);
}

#[test]
fn watch_from_now_receives_only_later_changes() {
    let mut world = with_instances(limits(), 3);
    let mut watcher = world.open(all(), Start::Now).unwrap();
    assert_eq!(watcher.poll(), Outcome::Pending);
    world.apply(0, vec![put("web", "i4", "z1")]);
    assert_eq!(watcher.drain(), [step(4)]);
}

#[test]
fn resumed_watch_has_no_gap_or_duplicate() {
    let mut world = with_instances(limits(), 3);
    let mut watcher = world.open(all(), Start::Snapshot).unwrap();
    watcher.drain();
    let (selector, position, view) = watcher.close();
    world.apply(0, vec![put("web", "i4", "z1"), put("web", "i5", "z1")]);
    let start = Start::After(position);
    let mut watcher = Observer::open(&world.hub, &world.expected, selector, start, view).unwrap();
    world.apply(0, vec![put("web", "i6", "z1")]);
    assert_eq!(watcher.drain(), [step(4), step(5), step(6)]);
}

#[test]
fn compacted_position_causes_reset() {
    let mut world = with_instances(tight(4, 100), 10);
    let floor = world.hub.stats().compacted_revision;
    assert_eq!(floor, Revision(6));
    let mut late = world.open(all(), Start::After(Revision(5))).unwrap();
    assert_eq!(late.drain(), [Outcome::Snapshot(Some(ResetReason::Compacted))]);
    world.apply(0, vec![put("web", "i11", "z1")]);
    assert_eq!(late.drain(), [step(11)]);
    assert_eq!(world.hub.stats().resets, 1);

    let view = world.expected.lock().unwrap().selected(&all(), Revision(7));
    let start = Start::After(Revision(7));
    let mut in_time = Observer::open(&world.hub, &world.expected, all(), start, view).unwrap();
    assert_eq!(in_time.drain(), [step(8), step(9), step(10), step(11)]);
}

#[test]
fn other_cluster_causes_reset() {
    let world = with_instances(limits(), 2);
    let mut watcher = world.open(all(), Start::OtherCluster).unwrap();
    assert_eq!(watcher.drain(), [Outcome::Snapshot(Some(ResetReason::OtherCluster))]);
}

#[test]
fn future_revision_is_rejected() {
    let mut world = with_instances(limits(), 2);
    let error = world.hub.watch(all(), Start::After(Revision(3))).unwrap_err();
    assert_eq!(
        error,
        WatchError::RevisionInFuture {
            requested: Revision(3),
            current: Revision(2)
        }
    );
    world.apply(0, vec![put("web", "i3", "z1")]);
    assert!(world.hub.watch(all(), Start::After(Revision(3))).is_ok());
}

#[test]
fn excess_watch_is_rejected_until_another_ends() {
    let world = World::new(HubLimits { watches: 2, ..limits() });
    let one = world.hub.watch(all(), Start::Now).unwrap();
    let _two = world.hub.watch(services(&["web"]), Start::Snapshot).unwrap();
    for start in [Start::Now, Start::Snapshot, Start::After(Revision(0))] {
        let error = world.hub.watch(all(), start).unwrap_err();
        assert_eq!(error, WatchError::TooMany { limit: 2 });
    }
    drop(one);
    assert_eq!(world.hub.stats().watches, 1);
    assert!(world.hub.watch(all(), Start::Now).is_ok());
}

#[test]
fn lease_expiry_is_one_step_across_services() {
    let mut world = World::new(limits());
    let on_lease = |service, id| {
        let hold = Hold::Shared { lease_id: lease(1) };
        register(spec(key("default", service, id), "z1"), hold)
    };
    world.apply(
        0,
        vec![
            grant(1, 1_000),
            on_lease("web", "a"),
            on_lease("api", "b"),
            on_lease("web", "c"),
        ],
    );
    let mut watch = world.hub.watch(services(&["web", "api"]), Start::Now).unwrap();
    let mut web = world.open(services(&["web"]), Start::Now).unwrap();
    world.apply(5_000, vec![]);
    let expired = Some(RemovalReason::Expired);
    assert_eq!(
        removals(&mut watch),
        [("b".into(), expired), ("a".into(), expired), ("c".into(), expired)]
    );
    assert!(watch.try_next().is_none());
    assert_eq!(web.drain(), [Outcome::Step(world.revision())]);
    assert!(web.view.is_empty());
}

#[test]
fn instance_that_leaves_selector_is_removed() {
    let mut world = with_instances(limits(), 2);
    let mut watch = world.hub.watch(in_zone(all(), "z1"), Start::Now).unwrap();
    world.apply(0, vec![put("web", "i1", "z2")]);
    assert_eq!(removals(&mut watch), [("i1".into(), Some(RemovalReason::LeftSelector))]);
    world.apply(0, vec![put("web", "i1", "z3"), deregister(key("default", "web", "i1"))]);
    assert!(
        watch.try_next().is_none(),
        "an instance that never matched isn't removed"
    );
    world.apply(0, vec![deregister(key("default", "web", "i2"))]);
    assert_eq!(removals(&mut watch), [("i2".into(), Some(RemovalReason::Deregistered))]);
}

#[test]
fn position_never_passes_undelivered_changes() {
    let mut world = with_instances(limits(), 2);
    let mut watcher = world.open(services(&["api"]), Start::Snapshot).unwrap();
    watcher.drain();
    world.apply(0, vec![put("web", "i3", "z1")]);
    world.apply(0, vec![grant(1, 1_000)]);
    assert_eq!(watcher.watch_position(), Revision(4));
    world.apply(
        0,
        vec![put("web", "i4", "z1"), put("api", "a", "z1"), put("web", "i5", "z1")],
    );
    assert_eq!(
        watcher.watch_position(),
        Revision(5),
        "revision 6 hasn't been delivered"
    );
    assert_eq!(watcher.drain(), [step(6)]);
    assert_eq!(watcher.watch_position(), Revision(7));
}

#[test]
fn slow_watcher_receives_coalesced_step() {
    let mut world = with_instances(tight(100, 3), 2);
    let mut watcher = world.open(all(), Start::Snapshot).unwrap();
    watcher.drain();
    for zone in ["a", "b", "c", "d"] {
        world.apply(0, vec![put("web", "i1", zone)]);
    }
    world.apply(0, vec![put("web", "i9", "a"), deregister(key("default", "web", "i9"))]);
    world.apply(0, vec![deregister(key("default", "web", "i2"))]);
    assert_eq!(watcher.watch_position(), Revision(2));
    assert_eq!(watcher.drain(), [step(9)]);
    let stats = world.hub.stats();
    assert_eq!((stats.overflows, stats.resets, stats.queued_bytes), (1, 0, 0));
    world.apply(0, vec![put("web", "i2", "z1")]);
    assert_eq!(watcher.drain(), [step(10)], "each revision is a separate step again");
}

#[test]
fn slow_watcher_receives_nothing_if_changes_cancel_out() {
    let mut world = with_instances(tight(100, 1), 2);
    let mut watcher = world.open(in_zone(all(), "z1"), Start::Snapshot).unwrap();
    watcher.drain();
    for zone in ["z2", "z1"] {
        world.apply(0, vec![put("web", "i9", zone)]);
    }
    world.apply(0, vec![put("web", "i9", "z1"), put("web", "i9", "z2")]);
    assert_eq!(world.hub.stats().overflows, 1);
    assert_eq!(watcher.drain(), []);
    assert_eq!(watcher.watch_position(), world.revision());
}

#[test]
fn watcher_behind_compacted_history_is_reset() {
    let mut world = with_instances(tight(3, 2), 2);
    let mut watcher = world.open(all(), Start::Snapshot).unwrap();
    assert_eq!(watcher.drain(), [Outcome::Snapshot(None)]);
    for i in 10..20 {
        world.apply(0, vec![put("web", &format!("i{i}"), "z1")]);
    }
    assert_eq!(watcher.drain(), [Outcome::Snapshot(Some(ResetReason::Lagged))]);
    assert_eq!(world.hub.stats().resets, 1);
}

#[test]
fn compaction_after_snapshot_sends_difference() {
    let mut world = with_instances(tight(3, 2), 5);
    let mut watcher = world.open(all(), Start::Snapshot).unwrap();
    assert_eq!(watcher.poll(), Outcome::Snapshot(None));
    // Each round compacts the history past the watcher's revision. The watcher must get a diff, never a reset.
    for round in 0..5 {
        for i in 0..10 {
            world.apply(0, vec![put("web", &format!("i{i}"), &format!("z{round}"))]);
        }
        world.apply(0, vec![deregister(key("default", "web", "i1"))]);
        assert_eq!(watcher.poll(), Outcome::Step(world.revision()));
    }
    assert_eq!(watcher.poll(), Outcome::Pending);
    let stats = world.hub.stats();
    assert_eq!((stats.overflows, stats.resets), (5, 0));
}

#[test]
fn late_snapshot_is_followed_by_difference() {
    let mut world = with_instances(tight(3, 2), 5);
    let mut watcher = world.open(all(), Start::Snapshot).unwrap();
    for i in 10..20 {
        world.apply(0, vec![put("web", &format!("i{i}"), "z1")]);
    }
    assert_eq!(watcher.drain(), [Outcome::Snapshot(None), step(15)]);
}

#[test]
fn installed_snapshot_is_delivered_as_one_step() {
    let mut world = with_instances(tight(100, 4), 6);
    let mut some = world.open(in_zone(all(), "z2"), Start::Snapshot).unwrap();
    let mut every = world.open(all(), Start::Snapshot).unwrap();
    let mut other = world.open(services(&["api"]), Start::Snapshot).unwrap();
    for watcher in [&mut some, &mut every, &mut other] {
        watcher.drain();
    }
    for i in 1..=5 {
        world.apply_unpublished(0, vec![put("web", &format!("i{i}"), "z2")]);
    }
    world.apply_unpublished(0, vec![deregister(key("default", "web", "i1"))]);
    world.apply_unpublished(0, vec![deregister(key("default", "web", "i6"))]);
    assert_eq!(every.watch_position(), Revision(6));
    world.install();

    assert_eq!(some.drain(), [step(13)]);
    // The diff overflows the queue of `every`. That must not cause a reset, since the watcher was keeping up.
    assert_eq!(every.watch_position(), Revision(6));
    assert_eq!(every.drain(), [step(13)]);
    assert_eq!(other.drain(), []);
    assert_eq!(other.watch_position(), Revision(13));
    let stats = world.hub.stats();
    assert_eq!(
        (stats.resets, stats.compacted_revision, stats.history_changes),
        (0, Revision(13), 0)
    );

    let mut behind = world.open(all(), Start::After(Revision(12))).unwrap();
    assert_eq!(behind.drain(), [Outcome::Snapshot(Some(ResetReason::Compacted))]);
    world.apply(0, vec![put("web", "i7", "z2")]);
    for watcher in [&mut some, &mut every, &mut behind] {
        assert_eq!(watcher.drain(), [step(14)]);
    }
}

#[test]
fn queued_changes_precede_installed_snapshot() {
    let mut world = with_instances(limits(), 2);
    let mut watcher = world.open(all(), Start::Snapshot).unwrap();
    watcher.drain();
    world.apply(0, vec![put("web", "i3", "z1")]);
    world.apply_unpublished(0, vec![put("web", "i4", "z1"), put("web", "i5", "z1")]);
    world.install();
    world.apply(0, vec![put("web", "i6", "z1")]);
    assert_eq!(watcher.poll(), step(3));
    assert_eq!(
        watcher.watch_position(),
        Revision(3),
        "the step from revision 3 to 5 hasn't been delivered"
    );
    assert_eq!(watcher.drain(), [step(5), step(6)]);
}

#[test]
fn hub_starts_with_restored_snapshot() {
    let mut world = World::new(limits());
    world.apply_unpublished(0, vec![put("web", "a", "z1"), put("web", "b", "z1")]);
    world.install();
    assert_eq!(world.hub.view().state.instance_count(), 2);
    assert_eq!(world.hub.view().applied, LogIndex(1));
    let mut watcher = world.open(all(), Start::After(Revision(1))).unwrap();
    assert_eq!(watcher.drain(), [Outcome::Snapshot(Some(ResetReason::Compacted))]);
}

#[test]
fn resume_beyond_queue_limit_is_coalesced() {
    let world = with_instances(tight(100, 3), 9);
    let view = world.expected.lock().unwrap().selected(&all(), Revision(2));
    let start = Start::After(Revision(2));
    let mut watcher = Observer::open(&world.hub, &world.expected, all(), start, view).unwrap();
    assert_eq!(watcher.drain(), [step(9)]);
}

#[test]
fn unread_watch_stays_within_memory_limit() {
    let limits = HubLimits {
        queue_bytes: 10_000,
        history_bytes: 20_000,
        ..limits()
    };
    let mut world = World::new(limits);
    let watches: Vec<_> = (0..50).map(|_| world.hub.watch(all(), Start::Now).unwrap()).collect();
    for i in 0..500 {
        let mut instance = spec(key("default", "web", &format!("i{}", i % 7)), "z1");
        instance.metadata = [("note", format!("{i:0>200}"))].into_iter().collect();
        world.apply(0, vec![register(instance, Hold::Permanent)]);
        let stats = world.hub.stats();
        assert!(stats.queued_bytes <= 10_000, "{stats:?}");
        assert!(stats.history_bytes <= 20_000, "{stats:?}");
    }
    let stats = world.hub.stats();
    assert_eq!(
        (stats.overflows, stats.queued_bytes),
        (50, 0),
        "each watch lagged once and its queue is empty"
    );
    drop(watches);
    assert_eq!(world.hub.stats().watches, 0);
}

#[test]
fn dropped_watch_frees_its_queue() {
    let mut world = World::new(limits());
    let watch = world.hub.watch(all(), Start::Now).unwrap();
    world.apply(0, vec![put("web", "a", "z1")]);
    assert!(world.hub.stats().queued_bytes > 0);
    drop(watch);
    assert_eq!(world.hub.stats().queued_bytes, 0);
}

#[test]
fn selectors_match_prefix_and_namespace() {
    let mut world = World::new(limits());
    let prefix = |text: &str| Selector {
        scope: Scope::Prefix(text.into()),
        ..all()
    };
    let prod = Selector {
        namespace: Some(Namespace::parse("prod").unwrap()),
        ..all()
    };
    let mut web = world.open(prefix("we"), Start::Now).unwrap();
    let mut prod = world.open(prod, Start::Now).unwrap();
    let in_prod = spec(key("prod", "api", "a"), "z1");
    world.apply(
        0,
        vec![
            put("web", "a", "z1"),
            put("api", "a", "z1"),
            register(in_prod, Hold::Permanent),
        ],
    );
    world.apply(
        0,
        vec![batch(vec![
            spec(key("prod", "we", "b"), "z1"),
            spec(key("default", "w", "b"), "z1"),
        ])],
    );
    assert_eq!(web.drain(), [step(1), step(4)]);
    assert_eq!(prod.drain(), [step(3), step(4)]);
}

#[test]
fn unrelated_writes_do_not_reset_watch() {
    let mut world = World::new(tight(3, 2));
    let mut idle = world.open(services(&["db"]), Start::Now).unwrap();
    let mut slow = world.open(services(&["api"]), Start::Now).unwrap();
    world.apply(0, vec![put("api", "a", "z1")]);
    world.apply(0, (0..500).map(|n| put("web", "a", &format!("z{n}"))).collect());
    world.apply(0, vec![put("api", "a", "z2"), put("db", "a", "z1")]);
    assert_eq!(slow.drain(), [step(1), step(502)]);
    assert_eq!(idle.drain(), [step(503)]);
}

#[test]
fn revisions_merge_until_limit_or_repeated_instance() {
    for (step_changes, expected) in [(3, [3, 6]), (100, [4, 6])] {
        let mut world = World::new(HubLimits {
            step_changes,
            ..limits()
        });
        let mut watcher = world.open(all(), Start::Now).unwrap();
        for (n, id) in ["a", "b", "c", "d", "b", "e"].into_iter().enumerate() {
            world.apply(0, vec![put("web", id, &format!("z{n}"))]);
        }
        assert_eq!(watcher.drain(), expected.map(step));
    }
}

#[test]
fn snapshot_diff_is_a_separate_step() {
    let mut world = World::new(HubLimits::default());
    let mut watcher = world.open(all(), Start::Now).unwrap();
    world.apply(0, vec![put("web", "a", "z1")]);
    world.apply_unpublished(0, vec![put("web", "b", "z1"), put("web", "c", "z1")]);
    world.install();
    world.apply(0, vec![put("web", "d", "z1"), put("web", "e", "z1")]);
    assert_eq!(watcher.drain(), [1, 3, 5].map(step));
}

#[test]
fn watchers_at_same_cursor_share_step() {
    let mut world = World::new(HubLimits::default());
    let [mut early, mut one, mut other] = [(); 3].map(|()| world.hub.watch(all(), Start::Now).unwrap());
    world.apply(0, vec![put("web", "a", "z1")]);
    assert_eq!(next_changes(&mut early).len(), 1);
    world.apply(0, vec![put("web", "b", "z1")]);
    let changes = next_changes(&mut one);
    assert_eq!((changes.len(), next_changes(&mut early).len()), (2, 1));
    assert!(std::ptr::eq(&*changes, &*next_changes(&mut other)));
    assert!(other.is_drained());
    assert_eq!(world.hub.stats().queued_bytes, 0);
}

#[test]
fn lagged_watcher_does_not_affect_its_group() {
    let mut world = with_instances(tight(100, 3), 4);
    let mut watchers = [4, 2, 1].map(Revision).map(|after| {
        let view = world.expected.lock().unwrap().selected(&all(), after);
        Observer::open(&world.hub, &world.expected, all(), Start::After(after), view).unwrap()
    });
    world.apply(0, vec![put("web", "i5", "z1")]);
    assert_eq!(world.hub.stats().overflows, 1);
    assert_eq!(watchers[0].drain(), [step(5)]);
    assert_eq!(watchers[1].drain(), [3, 4, 5].map(step));
    assert_eq!(watchers[2].watch_position(), Revision(1));
    assert_eq!(watchers[2].drain(), [step(5)]);
}

#[tokio::test]
async fn waiting_watcher_is_woken() {
    let mut world = World::new(limits());
    let mut watcher = world.open(services(&["web"]), Start::Now).unwrap();
    let waiting = tokio::spawn(async move { watcher.next().await });
    tokio::task::yield_now().await;
    world.apply(0, vec![put("api", "a", "z1")]);
    world.apply(0, vec![put("web", "a", "z1")]);
    assert_eq!(within_deadline(waiting).await.unwrap(), step(2));
}

#[tokio::test]
async fn dropped_next_call_loses_no_changes() {
    let mut world = World::new(limits());
    let mut watcher = world.open(all(), Start::Now).unwrap();
    for i in 0..10 {
        assert_eq!(watcher.poll(), Outcome::Pending);
        tokio::select! {
            biased;
            outcome = watcher.next() => panic!("{outcome:?} although nothing was published"),
            () = tokio::task::yield_now() => {}
        }
        world.apply(0, vec![put("web", &format!("i{i}"), "z1")]);
        assert_eq!(within_deadline(watcher.next()).await, step(i + 1));
    }
}

#[tokio::test]
async fn waiters_are_woken_at_index_and_revision() {
    let mut world = World::new(limits());
    let hub = Arc::clone(&world.hub);
    within_deadline(hub.wait_applied(LogIndex(0))).await;
    within_deadline(wait_revision(&hub, Revision(0))).await;
    let applied = tokio::spawn({
        let hub = Arc::clone(&hub);
        async move {
            hub.wait_applied(LogIndex(3)).await;
            hub.view().applied
        }
    });
    let reached = tokio::spawn(async move {
        wait_revision(&hub, Revision(2)).await;
        hub.view().state.revision()
    });
    tokio::task::yield_now().await;
    world.apply(0, vec![put("web", "a", "z1")]);
    world.apply(0, vec![put("web", "a", "z1")]);
    tokio::task::yield_now().await;
    assert!(!applied.is_finished() && !reached.is_finished());
    let own = Hold::Own { ttl: ttl(1_000) };
    world.apply(0, vec![register(spec(key("default", "web", "b"), "z1"), own)]);
    assert_eq!(within_deadline(applied).await.unwrap(), world.applied());
    assert_eq!(within_deadline(reached).await.unwrap(), Revision(2));
}

async fn within_deadline<F: Future>(future: F) -> F::Output {
    tokio::time::timeout(Duration::from_secs(10), future)
        .await
        .expect("timed out after 10 s")
}
