//! Tests of individual watch scenarios.

use std::{sync::Arc, time::Duration};

use roster_core::{
    model::{LeaseMode, LogIndex, Namespace, Revision, Scope, Selector},
    watch::{ChangeKind, Changes, Delivery, HubLimits, RemovalReason, ResetReason, Start, WatchError},
};

use super::fixture::{
    CheckedWatcher, PollResult, WatchFixture, batch, deregister, grant, in_zone, key, lease, one_revision_per_step,
    put, register, select_all, select_services, spec, ttl, wait_for_revision,
};

/// Returns a fixture with `n` instances of the service `web`, registered at revisions 1 to `n`.
fn fixture_with_instances(limits: HubLimits, n: u64) -> WatchFixture {
    let mut fixture = WatchFixture::new(limits);
    for i in 1..=n {
        fixture.apply(0, vec![put("web", &format!("i{i}"), "z1")]);
    }
    assert_eq!(fixture.revision(), Revision(n));
    fixture
}

fn limits_with(history_changes: usize, queue_changes: usize) -> HubLimits {
    HubLimits {
        history_changes,
        queue_changes,
        ..one_revision_per_step()
    }
}

fn step(revision: u64) -> PollResult {
    PollResult::Step(Revision(revision))
}

fn next_changes(watch: &mut roster_core::watch::Watch) -> Changes {
    let Some(Delivery::Changes { changes, .. }) = watch.try_next() else {
        panic!("expected a delivery with changes");
    };
    changes
}

/// Returns the removals in the next delivery.
fn next_removals(watch: &mut roster_core::watch::Watch) -> Vec<(String, Option<RemovalReason>)> {
    let changes = next_changes(watch);
    let removals = changes.iter().filter_map(|change| match &change.kind {
        ChangeKind::Remove(key, reason) => Some((key.id.to_string(), *reason)),
        ChangeKind::Put(_) => None,
    });
    removals.collect()
}

#[test]
fn watch_sends_snapshot_then_changes() {
    let mut fixture = fixture_with_instances(one_revision_per_step(), 3);
    let mut watcher = fixture.open(select_services(&["web"]), Start::Snapshot).unwrap();
    assert_eq!(watcher.checked_position(), Revision(0));
    fixture.apply(
        0,
        vec![put("web", "i4", "z1"), put("api", "i1", "z1"), put("web", "i5", "z1")],
    );
    assert_eq!(watcher.drain(), [PollResult::Snapshot(None), step(4), step(6)]);
    assert_eq!(watcher.view.len(), 5);
}

#[test]
fn watch_without_matches_receives_empty_snapshot() {
    let fixture = WatchFixture::new(one_revision_per_step());
    let mut watcher = fixture.open(select_services(&["nobody"]), Start::Snapshot).unwrap();
    assert_eq!(watcher.drain(), [PollResult::Snapshot(None)]);
}

#[test]
fn watch_from_now_receives_only_later_changes() {
    let mut fixture = fixture_with_instances(one_revision_per_step(), 3);
    let mut watcher = fixture.open(select_all(), Start::Now).unwrap();
    assert_eq!(watcher.poll(), PollResult::Pending);
    fixture.apply(0, vec![put("web", "i4", "z1")]);
    assert_eq!(watcher.drain(), [step(4)]);
}

#[test]
fn resumed_watch_has_no_gap_or_duplicate() {
    let mut fixture = fixture_with_instances(one_revision_per_step(), 3);
    let mut watcher = fixture.open(select_all(), Start::Snapshot).unwrap();
    watcher.drain();
    let (selector, position, view) = watcher.close();
    fixture.apply(0, vec![put("web", "i4", "z1"), put("web", "i5", "z1")]);
    let start = Start::After(position);
    let mut watcher = CheckedWatcher::open(&fixture.hub, &fixture.expected, selector, start, view).unwrap();
    fixture.apply(0, vec![put("web", "i6", "z1")]);
    assert_eq!(watcher.drain(), [step(4), step(5), step(6)]);
}

#[test]
fn compacted_position_causes_reset() {
    let mut fixture = fixture_with_instances(limits_with(4, 100), 10);
    let compacted_revision = fixture.hub.stats().compacted_revision;
    assert_eq!(compacted_revision, Revision(6));
    let mut late = fixture.open(select_all(), Start::After(Revision(5))).unwrap();
    assert_eq!(late.drain(), [PollResult::Snapshot(Some(ResetReason::Compacted))]);
    fixture.apply(0, vec![put("web", "i11", "z1")]);
    assert_eq!(late.drain(), [step(11)]);
    assert_eq!(fixture.hub.stats().resets.compacted, 1);

    let view = fixture.expected.lock().unwrap().selected(&select_all(), Revision(7));
    let start = Start::After(Revision(7));
    let mut resumed = CheckedWatcher::open(&fixture.hub, &fixture.expected, select_all(), start, view).unwrap();
    assert_eq!(resumed.drain(), [step(8), step(9), step(10), step(11)]);
}

#[test]
fn position_from_other_cluster_resets_watch() {
    let fixture = fixture_with_instances(one_revision_per_step(), 2);
    let mut watcher = fixture.open(select_all(), Start::OtherCluster).unwrap();
    assert_eq!(watcher.drain(), [PollResult::Snapshot(Some(ResetReason::OtherCluster))]);
}

#[test]
fn future_revision_is_rejected() {
    let mut fixture = fixture_with_instances(one_revision_per_step(), 2);
    let error = fixture.hub.watch(select_all(), Start::After(Revision(3))).unwrap_err();
    assert_eq!(
        error,
        WatchError::RevisionInFuture {
            requested: Revision(3),
            current: Revision(2)
        }
    );
    fixture.apply(0, vec![put("web", "i3", "z1")]);
    assert!(fixture.hub.watch(select_all(), Start::After(Revision(3))).is_ok());
}

#[test]
fn watch_over_limit_is_rejected_until_another_closes() {
    let fixture = WatchFixture::new(HubLimits {
        watches: 2,
        ..one_revision_per_step()
    });
    let one = fixture.hub.watch(select_all(), Start::Now).unwrap();
    let _two = fixture.hub.watch(select_services(&["web"]), Start::Snapshot).unwrap();
    for start in [Start::Now, Start::Snapshot, Start::After(Revision(0))] {
        let error = fixture.hub.watch(select_all(), start).unwrap_err();
        assert_eq!(error, WatchError::TooManyWatches { limit: 2 });
    }
    drop(one);
    assert_eq!(fixture.hub.stats().watches, 1);
    assert!(fixture.hub.watch(select_all(), Start::Now).is_ok());
}

#[test]
fn lease_expiry_is_delivered_atomically_across_services() {
    let mut fixture = WatchFixture::new(one_revision_per_step());
    let on_lease = |service, id| {
        let lease_mode = LeaseMode::Shared { lease_id: lease(1) };
        register(spec(key("default", service, id), "z1"), lease_mode)
    };
    fixture.apply(
        0,
        vec![
            grant(1, 1_000),
            on_lease("web", "a"),
            on_lease("api", "b"),
            on_lease("web", "c"),
        ],
    );
    let mut watch = fixture.hub.watch(select_services(&["web", "api"]), Start::Now).unwrap();
    let mut web = fixture.open(select_services(&["web"]), Start::Now).unwrap();
    fixture.apply(5_000, vec![]);
    let expired = Some(RemovalReason::Expired);
    assert_eq!(
        next_removals(&mut watch),
        [("b".into(), expired), ("a".into(), expired), ("c".into(), expired)]
    );
    assert!(watch.try_next().is_none());
    assert_eq!(web.drain(), [PollResult::Step(fixture.revision())]);
    assert!(web.view.is_empty());
}

#[test]
fn instance_that_leaves_selector_is_removed() {
    let mut fixture = fixture_with_instances(one_revision_per_step(), 2);
    let mut watch = fixture.hub.watch(in_zone(select_all(), "z1"), Start::Now).unwrap();
    fixture.apply(0, vec![put("web", "i1", "z2")]);
    assert_eq!(
        next_removals(&mut watch),
        [("i1".into(), Some(RemovalReason::LeftSelector))]
    );
    fixture.apply(0, vec![put("web", "i1", "z3"), deregister(key("default", "web", "i1"))]);
    assert!(
        watch.try_next().is_none(),
        "an instance that never matched isn't removed"
    );
    fixture.apply(0, vec![deregister(key("default", "web", "i2"))]);
    assert_eq!(
        next_removals(&mut watch),
        [("i2".into(), Some(RemovalReason::Deregistered))]
    );
}

#[test]
fn position_never_passes_undelivered_changes() {
    let mut fixture = fixture_with_instances(one_revision_per_step(), 2);
    let mut watcher = fixture.open(select_services(&["api"]), Start::Snapshot).unwrap();
    watcher.drain();
    fixture.apply(0, vec![put("web", "i3", "z1")]);
    fixture.apply(0, vec![grant(1, 1_000)]);
    assert_eq!(watcher.checked_position(), Revision(4));
    fixture.apply(
        0,
        vec![put("web", "i4", "z1"), put("api", "a", "z1"), put("web", "i5", "z1")],
    );
    assert_eq!(
        watcher.checked_position(),
        Revision(5),
        "revision 6 hasn't been delivered"
    );
    assert_eq!(watcher.drain(), [step(6)]);
    assert_eq!(watcher.checked_position(), Revision(7));
}

#[test]
fn slow_watcher_receives_coalesced_changes() {
    let mut fixture = fixture_with_instances(limits_with(100, 3), 2);
    let mut watcher = fixture.open(select_all(), Start::Snapshot).unwrap();
    watcher.drain();
    for zone in ["a", "b", "c", "d"] {
        fixture.apply(0, vec![put("web", "i1", zone)]);
    }
    fixture.apply(0, vec![put("web", "i9", "a"), deregister(key("default", "web", "i9"))]);
    fixture.apply(0, vec![deregister(key("default", "web", "i2"))]);
    assert_eq!(watcher.checked_position(), Revision(2));
    assert_eq!(watcher.drain(), [step(9)]);
    let stats = fixture.hub.stats();
    assert_eq!((stats.overflows, stats.resets.lagged, stats.queued_bytes), (1, 0, 0));
    fixture.apply(0, vec![put("web", "i2", "z1")]);
    assert_eq!(
        watcher.drain(),
        [step(10)],
        "coalescing stops once the watcher has caught up"
    );
}

#[test]
fn slow_watcher_receives_nothing_if_changes_cancel_out() {
    let mut fixture = fixture_with_instances(limits_with(100, 1), 2);
    let mut watcher = fixture.open(in_zone(select_all(), "z1"), Start::Snapshot).unwrap();
    watcher.drain();
    for zone in ["z2", "z1"] {
        fixture.apply(0, vec![put("web", "i9", zone)]);
    }
    fixture.apply(0, vec![put("web", "i9", "z1"), put("web", "i9", "z2")]);
    assert_eq!(fixture.hub.stats().overflows, 1);
    assert_eq!(watcher.drain(), []);
    assert_eq!(watcher.checked_position(), fixture.revision());
}

#[test]
fn watcher_behind_compacted_history_is_reset() {
    let mut fixture = fixture_with_instances(limits_with(3, 2), 2);
    let mut watcher = fixture.open(select_all(), Start::Snapshot).unwrap();
    assert_eq!(watcher.drain(), [PollResult::Snapshot(None)]);
    for i in 10..20 {
        fixture.apply(0, vec![put("web", &format!("i{i}"), "z1")]);
    }
    assert_eq!(watcher.drain(), [PollResult::Snapshot(Some(ResetReason::Lagged))]);
    assert_eq!(fixture.hub.stats().resets.lagged, 1);
}

#[test]
fn compaction_after_snapshot_causes_diff_not_reset() {
    let mut fixture = fixture_with_instances(limits_with(3, 2), 5);
    let mut watcher = fixture.open(select_all(), Start::Snapshot).unwrap();
    assert_eq!(watcher.poll(), PollResult::Snapshot(None));
    // Each round compacts the history past the watcher's revision. The watcher must get a diff, never a reset.
    for round in 0..5 {
        for i in 0..10 {
            fixture.apply(0, vec![put("web", &format!("i{i}"), &format!("z{round}"))]);
        }
        fixture.apply(0, vec![deregister(key("default", "web", "i1"))]);
        assert_eq!(watcher.poll(), PollResult::Step(fixture.revision()));
    }
    assert_eq!(watcher.poll(), PollResult::Pending);
    let stats = fixture.hub.stats();
    assert_eq!((stats.overflows, stats.resets.lagged), (5, 0));
}

#[test]
fn outdated_initial_snapshot_is_followed_by_diff() {
    let mut fixture = fixture_with_instances(limits_with(3, 2), 5);
    let mut watcher = fixture.open(select_all(), Start::Snapshot).unwrap();
    for i in 10..20 {
        fixture.apply(0, vec![put("web", &format!("i{i}"), "z1")]);
    }
    assert_eq!(watcher.drain(), [PollResult::Snapshot(None), step(15)]);
}

#[test]
fn installed_snapshot_is_delivered_atomically() {
    let mut fixture = fixture_with_instances(limits_with(100, 4), 6);
    let mut zone_watcher = fixture.open(in_zone(select_all(), "z2"), Start::Snapshot).unwrap();
    let mut all_watcher = fixture.open(select_all(), Start::Snapshot).unwrap();
    let mut other = fixture.open(select_services(&["api"]), Start::Snapshot).unwrap();
    for watcher in [&mut zone_watcher, &mut all_watcher, &mut other] {
        watcher.drain();
    }
    for i in 1..=5 {
        fixture.apply_unpublished(0, vec![put("web", &format!("i{i}"), "z2")]);
    }
    fixture.apply_unpublished(0, vec![deregister(key("default", "web", "i1"))]);
    fixture.apply_unpublished(0, vec![deregister(key("default", "web", "i6"))]);
    assert_eq!(all_watcher.checked_position(), Revision(6));
    fixture.install_snapshot();

    assert_eq!(zone_watcher.drain(), [step(13)]);
    // The snapshot diff exceeds the queue limit of `all_watcher`. The watcher was up to date, so it must not be reset.
    assert_eq!(all_watcher.checked_position(), Revision(6));
    assert_eq!(all_watcher.drain(), [step(13)]);
    assert_eq!(other.drain(), []);
    assert_eq!(other.checked_position(), Revision(13));
    let stats = fixture.hub.stats();
    assert_eq!(
        (stats.resets.lagged, stats.compacted_revision, stats.history_changes),
        (0, Revision(13), 0)
    );

    let mut behind = fixture.open(select_all(), Start::After(Revision(12))).unwrap();
    assert_eq!(behind.drain(), [PollResult::Snapshot(Some(ResetReason::Compacted))]);
    fixture.apply(0, vec![put("web", "i7", "z2")]);
    for watcher in [&mut zone_watcher, &mut all_watcher, &mut behind] {
        assert_eq!(watcher.drain(), [step(14)]);
    }
}

#[test]
fn second_installed_snapshot_releases_the_older_state() {
    // With the smaller limit, the first diff overflows the watcher's queue.
    for queue_changes in [100, 1] {
        let mut fixture = fixture_with_instances(limits_with(100, queue_changes), 2);
        let mut watcher = fixture.open(select_all(), Start::Snapshot).unwrap();
        watcher.drain();
        let oldest = Arc::downgrade(&fixture.hub.view());
        for (zone, is_retained) in [("z2", true), ("z3", false)] {
            fixture.apply_unpublished(0, vec![put("web", "i1", zone), put("web", "i2", zone)]);
            fixture.install_snapshot();
            assert_eq!(oldest.upgrade().is_some(), is_retained);
        }
        assert_eq!(watcher.drain(), [PollResult::Snapshot(Some(ResetReason::Lagged))]);
    }
}

#[test]
fn queued_changes_precede_installed_snapshot() {
    let mut fixture = fixture_with_instances(one_revision_per_step(), 2);
    let mut watcher = fixture.open(select_all(), Start::Snapshot).unwrap();
    watcher.drain();
    fixture.apply(0, vec![put("web", "i3", "z1")]);
    fixture.apply_unpublished(0, vec![put("web", "i4", "z1"), put("web", "i5", "z1")]);
    fixture.install_snapshot();
    fixture.apply(0, vec![put("web", "i6", "z1")]);
    assert_eq!(watcher.poll(), step(3));
    assert_eq!(
        watcher.checked_position(),
        Revision(3),
        "the step from revision 3 to 5 hasn't been delivered"
    );
    assert_eq!(watcher.drain(), [step(5), step(6)]);
}

#[test]
fn hub_starts_with_restored_snapshot() {
    let mut fixture = WatchFixture::new(one_revision_per_step());
    fixture.apply_unpublished(0, vec![put("web", "a", "z1"), put("web", "b", "z1")]);
    fixture.install_snapshot();
    assert_eq!(fixture.hub.view().state.instance_count(), 2);
    assert_eq!(fixture.hub.view().applied, LogIndex(1));
    let mut watcher = fixture.open(select_all(), Start::After(Revision(1))).unwrap();
    assert_eq!(watcher.drain(), [PollResult::Snapshot(Some(ResetReason::Compacted))]);
}

#[test]
fn resume_backlog_over_queue_limit_is_coalesced() {
    let fixture = fixture_with_instances(limits_with(100, 3), 9);
    let view = fixture.expected.lock().unwrap().selected(&select_all(), Revision(2));
    let start = Start::After(Revision(2));
    let mut watcher = CheckedWatcher::open(&fixture.hub, &fixture.expected, select_all(), start, view).unwrap();
    assert_eq!(watcher.drain(), [step(9)]);
}

#[test]
fn unread_watch_stays_within_memory_limit() {
    let limits = HubLimits {
        queue_bytes: 10_000,
        history_bytes: 20_000,
        ..one_revision_per_step()
    };
    let mut fixture = WatchFixture::new(limits);
    let watches: Vec<_> = (0..50)
        .map(|_| fixture.hub.watch(select_all(), Start::Now).unwrap())
        .collect();
    for i in 0..500 {
        let mut instance = spec(key("default", "web", &format!("i{}", i % 7)), "z1");
        instance.metadata = [("note", format!("{i:0>200}"))].into_iter().collect();
        fixture.apply(0, vec![register(instance, LeaseMode::Permanent)]);
        let stats = fixture.hub.stats();
        assert!(stats.queued_bytes <= 10_000, "{stats:?}");
        assert!(stats.history_bytes <= 20_000, "{stats:?}");
    }
    let stats = fixture.hub.stats();
    assert_eq!(
        (stats.overflows, stats.queued_bytes),
        (50, 0),
        "each watch lagged once and its queue is empty"
    );
    drop(watches);
    assert_eq!(fixture.hub.stats().watches, 0);
}

#[test]
fn dropped_watch_frees_its_queue() {
    let mut fixture = WatchFixture::new(one_revision_per_step());
    let watch = fixture.hub.watch(select_all(), Start::Now).unwrap();
    fixture.apply(0, vec![put("web", "a", "z1")]);
    assert!(fixture.hub.stats().queued_bytes > 0);
    drop(watch);
    assert_eq!(fixture.hub.stats().queued_bytes, 0);
}

#[test]
fn selectors_match_prefix_and_namespace() {
    let mut fixture = WatchFixture::new(one_revision_per_step());
    let prefix = |text: &str| Selector {
        scope: Scope::Prefix(text.into()),
        ..select_all()
    };
    let prod = Selector {
        namespace: Some(Namespace::parse("prod").unwrap()),
        ..select_all()
    };
    let mut web = fixture.open(prefix("we"), Start::Now).unwrap();
    let mut prod = fixture.open(prod, Start::Now).unwrap();
    let in_prod = spec(key("prod", "api", "a"), "z1");
    fixture.apply(
        0,
        vec![
            put("web", "a", "z1"),
            put("api", "a", "z1"),
            register(in_prod, LeaseMode::Permanent),
        ],
    );
    fixture.apply(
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
    let mut fixture = WatchFixture::new(limits_with(3, 2));
    let mut idle = fixture.open(select_services(&["db"]), Start::Now).unwrap();
    let mut slow = fixture.open(select_services(&["api"]), Start::Now).unwrap();
    fixture.apply(0, vec![put("api", "a", "z1")]);
    fixture.apply(0, (0..500).map(|n| put("web", "a", &format!("z{n}"))).collect());
    fixture.apply(0, vec![put("api", "a", "z2"), put("db", "a", "z1")]);
    assert_eq!(slow.drain(), [step(1), step(502)]);
    assert_eq!(idle.drain(), [step(503)]);
}

#[test]
fn delivery_ends_at_size_limit_or_repeated_instance() {
    for (step_changes, expected) in [(3, [3, 6]), (100, [4, 6])] {
        let mut fixture = WatchFixture::new(HubLimits {
            step_changes,
            ..one_revision_per_step()
        });
        let mut watcher = fixture.open(select_all(), Start::Now).unwrap();
        for (n, id) in ["a", "b", "c", "d", "b", "e"].into_iter().enumerate() {
            fixture.apply(0, vec![put("web", id, &format!("z{n}"))]);
        }
        assert_eq!(watcher.drain(), expected.map(step));
    }
}

#[test]
fn snapshot_diff_is_delivered_separately() {
    let mut fixture = WatchFixture::new(HubLimits::default());
    let mut watcher = fixture.open(select_all(), Start::Now).unwrap();
    fixture.apply(0, vec![put("web", "a", "z1")]);
    fixture.apply_unpublished(0, vec![put("web", "b", "z1"), put("web", "c", "z1")]);
    fixture.install_snapshot();
    fixture.apply(0, vec![put("web", "d", "z1"), put("web", "e", "z1")]);
    assert_eq!(watcher.drain(), [1, 3, 5].map(step));
}

#[test]
fn watchers_at_same_position_share_one_delivery() {
    let mut fixture = WatchFixture::new(HubLimits::default());
    let [mut early, mut one, mut other] = [(); 3].map(|()| fixture.hub.watch(select_all(), Start::Now).unwrap());
    fixture.apply(0, vec![put("web", "a", "z1")]);
    assert_eq!(next_changes(&mut early).len(), 1);
    fixture.apply(0, vec![put("web", "b", "z1")]);
    let changes = next_changes(&mut one);
    assert_eq!((changes.len(), next_changes(&mut early).len()), (2, 1));
    assert!(std::ptr::eq(&*changes, &*next_changes(&mut other)));
    assert!(other.reached_end());
    assert_eq!(fixture.hub.stats().queued_bytes, 0);
}

#[test]
fn lagged_watcher_does_not_affect_its_group() {
    let mut fixture = fixture_with_instances(limits_with(100, 3), 4);
    let mut watchers = [4, 2, 1].map(Revision).map(|after| {
        let view = fixture.expected.lock().unwrap().selected(&select_all(), after);
        CheckedWatcher::open(&fixture.hub, &fixture.expected, select_all(), Start::After(after), view).unwrap()
    });
    fixture.apply(0, vec![put("web", "i5", "z1")]);
    assert_eq!(fixture.hub.stats().overflows, 1);
    assert_eq!(watchers[0].drain(), [step(5)]);
    assert_eq!(watchers[1].drain(), [3, 4, 5].map(step));
    assert_eq!(watchers[2].checked_position(), Revision(1));
    assert_eq!(watchers[2].drain(), [step(5)]);
}

#[tokio::test]
async fn waiting_watcher_is_woken() {
    let mut fixture = WatchFixture::new(one_revision_per_step());
    let mut watcher = fixture.open(select_services(&["web"]), Start::Now).unwrap();
    let waiting = tokio::spawn(async move { watcher.next().await });
    tokio::task::yield_now().await;
    fixture.apply(0, vec![put("api", "a", "z1")]);
    fixture.apply(0, vec![put("web", "a", "z1")]);
    assert_eq!(with_timeout(waiting).await.unwrap(), step(2));
}

#[tokio::test]
async fn cancelled_read_loses_no_changes() {
    let mut fixture = WatchFixture::new(one_revision_per_step());
    let mut watcher = fixture.open(select_all(), Start::Now).unwrap();
    for i in 0..10 {
        assert_eq!(watcher.poll(), PollResult::Pending);
        tokio::select! {
            biased;
            outcome = watcher.next() => panic!("got {outcome:?}, but nothing was published"),
            () = tokio::task::yield_now() => {}
        }
        fixture.apply(0, vec![put("web", &format!("i{i}"), "z1")]);
        assert_eq!(with_timeout(watcher.next()).await, step(i + 1));
    }
}

#[tokio::test]
async fn waiters_are_woken_at_index_and_revision() {
    let mut fixture = WatchFixture::new(one_revision_per_step());
    let hub = Arc::clone(&fixture.hub);
    with_timeout(hub.wait_applied(LogIndex(0))).await;
    with_timeout(wait_for_revision(&hub, Revision(0))).await;
    let applied = tokio::spawn({
        let hub = Arc::clone(&hub);
        async move {
            hub.wait_applied(LogIndex(3)).await;
            hub.view().applied
        }
    });
    let reached = tokio::spawn(async move {
        wait_for_revision(&hub, Revision(2)).await;
        hub.view().state.revision()
    });
    tokio::task::yield_now().await;
    fixture.apply(0, vec![put("web", "a", "z1")]);
    fixture.apply(0, vec![put("web", "a", "z1")]);
    tokio::task::yield_now().await;
    assert!(!applied.is_finished() && !reached.is_finished());
    let own = LeaseMode::Dedicated { ttl: ttl(1_000) };
    fixture.apply(0, vec![register(spec(key("default", "web", "b"), "z1"), own)]);
    assert_eq!(with_timeout(applied).await.unwrap(), fixture.applied());
    assert_eq!(with_timeout(reached).await.unwrap(), Revision(2));
}

async fn with_timeout<F: Future>(future: F) -> F::Output {
    tokio::time::timeout(Duration::from_secs(10), future)
        .await
        .expect("timed out after 10 s")
}
