//! The faults that the simulation can inject, and the code that injects and reverts them.

use std::time::Duration;

use rand::{
    Rng as _,
    seq::{IndexedRandom as _, SliceRandom as _},
};
use roster_raft::raft::DiskSpace;

use super::{cluster::SimCluster, disk::CrashKind, network::DelayId};
use crate::{flow::Flow, links::FlowOverride, stragglers::StragglerFault};

/// An injected fault: the nodes that it hit, how to undo it, and details for the history.
pub(super) type InjectedFault = (Vec<usize>, UndoAction, String);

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
    ResetStreams,
    ClientPartition,
    SlowDisk,
    FrozenDisk,
    FailedDisk,
    FullDisks,
    ClockRate,
    StoppedClock,
    ClockJump,
    WallClockJump,
    DuplicateMessages,
    KillLeader,
    /// Kills nodes, and restarts them with new peer addresses.
    Move,
}

impl FaultKind {
    /// The fault kinds that the nemesis chooses from. Kinds that aren't listed here are injected by the operator.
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
        Self::ResetStreams,
        Self::ClientPartition,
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
            Self::Kill | Self::KillSeveral | Self::KillLeader | Self::Move => crash_fault_name(CrashKind::Process),
            Self::PowerCut | Self::PowerCutSeveral => crash_fault_name(CrashKind::Power),
            Self::Partition | Self::IsolatedLeader => "partition",
            Self::Bridge => "bridge",
            Self::Ring => "ring",
            Self::OneWay => "one_way",
            Self::Hold => "hold",
            Self::Delay => "delay",
            Self::DelayStreams => "delay_connection",
            Self::DelayRequests => "client_delay_connection",
            Self::Stragglers => "delay_stragglers",
            Self::ResetStreams => "broken_streams",
            Self::ClientPartition => "client_cut",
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
    pub(super) fn ends_immediately(self) -> bool {
        matches!(self, Self::ResetStreams | Self::ClockJump | Self::WallClockJump)
    }

    /// Returns true if the fault delays individual streams.
    pub(super) fn delays_streams(self) -> bool {
        matches!(self, Self::DelayStreams | Self::DelayRequests | Self::Stragglers)
    }

    /// Injects the fault. Returns `None` if it isn't possible now, for example because the node to kill is already
    /// down.
    #[allow(clippy::too_many_lines, reason = "one arm for each kind of fault")]
    pub(super) fn inject(self, cluster: &mut SimCluster) -> Option<InjectedFault> {
        Some(match self {
            Self::Kill => crash_random_nodes(cluster, 1, CrashKind::Process)?,
            Self::KillLeader => {
                let hit = vec![cluster.leader()?];
                (hit.clone(), crash(cluster, hit, CrashKind::Process), String::new())
            }
            Self::Move => move_nodes(cluster)?,
            Self::PowerCut => crash_random_nodes(cluster, 1, CrashKind::Power)?,
            Self::KillSeveral | Self::PowerCutSeveral => {
                let count = cluster.rng.random_range(2..=cluster.machines.len());
                let crash_kind = if self == Self::KillSeveral {
                    CrashKind::Process
                } else {
                    CrashKind::Power
                };
                crash_random_nodes(cluster, count, crash_kind)?
            }
            Self::Partition => {
                let count = cluster.rng.random_range(1..cluster.machines.len());
                let side = cluster.random_nodes(count);
                isolate(cluster, side)
            }
            Self::IsolatedLeader => {
                let leader = cluster.leader().unwrap_or(0);
                isolate(cluster, vec![leader])
            }
            Self::Bridge => bridge(cluster),
            Self::Ring => partition_into_ring(cluster),
            Self::OneWay => cut_one_way(cluster),
            Self::Hold => hold_random_link(cluster),
            Self::Delay => delay(cluster),
            Self::DelayStreams => {
                let nodes = cluster.machines.iter().map(|machine| machine.name.clone()).collect();
                delay_streams(cluster, nodes)?
            }
            Self::DelayRequests => {
                let clients = cluster.clients.clone();
                delay_streams(cluster, clients)?
            }
            Self::Stragglers => inject_stragglers(cluster)?,
            Self::ResetStreams => reset_streams(cluster),
            Self::ClientPartition => partition_client(cluster),
            Self::SlowDisk => slow_disk(cluster),
            Self::FrozenDisk => on_random_node(cluster, |cluster, node| (freeze(cluster, node), String::new())),
            Self::FailedDisk => inject_if_node_is_running(cluster, fail_disk)?,
            Self::FullDisks => {
                let count = cluster.rng.random_range(1..=cluster.machines.len());
                let nodes = cluster.random_nodes(count);
                let space = if cluster.rng.random() {
                    DiskSpace::Full
                } else {
                    DiskSpace::Exhausted
                };
                let full = nodes
                    .iter()
                    .map(|node| (*node, cluster.machines[*node].limit_disk(space)));
                let full = full.collect();
                (nodes, UndoAction::FreeDisks(full), format!("{space:?}"))
            }
            Self::ClockRate => {
                let rate = cluster.rng.random_range(0.9..1.1);
                set_clock_rate(cluster, rate)
            }
            Self::StoppedClock => set_clock_rate(cluster, 0.0),
            Self::ClockJump => {
                let by = Duration::from_millis(cluster.rng.random_range(100..600_000));
                on_random_node(cluster, |cluster, node| {
                    cluster.machines[node].clock.jump(by);
                    (UndoAction::Nothing, format!("{by:?} forward"))
                })
            }
            Self::WallClockJump => {
                let by = cluster.rng.random_range(-90_000_000..90_000_000);
                on_random_node(cluster, |cluster, node| {
                    cluster.machines[node].clock.shift_wall_clock(by);
                    (UndoAction::Nothing, format!("{by} ms"))
                })
            }
            Self::DuplicateMessages => {
                let per_million = cluster.rng.random_range(1_000..50_000);
                let id = cluster.duplication.start(per_million);
                let all = (0..cluster.machines.len()).collect();
                (
                    all,
                    UndoAction::EndDuplication(id),
                    format!("{per_million} per million messages"),
                )
            }
        })
    }
}

/// The action that reverts a fault.
pub(super) enum UndoAction {
    Nothing,
    RestartNodes(Vec<usize>),
    RepairLinks(Vec<(String, String)>),
    ReleaseLinks(Vec<(String, String)>),
    EndDelays(Vec<DelayId>),
    ReleaseStreams(Vec<FlowOverride<String>>),
    /// Stops delaying the messages to and from an isolated leader. Holds the fault's start time and state.
    EndStragglers(Duration, StragglerFault<String>),
    EndSlowDisk(usize, u64),
    Thaw(usize, u64),
    CancelDiskFailure(usize),
    FreeDisks(Vec<(usize, u64)>),
    RestoreClockRate(usize, u64),
    EndDuplication(u64),
    UndoRollback(usize),
}

impl UndoAction {
    /// Runs any stages of a multi-stage fault that are due.
    pub(super) fn advance(&mut self, now: Duration) {
        if let Self::EndStragglers(started_at, stragglers) = self {
            stragglers.advance(now.saturating_sub(*started_at));
        }
    }

    /// Ends the fault.
    pub(super) fn apply(self, cluster: &mut SimCluster) {
        match self {
            // Dropping the `StragglerFault` ends it, so there is nothing else to do.
            Self::Nothing | Self::EndStragglers(..) => {}
            Self::ReleaseStreams(overrides) => drop(overrides),
            Self::RestartNodes(nodes) => nodes.into_iter().for_each(|node| cluster.start(node)),
            Self::RepairLinks(links) => links
                .iter()
                .for_each(|(from, to)| cluster.link_faults.repair(&cluster.sim, from, to)),
            Self::ReleaseLinks(pairs) => pairs
                .iter()
                .for_each(|(a, b)| cluster.link_faults.release(&cluster.sim, a, b)),
            Self::EndDelays(delayed) => delayed
                .iter()
                .for_each(|id| cluster.link_faults.end_delay(&cluster.sim, id)),
            Self::EndSlowDisk(node, id) => cluster.machines[node].disk.remove_latency(id),
            Self::Thaw(node, id) => cluster.machines[node].disk.thaw(id),
            Self::CancelDiskFailure(node) => cluster.machines[node].disk.cancel_sync_failure(),
            Self::FreeDisks(full) => full
                .iter()
                .for_each(|(node, id)| cluster.machines[*node].remove_disk_limit(*id)),
            Self::RestoreClockRate(node, id) => cluster.machines[node].clock.restore_rate(cluster.now(), id),
            Self::EndDuplication(id) => cluster.duplication.stop(id),
            Self::UndoRollback(node) => cluster.undo_rollback(node),
        }
    }
}

/// Returns the fault kind to record for a crash.
pub(super) fn crash_fault_name(crash_kind: CrashKind) -> &'static str {
    match crash_kind {
        CrashKind::Process => "kill",
        CrashKind::Power => "power_cut",
    }
}

pub(super) fn crash(cluster: &mut SimCluster, nodes: Vec<usize>, crash_kind: CrashKind) -> UndoAction {
    nodes.iter().for_each(|node| cluster.crash(*node, crash_kind));
    UndoAction::RestartNodes(nodes)
}

pub(super) fn cut(cluster: &mut SimCluster, links: Vec<(String, String)>) -> UndoAction {
    links
        .iter()
        .for_each(|(from, to)| cluster.link_faults.cut(&cluster.sim, from, to));
    UndoAction::RepairLinks(links)
}

pub(super) fn hold(cluster: &mut SimCluster, pairs: Vec<(String, String)>) -> UndoAction {
    pairs
        .iter()
        .for_each(|(a, b)| cluster.link_faults.hold(&cluster.sim, a, b));
    UndoAction::ReleaseLinks(pairs)
}

pub(super) fn freeze(cluster: &SimCluster, node: usize) -> UndoAction {
    UndoAction::Thaw(node, cluster.machines[node].disk.freeze())
}

fn on_random_node(
    cluster: &mut SimCluster,
    inject: impl FnOnce(&mut SimCluster, usize) -> (UndoAction, String),
) -> InjectedFault {
    let node = cluster.leader_or_random_node();
    let (undo, details) = inject(cluster, node);
    (vec![node], undo, details)
}

/// Picks a random node and injects a fault into it. Returns `None` if that node is down.
fn inject_if_node_is_running(
    cluster: &mut SimCluster,
    inject: impl FnOnce(&SimCluster, usize) -> UndoAction,
) -> Option<InjectedFault> {
    let node = cluster.leader_or_random_node();
    cluster.machines[node].running()?;
    let undo = inject(cluster, node);
    Some((vec![node], undo, String::new()))
}

/// Makes a node's next sync fail. If the node doesn't sync before the fault ends, the pending failure is cancelled.
fn fail_disk(cluster: &SimCluster, node: usize) -> UndoAction {
    cluster.machines[node].disk.fail_next_sync();
    UndoAction::CancelDiskFailure(node)
}

fn crash_random_nodes(cluster: &mut SimCluster, count: usize, crash_kind: CrashKind) -> Option<InjectedFault> {
    let mut hit = cluster.random_nodes(count);
    hit.retain(|node| !cluster.down.contains(node));
    (!hit.is_empty()).then(|| (hit.clone(), crash(cluster, hit, crash_kind), String::new()))
}

/// Kills one node, or sometimes all running nodes, and changes their peer addresses.
fn move_nodes(cluster: &mut SimCluster) -> Option<InjectedFault> {
    let count = if cluster.random_ratio(1, 4) {
        cluster.machines.len()
    } else {
        1
    };
    let (hit, undo, _) = crash_random_nodes(cluster, count, CrashKind::Process)?;
    hit.iter().for_each(|node| cluster.machines[*node].change_address());
    cluster.update_seeds();
    Some((hit, undo, "moves to a new address".to_owned()))
}

/// Isolates some nodes from the others.
fn isolate(cluster: &mut SimCluster, side: Vec<usize>) -> InjectedFault {
    let others: Vec<usize> = (0..cluster.machines.len())
        .filter(|node| !side.contains(node))
        .collect();
    let links = links_between(cluster, &side, &others);
    (side, cut(cluster, links), "in both directions".to_owned())
}

/// Partitions the cluster into two groups, leaving one bridge node that can reach both.
fn bridge(cluster: &mut SimCluster) -> InjectedFault {
    let bridge = cluster.leader_or_random_node();
    let rest: Vec<usize> = (0..cluster.machines.len()).filter(|node| *node != bridge).collect();
    let (left, right) = rest.split_at(rest.len() / 2);
    let links = links_between(cluster, left, right);
    let details = format!("connected through {}", cluster.name(bridge));
    (rest, cut(cluster, links), details)
}

/// Lets each node reach only its neighbours. A ring of three is fully connected, so in that case one link is cut.
fn partition_into_ring(cluster: &mut SimCluster) -> InjectedFault {
    let nodes = cluster.machines.len();
    let first = cluster.rng.random_range(0..nodes);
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
    let links = pairs
        .into_iter()
        .map(|(a, b)| (cluster.name(a), cluster.name(b)))
        .collect();
    ((0..nodes).collect(), cut(cluster, links), String::new())
}

fn cut_one_way(cluster: &mut SimCluster) -> InjectedFault {
    let (node, count) = (
        cluster.leader_or_random_node(),
        cluster.rng.random_range(1..=cluster.machines.len()),
    );
    let others: Vec<usize> = cluster
        .random_nodes(count)
        .into_iter()
        .filter(|other| *other != node)
        .collect();
    let outgoing: bool = cluster.rng.random();
    let link = |other: usize| {
        let (from, to) = if outgoing { (node, other) } else { (other, node) };
        (cluster.name(from), cluster.name(to))
    };
    let links = others.into_iter().map(link).collect();
    let details = if outgoing {
        "outgoing messages"
    } else {
        "incoming messages"
    };
    (vec![node], cut(cluster, links), details.to_owned())
}

fn hold_random_link(cluster: &mut SimCluster) -> InjectedFault {
    let nodes = cluster.machines.len();
    let (node, step) = (cluster.leader_or_random_node(), cluster.rng.random_range(1..nodes));
    let other = (node + step) % nodes;
    let pair = (cluster.name(node), cluster.name(other));
    (vec![node, other], hold(cluster, vec![pair]), String::new())
}

fn delay(cluster: &mut SimCluster) -> InjectedFault {
    let node = cluster.leader_or_random_node();
    let latency = Duration::from_millis(cluster.rng.random_range(10..250));
    let others = (0..cluster.machines.len()).filter(|other| *other != node);
    let pairs: Vec<_> = others.map(|other| (cluster.name(node), cluster.name(other))).collect();
    let delay = |(a, b): &(String, String)| cluster.link_faults.delay(&cluster.sim, a, b, latency);
    let delayed = pairs.iter().map(delay).collect();
    (vec![node], UndoAction::EndDelays(delayed), format!("up to {latency:?}"))
}

/// Delays one direction of some streams between a random node and one of `hosts`. Other streams are unaffected.
fn delay_streams(cluster: &mut SimCluster, mut hosts: Vec<String>) -> Option<InjectedFault> {
    let delays = cluster.streams.delays()?;
    let node = cluster.leader_or_random_node();
    let name = cluster.name(node);
    hosts.retain(|host| *host != name);
    let other = hosts.choose(&mut cluster.rng)?.clone();
    let link = if cluster.rng.random() {
        (name, other)
    } else {
        (other, name)
    };
    let mut halves = delays.half_connections(|from, to| (from, to) == (&link.0, &link.1));
    let carries_responses = cluster.rng.random();
    halves.retain(|half| half.carries_responses == carries_responses);
    halves.shuffle(&mut cluster.rng);
    if cluster.rng.random() {
        halves.truncate(cluster.rng.random_range(0..halves.len().max(1)) + 1);
    }
    let overrides = halves
        .iter()
        .map(|half| delays.override_flow(half.clone(), Flow::held_with_paced_release()))
        .collect();
    let direction = if carries_responses { "responses" } else { "requests" };
    let details = format!("{direction} of {} streams from {} to {}", halves.len(), link.0, link.1);
    (!halves.is_empty()).then(|| (vec![node], UndoAction::ReleaseStreams(overrides), details))
}

fn inject_stragglers(cluster: &mut SimCluster) -> Option<InjectedFault> {
    let delays = cluster.streams.delays()?;
    let node = cluster.leader()?;
    let name = cluster.name(node);
    let others: Vec<String> = cluster.machines.iter().map(|machine| machine.name.clone()).collect();
    let others: Vec<String> = others.into_iter().filter(|other| *other != name).collect();
    let stragglers = StragglerFault::begin(&delays, &name, &others, &mut cluster.rng);
    Some((
        vec![node],
        UndoAction::EndStragglers(cluster.now(), stragglers),
        String::new(),
    ))
}

fn reset_streams(cluster: &mut SimCluster) -> InjectedFault {
    let node = cluster.leader_or_random_node();
    let name = cluster.name(node);
    let machines = cluster.machines.iter().map(|machine| machine.name.clone());
    let hosts: Vec<String> = machines.chain(cluster.clients.iter().cloned()).collect();
    for host in hosts {
        if cluster.rng.random() {
            cluster.streams.reset_all(&name, &host);
            cluster.streams.reset_all(&host, &name);
        }
    }
    (vec![node], UndoAction::Nothing, String::new())
}

fn partition_client(cluster: &mut SimCluster) -> InjectedFault {
    let node = cluster.leader_or_random_node();
    let name = cluster.name(node);
    let client = cluster.clients.choose(&mut cluster.rng).cloned().unwrap_or_default();
    let mut links = vec![(name.clone(), client.clone())];
    if cluster.rng.random() {
        links.push((client.clone(), name));
    }
    (vec![node], cut(cluster, links), client)
}

fn slow_disk(cluster: &mut SimCluster) -> InjectedFault {
    let slow = Duration::from_millis(cluster.rng.random_range(20..600));
    on_random_node(cluster, |cluster, node| {
        let id = cluster.machines[node].disk.add_latency(slow);
        (
            UndoAction::EndSlowDisk(node, id),
            format!("{slow:?} extra latency per sync"),
        )
    })
}

fn set_clock_rate(cluster: &mut SimCluster, rate: f64) -> InjectedFault {
    on_random_node(cluster, |cluster, node| {
        let id = cluster.machines[node].clock.override_rate(cluster.now(), rate);
        (UndoAction::RestoreClockRate(node, id), format!("rate {rate:.3}"))
    })
}

/// Returns all links between `left` and `right`, in both directions.
pub(super) fn links_between(cluster: &SimCluster, left: &[usize], right: &[usize]) -> Vec<(String, String)> {
    let pairs = left.iter().flat_map(|a| right.iter().map(move |b| (*a, *b)));
    pairs
        .flat_map(|(a, b)| [(cluster.name(a), cluster.name(b)), (cluster.name(b), cluster.name(a))])
        .collect()
}
