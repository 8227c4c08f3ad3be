//! Property tests that run random event sequences against a hub with very low limits.

use proptest::{collection::vec, prelude::*};
use roster_core::{
    model::{LeaseId, LeaseMode, Namespace, Revision, Scope, Selector},
    registry::Command,
    watch::{HubLimits, Start},
};

use super::fixture::{
    CheckedWatcher, InstanceMap, PollResult, WatchFixture, batch, deregister, grant, in_zone, key, lease, register,
    select_all, select_services, spec, ttl,
};

/// A randomly generated test event. Keys, selectors and watchers are referenced by index.
#[derive(Clone, Debug)]
enum Event {
    /// Lease time advances by the given number of milliseconds, and the writes are applied and published as one entry.
    Publish(Vec<Write>, u64),
    /// Entries are applied without being published, and the hub then installs the resulting state as a snapshot.
    InstallSnapshot(Vec<(Vec<Write>, u64)>),
    Open(usize, StartKind),
    /// The watcher with the given index polls the given number of times.
    Poll(usize, usize),
    /// A watcher closes, and may resume later.
    Close(usize),
    /// A closed watcher resumes from its last position.
    Resume(usize),
}

#[derive(Clone, Copy, Debug)]
enum StartKind {
    Snapshot,
    Now,
    OtherCluster,
    /// Resumes from this many revisions before the current revision.
    RevisionsAgo(u64),
}

#[derive(Clone, Debug)]
enum Write {
    Put(usize, usize, Option<u64>),
    PutMany(usize),
    Deregister(usize),
    Grant(u64),
    Revoke(u64),
}

const NAMESPACES: [&str; 2] = ["default", "prod"];
const SERVICES: [&str; 3] = ["api", "web", "webhook"];
const IDS: [&str; 3] = ["a", "b", "c"];
const ZONES: [&str; 2] = ["z1", "z2"];
const KEY_COUNT: usize = NAMESPACES.len() * SERVICES.len() * IDS.len();
const WATCHERS_MAX: usize = 12;

fn nth_key(n: usize) -> roster_core::model::InstanceKey {
    let (namespace, rest) = (n % NAMESPACES.len(), n / NAMESPACES.len());
    let (service, rest) = (rest % SERVICES.len(), rest / SERVICES.len());
    key(NAMESPACES[namespace], SERVICES[service], IDS[rest % IDS.len()])
}

fn to_command(write: &Write) -> Command {
    match *write {
        Write::Put(n, zone, lease_number) => {
            let mut instance = spec(nth_key(n), ZONES[zone % ZONES.len()]);
            instance.weight = u32::try_from(zone % 3).unwrap();
            let lease_mode = match lease_number {
                None => LeaseMode::Permanent,
                Some(0) => LeaseMode::Dedicated { ttl: ttl(1_500) },
                Some(number) => LeaseMode::Shared {
                    lease_id: lease(number),
                },
            };
            register(instance, lease_mode)
        }
        Write::PutMany(zone) => batch(
            (0..KEY_COUNT)
                .step_by(3)
                .map(|n| spec(nth_key(n), ZONES[zone % 2]))
                .collect(),
        ),
        Write::Deregister(n) => deregister(nth_key(n)),
        Write::Grant(number) => grant(number, 2_500),
        Write::Revoke(number) => Command::RevokeLease {
            lease_id: LeaseId(lease(number).0),
        },
    }
}

fn selectors() -> Vec<Selector> {
    let prefix = |text: &str| Selector {
        scope: Scope::Prefix(text.into()),
        ..select_all()
    };
    vec![
        select_all(),
        select_services(&["web"]),
        Selector {
            namespace: None,
            ..select_services(&["api", "webhook"])
        },
        prefix("web"),
        in_zone(select_all(), "z1"),
        in_zone(select_services(&["web", "api"]), "z2"),
        Selector {
            serving: true,
            namespace: Some(Namespace::parse("prod").unwrap()),
            ..prefix("a")
        },
        select_services(&["nobody"]),
    ]
}

fn any_writes() -> impl Strategy<Value = (Vec<Write>, u64)> {
    let write = prop_oneof![
        8 => (0..KEY_COUNT, 0..6_usize, proptest::option::of(0..3_u64))
            .prop_map(|(n, zone, lease_number)| Write::Put(n, zone, lease_number)),
        1 => (0..2_usize).prop_map(Write::PutMany),
        3 => (0..KEY_COUNT).prop_map(Write::Deregister),
        2 => (1..3_u64).prop_map(Write::Grant),
        1 => (1..3_u64).prop_map(Write::Revoke),
    ];
    (
        vec(write, 0..5),
        prop_oneof![3 => Just(100_u64), 1 => Just(1_600), 1 => Just(3_000)],
    )
}

fn any_event() -> impl Strategy<Value = Event> {
    let start = prop_oneof![
        Just(StartKind::Snapshot),
        Just(StartKind::Now),
        Just(StartKind::OtherCluster),
        (0..30_u64).prop_map(StartKind::RevisionsAgo)
    ];
    prop_oneof![
        10 => any_writes().prop_map(|(writes, elapsed_ms)| Event::Publish(writes, elapsed_ms)),
        1 => vec(any_writes(), 0..4).prop_map(Event::InstallSnapshot),
        3 => (0..8_usize, start).prop_map(|(selector, start)| Event::Open(selector, start)),
        8 => (any::<prop::sample::Index>(), 1..5_usize)
            .prop_map(|(n, times)| Event::Poll(n.index(WATCHERS_MAX), times)),
        1 => any::<prop::sample::Index>().prop_map(|n| Event::Close(n.index(WATCHERS_MAX))),
        1 => any::<prop::sample::Index>().prop_map(|n| Event::Resume(n.index(WATCHERS_MAX))),
    ]
}

fn small_limits() -> impl Strategy<Value = HubLimits> {
    (0..25_usize, 500..20_000_usize, 1..8_usize, 100..2_000_usize, 1..8_usize).prop_map(
        |(history_changes, history_bytes, queue_changes, queue_bytes, step_changes)| HubLimits {
            history_changes,
            history_bytes,
            queue_changes,
            queue_bytes,
            step_changes,
            total_queue_changes: 2 * queue_changes,
            retained_bytes: queue_bytes,
            watches: WATCHERS_MAX,
            // In about half of the runs, this budget is so low that `publish` often exceeds it.
            publish_cost: if step_changes % 2 == 0 {
                queue_bytes / 100
            } else {
                1 << 20
            },
            ..HubLimits::default()
        },
    )
}

struct Simulation {
    fixture: WatchFixture,
    limits: HubLimits,
    watchers: Vec<CheckedWatcher>,
    closed: Vec<(Selector, Revision, InstanceMap)>,
}

impl Simulation {
    fn new(limits: HubLimits) -> Self {
        Self {
            fixture: WatchFixture::new(limits),
            limits,
            watchers: Vec::new(),
            closed: Vec::new(),
        }
    }

    fn apply(&mut self, event: &Event) {
        match event {
            Event::Publish(writes, elapsed_ms) => {
                self.fixture.apply(*elapsed_ms, writes.iter().map(to_command).collect());
            }
            Event::InstallSnapshot(entries) => {
                for (writes, elapsed_ms) in entries {
                    self.fixture
                        .apply_unpublished(*elapsed_ms, writes.iter().map(to_command).collect());
                }
                self.fixture.install_snapshot();
            }
            Event::Open(selector, start) => self.open(&selectors()[*selector], *start),
            Event::Poll(n, times) => {
                if let Some(watcher) = get_wrapping(&mut self.watchers, *n) {
                    for _ in 0..*times {
                        watcher.poll();
                    }
                }
            }
            Event::Close(n) => {
                if *n < self.watchers.len() && self.watchers[*n].has_view() {
                    self.closed.push(self.watchers.swap_remove(*n).close());
                }
            }
            Event::Resume(n) => {
                if self.watchers.len() < WATCHERS_MAX && *n < self.closed.len() {
                    let (selector, position, view) = self.closed.swap_remove(*n);
                    self.resume(selector, position, view);
                }
            }
        }
        self.check_invariants();
    }

    fn open(&mut self, selector: &Selector, start: StartKind) {
        let start = match start {
            StartKind::Snapshot => Start::Snapshot,
            StartKind::Now => Start::Now,
            StartKind::OtherCluster => Start::OtherCluster,
            StartKind::RevisionsAgo(by) => {
                let after = Revision(self.fixture.revision().0.saturating_sub(by));
                let view = self.fixture.expected.lock().unwrap().selected(selector, after);
                if self.watchers.len() < WATCHERS_MAX {
                    self.resume(selector.clone(), after, view);
                }
                return;
            }
        };
        match self.fixture.open(selector.clone(), start) {
            Ok(watcher) => self.watchers.push(watcher),
            Err(_) => assert_eq!(self.watchers.len(), WATCHERS_MAX),
        }
    }

    fn resume(&mut self, selector: Selector, after: Revision, view: InstanceMap) {
        let (hub, expected) = (&self.fixture.hub, &self.fixture.expected);
        let watcher = CheckedWatcher::open(hub, expected, selector, Start::After(after), view);
        self.watchers
            .push(watcher.expect("the limit isn't reached, and the position isn't in the future"));
    }

    /// Checks the invariants after each event.
    fn check_invariants(&self) {
        for watcher in &self.watchers {
            watcher.checked_position();
        }
        let stats = self.fixture.hub.stats();
        assert_eq!(stats.watches, self.watchers.len());
        assert!(stats.history_changes <= self.limits.history_changes);
        assert!(stats.history_bytes <= self.limits.history_bytes);
        let queues = u64::try_from(self.limits.queue_bytes * self.watchers.len()).unwrap();
        assert!(stats.queued_bytes <= queues);
        assert_eq!(self.fixture.hub.view().state.revision(), self.fixture.revision());
    }

    /// Drains all watchers, and checks that they reach the current revision and release their resources.
    fn finish(mut self) {
        let current = self.fixture.revision();
        for watcher in &mut self.watchers {
            watcher.drain();
            assert_eq!(watcher.checked_position(), current);
        }
        assert_eq!(self.fixture.hub.stats().queued_bytes, 0);
        self.watchers.clear();
        assert_eq!(self.fixture.hub.stats().watches, 0);
    }
}

fn get_wrapping<T>(items: &mut [T], n: usize) -> Option<&mut T> {
    let len = items.len();
    if len == 0 { None } else { items.get_mut(n % len) }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn every_view_matches_registry_at_its_position(
        limits in small_limits(),
        events in vec(any_event(), 1..120),
    ) {
        let mut simulation = Simulation::new(limits);
        for event in &events {
            simulation.apply(event);
        }
        simulation.finish();
    }

    #[test]
    fn fast_watcher_receives_every_matching_revision(
        entries in vec((any_writes(), any::<bool>()), 1..60),
    ) {
        let mut fixture = WatchFixture::new(super::fixture::one_revision_per_step());
        let mut watchers: Vec<_> = selectors()
            .into_iter()
            .map(|selector| {
                let watcher = fixture.open(selector.clone(), Start::Now).unwrap();
                (watcher, selector, Vec::new())
            })
            .collect();
        for ((writes, elapsed_ms), should_poll) in &entries {
            fixture.apply(*elapsed_ms, writes.iter().map(to_command).collect());
            for (watcher, _, outcomes) in watchers.iter_mut().filter(|_| *should_poll) {
                outcomes.extend(watcher.drain());
            }
        }
        for (watcher, selector, mut outcomes) in watchers {
            let mut watcher = watcher;
            outcomes.extend(watcher.drain());
            let steps = fixture.expected.lock().unwrap().changed_revisions(&selector, Revision(0));
            let expected: Vec<_> = steps.into_iter().map(PollResult::Step).collect();
            prop_assert_eq!(outcomes, expected);
        }
    }
}
