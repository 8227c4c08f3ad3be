//! Tests how the cost of publishing a change scales with the number of watchers.

use std::time::{Duration, Instant};

use roster_core::watch::{Start, Watch};

use super::fixture::{WatchFixture, one_revision_per_step, put, select_services};

const WATCHER_COUNT: usize = 10_000;
const PUBLISH_COUNT: u32 = 50;

fn open_watches(fixture: &WatchFixture, watchers: usize, service: impl Fn(usize) -> String) -> Vec<Watch> {
    (0..watchers)
        .map(|n| fixture.hub.watch(select_services(&[&service(n)]), Start::Now).unwrap())
        .collect()
}

/// Returns the average time to apply and publish a change.
fn average_publish_time(fixture: &mut WatchFixture, watches: &mut [Watch]) -> Duration {
    let mut elapsed = Duration::ZERO;
    for n in 0..PUBLISH_COUNT {
        let commands = vec![put("web", "a", &format!("z{n}"))];
        let started_at = Instant::now();
        fixture.apply(0, commands);
        elapsed += started_at.elapsed();
        for watch in &mut *watches {
            assert!(watch.try_next().is_some());
        }
    }
    elapsed / PUBLISH_COUNT
}

#[test]
fn publishing_to_ten_thousand_watchers_is_fast() {
    let mut fixture = WatchFixture::new(one_revision_per_step());
    let mut watches = open_watches(&fixture, WATCHER_COUNT, |_| "web".to_owned());
    let average = average_publish_time(&mut fixture, &mut watches);
    println!(
        "{} ns per publish, {} ns per watcher",
        average.as_nanos(),
        average.as_nanos() / WATCHER_COUNT as u128
    );
    // Publishing takes about 2.5 ms in a debug build. The bound is deliberately loose, to catch only algorithmic
    // regressions.
    assert!(average < Duration::from_millis(200), "{average:?}");
}

#[test]
fn watchers_of_other_services_do_not_slow_publishing() {
    let mut fixture = WatchFixture::new(one_revision_per_step());
    let watches = open_watches(&fixture, WATCHER_COUNT, |n| format!("other-{n}"));
    let average = average_publish_time(&mut fixture, &mut []);
    println!(
        "{} ns per publish with {} watchers of other services",
        average.as_nanos(),
        watches.len()
    );
    assert!(average < Duration::from_millis(5), "{average:?}");
    assert_eq!(fixture.hub.stats().queued_bytes, 0);
}

#[test]
fn publishing_never_waits_for_watchers() {
    let mut fixture = WatchFixture::new(one_revision_per_step());
    let watches = open_watches(&fixture, 100, |_| "web".to_owned());
    let started_at = Instant::now();
    for n in 0..2_000 {
        fixture.apply(0, vec![put("web", "a", &format!("z{n}"))]);
    }
    let elapsed = started_at.elapsed();
    println!("publishing 2000 changes to 100 watchers that never read: {elapsed:?}");
    assert!(elapsed < Duration::from_secs(30));
    assert_eq!(fixture.hub.stats().watches, watches.len());
}
