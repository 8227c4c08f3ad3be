//! Simulates the parts of a cluster that affect lease time: the log, the leader and its lease clock, quorum
//! availability, in-flight entries and two replicas. Runs in simulated time.
//!
//! The leader mirrors the real proposer. It advances the lease clock every 100 ms, and again after collecting the
//! renewals for an entry. It proposes tick entries (which only advance lease time) when due, and stops proposing if it
//! hasn't heard from a quorum within the election timeout. On every expiry, the simulation asserts that at least one
//! TTL has passed since the last acknowledged renewal was sent.

use std::{collections::BTreeMap, collections::VecDeque, time::Duration};

use roster_core::{
    lease_clock::{LeaseClock, TickSchedule},
    model::{InstanceKey, LeaseId, LeaseTime, Ttl},
    registry::{
        ApplyResult, Command, Entry, InvalidSnapshot, Outcome, Registry, Rejection, RemoveReason, RenewalOutcome, State,
    },
};

/// The resolution of simulated time.
pub const TIME_STEP: Duration = Duration::from_millis(10);
/// A leader stops proposing if it hasn't heard from a quorum for this long.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(450);

#[derive(Debug)]
struct Leader {
    name: String,
    clock: LeaseClock,
    ticks: TickSchedule,
    last_step_at: Duration,
}

struct InFlightEntry {
    proposed_at: Duration,
    entry: Entry,
    /// The send time of each renewal in the entry.
    sent_at: BTreeMap<LeaseId, Duration>,
    commands_sent_at: Duration,
}

/// The last acknowledged renewal of a lease, and the cluster disruptions since then. Disruptions may delay the lease's
/// expiry.
#[derive(Clone, Copy, Debug)]
pub struct LastRenewal {
    pub sent_at: Duration,
    pub ttl: Ttl,
    /// The total time spent without a leader, without a quorum, or with a paused leader.
    pub downtime: Duration,
    pub leader_changes: u32,
}

/// The time at which an instance expired, and the last renewal of its lease.
#[derive(Clone, Copy, Debug)]
pub struct Expiry {
    pub at: Duration,
    pub last_renewal: LastRenewal,
}

impl Expiry {
    /// Returns the upper bound on the time between the last renewal and expiry.
    pub fn max_delay(&self) -> Duration {
        let changes = Duration::from_millis(250) * self.last_renewal.leader_changes;
        self.last_renewal.ttl.as_duration() + Duration::from_secs(1) + self.last_renewal.downtime + changes
    }

    pub fn delay(&self) -> Duration {
        self.at - self.last_renewal.sent_at
    }
}

pub struct Cluster {
    pub now: Duration,
    pub registry: Registry,
    replica: Registry,
    leader: Option<Leader>,
    has_quorum: bool,
    last_ack: Duration,
    /// The batching window for renewals. Entries with commands are proposed immediately.
    pub batching_window: Duration,
    renewals: BTreeMap<LeaseId, Duration>,
    commands: Vec<Command>,
    in_flight: VecDeque<InFlightEntry>,
    pub last_renewals: BTreeMap<LeaseId, LastRenewal>,
    pub expiries: BTreeMap<InstanceKey, Expiry>,
    /// A timestamped event log, which the scripted lease tests print.
    pub events: Vec<String>,
    replies: Vec<Result<Outcome, Rejection>>,
    pub applied_entry_count: usize,
    pub max_expired_per_entry: usize,
    /// True if successful renewals and removals are logged to `events`.
    pub logs_lease_events: bool,
}

pub fn format_seconds(time: Duration) -> String {
    format!("{:.3} s", time.as_secs_f64())
}

pub fn format_lease_time(time: LeaseTime) -> String {
    format_seconds(Duration::from_nanos(time.0))
}

impl Default for Cluster {
    fn default() -> Self {
        Self {
            now: Duration::ZERO,
            registry: Registry::new(),
            replica: Registry::new(),
            leader: None,
            has_quorum: true,
            last_ack: Duration::ZERO,
            batching_window: Duration::ZERO,
            renewals: BTreeMap::new(),
            commands: Vec::new(),
            in_flight: VecDeque::new(),
            last_renewals: BTreeMap::new(),
            expiries: BTreeMap::new(),
            events: Vec::new(),
            replies: Vec::new(),
            applied_entry_count: 0,
            max_expired_per_entry: 0,
            logs_lease_events: true,
        }
    }
}

impl Cluster {
    fn add_event(&mut self, description: &str) {
        self.events.push(format!("{} {description}", format_seconds(self.now)));
    }

    /// Elects a leader for a new term. The leader commits the in-flight entries together with its own blank entry,
    /// and then starts its lease clock.
    pub fn elect(&mut self, name: &str) {
        let inherited = self.in_flight.len();
        while let Some(entry) = self.in_flight.pop_front() {
            self.apply(entry);
        }
        for last_renewal in self.last_renewals.values_mut() {
            last_renewal.leader_changes += 1;
        }
        let base = self.registry.state().clock();
        self.has_quorum = true;
        self.last_ack = self.now;
        self.leader = Some(Leader {
            name: name.to_owned(),
            clock: LeaseClock::new(base, self.now),
            ticks: TickSchedule::default(),
            last_step_at: self.now,
        });
        let committed = if inherited > 0 {
            format!(" and commits its predecessor's entries in flight ({inherited})")
        } else {
            String::new()
        };
        self.add_event(&format!(
            "{name} leads{committed}; its lease clock begins at {}",
            format_lease_time(base)
        ));
    }

    /// Crashes the leader. Its in-flight entries are lost unless `in_flight_survives` is set.
    pub fn crash(&mut self, in_flight_survives: bool) {
        let name = self.leader.take().map_or_else(String::new, |leader| leader.name);
        let lost = if in_flight_survives { 0 } else { self.in_flight.len() };
        if !in_flight_survives {
            self.in_flight.clear();
        }
        let lost = if lost > 0 {
            format!("; its entries in flight ({lost}) are lost")
        } else {
            String::new()
        };
        self.add_event(&format!("{name} crashes{lost}"));
    }

    /// Sets whether the followers acknowledge entries.
    pub fn set_quorum(&mut self, has_quorum: bool) {
        self.has_quorum = has_quorum;
        self.add_event(if has_quorum {
            "the quorum is back"
        } else {
            "the quorum is lost"
        });
    }

    /// Pauses the leader, like SIGSTOP or a frozen VM.
    pub fn pause(&mut self, duration: Duration) {
        self.add_event("the leader is paused");
        self.now += duration;
        self.add_downtime(duration);
        self.add_event("the leader continues");
    }

    /// Sends a renewal to the leader.
    pub fn renew(&mut self, id: LeaseId) {
        self.renewals.insert(id, self.now);
    }

    /// Proposes a command with the next entry, and advances time until it is applied.
    pub fn run_command(&mut self, command: Command) -> Result<Outcome, Rejection> {
        self.commands.push(command);
        for _ in 0..1_000 {
            self.tick();
            if let Some(reply) = self.replies.pop() {
                return reply;
            }
        }
        panic!("no leader applied the command within 10 s");
    }

    /// Advances time.
    pub fn advance_time(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            self.tick();
        }
    }

    /// Restarts both replicas from a snapshot, without a log. Returns the number of items in the snapshot.
    pub fn restart_from_snapshot(&mut self) -> usize {
        let items: Vec<_> = self.registry.state().items().collect();
        let count = items.len();
        let restore = |items: Vec<_>| {
            let items = items.into_iter().map(Ok::<_, InvalidSnapshot>);
            Registry::from_state(State::from_items(items).expect("snapshot of a valid state"))
        };
        self.replica = restore(items.clone());
        self.registry = restore(items);
        count
    }

    /// Applies an entry directly to both replicas, bypassing the leader.
    pub fn inject_entry(&mut self, entry: Entry) {
        let sent_at = entry.renewals.iter().map(|id| (*id, self.now)).collect();
        self.apply(InFlightEntry {
            proposed_at: self.now,
            entry,
            sent_at,
            commands_sent_at: self.now,
        });
    }

    pub fn lease_clock_reading(&self) -> Option<LeaseTime> {
        self.leader.as_ref().map(|leader| leader.clock.reading())
    }

    fn add_downtime(&mut self, duration: Duration) {
        for last_renewal in self.last_renewals.values_mut() {
            last_renewal.downtime += duration;
        }
    }

    fn tick(&mut self) {
        self.now += TIME_STEP;
        if self.leader.is_none() || !self.has_quorum {
            self.add_downtime(TIME_STEP);
        }
        if self.leader.is_none() {
            return;
        }
        if self.has_quorum {
            self.last_ack = self.now;
            while self.in_flight.front().is_some_and(|first| first.proposed_at < self.now) {
                let entry = self.in_flight.pop_front().expect("the queue isn't empty");
                self.apply(entry);
            }
        }
        self.propose();
    }

    fn propose(&mut self) {
        let (now, ack) = (self.now, self.last_ack);
        let Some(leader) = &mut self.leader else {
            return;
        };
        if now >= leader.last_step_at + LeaseClock::STEP_INTERVAL {
            leader.last_step_at = now;
            leader.clock.step(now, ack);
        }
        if now > ack + ELECTION_TIMEOUT {
            return;
        }
        let waited = self
            .renewals
            .values()
            .min()
            .is_some_and(|first| now >= *first + self.batching_window);
        let next_deadline = self.registry.next_deadline();
        let reading = leader.clock.reading();
        let tick_due = leader
            .ticks
            .is_due(now, reading, next_deadline, !self.in_flight.is_empty());
        if self.commands.is_empty() && !waited && !tick_due {
            return;
        }
        // Read the lease clock after collecting the renewals, so the timestamp never predates any of them.
        let sent_at = std::mem::take(&mut self.renewals);
        let commands = std::mem::take(&mut self.commands);
        let stamp = leader.clock.step(now, ack);
        leader.ticks.record_proposal(now, stamp);
        if self.batching_window > Duration::ZERO && !sent_at.is_empty() {
            let first = sent_at.values().min().copied().unwrap_or_default();
            let waited = format_seconds(now - first);
            self.add_event(&format!(
                "a renewal waited {waited} to be batched; stamped {}",
                format_lease_time(stamp)
            ));
        }
        self.in_flight.push_back(InFlightEntry {
            proposed_at: now,
            entry: Entry {
                stamp,
                wall_ms: 0,
                renewals: sent_at.keys().copied().collect(),
                requests: commands.into_iter().map(Into::into).collect(),
            },
            sent_at,
            commands_sent_at: now.saturating_sub(TIME_STEP),
        });
    }

    fn apply(&mut self, in_flight: InFlightEntry) {
        let InFlightEntry {
            entry,
            sent_at,
            commands_sent_at,
            ..
        } = in_flight;
        let applied = self.registry.apply(&entry);
        assert_eq!(
            applied,
            self.replica.apply(&entry),
            "the replicas returned different results"
        );
        self.applied_entry_count += 1;
        for (id, renewal) in entry.renewals.iter().zip(&applied.renewals) {
            match renewal {
                RenewalOutcome::Renewed { ttl, .. } => {
                    self.record_renewal(*id, *ttl, sent_at[id]);
                    if self.logs_lease_events {
                        self.add_event(&format!("lease {id} is renewed"));
                    }
                }
                RenewalOutcome::NotFound => self.add_event(&format!("lease {id} is not found")),
            }
        }
        self.record_removals(&applied);
        for reply in &applied.replies {
            match &reply.result {
                Ok(Outcome::Registered { instance, .. }) => {
                    if let Some((id, ttl)) = instance.lease {
                        self.record_renewal(id, ttl, commands_sent_at);
                    }
                }
                Ok(Outcome::Granted(lease)) => self.record_renewal(lease.lease_id, lease.ttl, commands_sent_at),
                Ok(_) | Err(_) => {}
            }
        }
        self.replies
            .extend(applied.replies.into_iter().map(|reply| reply.result));
    }

    fn record_renewal(&mut self, id: LeaseId, ttl: Ttl, sent_at: Duration) {
        let last_renewal = LastRenewal {
            sent_at,
            ttl,
            downtime: Duration::ZERO,
            leader_changes: 0,
        };
        self.last_renewals.insert(id, last_renewal);
    }

    fn record_removals(&mut self, applied: &ApplyResult) {
        let mut removed = 0;
        for change in applied.changes.iter().filter(|change| change.after.is_none()) {
            removed += usize::from(change.reason == Some(RemoveReason::Expired));
            if self.logs_lease_events {
                let reason = change
                    .reason
                    .map_or_else(String::new, |reason| format!("{reason:?}").to_lowercase());
                let (key, revision) = (change.key().to_string(), change.revision);
                let clock = format_lease_time(self.registry.state().clock());
                self.add_event(&format!(
                    "{key} is removed: {reason}, revision {revision}, lease time {clock}"
                ));
            }
            if change.reason != Some(RemoveReason::Expired) {
                continue;
            }
            let lease = change.before.as_ref().and_then(|before| before.lease_id());
            let last_renewal = self.last_renewals[&lease.expect("only an instance with a lease expires")];
            let expiry = Expiry {
                at: self.now,
                last_renewal,
            };
            assert!(
                expiry.delay() >= last_renewal.ttl.as_duration(),
                "{} expired early, only {} after its last renewal was sent",
                change.key(),
                format_seconds(expiry.delay())
            );
            self.expiries.insert(change.key().clone(), expiry);
        }
        self.max_expired_per_entry = self.max_expired_per_entry.max(removed);
    }
}
