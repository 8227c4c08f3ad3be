//! Tests for the costs and limits of the hub and its watches.

use std::sync::atomic::AtomicBool;

use futures_util::FutureExt as _;

use super::*;
use crate::{
    model::{InstanceSpec, LeaseMode, Match, MatchField, MatchOp, Text},
    registry::{self, Command, Register, Registry},
    watch::{
        Delivery,
        fixture::{in_zone, put, select_all, services, spec},
    },
};

#[test]
fn match_cost_depends_on_actual_tag_count() {
    let op = MatchOp::In((0..24).map(|tag| tag.to_string()).collect());
    let selector = Selector {
        matches: vec![Match {
            field: MatchField::Tag,
            op,
        }],
        ..select_all()
    };
    for (tags, is_reset) in [(1, false), (crate::model::limits::TAGS_MAX, true)] {
        let tagged = |revision: u64| {
            let mut change = put(revision, "web", &revision.to_string(), "z1");
            let record = change.after.as_mut().and_then(Arc::get_mut).unwrap();
            record.spec.tags = (0..tags).map(|tag| Text::from(tag.to_string().as_str())).collect();
            change
        };
        let hub = Hub::new(HubLimits::default());
        let live = hub.watch(selector.clone(), Start::Now).unwrap();
        hub.publish(State::default(), LogIndex(0), (1..2_000).map(tagged).collect(), &[]);
        let resumed = hub.watch(selector.clone(), Start::After(Revision(0))).unwrap();
        for mut watch in [live, resumed] {
            assert_eq!(matches!(watch.try_next().unwrap(), Delivery::Snapshot { .. }), is_reset);
        }
    }
}

#[test]
fn compaction_during_a_resume_resets_the_watch() {
    let hub = Hub::new(HubLimits {
        history_changes: 1_000,
        ..HubLimits::default()
    });
    let publish = |revisions: std::ops::Range<u64>| {
        let changes = revisions.map(|revision| put(revision, "web", "a", "z1")).collect();
        hub.publish(State::default(), LogIndex(0), changes, &[]);
    };
    publish(1..1_001);
    let range = hub.lock().history.since(Revision(0)).unwrap();
    let backlog = hub.scan(&select_all(), &range, Vec::new());
    publish(1_001..1_500);

    let mut watch = hub.resume(select_all(), Revision(0), backlog, Revision(1_000)).unwrap();
    let Some(Delivery::Snapshot { reset, .. }) = watch.try_next() else {
        panic!("expected a snapshot")
    };
    assert_eq!(reset, Some(ResetReason::Compacted));
}

#[test]
fn expensive_matching_is_left_to_the_watchers() {
    // Matching a change costs 2 per selector, so a `publish_cost` limit of 9 is exceeded partway through the second
    // revision.
    for (publish_cost, catch_up_cost, overflows, is_reset) in [(99, 99, 0, false), (9, 99, 2, false), (9, 7, 2, true)] {
        let hub = Hub::new(HubLimits {
            publish_cost,
            catch_up_cost,
            ..HubLimits::default()
        });
        let mut watches = ["z1", "z2"].map(|zone| hub.watch(in_zone(zone), Start::Now).unwrap());
        let _unrelated = hub.watch(services(&["api"]), Start::Now).unwrap();
        let changes = [(1, "a", "z1"), (2, "b", "z1"), (2, "c", "z1"), (2, "d", "z2")];
        let changes = changes.map(|(revision, id, zone)| put(revision, "web", id, zone));
        hub.publish(State::default(), LogIndex(0), changes.into(), &[]);
        assert_eq!(hub.stats().overflows, overflows);
        let lengths = watches.each_mut().map(|watch| match watch.try_next().unwrap() {
            Delivery::Changes { changes, .. } => Some(changes.len()),
            Delivery::Snapshot { .. } => None,
        });
        assert_eq!(lengths, [Some(3).filter(|_| !is_reset), Some(1)]);
    }
}

#[test]
fn expensive_resume_resets_the_watch() {
    let hub = Hub::new(HubLimits {
        catch_up_cost: 5,
        ..HubLimits::default()
    });
    let changes = ["a", "b", "c"].map(|id| put(1, "web", id, "z1"));
    hub.publish(State::default(), LogIndex(0), changes.into(), &[]);
    let mut watch = hub.watch(in_zone("z2"), Start::After(Revision(0))).unwrap();
    assert!(watch.is_lagged());
    assert!(matches!(watch.try_next(), Some(Delivery::Snapshot { .. })));
}

#[test]
fn expensive_catch_up_does_not_reset_twice_in_a_row() {
    let hub = Hub::new(HubLimits {
        publish_cost: 0,
        catch_up_cost: 5,
        ..HubLimits::default()
    });
    let publish = |revision| {
        let changes = ["a", "b", "c"].map(|id| put(revision, "web", id, "z1"));
        hub.publish(State::default(), LogIndex(0), changes.into(), &[]);
    };
    let mut watch = hub.watch(in_zone("z1"), Start::Now).unwrap();
    publish(7);
    assert!(matches!(watch.try_next(), Some(Delivery::Snapshot { .. })));
    assert_eq!(watch.lagged_after(), Revision(6));
    publish(8);
    assert!(matches!(watch.try_next(), Some(Delivery::Changes { .. })));
}

/// Publishes a registration of `web/a` in zone `a` with this weight.
fn publish_weight(hub: &Hub, registry: &mut Registry, weight: u32) {
    let register = Command::Register(Register {
        instance: InstanceSpec {
            weight,
            ..spec("web", "a", "a")
        },
        lease_mode: LeaseMode::Permanent,
        expected_mod_revision: None,
    });
    let requests = vec![register.into()];
    let applied = registry.apply(&registry::Entry {
        requests,
        ..Default::default()
    });
    hub.publish(registry.state().clone(), LogIndex(0), applied.changes, &[]);
}

fn count(hub: &Hub, revision: u64) -> Option<(u32, u32)> {
    let count = hub.count_watchers(&spec("web", "a", "a").key, Revision(revision))?;
    Some((count.seen, count.watchers))
}

#[test]
fn watcher_has_seen_a_change_only_after_sending_it() {
    let (hub, mut registry) = (Hub::new(HubLimits::default()), Registry::new());
    publish_weight(&hub, &mut registry, 1);
    let serving = Selector {
        serving: true,
        ..select_all()
    };
    let mut watch = hub.watch(serving, Start::Snapshot).unwrap();
    let _unrelated = [in_zone("b"), services(&["api"])].map(|selector| hub.watch(selector, Start::Now).unwrap());
    let _signal = hub.watch(select_all(), Start::Now).unwrap().uncounted();
    assert!(watch.next().now_or_never().is_some());
    assert_eq!(count(&hub, 1), Some((0, 1)), "the snapshot is being sent");
    assert!(watch.next().now_or_never().is_none());
    assert_eq!((count(&hub, 1), count(&hub, 2)), (Some((1, 1)), None));

    publish_weight(&hub, &mut registry, 0);
    assert_eq!(count(&hub, 2), Some((0, 1)), "the change is unread");
    assert!(watch.try_next().is_some() && watch.try_next().is_none());
    assert_eq!(count(&hub, 2), Some((0, 1)), "the change is read, but not sent");
    publish_weight(&hub, &mut registry, 1);
    assert!(watch.next().now_or_never().is_some());
    assert_eq!((count(&hub, 2), count(&hub, 3)), (Some((1, 1)), Some((0, 1))));
}

#[test]
fn lagged_watcher_has_seen_changes_that_cancel_out() {
    let limits = HubLimits {
        queue_changes: 1,
        ..HubLimits::default()
    };
    let (hub, mut registry) = (Hub::new(limits), Registry::new());
    let mut watch = hub
        .watch(
            Selector {
                serving: true,
                ..select_all()
            },
            Start::Now,
        )
        .unwrap();
    assert!(watch.next().now_or_never().is_none());
    publish_weight(&hub, &mut registry, 1);
    publish_weight(&hub, &mut registry, 0);
    assert_eq!((count(&hub, 2), hub.stats().overflows), (Some((0, 1)), 1));
    // The first poll only waits in the history scan queue. The second poll catches up.
    let mut next = std::pin::pin!(watch.next());
    assert!(next.as_mut().now_or_never().is_none() && next.now_or_never().is_none());
    assert_eq!(count(&hub, 2), Some((1, 1)));
}

#[test]
fn snapshot_with_an_empty_diff_wakes_a_watch_without_coalescing() {
    let hub = Hub::new(HubLimits::default());
    let mut coalescing = hub.watch(select_all(), Start::Now).unwrap();
    let mut exact = hub.watch(select_all(), Start::Now).unwrap().without_coalescing();
    let notify = Arc::clone(&exact.notify);
    let wakeup = notify.notified();
    hub.replace(State::default(), LogIndex(9));

    assert!(wakeup.now_or_never().is_some());
    assert!(matches!(exact.try_next(), Some(Delivery::Snapshot { .. })));
    assert!(
        exact.diff_base.is_none(),
        "a slow client would keep old records in memory"
    );
    assert!(exact.try_next().is_none());
    assert!(coalescing.try_next().is_none());
}

#[test]
fn unread_changes_of_all_groups_share_a_limit() {
    let limits = HubLimits {
        history_changes: 10,
        ..HubLimits::default()
    };
    let by_size = HubLimits {
        retained_bytes: 300_000,
        ..limits
    };
    let by_count = HubLimits {
        total_queue_changes: 300,
        ..limits
    };
    for limits in [by_size, by_count] {
        let hub = Hub::new(limits);
        let mut revision = 0;
        let watches = [("quiet", 1), ("a", 200), ("b", 190), ("c", 180)].map(|(service, count)| {
            let watch = hub.watch(services(&[service]), Start::Now).unwrap();
            for _ in 0..count {
                revision += 1;
                let change = put(revision, service, "a", &"z".repeat(1_000));
                hub.publish(State::default(), LogIndex(0), vec![change], &[]);
            }
            watch
        });
        assert_eq!(watches.map(|watch| watch.is_lagged()), [false, true, true, false]);
        let history = &hub.lock().history;
        assert_eq!((history.pins, history.retained_bytes), (0, 0));
    }
}

#[test]
fn old_state_is_not_freed_under_the_lock() {
    let (hub, mut registry) = (Hub::new(HubLimits::default()), Registry::new());
    let watch = hub.watch(select_all(), Start::Now).unwrap();
    let (old_state, leader) = (Arc::downgrade(&hub.view()), Hub::new(HubLimits::default()));
    publish_weight(&leader, &mut registry, 1);
    hub.replace(leader.view().state.clone(), leader.view().applied);

    let mut guard = hub.lock();
    let Inner { groups, history, .. } = &mut *guard;
    groups[watch.group_id].set_state(watch.id, WatcherState::Active(history.end), history);
    assert_eq!(old_state.strong_count(), 1, "only the guard should hold the old state");
    drop(guard);
    assert_eq!(old_state.strong_count(), 0);
}

#[test]
fn counting_watchers_does_not_match_under_the_lock() {
    let (hub, mut registry) = (Hub::new(HubLimits::default()), Registry::new());
    publish_weight(&hub, &mut registry, 1);
    let matches = vec![in_zone("a").matches.remove(0); 20_000];
    let watch = hub
        .watch(
            Selector {
                matches,
                ..select_all()
            },
            Start::Now,
        )
        .unwrap();
    let holders = Arc::strong_count(watch.selector());
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let counter = scope.spawn(|| {
            (0..50_000)
                .take_while(|_| !is_done.load(Ordering::Relaxed))
                .for_each(|_| assert_eq!(count(&hub, 1), Some((0, 1))));
        });
        // While the `counter` thread is matching, it holds a clone of the selector's `Arc`, so the reference count
        // is higher.
        while hub
            .inner
            .try_lock()
            .is_none_or(|_inner| Arc::strong_count(watch.selector()) == holders)
        {
            assert!(!counter.is_finished(), "the lock was never free during a match");
        }
        is_done.store(true, Ordering::Relaxed);
    });
}
