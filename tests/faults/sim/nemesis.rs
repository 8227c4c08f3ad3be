//! Injects overlapping faults into the simulated cluster, on a schedule derived from the seed.
//!
//! Each seed picks its own subset of fault kinds and its own fault rate, so that different seeds explore different
//! situations.

use std::time::Duration;

use rand::{Rng as _, seq::IndexedRandom as _};

use super::{
    disk::Crash,
    fault_kind::{FaultKind, Undo, crash, cut, freeze, hold, kind_of, links_between},
    world::World,
};
use crate::{
    history::{Event, Fault},
    recorder::Recorder,
    stragglers,
};

/// The kind of fault that makes a member unreachable while the cluster forms.
pub(super) const LATE_MEMBER: &str = "late_member";
/// The maximum number of simultaneous faults.
const CONCURRENT_FAULTS_MAX: usize = 3;

struct Active {
    fault: Fault,
    until: Duration,
    undo: Undo,
}

/// An injected fault: the names of the nodes that it hit, how to undo it, and details for the history.
type Injection = (Vec<String>, Undo, String);

/// Schedules the faults of a simulation.
pub(super) struct Nemesis {
    fault_kinds: Vec<FaultKind>,
    pause_ms: u64,
    duration_max_ms: u64,
    active: Vec<Active>,
    next: Duration,
    recorder: Recorder,
}

impl Nemesis {
    /// Chooses the kinds of faults and their frequency at random.
    pub(super) fn new(world: &mut World, recorder: Recorder) -> Self {
        let count = world.rng.random_range(4..=FaultKind::ALL.len());
        let mut kinds: Vec<FaultKind> = FaultKind::ALL.choose_multiple(&mut world.rng, count).copied().collect();
        kinds.sort_unstable();
        // Per-stream delays slow down the simulation, so enable them for only half of the seeds.
        if world.random_ratio(1, 2) {
            world.streams.make_delayable();
        } else {
            kinds.retain(|kind| !kind.delays_streams());
        }
        Self {
            fault_kinds: kinds,
            pause_ms: *[150, 400, 900, 2_000].choose(&mut world.rng).expect("never empty"),
            duration_max_ms: *[300, 1_000, 2_500, 5_000].choose(&mut world.rng).expect("never empty"),
            active: Vec::new(),
            next: Duration::from_millis(1_200),
            recorder,
        }
    }

    /// Injects a straggler or stream delay fault between nodes, and returns its duration. Meant to run with no other
    /// faults active.
    pub(super) fn delay_messages(&mut self, world: &mut World) -> Duration {
        let kind = if world.random_ratio(1, 2) {
            FaultKind::Stragglers
        } else {
            FaultKind::DelayStreams
        };
        self.begin(world, kind, stragglers::DURATION);
        stragglers::DURATION
    }

    /// Advances multi-stage faults and reverts expired ones. Call this before each simulation step.
    pub(super) fn update(&mut self, world: &mut World) {
        let now = world.now();
        self.active.iter_mut().for_each(|active| active.undo.advance(now));
        let (expired, ongoing) = std::mem::take(&mut self.active)
            .into_iter()
            .partition(|active| active.until <= now);
        self.active = ongoing;
        let expired: Vec<Active> = expired;
        for active in expired {
            self.end(world, active);
        }
        // The world restarts nodes whose disk has failed, which may restore a majority.
        self.note_restored_majority(world);
    }

    /// Calls [`Nemesis::update`], then injects a new fault if one is due.
    pub(super) fn update_and_inject(&mut self, world: &mut World) {
        self.update(world);
        let now = world.now();
        if now >= self.next {
            if self.active.len() < CONCURRENT_FAULTS_MAX
                && let Some(kind) = self.fault_kinds.choose(&mut world.rng).copied()
            {
                let duration = Duration::from_millis(world.rng.random_range(50..=self.duration_max_ms));
                self.begin(world, kind, duration);
            }
            // Sometimes the next fault follows immediately.
            let pause = if world.rng.random_ratio(1, 4) {
                0
            } else {
                world.rng.random_range(0..=2 * self.pause_ms)
            };
            self.next = now + Duration::from_millis(pause);
        }
    }

    /// Ends all faults.
    pub(super) fn heal(&mut self, world: &mut World) {
        for active in std::mem::take(&mut self.active) {
            self.end(world, active);
        }
        for node in 0..world.machines.len() {
            world.start(node);
        }
    }

    /// Isolates a member before the cluster has formed. The first member is never chosen, because it bootstraps the
    /// cluster.
    pub(super) fn isolate_member(&mut self, world: &mut World) -> usize {
        let node = world.rng.random_range(1..world.machines.len());
        let others: Vec<usize> = (0..world.machines.len()).filter(|other| *other != node).collect();
        let undo = cut(world, links_between(world, &[node], &others));
        let names = vec![world.name(node)];
        let injection = (names, undo, "while the cluster forms".to_owned());
        self.note(world, None, LATE_MEMBER, injection, Duration::MAX);
        node
    }

    /// Kills enough members that a quorum needs the late member's vote, then reconnects the late member. Returns the
    /// killed members.
    pub(super) fn require_late_member(&mut self, world: &mut World, member: usize) -> Vec<usize> {
        let leader = world.leader();
        let mut killed: Vec<usize> = (0..world.machines.len()).filter(|node| *node != member).collect();
        // Kill the leader first, so that a new one must be elected.
        killed.sort_by_key(|node| Some(*node) != leader);
        killed.truncate(world.machines.len() - world.majority());
        let undo = crash(world, killed.clone(), Crash::Process);
        let names = killed.iter().map(|node| world.name(*node)).collect();
        self.note(
            world,
            leader,
            "kill",
            (names, undo, "until it is healed".to_owned()),
            Duration::MAX,
        );
        let late = self.active.iter().position(|active| active.fault.kind == LATE_MEMBER);
        if let Some(late) = late.map(|position| self.active.remove(position)) {
            self.end(world, late);
        }
        killed
    }

    /// Injects faults into a minority of nodes until the next [`Nemesis::heal`]. Returns the affected nodes.
    pub(super) fn fault_minority(&mut self, world: &mut World) -> Vec<usize> {
        let count = world.machines.len() - world.majority();
        let faulty = world.random_nodes(count);
        for &node in &faulty {
            let leader = world.leader();
            let name = world.name(node);
            let others: Vec<String> = (0..world.machines.len())
                .filter(|o| *o != node)
                .map(|o| world.name(o))
                .collect();
            let inbound: Vec<_> = others.iter().map(|other| (other.clone(), name.clone())).collect();
            let outbound: Vec<_> = others.iter().map(|other| (name.clone(), other.clone())).collect();
            let (kind, undo) = match world.rng.random_range(0..7) {
                0 => ("kill", crash(world, vec![node], Crash::Process)),
                1 => ("power_cut", crash(world, vec![node], Crash::Power)),
                2 => ("one_way", cut(world, inbound)),
                3 => ("one_way", cut(world, outbound)),
                4 => ("partition", cut(world, inbound.into_iter().chain(outbound).collect())),
                5 => ("disk_frozen", freeze(world, node)),
                _ => ("hold", hold(world, outbound)),
            };
            self.note(
                world,
                leader,
                kind,
                (vec![name], undo, "until it is healed".to_owned()),
                Duration::MAX,
            );
        }
        faulty
    }

    /// Breaks quorum until the next [`Nemesis::heal`]. Doesn't use frozen disks, because a node with a frozen disk can
    /// still serve reads.
    pub(super) fn remove_majority(&mut self, world: &mut World) {
        let leader = world.leader();
        let (kind, hit, undo) = if world.random_ratio(1, 2) {
            let hit = world.random_nodes(world.majority());
            let crash_kind = if world.random_ratio(1, 2) {
                Crash::Process
            } else {
                Crash::Power
            };
            (kind_of(crash_kind), hit.clone(), crash(world, hit, crash_kind))
        } else {
            let all: Vec<usize> = (0..world.machines.len()).collect();
            let each = all
                .iter()
                .flat_map(|node| links_between(world, &[*node], &all[node + 1..]));
            let links = each.collect();
            ("partition", all, cut(world, links))
        };
        let names = hit.iter().map(|node| world.name(*node)).collect();
        self.note(
            world,
            leader,
            kind,
            (names, undo, "leaves no majority".to_owned()),
            Duration::MAX,
        );
    }

    /// Isolates a minority from the other nodes but not from clients, until the next [`Nemesis::heal`].
    pub(super) fn isolate_minority(&mut self, world: &mut World) {
        let leader = world.leader();
        let count = world.rng.random_range(1..=world.machines.len() - world.majority());
        let side = world.random_nodes(count);
        let others: Vec<usize> = (0..world.machines.len()).filter(|node| !side.contains(node)).collect();
        let links = links_between(world, &side, &others);
        let undo = cut(world, links);
        let names = side.iter().map(|node| world.name(*node)).collect();
        self.note(
            world,
            leader,
            "partition",
            (names, undo, "isolates a minority".to_owned()),
            Duration::MAX,
        );
    }

    /// Records the faults that are still active when the run ends.
    pub(super) fn record_active(&mut self) {
        for active in std::mem::take(&mut self.active) {
            self.recorder.record(Event::Fault(active.fault));
        }
    }

    fn begin(&mut self, world: &mut World, kind: FaultKind, duration: Duration) {
        let leader = world.leader();
        if kind == FaultKind::Stragglers && self.active.iter().any(|active| active.fault.kind == kind.name()) {
            return;
        }
        let Some((hit, undo, details)) = kind.inject(world) else {
            return;
        };
        let names = hit.iter().map(|node| world.name(*node)).collect();
        let duration = match kind {
            _ if kind.is_instant() => Duration::ZERO,
            FaultKind::Stragglers => stragglers::DURATION,
            _ => duration,
        };
        let until = world.now() + duration;
        self.note(world, leader, kind.name(), (names, undo, details), until);
    }

    /// Starts tracking an injected fault. `leader` is the leader just before the injection.
    fn note(&mut self, world: &World, leader: Option<usize>, kind: &str, injection: Injection, until: Duration) {
        let (nodes, undo, details) = injection;
        let core = world.largest_connected_group();
        let no_core = core.len() < world.majority();
        let hit_leader =
            leader.is_some_and(|leader| nodes.contains(&world.name(leader)) || no_core || !core.contains(&leader));
        world.trace.note(format_args!("fault {kind} {nodes:?} {details}"));
        let fault = Fault {
            kind: kind.to_owned(),
            nodes,
            hit_leader,
            majority_left: world.majority_left(),
            from: nanos(world.now()),
            until: None,
            client_impact: Default::default(),
            details,
        };
        self.active.push(Active { fault, until, undo });
    }

    fn end(&mut self, world: &mut World, active: Active) {
        let Active { mut fault, undo, .. } = active;
        undo.apply(world);
        world.trace.note(format_args!("ends {} {:?}", fault.kind, fault.nodes));
        fault.until = Some(nanos(world.now()));
        self.recorder.record(Event::Fault(fault));
        self.note_restored_majority(world);
    }

    /// If a majority is available again, splits each active fault that had no majority: the outage ends now, and the
    /// fault continues with `majority_left` set.
    pub(super) fn note_restored_majority(&mut self, world: &World) {
        if !world.majority_left() {
            return;
        }
        let now = nanos(world.now());
        for active in self.active.iter_mut().filter(|active| !active.fault.majority_left) {
            let remainder = Fault {
                majority_left: true,
                from: now,
                ..active.fault.clone()
            };
            let lost = std::mem::replace(&mut active.fault, remainder);
            self.recorder.record(Event::Fault(Fault {
                until: Some(now),
                ..lost
            }));
        }
    }
}

fn nanos(at: Duration) -> u64 {
    u64::try_from(at.as_nanos()).unwrap_or(u64::MAX)
}
