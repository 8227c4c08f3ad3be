//! The faults that can be injected into a cluster and reverted. Scenarios inject them one after another, and random
//! runs let them overlap.

mod apply;
mod proof;
mod shape;

use std::{collections::BTreeSet, fmt, io, time::Duration};

use rand::seq::SliceRandom as _;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

pub(crate) use shape::ChangedLink;

use super::{
    network::Pass,
    test_run::{FROZEN_QUORUM, OpenFault, TestRun},
};
use crate::history::RunNanos;

/// The time within which a node whose disk was frozen for too long exits after the disk has been thawed.
const AFTER_THAWING: Duration = Duration::from_millis(1_500);
/// The time within which a restarted node must return its status. It may have to replay its log first.
const BACK_MAX: Duration = Duration::from_secs(20);
/// The maximum time to wait for a leader and for nodes that the fault can hit.
const TARGET_MAX: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The nodes that a fault hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Targets {
    /// The current leader.
    Leader,
    /// A random node that doesn't lead.
    Follower,
    /// All nodes that don't lead.
    Followers,
    /// The given number of random nodes.
    Any(usize),
    /// The leader and random other nodes, the given number in total.
    WithLeader(usize),
    /// Random nodes, just enough that the others are no quorum.
    Quorum,
    /// All nodes.
    All,
    /// The node with this index.
    Node(usize),
}

/// A fault.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum FaultKind {
    /// Kills nodes with SIGKILL, and restarts them at the end.
    Kill(Targets),
    /// Stops nodes with SIGTERM, and restarts them at the end.
    Stop(Targets),
    /// Pauses nodes with SIGSTOP, and lets them continue at the end.
    Pause(Targets),
    /// Blocks all traffic between these nodes and the others; with `clients`, also between these nodes and clients.
    Isolate { whom: Targets, pass: Pass, clients: bool },
    /// Blocks what a node sends to the others (`outward`), or what they send to it.
    OneWay { whom: Targets, outward: bool, pass: Pass },
    /// Blocks all traffic between two groups of nodes. One node still reaches both.
    Bridge,
    /// Lets each node reach only its two neighbours.
    Ring,
    /// Blocks and restores the links of a node repeatedly.
    Flap(Targets),
    /// Delays all traffic between nodes.
    Delay { delay_ms: u64, jitter_ms: u64 },
    /// Holds back the data of some connections for a while, between nodes or from clients, while other connections
    /// work.
    DelayConnections { peers: bool },
    /// Cuts a node off from the others, except that old messages arrive late, one connection after another.
    Stragglers(Targets),
    /// Limits the bandwidth of a node's links.
    Throttle { whom: Targets, bytes_per_s: u64 },
    /// Resets all connections repeatedly, between nodes or from clients.
    Resets { every_ms: u64, peers: bool },
    /// Drops everything that clients send to nodes (`outward`), or everything that nodes send to clients.
    DeafClients { outward: bool },
    /// Blocks all writes and syncs of a disk.
    Freeze(Targets),
    /// Delays every sync.
    SlowSync { whom: Targets, delay_ms: u64 },
    /// Makes every sync fail. The node must exit.
    SyncError(Targets),
    /// Kills nodes with SIGKILL, and discards all data that they haven't synced.
    PowerCut(Targets),
    /// Fills a disk except for the given free space.
    Full { whom: Targets, leave_mib: u64 },
    /// Fills disks of different sizes at the same speed until all are full.
    FillUp(Targets),
    /// Stops reading the pipe into which a node logs.
    Unread(Targets),
    /// Changes the wall clock by the given number of hours.
    Clock { whom: Targets, hours: i32 },
    /// Prevents a node from opening more files.
    Files(Targets),
}

impl FaultKind {
    /// Returns the name of this kind of fault in histories and in the summary.
    pub(crate) fn kind(self) -> &'static str {
        match self {
            Self::Kill(_) => "kill",
            Self::Stop(_) => "stop",
            Self::Pause(_) => "pause",
            Self::Isolate { .. } | Self::Bridge | Self::Ring => "partition",
            Self::OneWay { .. } => "one_way",
            Self::Flap(_) => "flap",
            Self::Delay { .. } => "delay",
            Self::DelayConnections { peers: true } => "delay_connection",
            Self::DelayConnections { peers: false } => "client_delay_connection",
            Self::Stragglers(_) => "delay_stragglers",
            Self::Throttle { .. } => "throttle",
            Self::Resets { peers: true, .. } => "resets",
            Self::Resets { peers: false, .. } => "client_resets",
            Self::DeafClients { .. } => "client_hole",
            Self::Freeze(Targets::Quorum | Targets::All) => FROZEN_QUORUM,
            Self::Freeze(_) => "disk_frozen",
            Self::SlowSync { .. } => "slow_sync",
            Self::SyncError(_) => "sync_error",
            Self::PowerCut(_) => "power_cut",
            Self::Full { .. } | Self::FillUp(_) => "disk_full",
            Self::Unread(_) => "unread_log",
            Self::Clock { .. } => "clock_jump",
            Self::Files(_) => "no_files",
        }
    }

    /// Returns whether no other such fault may hit the same nodes. For example, a killed node can't be paused.
    pub(crate) fn excludes_others(self) -> bool {
        matches!(
            self,
            Self::Kill(_)
                | Self::Stop(_)
                | Self::Pause(_)
                | Self::Freeze(_)
                | Self::SlowSync { .. }
                | Self::SyncError(_)
                | Self::PowerCut(_)
                | Self::Full { .. }
                | Self::FillUp(_)
                | Self::Unread(_)
                | Self::Clock { .. }
                | Self::Files(_)
        )
    }

    /// Returns whether the fault counts only if it hits the leader.
    pub(crate) fn needs_leader(self) -> bool {
        matches!(self.targets(), Targets::Leader | Targets::WithLeader(_))
    }

    /// Returns the nodes that the fault hits.
    pub(crate) fn targets(self) -> Targets {
        match self {
            Self::Kill(targets)
            | Self::Stop(targets)
            | Self::Pause(targets)
            | Self::Isolate { whom: targets, .. }
            | Self::OneWay { whom: targets, .. }
            | Self::Flap(targets)
            | Self::Stragglers(targets)
            | Self::Throttle { whom: targets, .. }
            | Self::Freeze(targets)
            | Self::SlowSync { whom: targets, .. }
            | Self::SyncError(targets)
            | Self::PowerCut(targets)
            | Self::Full { whom: targets, .. }
            | Self::FillUp(targets)
            | Self::Unread(targets)
            | Self::Clock { whom: targets, .. }
            | Self::Files(targets) => targets,
            Self::Bridge
            | Self::Ring
            | Self::Delay { .. }
            | Self::DelayConnections { .. }
            | Self::Resets { .. }
            | Self::DeafClients { .. } => Targets::All,
        }
    }
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

/// The result of an attempt to inject a fault.
pub(crate) enum InjectionResult {
    /// The fault is active.
    ActiveFault(ActiveFault),
    /// There was no node to hit: there is no leader, or other faults have hit all candidates.
    NoTarget,
    /// This machine can't inject the fault, for the given reason. Nothing was changed.
    Unsupported(String),
}

/// An active fault. [`Self::revert`] reverts it.
pub(crate) struct ActiveFault {
    fault_kind: FaultKind,
    nodes: Vec<usize>,
    /// The number with which the changes to links can be reverted.
    shape: u64,
    fault: OpenFault,
    begun: Instant,
    from: RunNanos,
    /// The task that keeps changing links or filling disks, if the fault needs one.
    _task: Option<AbortOnDropHandle<()>>,
}

impl ActiveFault {
    /// Returns the nodes that the fault hit.
    pub(crate) fn nodes(&self) -> &[usize] {
        &self.nodes
    }

    /// Returns whether two faults can't overlap. A fault that blocks and restores links repeatedly must be the only one
    /// that changes them.
    pub(crate) fn excludes(&self, other: FaultKind) -> bool {
        let alternates = |fault_kind| matches!(fault_kind, FaultKind::Flap(_) | FaultKind::Stragglers(_));
        let changes_links = |fault_kind| {
            matches!(
                fault_kind,
                FaultKind::Flap(_)
                    | FaultKind::Stragglers(_)
                    | FaultKind::Isolate { .. }
                    | FaultKind::OneWay { .. }
                    | FaultKind::Bridge
                    | FaultKind::Ring
                    | FaultKind::Delay { .. }
                    | FaultKind::DelayConnections { peers: true }
                    | FaultKind::Throttle { .. }
                    | FaultKind::Resets { peers: true, .. }
            )
        };
        (alternates(self.fault_kind) && changes_links(other)) || (changes_links(self.fault_kind) && alternates(other))
    }

    /// Returns the fault.
    pub(crate) fn fault_kind(&self) -> FaultKind {
        self.fault_kind
    }

    /// Waits for a leader and for nodes that the fault can hit, and injects it.
    pub(crate) async fn inject_when_possible(test: &mut TestRun, fault_kind: FaultKind) -> io::Result<InjectionResult> {
        let deadline = Instant::now() + TARGET_MAX;
        while test.cluster.leader().await.is_none() && Instant::now() < deadline {
            test.wait(POLL_INTERVAL).await;
        }
        loop {
            let begun = Self::inject(test, fault_kind).await?;
            if !matches!(begun, InjectionResult::NoTarget) || Instant::now() >= deadline {
                return Ok(begun);
            }
            test.wait(POLL_INTERVAL).await;
        }
    }

    /// Injects a fault if that is possible now.
    pub(crate) async fn inject(test: &mut TestRun, fault_kind: FaultKind) -> io::Result<InjectionResult> {
        let leader = test.cluster.leader().await;
        let nodes = choose(test, fault_kind, leader);
        if nodes.is_empty() {
            return Ok(InjectionResult::NoTarget);
        }
        let links = shape::links(test, fault_kind, &nodes);
        let (from, begun) = (test.recorder.now(), Instant::now());
        let shape = test.change_links(links.clone());
        let done = apply::inject(test, fault_kind, &nodes, &links);
        let keeps_at_it = match done {
            Ok(task) => task,
            Err(error) if apply::is_unsupported(&error) => {
                test.restore_links(shape);
                apply::revert(test, fault_kind, &nodes)?;
                return Ok(InjectionResult::Unsupported(error.to_string()));
            }
            Err(error) => return Err(error),
        };
        let hit_leader = match fault_kind {
            // A partition hits the leader if the leader is on the smaller side.
            FaultKind::Isolate { .. } => {
                let minority = nodes.len() < test.cluster.quorum();
                leader.is_some_and(|leader| nodes.contains(&leader) == minority)
            }
            FaultKind::Bridge
            | FaultKind::Ring
            | FaultKind::Delay { .. }
            | FaultKind::DelayConnections { .. }
            | FaultKind::Resets { .. }
            | FaultKind::DeafClients { .. } => false,
            _ => leader.is_some_and(|leader| nodes.contains(&leader)),
        };
        let kind = match fault_kind {
            // Together with disks that are already frozen, these may leave no majority that can write.
            FaultKind::Freeze(_) if !test.cluster.majority_can_write() => FROZEN_QUORUM,
            _ => fault_kind.kind(),
        };
        let holds_since = match fault_kind {
            // Freezing several disks takes a while. Until the last one is frozen, writes may still be acknowledged.
            _ if kind == FROZEN_QUORUM => test.record_injection_time("disk_freezing", &nodes, from),
            // A node may take seconds to stop, and can vote until then.
            FaultKind::Stop(_) => test.record_injection_time("stopping", &nodes, from),
            _ => from,
        };
        // A node must work as usual while nobody reads its log, so the checkers must not treat it as hit.
        let hit: &[usize] = if matches!(fault_kind, FaultKind::Unread(_)) {
            &[]
        } else {
            &nodes
        };
        let fault = test.fault(kind, hit, hit_leader, holds_since, fault_kind.to_string());
        if matches!(fault_kind, FaultKind::Isolate { clients: true, .. }) {
            test.mark_clients_isolated(&fault);
        }
        Ok(InjectionResult::ActiveFault(Self {
            fault_kind,
            nodes,
            shape,
            fault,
            begun,
            from,
            _task: keeps_at_it,
        }))
    }

    /// Reverts the fault, and waits until the nodes that it killed have restarted.
    pub(crate) async fn revert(mut self, test: &mut TestRun) -> io::Result<()> {
        drop(self._task.take());
        self.check_full_disk(test).await;
        self.check_unread_log(test).await;
        let before = test.recorder.now();
        test.restore_links(self.shape);
        let held: &[usize] = if self.fault_kind.excludes_others() {
            &self.nodes
        } else {
            &[]
        };
        for &node in held {
            match self.fault_kind {
                FaultKind::SlowSync { .. } => self.check_slow_sync(test, node),
                FaultKind::SyncError(_) => self.check_failed_sync(test, node),
                _ => {}
            }
        }
        // Revert it on all nodes before doing anything else, because there may be a majority as soon as the first one
        // works.
        apply::revert(test, self.fault_kind, held)?;
        test.note_restored_majority(before);
        let mut started = Vec::new();
        for &node in held {
            if self.start_again(test, node)? {
                started.push(node);
            }
        }
        test.note_restored_majority(before);
        for node in started {
            if !test.wait_status(node, BACK_MAX).await {
                let server = &test.cluster.servers[node];
                let description = format!(
                    "{} did not answer after {}: {}",
                    server.name,
                    self.fault_kind,
                    server.log_tail()
                );
                test.findings.violation("node-comes-back", description);
            }
        }
        test.end_fault(self.fault);
        Ok(())
    }

    /// Restarts the node if it has ended, and returns whether that was so.
    fn start_again(&self, test: &mut TestRun, node: usize) -> io::Result<bool> {
        let server = &mut test.cluster.servers[node];
        if matches!(self.fault_kind, FaultKind::Freeze(_)) {
            // A node that wants to exit can't do so while its writes are blocked.
            server.wait_for_exit(AFTER_THAWING);
        }
        server.may_exit = false;
        if server.is_running() {
            return Ok(false);
        }
        test.cluster.kill(&[node]);
        test.cluster.start(node)?;
        Ok(true)
    }
}

fn choose(test: &mut TestRun, fault_kind: FaultKind, leader: Option<usize>) -> Vec<usize> {
    let busy = if fault_kind.excludes_others() {
        test.busy.clone()
    } else {
        BTreeSet::new()
    };
    let mut all = test.cluster.all();
    let size = all.len();
    all.shuffle(&mut test.chance);
    // Two faults that exclude each other must not hit the same node.
    all.retain(|node| !busy.contains(node));
    let others = |all: &[usize]| -> Vec<usize> { all.iter().copied().filter(|node| Some(*node) != leader).collect() };
    match fault_kind.targets() {
        Targets::All => (0..size).filter(|node| !busy.contains(node)).collect(),
        Targets::Quorum => all.into_iter().take(size - test.cluster.quorum() + 1).collect(),
        Targets::Node(node) => vec![node],
        // These need a known leader.
        Targets::Leader | Targets::Follower | Targets::Followers | Targets::WithLeader(_) if leader.is_none() => {
            Vec::new()
        }
        Targets::Leader => leader.into_iter().filter(|leader| all.contains(leader)).collect(),
        Targets::Follower => others(&all).into_iter().take(1).collect(),
        Targets::Followers => others(&all),
        Targets::Any(count) => all.into_iter().take(count).collect(),
        Targets::WithLeader(count) => match leader.filter(|leader| all.contains(leader)) {
            Some(leader) => [leader].into_iter().chain(others(&all)).take(count).collect(),
            None => Vec::new(),
        },
    }
}
