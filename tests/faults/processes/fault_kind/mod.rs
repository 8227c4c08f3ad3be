//! The faults that can be injected into a cluster and reverted. Scenarios inject them one after another, and random
//! runs let them overlap.

mod apply;
mod link_changes;
mod verify;

use std::{collections::BTreeSet, fmt, io, time::Duration};

use rand::seq::SliceRandom as _;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

pub(crate) use link_changes::{LinkChange, peer_links};

use super::{
    names::{self, NameFault},
    network::Mode,
    test_run::{FROZEN_QUORUM_KIND, FaultHandle, TestRun},
};
use crate::history::RunNanos;

/// The time to wait for a node to exit after its disk is thawed. A node exits if its disk was frozen for too long.
const THAW_EXIT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The timeout for a restarted node to report its status. It may have to replay its log first.
const RESTART_TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout for finding a leader and suitable target nodes.
const TARGET_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The nodes that a fault hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Targets {
    /// The current leader.
    Leader,
    /// A random follower.
    Follower,
    /// All followers.
    Followers,
    /// The given number of random nodes.
    Any(usize),
    /// The given number of nodes: the leader plus random followers.
    WithLeader(usize),
    /// Just enough random nodes to break quorum.
    Quorum,
    /// All nodes.
    All,
    /// The node with this index.
    Node(usize),
}

/// A fault that can be injected into a cluster of real processes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum FaultKind {
    /// Kills nodes with SIGKILL. Reverting restarts them.
    Kill(Targets),
    /// Stops nodes with SIGTERM. Reverting restarts them.
    Stop(Targets),
    /// Pauses nodes with SIGSTOP. Reverting resumes them.
    Pause(Targets),
    /// Partitions the targets from the other nodes, and also from clients if `clients` is true.
    Isolate {
        targets: Targets,
        mode: Mode,
        clients: bool,
    },
    /// Blocks a node's peer traffic in one direction: outgoing or incoming.
    OneWay {
        targets: Targets,
        outgoing: bool,
        mode: Mode,
    },
    /// Splits the cluster into two groups that can't reach each other, plus one node that can reach both.
    Bridge,
    /// Lets each node reach only its two neighbours.
    Ring,
    /// Blocks and restores the links of a node repeatedly.
    Flap(Targets),
    /// Delays all traffic between nodes.
    Delay { delay_ms: u64, jitter_ms: u64 },
    /// Stalls a random subset of connections: peer connections if `peers` is true, or else client connections.
    DelayConnections { peers: bool },
    /// Isolates a node, then delivers its old messages late, one connection at a time.
    Stragglers(Targets),
    /// Limits the bandwidth of a node's links.
    Throttle { targets: Targets, bytes_per_s: u64 },
    /// Repeatedly resets all peer connections if `peers` is true, or else all client connections.
    ResetConnections { interval_ms: u64, peers: bool },
    /// Drops all client requests if `outgoing` is true, or else all responses.
    ClientBlackhole { outgoing: bool },
    /// Blocks all writes and fsyncs on a node's disk.
    FreezeDisk(Targets),
    /// Delays every sync.
    SlowSync { targets: Targets, delay_ms: u64 },
    /// Makes every sync fail. The node must exit.
    SyncError(Targets),
    /// Kills nodes with SIGKILL, and discards all data that they haven't synced.
    PowerCut(Targets),
    /// Fills a disk, leaving `leave_mib` MiB free.
    DiskFull { targets: Targets, leave_mib: u64 },
    /// Gradually fills disks until all are full. The disks differ in size, but are filled at the same rate.
    GradualDiskFill(Targets),
    /// Stops draining a node's log output pipe.
    BlockOutput(Targets),
    /// Changes the wall clock by the given number of hours.
    ClockJump { targets: Targets, hours: i32 },
    /// Prevents a node from opening more files.
    FileLimit(Targets),
    /// Restarts nodes on the [images](super::rollback::Image) of their data. Reverting restarts them on their own data.
    RollBack(Targets),
    /// Changes how all processes resolve the servers' names, and resets the peer connections once.
    Names(NameFault),
}

impl FaultKind {
    /// Returns the name of this kind of fault in histories and in the summary.
    pub(crate) fn name(self) -> &'static str {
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
            Self::ResetConnections { peers: true, .. } => "resets",
            Self::ResetConnections { peers: false, .. } => "client_resets",
            Self::ClientBlackhole { .. } => "client_hole",
            Self::FreezeDisk(Targets::Quorum | Targets::All) => FROZEN_QUORUM_KIND,
            Self::FreezeDisk(_) => "disk_frozen",
            Self::SlowSync { .. } => "slow_sync",
            Self::SyncError(_) => "sync_error",
            Self::PowerCut(_) => "power_cut",
            Self::DiskFull { .. } | Self::GradualDiskFill(_) => "disk_full",
            Self::BlockOutput(_) => "unread_log",
            Self::ClockJump { .. } => "clock_jump",
            Self::FileLimit(_) => "no_files",
            Self::RollBack(_) => "roll_back",
            Self::Names(NameFault::Slow) => "names_slow",
            Self::Names(NameFault::Failing) => "names_failing",
            Self::Names(NameFault::Swapped) => "names_swapped",
        }
    }

    /// Returns true if the fault needs exclusive use of its target nodes. A node can have only one such fault at a
    /// time; for example, a killed node can't also be paused.
    pub(crate) fn is_exclusive(self) -> bool {
        matches!(
            self,
            Self::Kill(_)
                | Self::Stop(_)
                | Self::Pause(_)
                | Self::FreezeDisk(_)
                | Self::SlowSync { .. }
                | Self::SyncError(_)
                | Self::PowerCut(_)
                | Self::DiskFull { .. }
                | Self::GradualDiskFill(_)
                | Self::BlockOutput(_)
                | Self::ClockJump { .. }
                | Self::FileLimit(_)
                | Self::RollBack(_)
        )
    }

    /// Returns true if the fault must hit the leader.
    pub(crate) fn needs_leader(self) -> bool {
        matches!(self.targets(), Targets::Leader | Targets::WithLeader(_))
    }

    /// Returns the nodes that the fault hits.
    pub(crate) fn targets(self) -> Targets {
        match self {
            Self::Kill(targets)
            | Self::Stop(targets)
            | Self::Pause(targets)
            | Self::Isolate { targets, .. }
            | Self::OneWay { targets, .. }
            | Self::Flap(targets)
            | Self::Stragglers(targets)
            | Self::Throttle { targets, .. }
            | Self::FreezeDisk(targets)
            | Self::SlowSync { targets, .. }
            | Self::SyncError(targets)
            | Self::PowerCut(targets)
            | Self::DiskFull { targets, .. }
            | Self::GradualDiskFill(targets)
            | Self::BlockOutput(targets)
            | Self::ClockJump { targets, .. }
            | Self::FileLimit(targets)
            | Self::RollBack(targets) => targets,
            Self::Names(_)
            | Self::Bridge
            | Self::Ring
            | Self::Delay { .. }
            | Self::DelayConnections { .. }
            | Self::ResetConnections { .. }
            | Self::ClientBlackhole { .. } => Targets::All,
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
    Injected(ActiveFault),
    /// No target is available: there is no leader, or all candidates are affected by other faults.
    NoTarget,
    /// This machine can't inject the fault, for the given reason. Nothing was changed.
    Unsupported(String),
}

/// An active fault. [`Self::revert`] reverts it.
pub(crate) struct ActiveFault {
    fault_kind: FaultKind,
    nodes: Vec<usize>,
    /// The id to pass to [`TestRun::restore_links`].
    link_change_id: u64,
    fault: FaultHandle,
    started_at: Instant,
    from: RunNanos,
    /// The task that keeps changing links or filling disks, if the fault needs one.
    _task: Option<AbortOnDropHandle<()>>,
}

impl ActiveFault {
    /// Returns the nodes that the fault hit.
    pub(crate) fn nodes(&self) -> &[usize] {
        &self.nodes
    }

    /// Returns true if `other` must not overlap with this fault. `Flap` and `Stragglers` keep changing links while they
    /// run, so they would undo the link changes of any other network fault.
    pub(crate) fn conflicts_with(&self, other: FaultKind) -> bool {
        let toggles_links = |fault_kind| matches!(fault_kind, FaultKind::Flap(_) | FaultKind::Stragglers(_));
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
                    | FaultKind::ResetConnections { peers: true, .. }
            )
        };
        (toggles_links(self.fault_kind) && changes_links(other))
            || (changes_links(self.fault_kind) && toggles_links(other))
    }

    /// Returns the kind of the fault.
    pub(crate) fn fault_kind(&self) -> FaultKind {
        self.fault_kind
    }

    /// Waits for a leader and suitable target nodes, then injects the fault.
    pub(crate) async fn inject_when_possible(test: &mut TestRun, fault_kind: FaultKind) -> io::Result<InjectionResult> {
        let deadline = Instant::now() + TARGET_TIMEOUT;
        while test.cluster.leader().await.is_none() && Instant::now() < deadline {
            test.wait(POLL_INTERVAL).await;
        }
        loop {
            let result = Self::inject(test, fault_kind).await?;
            if !matches!(result, InjectionResult::NoTarget) || Instant::now() >= deadline {
                return Ok(result);
            }
            test.wait(POLL_INTERVAL).await;
        }
    }

    /// Tries to inject a fault without waiting for a target.
    pub(crate) async fn inject(test: &mut TestRun, fault_kind: FaultKind) -> io::Result<InjectionResult> {
        let leader = test.cluster.leader().await;
        let nodes = choose_nodes(test, fault_kind, leader);
        if nodes.is_empty() {
            return Ok(InjectionResult::NoTarget);
        }
        let links = link_changes::for_fault(test, fault_kind, &nodes);
        let (from, started_at) = (test.recorder.now(), Instant::now());
        let link_change_id = test.change_links(links.clone());
        let result = apply::inject(test, fault_kind, &nodes, &links);
        let task = match result {
            Ok(task) => task,
            Err(error) if apply::is_unsupported(&error) => {
                test.restore_links(link_change_id);
                apply::revert(test, fault_kind, &nodes)?;
                return Ok(InjectionResult::Unsupported(error.to_string()));
            }
            Err(error) => return Err(error),
        };
        let hit_leader = match fault_kind {
            // The leader counts as affected if it is on the minority side of the partition.
            FaultKind::Isolate { .. } => {
                let minority = nodes.len() < test.cluster.quorum();
                leader.is_some_and(|leader| nodes.contains(&leader) == minority)
            }
            FaultKind::Names(_)
            | FaultKind::Bridge
            | FaultKind::Ring
            | FaultKind::Delay { .. }
            | FaultKind::DelayConnections { .. }
            | FaultKind::ResetConnections { .. }
            | FaultKind::ClientBlackhole { .. } => false,
            _ => leader.is_some_and(|leader| nodes.contains(&leader)),
        };
        let kind = match fault_kind {
            // Disks frozen by earlier faults count too. If no majority can write, record the fault as a quorum loss.
            FaultKind::FreezeDisk(_) if !test.cluster.has_writable_majority() => FROZEN_QUORUM_KIND,
            _ => fault_kind.name(),
        };
        let effective_from = match fault_kind {
            // Freezing several disks takes a while. Until the last one is frozen, writes may still be acknowledged.
            _ if kind == FROZEN_QUORUM_KIND => test.record_injection_period("disk_freezing", &nodes, from),
            // A node may take seconds to stop, and can vote until then.
            FaultKind::Stop(_) => test.record_injection_period("stopping", &nodes, from),
            _ => from,
        };
        // Blocked log output must not affect a node, so don't list the node as faulty. The checkers then require it to
        // stay available.
        let hit: &[usize] = if matches!(fault_kind, FaultKind::BlockOutput(_)) {
            &[]
        } else {
            &nodes
        };
        let fault = test.begin_fault(kind, hit, hit_leader, effective_from, fault_kind.to_string());
        if matches!(fault_kind, FaultKind::Isolate { clients: true, .. }) {
            test.mark_clients_isolated(&fault);
        }
        Ok(InjectionResult::Injected(Self {
            fault_kind,
            nodes,
            link_change_id,
            fault,
            started_at,
            from,
            _task: task,
        }))
    }

    /// Reverts the fault, and waits until the nodes that it killed have restarted.
    pub(crate) async fn revert(mut self, test: &mut TestRun) -> io::Result<()> {
        drop(self._task.take());
        self.check_full_disk(test).await;
        self.check_blocked_output(test).await;
        let before = test.recorder.now();
        test.restore_links(self.link_change_id);
        let exclusive_nodes: &[usize] = if self.fault_kind.is_exclusive() {
            &self.nodes
        } else {
            &[]
        };
        for &node in exclusive_nodes {
            match self.fault_kind {
                FaultKind::SlowSync { .. } => self.check_slow_sync(test, node),
                FaultKind::SyncError(_) => self.check_failed_sync(test, node),
                _ => {}
            }
        }
        // Revert the fault on all nodes before the slow restarts below. A majority may be available as soon as the
        // first node recovers, and that must be recorded right away.
        apply::revert(test, self.fault_kind, exclusive_nodes)?;
        test.record_majority_restored(before);
        let mut started = Vec::new();
        for &node in exclusive_nodes {
            if self.restart_if_exited(test, node)? {
                started.push(node);
            }
        }
        test.record_majority_restored(before);
        for node in started {
            if !test.wait_for_status(node, RESTART_TIMEOUT).await {
                let server = &test.cluster.servers[node];
                let description = format!(
                    "{} did not respond after {}: {}",
                    server.name,
                    self.fault_kind,
                    server.log_tail()
                );
                test.results.add_violation("node-recovers", description);
            }
        }
        if self.fault_kind == FaultKind::Names(NameFault::Swapped) {
            test.wait(names::RECOVERY_TIME).await;
        }
        test.end_fault(self.fault);
        Ok(())
    }

    /// Restarts the node if it has exited. Returns true if it was restarted.
    fn restart_if_exited(&self, test: &mut TestRun, node: usize) -> io::Result<bool> {
        let server = &mut test.cluster.servers[node];
        if matches!(self.fault_kind, FaultKind::FreezeDisk(_)) {
            // A node can't exit while its writes are blocked, so give it time to exit now that the disk is thawed.
            server.wait_for_exit(THAW_EXIT_TIMEOUT);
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

fn choose_nodes(test: &mut TestRun, fault_kind: FaultKind, leader: Option<usize>) -> Vec<usize> {
    let reserved = if fault_kind.is_exclusive() {
        test.reserved_nodes.clone()
    } else {
        BTreeSet::new()
    };
    let mut all = test.cluster.all_nodes();
    let size = all.len();
    all.shuffle(&mut test.rng);
    // Skip nodes that are already affected by an exclusive fault.
    all.retain(|node| !reserved.contains(node));
    let others = |all: &[usize]| -> Vec<usize> { all.iter().copied().filter(|node| Some(*node) != leader).collect() };
    match fault_kind.targets() {
        Targets::All => test
            .cluster
            .all_nodes()
            .into_iter()
            .filter(|node| !reserved.contains(node))
            .collect(),
        Targets::Quorum => all.into_iter().take(size - test.cluster.quorum() + 1).collect(),
        Targets::Node(node) => vec![node],
        // These targets can't be resolved without a leader.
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
