//! The kinds of faults in the simulation: how each is injected and undone.

use std::time::Duration;

use rand::{
    Rng as _,
    seq::{IndexedRandom as _, SliceRandom as _},
};
use roster::raft::DiskSpace;

use super::{disk::Crash, network::DelayId, world::World};
use crate::{flow::Flow, links::FlowOverride, stragglers::Stragglers};

/// An injected fault: the nodes that it hit, how to undo it, and details for the history.
pub(super) type InjectedFault = (Vec<usize>, Undo, String);

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FaultKind {
    Kill,
    KillSeveral,
    PowerCut,
    PowerCutSeveral,
    Partition,
    IsolatedLeader,
    Bridge,
    Ring,
    OneWay,
    Hold,
    Delay,
    DelayStreams,
    DelayRequests,
    Stragglers,
    BrokenStreams,
    ClientCut,
    SlowDisk,
    FrozenDisk,
    FailedDisk,
    FullDisks,
    ClockRate,
    StoppedClock,
    ClockJump,
    WallClockJump,
    DuplicateMessages,
}

impl FaultKind {
    pub(super) const ALL: [Self; 25] = [
        Self::Kill,
        Self::KillSeveral,
        Self::PowerCut,
        Self::PowerCutSeveral,
        Self::Partition,
        Self::IsolatedLeader,
        Self::Bridge,
        Self::Ring,
        Self::OneWay,
        Self::Hold,
        Self::Delay,
        Self::DelayStreams,
        Self::DelayRequests,
        Self::Stragglers,
        Self::BrokenStreams,
        Self::ClientCut,
        Self::SlowDisk,
        Self::FrozenDisk,
        Self::FailedDisk,
        Self::FullDisks,
        Self::ClockRate,
        Self::StoppedClock,
        Self::ClockJump,
        Self::WallClockJump,
        Self::DuplicateMessages,
    ];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Kill | Self::KillSeveral => kind_of(Crash::Process),
            Self::PowerCut | Self::PowerCutSeveral => kind_of(Crash::Power),
            Self::Partition | Self::IsolatedLeader => "partition",
            Self::Bridge => "bridge",
            Self::Ring => "ring",
            Self::OneWay => "one_way",
            Self::Hold => "hold",
            Self::Delay => "delay",
            Self::DelayStreams => "delay_connection",
            Self::DelayRequests => "client_delay_connection",
            Self::Stragglers => "delay_stragglers",
            Self::BrokenStreams => "broken_streams",
            Self::ClientCut => "client_cut",
            Self::SlowDisk => "disk_slow",
            Self::FrozenDisk => "disk_frozen",
            Self::FailedDisk => "disk_failed",
            Self::FullDisks => "disk_full",
            Self::ClockRate => "clock_rate",
            Self::StoppedClock => "clock_still",
            Self::ClockJump => "clock_leap",
            Self::WallClockJump => "wall_leap",
            Self::DuplicateMessages => "messages_twice",
        }
    }

    /// Returns true if the fault ends immediately.
    pub(super) fn is_instant(self) -> bool {
        matches!(self, Self::BrokenStreams | Self::ClockJump | Self::WallClockJump)
    }

    /// Returns true if the fault delays individual streams.
    pub(super) fn delays_streams(self) -> bool {
        matches!(self, Self::DelayStreams | Self::DelayRequests | Self::Stragglers)
    }

    /// Injects the fault. Returns `None` if it isn't possible now, for example because the node to kill is already
    /// down.
    #[allow(clippy::too_many_lines, reason = "one arm for each kind of fault")]
    pub(super) fn inject(self, world: &mut World) -> Option<InjectedFault> {
        Some(match self {
            Self::Kill => crash_some(world, 1, Crash::Process)?,
            Self::PowerCut => crash_some(world, 1, Crash::Power)?,
            Self::KillSeveral | Self::PowerCutSeveral => {
                let count = world.rng.random_range(2..=world.machines.len());
                let crash_kind = if self == Self::KillSeveral {
                    Crash::Process
                } else {
                    Crash::Power
                };
                crash_some(world, count, crash_kind)?
            }
            Self::Partition => {
                let count = world.rng.random_range(1..world.machines.len());
                let side = world.random_nodes(count);
                isolate(world, side)
            }
            Self::IsolatedLeader => {
                let leader = world.leader().unwrap_or(0);
                isolate(world, vec![leader])
            }
            Self::Bridge => bridge(world),
            Self::Ring => ring(world),
            Self::OneWay => one_way(world),
            Self::Hold => hold_some(world),
            Self::Delay => delay(world),
            Self::DelayStreams => {
                let nodes = world.machines.iter().map(|machine| machine.name.clone()).collect();
                delay_streams(world, nodes)?
            }
            Self::DelayRequests => {
                let clients = world.clients.clone();
                delay_streams(world, clients)?
            }
            Self::Stragglers => stragglers(world)?,
            Self::BrokenStreams => break_streams(world),
            Self::ClientCut => cut_client(world),
            Self::SlowDisk => slow_disk(world),
            Self::FrozenDisk => on_random_node(world, |world, node| (freeze(world, node), String::new())),
            Self::FailedDisk => on_running_node(world, fail_disk)?,
            Self::FullDisks => {
                let count = world.rng.random_range(1..=world.machines.len());
                let nodes = world.random_nodes(count);
                let space = if world.rng.random() {
                    DiskSpace::Full
                } else {
                    DiskSpace::Exhausted
                };
                let full = nodes
                    .iter()
                    .map(|node| (*node, world.machines[*node].limit_disk(space)));
                let full = full.collect();
                (nodes, Undo::FreeDisks(full), format!("{space:?}"))
            }
            Self::ClockRate => {
                let rate = world.rng.random_range(0.9..1.1);
                set_rate(world, rate)
            }
            Self::StoppedClock => set_rate(world, 0.0),
            Self::ClockJump => {
                let by = Duration::from_millis(world.rng.random_range(100..600_000));
                on_random_node(world, |world, node| {
                    world.machines[node].clock.jump(by);
                    (Undo::Nothing, format!("{by:?} forward"))
                })
            }
            Self::WallClockJump => {
                let by = world.rng.random_range(-90_000_000..90_000_000);
                on_random_node(world, |world, node| {
                    world.machines[node].clock.jump_wall(by);
                    (Undo::Nothing, format!("{by} ms"))
                })
            }
            Self::DuplicateMessages => {
                let per_million = world.rng.random_range(1_000..50_000);
                let id = world.duplication.begin_duplicating(per_million);
                let all = (0..world.machines.len()).collect();
                (
                    all,
                    Undo::EndDuplication(id),
                    format!("{per_million} per million messages"),
                )
            }
        })
    }
}

/// The action that reverts a fault.
pub(super) enum Undo {
    Nothing,
    Start(Vec<usize>),
    UncutLinks(Vec<(String, String)>),
    Release(Vec<(String, String)>),
    EndDelays(Vec<DelayId>),
    ReleaseStreams(Vec<FlowOverride<String>>),
    /// The fault's start time and state.
    Stragglers(Duration, Stragglers<String>),
    EndSlowDisk(usize, u64),
    Thaw(usize, u64),
    CancelDiskFailure(usize),
    FreeDisks(Vec<(usize, u64)>),
    Clock(usize, u64),
    EndDuplication(u64),
}

impl Undo {
    /// Runs any stages of a multi-stage fault that are due.
    pub(super) fn advance(&mut self, now: Duration) {
        if let Self::Stragglers(started_at, stragglers) = self {
            stragglers.advance(now.saturating_sub(*started_at));
        }
    }

    /// Ends the fault.
    pub(super) fn apply(self, world: &mut World) {
        match self {
            // Dropping `Stragglers` ends that fault.
            Self::Nothing | Self::Stragglers(..) => {}
            Self::ReleaseStreams(overrides) => drop(overrides),
            Self::Start(nodes) => nodes.into_iter().for_each(|node| world.start(node)),
            Self::UncutLinks(links) => links
                .iter()
                .for_each(|(from, to)| world.link_faults.uncut(&world.sim, from, to)),
            Self::Release(pairs) => pairs
                .iter()
                .for_each(|(a, b)| world.link_faults.release(&world.sim, a, b)),
            Self::EndDelays(delayed) => delayed
                .iter()
                .for_each(|id| world.link_faults.end_delay(&world.sim, id)),
            Self::EndSlowDisk(node, id) => world.machines[node].disk.end_slow_down(id),
            Self::Thaw(node, id) => world.machines[node].disk.thaw(id),
            Self::CancelDiskFailure(node) => world.machines[node].disk.cancel_failure(),
            Self::FreeDisks(full) => full.iter().for_each(|(node, id)| world.machines[*node].free_disk(*id)),
            Self::Clock(node, id) => world.machines[node].clock.end_rate(world.now(), id),
            Self::EndDuplication(id) => world.duplication.end_duplicating(id),
        }
    }
}

/// Returns the fault kind to record for a crash.
pub(super) fn kind_of(crash_kind: Crash) -> &'static str {
    match crash_kind {
        Crash::Process => "kill",
        Crash::Power => "power_cut",
    }
}

pub(super) fn crash(world: &mut World, nodes: Vec<usize>, crash_kind: Crash) -> Undo {
    nodes.iter().for_each(|node| world.crash(*node, crash_kind));
    Undo::Start(nodes)
}

pub(super) fn cut(world: &mut World, links: Vec<(String, String)>) -> Undo {
    links
        .iter()
        .for_each(|(from, to)| world.link_faults.cut(&world.sim, from, to));
    Undo::UncutLinks(links)
}

pub(super) fn hold(world: &mut World, pairs: Vec<(String, String)>) -> Undo {
    pairs.iter().for_each(|(a, b)| world.link_faults.hold(&world.sim, a, b));
    Undo::Release(pairs)
}

pub(super) fn freeze(world: &World, node: usize) -> Undo {
    Undo::Thaw(node, world.machines[node].disk.freeze())
}

fn on_random_node(world: &mut World, inject: impl FnOnce(&mut World, usize) -> (Undo, String)) -> InjectedFault {
    let node = world.random_node();
    let (undo, details) = inject(world, node);
    (vec![node], undo, details)
}

/// Injects a fault into a running node. Returns `None` if the chosen node is down.
fn on_running_node(world: &mut World, inject: impl FnOnce(&World, usize) -> Undo) -> Option<InjectedFault> {
    let node = world.random_node();
    world.machines[node].running()?;
    let undo = inject(world, node);
    Some((vec![node], undo, String::new()))
}

/// Makes a node's next sync fail. Reverting cancels the failure, in case an idle node didn't sync during the fault.
fn fail_disk(world: &World, node: usize) -> Undo {
    world.machines[node].disk.fail_next_sync();
    Undo::CancelDiskFailure(node)
}

fn crash_some(world: &mut World, count: usize, crash_kind: Crash) -> Option<InjectedFault> {
    let mut hit = world.random_nodes(count);
    hit.retain(|node| !world.down.contains(node));
    (!hit.is_empty()).then(|| (hit.clone(), crash(world, hit, crash_kind), String::new()))
}

/// Isolates some nodes from the others.
fn isolate(world: &mut World, side: Vec<usize>) -> InjectedFault {
    let others: Vec<usize> = (0..world.machines.len()).filter(|node| !side.contains(node)).collect();
    let links = links_between(world, &side, &others);
    (side, cut(world, links), "in both directions".to_owned())
}

/// Splits all nodes except one into two groups that can't reach each other.
fn bridge(world: &mut World) -> InjectedFault {
    let bridge = world.random_node();
    let rest: Vec<usize> = (0..world.machines.len()).filter(|node| *node != bridge).collect();
    let (left, right) = rest.split_at(rest.len() / 2);
    let links = links_between(world, left, right);
    let details = format!("connected through {}", world.name(bridge));
    (rest, cut(world, links), details)
}

/// Lets each node reach only its neighbours. A ring of three is fully connected, so in that case one link is cut.
fn ring(world: &mut World) -> InjectedFault {
    let nodes = world.machines.len();
    let first = world.rng.random_range(0..nodes);
    let adjacent = |a: usize, b: usize| (a + 1) % nodes == b || (b + 1) % nodes == a;
    let is_cut = |a: usize, b: usize| {
        a != b
            && if nodes == 3 {
                a != first && b != first
            } else {
                !adjacent(a, b)
            }
    };
    let pairs = (0..nodes).flat_map(|a| (0..nodes).map(move |b| (a, b)));
    let pairs: Vec<(usize, usize)> = pairs.filter(|(a, b)| is_cut(*a, *b)).collect();
    let links = pairs.into_iter().map(|(a, b)| (world.name(a), world.name(b))).collect();
    ((0..nodes).collect(), cut(world, links), String::new())
}

fn one_way(world: &mut World) -> InjectedFault {
    let (node, count) = (world.random_node(), world.rng.random_range(1..=world.machines.len()));
    let others: Vec<usize> = world
        .random_nodes(count)
        .into_iter()
        .filter(|other| *other != node)
        .collect();
    let outgoing: bool = world.rng.random();
    let link = |other: usize| {
        let (from, to) = if outgoing { (node, other) } else { (other, node) };
        (world.name(from), world.name(to))
    };
    let links = others.into_iter().map(link).collect();
    let details = if outgoing {
        "outgoing messages"
    } else {
        "incoming messages"
    };
    (vec![node], cut(world, links), details.to_owned())
}

fn hold_some(world: &mut World) -> InjectedFault {
    let nodes = world.machines.len();
    let (node, step) = (world.random_node(), world.rng.random_range(1..nodes));
    let other = (node + step) % nodes;
    let pair = (world.name(node), world.name(other));
    (vec![node, other], hold(world, vec![pair]), String::new())
}

fn delay(world: &mut World) -> InjectedFault {
    let node = world.random_node();
    let latency = Duration::from_millis(world.rng.random_range(10..250));
    let others = (0..world.machines.len()).filter(|other| *other != node);
    let pairs: Vec<_> = others.map(|other| (world.name(node), world.name(other))).collect();
    let delay = |(a, b): &(String, String)| world.link_faults.delay(&world.sim, a, b, latency);
    let delayed = pairs.iter().map(delay).collect();
    (vec![node], Undo::EndDelays(delayed), format!("up to {latency:?}"))
}

/// Delays one direction of some streams between a random node and one of `hosts`. Other streams are unaffected.
fn delay_streams(world: &mut World, mut hosts: Vec<String>) -> Option<InjectedFault> {
    let delays = world.streams.delays()?;
    let node = world.random_node();
    let name = world.name(node);
    hosts.retain(|host| *host != name);
    let other = hosts.choose(&mut world.rng)?.clone();
    let link = if world.rng.random() {
        (name, other)
    } else {
        (other, name)
    };
    let mut halves = delays.half_connections(|from, to| (from, to) == (&link.0, &link.1));
    let carries_responses = world.rng.random();
    halves.retain(|half| half.carries_responses == carries_responses);
    halves.shuffle(&mut world.rng);
    if world.rng.random() {
        halves.truncate(world.rng.random_range(0..halves.len().max(1)) + 1);
    }
    let overrides = halves
        .iter()
        .map(|half| delays.override_flow(half.clone(), Flow::held_in_pieces()))
        .collect();
    let direction = if carries_responses { "responses" } else { "requests" };
    let details = format!("{direction} of {} streams from {} to {}", halves.len(), link.0, link.1);
    (!halves.is_empty()).then(|| (vec![node], Undo::ReleaseStreams(overrides), details))
}

fn stragglers(world: &mut World) -> Option<InjectedFault> {
    let delays = world.streams.delays()?;
    let node = world.leader()?;
    let name = world.name(node);
    let others: Vec<String> = world.machines.iter().map(|machine| machine.name.clone()).collect();
    let others: Vec<String> = others.into_iter().filter(|other| *other != name).collect();
    let stragglers = Stragglers::begin(&delays, &name, &others, &mut world.rng);
    Some((vec![node], Undo::Stragglers(world.now(), stragglers), String::new()))
}

fn break_streams(world: &mut World) -> InjectedFault {
    let node = world.random_node();
    let name = world.name(node);
    let machines = world.machines.iter().map(|machine| machine.name.clone());
    let hosts: Vec<String> = machines.chain(world.clients.iter().cloned()).collect();
    for host in hosts {
        if world.rng.random() {
            world.streams.break_all(&name, &host);
            world.streams.break_all(&host, &name);
        }
    }
    (vec![node], Undo::Nothing, String::new())
}

fn cut_client(world: &mut World) -> InjectedFault {
    let node = world.random_node();
    let name = world.name(node);
    let client = world.clients.choose(&mut world.rng).cloned().unwrap_or_default();
    let mut links = vec![(name.clone(), client.clone())];
    if world.rng.random() {
        links.push((client.clone(), name));
    }
    (vec![node], cut(world, links), client)
}

fn slow_disk(world: &mut World) -> InjectedFault {
    let slow = Duration::from_millis(world.rng.random_range(20..600));
    on_random_node(world, |world, node| {
        let id = world.machines[node].disk.slow_down(slow);
        (Undo::EndSlowDisk(node, id), format!("{slow:?} more per sync"))
    })
}

fn set_rate(world: &mut World, rate: f64) -> InjectedFault {
    on_random_node(world, |world, node| {
        let id = world.machines[node].clock.set_rate(world.now(), rate);
        (Undo::Clock(node, id), format!("rate {rate:.3}"))
    })
}

/// Returns all links between `left` and `right`, in both directions.
pub(super) fn links_between(world: &World, left: &[usize], right: &[usize]) -> Vec<(String, String)> {
    let pairs = left.iter().flat_map(|a| right.iter().map(move |b| (*a, *b)));
    pairs
        .flat_map(|(a, b)| [(world.name(a), world.name(b)), (world.name(b), world.name(a))])
        .collect()
}
