//! Tests of the cost of publishing, with many watchers of the same service and of other services.

use std::time::{Duration, Instant};

use roster::watch::{Start, Watch};

use super::world::{World, limits, put, services};

const WATCHERS: usize = 10_000;
const ROUNDS: u32 = 50;

fn open(world: &World, watchers: usize, service: impl Fn(usize) -> String) -> Vec<Watch> {
    (0..watchers)
        .map(|n| world.hub.watch(services(&[&service(n)]), Start::Now).unwrap())
        .collect()
}

/// Returns the average time to apply and publish a change.
fn publish(world: &mut World, watches: &mut [Watch]) -> Duration {
    let mut elapsed = Duration::ZERO;
    for n in 0..ROUNDS {
        let commands = vec![put("web", "a", &format!("z{n}"))];
        let started_at = Instant::now();
        world.apply(0, commands);
        elapsed += started_at.elapsed();
        for watch in &mut *watches {
            assert!(watch.try_next().is_some());
        }
    }
    elapsed / ROUNDS
}

#[test]
fn publishing_to_ten_thousand_watchers_is_fast() {
    let mut world = World::new(limits());
    let mut watches = open(&world, WATCHERS, |_| "web".to_owned());
    let average = publish(&mut world, &mut watches);
    println!(
        "{} ns per publication, {} ns per watcher",
        average.as_nanos(),
        average.as_nanos() / WATCHERS as u128
    );
    // Takes about 2.5 ms in a debug build. The bound is loose and only catches algorithmic regressions.
    assert!(average < Duration::from_millis(200), "{average:?}");
}

#[test]
fn watchers_of_other_services_do_not_slow_publishing() {
    let mut world = World::new(limits());
    let watches = open(&world, WATCHERS, |n| format!("other-{n}"));
    let average = publish(&mut world, &mut []);
    println!(
        "{} ns per publication with {} watchers of other services",
        average.as_nanos(),
        watches.len()
    );
    assert!(average < Duration::from_millis(5), "{average:?}");
    assert_eq!(world.hub.stats().queued_bytes, 0);
}

#[test]
fn publishing_never_waits_for_watchers() {
    let mut world = World::new(limits());
    let watches = open(&world, 100, |_| "web".to_owned());
    let started_at = Instant::now();
    for n in 0..2_000 {
        world.apply(0, vec![put("web", "a", &format!("z{n}"))]);
    }
    let elapsed = started_at.elapsed();
    println!("2000 publications to 100 watchers that never read: {elapsed:?}");
    assert!(elapsed < Duration::from_secs(30));
    assert_eq!(world.hub.stats().watches, watches.len());
}
