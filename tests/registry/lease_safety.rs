//! Checks the lease guarantees against random histories of leader changes, quorum loss and pauses. Safety: a lease
//! lasts at least one TTL after its last acknowledged renewal was sent. Liveness: a lease that isn't renewed expires
//! within a bounded time.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use proptest::{prelude::*, sample::select};
use roster_core::{
    lease_clock::LeaseClock,
    model::{LeaseId, LeaseMode, LeaseTime},
    registry::{Command, Entry, Register, Registry, RenewalOutcome},
};

use crate::support::{cluster::Cluster, key, spec, ttl_ms};

const TTL_MS: u64 = 1_000;
const LEASE_COUNT: u64 = 4;

/// An event in a generated history. Durations are in milliseconds.
#[derive(Clone, Debug)]
enum Event {
    /// Time advances by `ms`. If `acknowledged` is set, the leader then receives an acknowledgement from a quorum.
    AdvanceTime { ms: u64, acknowledged: bool },
    /// A client sends a renewal, which waits in the leader's queue.
    SendRenewal { lease: u64 },
    /// The leader's timer advances the lease clock.
    StepClock,
    /// The leader proposes an entry with all queued renewals. If `tick` is set, the entry has only a timestamp, and the
    /// renewals stay queued.
    Propose { tick: bool },
    /// The first `count` entries in flight are committed and applied.
    Commit { count: usize },
    /// Another node becomes the leader. Only the first `surviving` entries in flight are committed.
    Elect { surviving: usize },
}

fn any_event() -> impl Strategy<Value = Event> {
    let ms = prop_oneof![6 => 1_u64..120, 2 => 120_u64..700, 1 => 700_u64..4_000];
    prop_oneof![
        6 => (ms, prop::bool::weighted(0.7)).prop_map(|(ms, acknowledged)| Event::AdvanceTime { ms, acknowledged }),
        4 => (1..=LEASE_COUNT).prop_map(|lease| Event::SendRenewal { lease }),
        3 => Just(Event::StepClock),
        4 => any::<bool>().prop_map(|tick| Event::Propose { tick }),
        4 => (1_usize..4).prop_map(|count| Event::Commit { count }),
        1 => (0_usize..4).prop_map(|surviving| Event::Elect { surviving }),
    ]
}

/// Abstracts over the real lease clock and deliberately buggy clocks. The buggy ones show that the model detects early
/// expiry.
trait Clock {
    fn begin(base: LeaseTime, now: Duration) -> Self;
    fn step(&mut self, now: Duration, last_quorum_ack: Duration) -> LeaseTime;
    /// Returns the lease timestamp for an entry proposed at `now`.
    fn lease_timestamp(&mut self, now: Duration, last_quorum_ack: Duration) -> LeaseTime {
        self.step(now, last_quorum_ack)
    }
}

impl Clock for LeaseClock {
    fn begin(base: LeaseTime, now: Duration) -> Self {
        Self::new(base, now)
    }

    fn step(&mut self, now: Duration, last_quorum_ack: Duration) -> LeaseTime {
        self.step(now, last_quorum_ack)
    }
}

/// Injected bug: after a stall, the clock catches up on the lost time instead of discarding it.
struct CatchUpClock {
    reading: LeaseTime,
    last: Duration,
}

impl Clock for CatchUpClock {
    fn begin(reading: LeaseTime, last: Duration) -> Self {
        Self { reading, last }
    }

    fn step(&mut self, now: Duration, last_quorum_ack: Duration) -> LeaseTime {
        let cutoff = now.min(last_quorum_ack + LeaseClock::MAX_STEP);
        let advance = cutoff.saturating_sub(self.last).min(LeaseClock::MAX_STEP);
        self.reading = self.reading.after(advance);
        self.last += advance;
        self.reading
    }
}

/// Injected bug: only the timer advances the clock, so an entry's lease timestamp may predate its renewals.
struct TimerOnlyClock(LeaseClock);

impl Clock for TimerOnlyClock {
    fn begin(base: LeaseTime, now: Duration) -> Self {
        Self(LeaseClock::new(base, now))
    }

    fn step(&mut self, now: Duration, last_quorum_ack: Duration) -> LeaseTime {
        self.0.step(now, last_quorum_ack)
    }

    fn lease_timestamp(&mut self, _now: Duration, _last_quorum_ack: Duration) -> LeaseTime {
        self.0.reading()
    }
}

struct Model<C> {
    now: Duration,
    last_quorum_ack: Duration,
    clock: C,
    registry: Registry,
    queue: BTreeMap<LeaseId, Duration>,
    in_flight: VecDeque<(Entry, BTreeMap<LeaseId, Duration>)>,
    /// The send time of each lease's last acknowledged renewal.
    acknowledged: BTreeMap<LeaseId, Duration>,
}

impl<C: Clock> Model<C> {
    fn new() -> Self {
        let mut registry = Registry::new();
        let register = |n| {
            Command::Register(Register {
                instance: spec(key(&format!("api/{n}"))),
                lease_mode: LeaseMode::Dedicated { ttl: ttl_ms(TTL_MS) },
                expected_mod_revision: None,
            })
        };
        registry.apply(&Entry {
            requests: (1..=LEASE_COUNT).map(|id| register(id).into()).collect(),
            ..Entry::default()
        });
        Self {
            now: Duration::ZERO,
            last_quorum_ack: Duration::ZERO,
            clock: C::begin(LeaseTime(0), Duration::ZERO),
            registry,
            queue: BTreeMap::new(),
            in_flight: VecDeque::new(),
            acknowledged: (1..=LEASE_COUNT).map(|n| (LeaseId(n), Duration::ZERO)).collect(),
        }
    }

    /// Runs a history and describes the first premature expiry, if any.
    fn run(mut self, events: &[Event]) -> Option<String> {
        events.iter().find_map(|event| self.apply_event(event))
    }

    fn apply_event(&mut self, event: &Event) -> Option<String> {
        match *event {
            Event::AdvanceTime { ms, acknowledged } => {
                self.now += Duration::from_millis(ms);
                if acknowledged {
                    self.last_quorum_ack = self.now;
                }
            }
            Event::SendRenewal { lease } => {
                self.queue.insert(LeaseId(lease), self.now);
            }
            Event::StepClock => {
                self.clock.step(self.now, self.last_quorum_ack);
            }
            Event::Propose { tick } => {
                let sent = if tick {
                    BTreeMap::new()
                } else {
                    std::mem::take(&mut self.queue)
                };
                let stamp = self.clock.lease_timestamp(self.now, self.last_quorum_ack);
                let entry = Entry {
                    stamp,
                    renewals: sent.keys().copied().collect(),
                    ..Entry::default()
                };
                self.in_flight.push_back((entry, sent));
            }
            Event::Commit { count } => return self.commit(count),
            Event::Elect { surviving } => {
                let early_expiry = self.commit(surviving);
                self.in_flight.clear();
                self.last_quorum_ack = self.now;
                self.clock = C::begin(self.registry.state().clock(), self.now);
                return early_expiry;
            }
        }
        None
    }

    fn commit(&mut self, count: usize) -> Option<String> {
        let count = count.min(self.in_flight.len());
        for (entry, sent) in self.in_flight.drain(..count) {
            let before = self.registry.state().clock();
            let applied = self.registry.apply(&entry);
            assert!(self.registry.state().clock() >= before);
            for (id, renewal) in entry.renewals.iter().zip(&applied.renewals) {
                if let RenewalOutcome::Renewed { .. } = renewal {
                    let last = self.acknowledged.get_mut(id).expect("a lease that the model created");
                    *last = (*last).max(sent[id]);
                }
            }
            for change in &applied.changes {
                let lease = change.before.as_ref().and_then(|before| before.lease_id());
                let sent = self.acknowledged[&lease.expect("only an instance with a lease expires")];
                if self.now < sent + Duration::from_millis(TTL_MS) {
                    return Some(format!(
                        "{} expired at {:?}, renewed at {sent:?}",
                        change.key(),
                        self.now
                    ));
                }
            }
        }
        None
    }
}

/// Runs generated histories against clock `C` and counts those in which a lease expires early.
fn count_early_expiries<C: Clock>(histories: usize) -> usize {
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let strategy = prop::collection::vec(any_event(), 40..160);
    (0..histories)
        .filter(|_| {
            use proptest::strategy::ValueTree;
            let events = strategy.new_tree(&mut runner).expect("valid strategy").current();
            Model::<C>::new().run(&events).is_some()
        })
        .count()
}

#[test]
fn model_detects_clock_that_catches_up_after_stall() {
    assert!(count_early_expiries::<CatchUpClock>(500) > 0);
}

#[test]
fn model_detects_clock_with_stale_timestamps() {
    assert!(count_early_expiries::<TimerOnlyClock>(500) > 0);
}

#[test]
fn production_clock_never_expires_leases_early() {
    assert_eq!(count_early_expiries::<LeaseClock>(2_000), 0);
}

proptest! {
    #[test]
    fn acknowledged_renewal_extends_lease_by_one_ttl(
        events in prop::collection::vec(any_event(), 1..250),
    ) {
        prop_assert_eq!(Model::<LeaseClock>::new().run(&events), None);
    }

    /// A dead client's lease expires within the guaranteed bound despite leader crashes, pauses and quorum loss.
    /// [`Cluster`] itself asserts that no lease expires early.
    #[test]
    fn lease_of_dead_client_ends_in_time(
        faults in prop::collection::vec((select(vec![0, 1, 2, 3]), 100_u64..2_500), 0..12),
        ttl in 1_000_u64..8_000,
        renewals in 0_u64..3,
    ) {
        let mut cluster = Cluster::default();
        cluster.elect("n1");
        let register = |name: &str, ttl| Command::Register(Register {
            instance: spec(key(name)),
            lease_mode: LeaseMode::Dedicated { ttl: ttl_ms(ttl) },
            expected_mod_revision: None,
        });
        cluster.run_command(register("api/dead", ttl)).expect("the registration is valid");
        for _ in 0..renewals {
            cluster.advance_time(Duration::from_millis(ttl / 3));
            cluster.renew(LeaseId(1));
            cluster.advance_time(Duration::from_millis(50));
        }
        for (fault, ms) in faults {
            let duration = Duration::from_millis(ms);
            match fault {
                0 => cluster.advance_time(duration),
                1 => cluster.pause(duration),
                2 => {
                    cluster.set_quorum(false);
                    cluster.advance_time(duration);
                    cluster.set_quorum(true);
                }
                _ => {
                    cluster.crash(ms % 2 == 0);
                    cluster.advance_time(duration);
                    cluster.elect("n2");
                }
            }
        }
        cluster.advance_time(Duration::from_millis(ttl + 1_500));
        let expiry = cluster.expiries.get(&key("api/dead")).copied();
        let expiry = expiry.expect("the instance has expired");
        let (delay, max_delay) = (expiry.delay(), expiry.max_delay());
        prop_assert!(delay <= max_delay, "removed after {:?}, the limit is {:?}", delay, max_delay);
    }
}
