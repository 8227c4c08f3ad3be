//! Runs many watchers on many threads while a registry publishes changes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use rand::{Rng, SeedableRng, rngs::StdRng};
use roster_core::{
    model::{LeaseMode, Revision, Selector},
    registry::Command,
    watch::{Delivery, Hub, HubLimits, Start},
};
use tokio::sync::{Notify, watch};

use super::fixture::{
    CheckedWatcher, ExpectedStates, WatchFixture, batch, deregister, grant, in_zone, key, lease, one_revision_per_step,
    register, select_all, select_services, spec, ttl, wait_for_revision,
};

const SERVICES: [&str; 4] = ["api", "db", "web", "webhook"];
const ZONES: [&str; 3] = ["z1", "z2", "z3"];
const ENTRY_COUNT: usize = 4_000;
const WATCHER_COUNT: usize = 50;
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

fn random_command(rng: &mut StdRng) -> Command {
    let key = key(
        "default",
        SERVICES[rng.random_range(0..SERVICES.len())],
        &format!("i{}", rng.random_range(0..8)),
    );
    let instance = spec(key.clone(), ZONES[rng.random_range(0..ZONES.len())]);
    match rng.random_range(0..12) {
        0 => grant(rng.random_range(0..3), 2_000),
        1 => deregister(key),
        2 => register(instance, LeaseMode::Dedicated { ttl: ttl(1_000) }),
        3 | 4 => register(
            instance,
            LeaseMode::Shared {
                lease_id: lease(rng.random_range(0..3)),
            },
        ),
        5 => batch(
            SERVICES
                .map(|service| spec(self::key("default", service, "b"), "z1"))
                .to_vec(),
        ),
        _ => register(instance, LeaseMode::Permanent),
    }
}

fn random_selector(rng: &mut StdRng) -> Selector {
    match rng.random_range(0..5) {
        0 => select_all(),
        1 => in_zone(select_all(), "z1"),
        2 => select_services(&["web", "api"]),
        3 => in_zone(select_services(&["db"]), "z2"),
        _ => select_services(&["webhook"]),
    }
}

/// Watches until the publisher has finished. The watcher starts at a random revision, reads slowly, and sometimes
/// closes its watch and resumes it.
async fn run_watcher(
    hub: Arc<Hub>,
    expected: Arc<std::sync::Mutex<ExpectedStates>>,
    mut finished: watch::Receiver<Option<Revision>>,
    seed: u64,
) -> Revision {
    let mut rng = StdRng::seed_from_u64(seed);
    wait_for_revision(&hub, Revision(rng.random_range(0..2_000))).await;
    let selector = random_selector(&mut rng);
    let mut watcher = if rng.random() {
        CheckedWatcher::open(&hub, &expected, selector, Start::Snapshot, Default::default()).unwrap()
    } else {
        // This client lists first, and then watches from the revision of the list.
        let position = hub.view().state.revision();
        let view = expected.lock().unwrap().selected(&selector, position);
        CheckedWatcher::open(&hub, &expected, selector, Start::After(position), view).unwrap()
    };
    loop {
        let end = *finished.borrow_and_update();
        if end.is_some_and(|end| watcher.checked_position() >= end) {
            return watcher.checked_position();
        }
        tokio::select! {
            _ = watcher.next() => {}
            changed = finished.changed(), if end.is_none() => changed.expect("the publisher sends the last revision"),
        }
        for _ in 0..rng.random_range(0..4) * rng.random_range(0..200) {
            tokio::task::yield_now().await;
        }
        if rng.random_ratio(1, 40) && watcher.has_view() {
            let (selector, position, view) = watcher.close();
            watcher = CheckedWatcher::open(&hub, &expected, selector, Start::After(position), view).unwrap();
        }
    }
}

async fn run_watchers_and_publisher(limits: HubLimits, seed: u64) {
    println!("seed {seed}");
    let mut fixture = WatchFixture::new(limits);
    let (done, finished) = watch::channel(None);
    let watchers: Vec<_> = (0..WATCHER_COUNT)
        .map(|n| {
            let (hub, expected) = (Arc::clone(&fixture.hub), Arc::clone(&fixture.expected));
            tokio::spawn(run_watcher(hub, expected, finished.clone(), seed + n as u64))
        })
        .collect();
    let publisher = tokio::task::spawn_blocking(move || {
        let mut rng = StdRng::seed_from_u64(seed);
        for entry in 0..ENTRY_COUNT {
            let commands = (0..rng.random_range(0..4)).map(|_| random_command(&mut rng)).collect();
            if entry % 500 == 499 {
                fixture.apply_unpublished(50, commands);
                fixture.install_snapshot();
            } else {
                fixture.apply(50, commands);
            }
        }
        done.send_replace(Some(fixture.revision()));
        fixture
    });
    let fixture = publisher.await.unwrap();
    for watcher in watchers {
        let position = tokio::time::timeout(TEST_TIMEOUT, watcher)
            .await
            .expect("every watcher reaches the end")
            .unwrap();
        assert_eq!(position, fixture.revision());
    }
    let stats = fixture.hub.stats();
    println!("{stats:?}");
    assert_eq!((stats.watches, stats.queued_bytes), (0, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn fast_watchers_miss_nothing() {
    run_watchers_and_publisher(one_revision_per_step(), 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn watchers_miss_nothing_when_queues_overflow() {
    let low_limits = HubLimits {
        history_changes: 60,
        queue_changes: 5,
        ..one_revision_per_step()
    };
    run_watchers_and_publisher(low_limits, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn every_waiter_for_revision_is_woken() {
    let mut fixture = WatchFixture::new(one_revision_per_step());
    let waiters: Vec<_> = (1..=200_u64)
        .map(|n| {
            let hub = Arc::clone(&fixture.hub);
            tokio::spawn(async move {
                wait_for_revision(&hub, Revision(n)).await;
                assert!(hub.view().state.revision() >= Revision(n));
                hub.wait_applied(roster_core::model::LogIndex(n)).await;
                assert!(hub.view().applied.0 >= n);
            })
        })
        .collect();
    let publisher = tokio::task::spawn_blocking(move || {
        for n in 1..=200 {
            fixture.apply(0, vec![super::fixture::put("web", &format!("i{n}"), "z")]);
        }
    });
    publisher.await.unwrap();
    for waiter in waiters {
        tokio::time::timeout(TEST_TIMEOUT, waiter)
            .await
            .expect("every waiter is woken")
            .unwrap();
    }
}

/// Returns a batch that changes the services `a` and `z` in one revision.
fn two_service_batch(n: usize) -> Command {
    let zone = format!("z{n}");
    batch(
        ["a", "z"]
            .map(|service| spec(key("default", service, "i"), &zone))
            .to_vec(),
    )
}

/// Opens 300 watches on service `a` that are never read. They make publishing slower, which widens race windows.
fn open_idle_watches(fixture: &WatchFixture) -> Vec<roster_core::watch::Watch> {
    (0..300)
        .map(|_| fixture.hub.watch(select_services(&["a"]), Start::Now).unwrap())
        .collect()
}

#[test]
fn revision_is_delivered_atomically() {
    const BATCH_COUNT: usize = 3_000;
    let mut fixture = WatchFixture::new(HubLimits {
        queue_changes: 2 * BATCH_COUNT,
        ..one_revision_per_step()
    });
    let mut watch = fixture.hub.watch(select_services(&["a", "z"]), Start::Now).unwrap();
    let watches = open_idle_watches(&fixture);
    let watcher = std::thread::spawn(move || {
        let mut position = Revision(0);
        let started_at = std::time::Instant::now();
        while position.0 < BATCH_COUNT as u64 {
            assert!(started_at.elapsed() < TEST_TIMEOUT, "timed out at revision {position}");
            // Every revision matches this watch, so its position must not advance without a delivery.
            assert_eq!(watch.position(), position);
            if let Some(delivery) = watch.try_next() {
                let Delivery::Changes { changes, revision } = delivery else {
                    panic!("{delivery:?}");
                };
                assert_eq!((changes.len(), revision), (2, position.next()));
                position = revision;
            }
        }
    });
    for n in 0..BATCH_COUNT {
        fixture.apply(0, vec![two_service_batch(n)]);
    }
    watcher.join().expect("the watcher receives every revision atomically");
    drop(watches);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watcher_that_polls_during_delivery_is_woken() {
    const BATCH_COUNT: usize = 500;
    let mut fixture = WatchFixture::new(one_revision_per_step());
    let mut watch = fixture.hub.watch(select_services(&["a", "z"]), Start::Now).unwrap();
    let watches = open_idle_watches(&fixture);
    let (position_tx, mut position_rx) = watch::channel(Revision(0));
    let poll_tx = Arc::new(Notify::new());
    let poll_rx = Arc::clone(&poll_tx);
    let watcher = tokio::spawn(async move {
        while watch.position().0 < BATCH_COUNT as u64 {
            tokio::select! {
                _ = watch.next() => { position_tx.send_replace(watch.position()); }
                () = poll_rx.notified() => {}
            }
        }
    });
    for n in 0..BATCH_COUNT {
        // Race a poll against the delivery of the batch. After that poll, only the hub can wake the watcher. We don't
        // publish again until the batch is received, so a single lost wake-up makes the test time out.
        let poll_tx = Arc::clone(&poll_tx);
        fixture = tokio::task::spawn_blocking(move || {
            poll_tx.notify_one();
            fixture.apply(0, vec![two_service_batch(n)]);
            fixture
        })
        .await
        .unwrap();
        let published = fixture.revision();
        tokio::time::timeout(TEST_TIMEOUT, position_rx.wait_for(|position| *position >= published))
            .await
            .expect("the watcher is woken")
            .unwrap();
    }
    watcher.await.unwrap();
    drop(watches);
}

#[test]
fn resume_during_writes_has_no_gap_or_duplicate() {
    const RESUME_COUNT: usize = 300;
    const REVISIONS_BEHIND: u64 = 2_000;
    let mut fixture = WatchFixture::new(one_revision_per_step());
    let hub = Arc::clone(&fixture.hub);
    let stop = Arc::new(AtomicBool::new(false));
    let publisher = std::thread::spawn({
        let stop = Arc::clone(&stop);
        move || {
            let mut n = 0_u64;
            while n < REVISIONS_BEHIND || !stop.load(Ordering::Relaxed) {
                n += 1;
                fixture.apply(
                    0,
                    vec![super::fixture::put("web", &format!("i{}", n % 5), &format!("z{n}"))],
                );
            }
        }
    });
    for _ in 0..RESUME_COUNT {
        let mut last = Revision(hub.view().state.revision().0.saturating_sub(REVISIONS_BEHIND));
        let mut watch = hub.watch(select_services(&["web"]), Start::After(last)).unwrap();
        assert_eq!(watch.position(), last);
        for _ in 0..REVISIONS_BEHIND + 5 {
            let Some(delivery) = watch.try_next() else {
                continue;
            };
            let Delivery::Changes { changes, revision } = delivery else {
                panic!("{delivery:?}");
            };
            // A slow reader may receive several revisions in one delivery, which holds only the latest change to each
            // of the five instances.
            let covered = (revision.0 - last.0).min(5);
            let mut revisions: Vec<u64> = changes.iter().map(|change| change.revision.0).collect();
            revisions.sort_unstable();
            assert!(
                revisions.into_iter().eq(revision.0 + 1 - covered..=revision.0),
                "after {last:?}"
            );
            last = revision;
        }
    }
    stop.store(true, Ordering::Relaxed);
    publisher.join().expect("the publisher doesn't panic");
}
