//! Injects overlapping faults into the simulated cluster, on a schedule derived from the seed.
//!
//! Each seed picks its own subset of fault kinds and its own fault rate, so that different seeds explore different
//! situations.

use std::time::Duration;

use rand::{Rng as _, seq::IndexedRandom as _};

use super::{
    cluster::SimCluster,
    disk::CrashKind,
    fault_kind::{FaultKind, UndoAction, crash, crash_fault_name, cut, freeze, hold, links_between},
    machine::Image,
    rollback::ROLL_BACK_KIND,
};
use crate::{
    history::{Event, Fault},
    recorder::Recorder,
    stragglers,
};

/// The kind of fault that makes a member unreachable while the cluster forms.
pub(super) const LATE_MEMBER_KIND: &str = "late_member";
/// The maximum number of simultaneous faults.
const CONCURRENT_FAULTS_MAX: usize = 3;

struct ActiveFault {
    fault: Fault,
    until: Duration,
    undo: UndoAction,
}

/// An injected fault: the names of the nodes that it hit, how to undo it, and details for the history.
type Injection = (Vec<String>, UndoAction, String);

/// Schedules the faults of a simulation.
pub(super) struct Nemesis {
    fault_kinds: Vec<FaultKind>,
    pause_ms: u64,
    duration_max_ms: u64,
    active: Vec<ActiveFault>,
    next_fault_at: Duration,
    recorder: Recorder,
}

impl Nemesis {
    /// Chooses the kinds of faults and their frequency at random.
    pub(super) fn new(cluster: &mut SimCluster, recorder: Recorder) -> Self {
        let count = cluster.rng.random_range(4..=FaultKind::ALL.len());
        let mut kinds: Vec<FaultKind> = FaultKind::ALL
            .choose_multiple(&mut cluster.rng, count)
            .copied()
            .collect();
        kinds.sort_unstable();
        // Per-stream delays slow down the simulation, so enable them for only half of the seeds.
        if cluster.random_ratio(1, 2) {
            cluster.streams.enable_delays();
        } else {
            kinds.retain(|kind| !kind.delays_streams());
        }
        Self {
            fault_kinds: kinds,
            pause_ms: *[150, 400, 900, 2_000].choose(&mut cluster.rng).expect("never empty"),
            duration_max_ms: *[300, 1_000, 2_500, 5_000]
                .choose(&mut cluster.rng)
                .expect("never empty"),
            active: Vec::new(),
            next_fault_at: Duration::from_millis(1_200),
            recorder,
        }
    }

    /// Injects a fault that delays messages between nodes, and returns its duration. Call this while no other faults
    /// are active.
    pub(super) fn delay_messages(&mut self, cluster: &mut SimCluster) -> Duration {
        let kind = if cluster.random_ratio(1, 2) {
            FaultKind::Stragglers
        } else {
            FaultKind::DelayStreams
        };
        self.begin(cluster, kind, stragglers::DURATION);
        stragglers::DURATION
    }

    /// Advances multi-stage faults and reverts expired ones. Call this before each simulation step.
    pub(super) fn update(&mut self, cluster: &mut SimCluster) {
        let now = cluster.now();
        self.active.iter_mut().for_each(|active| active.undo.advance(now));
        let (expired, ongoing) = std::mem::take(&mut self.active)
            .into_iter()
            .partition(|active| active.until <= now);
        self.active = ongoing;
        let expired: Vec<ActiveFault> = expired;
        for active in expired {
            self.end(cluster, active);
        }
        // Nodes whose disk has failed are restarted automatically, which may restore a majority.
        self.record_majority_restored(cluster);
    }

    /// Calls [`Nemesis::update`], then injects a new fault if one is due.
    pub(super) fn update_and_inject(&mut self, cluster: &mut SimCluster) {
        self.update(cluster);
        let now = cluster.now();
        if now >= self.next_fault_at {
            if self.active.len() < CONCURRENT_FAULTS_MAX
                && let Some(kind) = self.fault_kinds.choose(&mut cluster.rng).copied()
            {
                let duration = Duration::from_millis(cluster.rng.random_range(50..=self.duration_max_ms));
                self.begin(cluster, kind, duration);
            }
            // Sometimes the next fault follows immediately.
            let pause = if cluster.rng.random_ratio(1, 4) {
                0
            } else {
                cluster.rng.random_range(0..=2 * self.pause_ms)
            };
            self.next_fault_at = now + Duration::from_millis(pause);
        }
    }

    /// Ends all faults.
    pub(super) fn heal(&mut self, cluster: &mut SimCluster) {
        for active in std::mem::take(&mut self.active) {
            self.end(cluster, active);
        }
        for node in 0..cluster.machines.len() {
            cluster.start(node);
        }
    }

    /// Isolates a member before the cluster has formed. The first member is never chosen, because it bootstraps the
    /// cluster.
    pub(super) fn isolate_member(&mut self, cluster: &mut SimCluster) -> usize {
        let node = cluster.rng.random_range(1..cluster.voters().len());
        let others: Vec<usize> = (0..cluster.machines.len()).filter(|other| *other != node).collect();
        let undo = cut(cluster, links_between(cluster, &[node], &others));
        let names = vec![cluster.name(node)];
        let injection = (names, undo, "while the cluster forms".to_owned());
        self.track_fault(cluster, None, LATE_MEMBER_KIND, injection, Duration::MAX);
        node
    }

    /// Reconnects `member`, which has been partitioned since bootstrap. First kills enough other members that no quorum
    /// can form without `member`. Returns the killed members.
    pub(super) fn force_late_member_vote(&mut self, cluster: &mut SimCluster, member: usize) -> Vec<usize> {
        let leader = cluster.leader();
        let mut killed: Vec<usize> = cluster.voters().into_iter().filter(|node| *node != member).collect();
        // Kill the leader first, so that a new one must be elected.
        killed.sort_by_key(|node| Some(*node) != leader);
        killed.truncate(cluster.voters().len() - cluster.quorum());
        let undo = crash(cluster, killed.clone(), CrashKind::Process);
        let names = killed.iter().map(|node| cluster.name(*node)).collect();
        self.track_fault(
            cluster,
            leader,
            "kill",
            (names, undo, "until healed".to_owned()),
            Duration::MAX,
        );
        let late = self
            .active
            .iter()
            .position(|active| active.fault.kind == LATE_MEMBER_KIND);
        if let Some(late) = late.map(|position| self.active.remove(position)) {
            self.end(cluster, late);
        }
        killed
    }

    /// Injects faults into a minority of nodes until the next [`Nemesis::heal`]. Returns the affected nodes.
    pub(super) fn inject_minority_faults(&mut self, cluster: &mut SimCluster) -> Vec<usize> {
        let count = cluster.voters().len() - cluster.quorum();
        let faulty = cluster.random_voters(count);
        for &node in &faulty {
            let leader = cluster.leader();
            let name = cluster.name(node);
            let others: Vec<String> = (0..cluster.machines.len())
                .filter(|o| *o != node)
                .map(|o| cluster.name(o))
                .collect();
            let inbound: Vec<_> = others.iter().map(|other| (other.clone(), name.clone())).collect();
            let outbound: Vec<_> = others.iter().map(|other| (name.clone(), other.clone())).collect();
            let (kind, undo) = match cluster.rng.random_range(0..7) {
                0 => ("kill", crash(cluster, vec![node], CrashKind::Process)),
                1 => ("power_cut", crash(cluster, vec![node], CrashKind::Power)),
                2 => ("one_way", cut(cluster, inbound)),
                3 => ("one_way", cut(cluster, outbound)),
                4 => ("partition", cut(cluster, inbound.into_iter().chain(outbound).collect())),
                5 => ("disk_frozen", freeze(cluster, node)),
                _ => ("hold", hold(cluster, outbound)),
            };
            self.track_fault(
                cluster,
                leader,
                kind,
                (vec![name], undo, "until healed".to_owned()),
                Duration::MAX,
            );
        }
        faulty
    }

    /// Makes the cluster lose quorum until the next [`Nemesis::heal`]. Frozen disks aren't used for this, because a
    /// node with a frozen disk can still serve reads.
    pub(super) fn break_quorum(&mut self, cluster: &mut SimCluster) {
        let leader = cluster.leader();
        let (kind, hit, undo) = if cluster.random_ratio(1, 2) {
            let hit = cluster.random_voters(cluster.quorum());
            let crash_kind = if cluster.random_ratio(1, 2) {
                CrashKind::Process
            } else {
                CrashKind::Power
            };
            (
                crash_fault_name(crash_kind),
                hit.clone(),
                crash(cluster, hit, crash_kind),
            )
        } else {
            let all: Vec<usize> = (0..cluster.machines.len()).collect();
            let each = all
                .iter()
                .flat_map(|node| links_between(cluster, &[*node], &all[node + 1..]));
            let links = each.collect();
            ("partition", all, cut(cluster, links))
        };
        let names = hit.iter().map(|node| cluster.name(*node)).collect();
        self.track_fault(
            cluster,
            leader,
            kind,
            (names, undo, "leaves no majority".to_owned()),
            Duration::MAX,
        );
    }

    /// Isolates a minority from the other nodes but not from clients, until the next [`Nemesis::heal`].
    pub(super) fn isolate_minority(&mut self, cluster: &mut SimCluster) {
        let leader = cluster.leader();
        let count_max = cluster.voters().len() - cluster.quorum();
        let count = cluster.rng.random_range(1..=count_max);
        let side = cluster.random_voters(count);
        let others: Vec<usize> = (0..cluster.machines.len())
            .filter(|node| !side.contains(node))
            .collect();
        let links = links_between(cluster, &side, &others);
        let undo = cut(cluster, links);
        let names = side.iter().map(|node| cluster.name(*node)).collect();
        self.track_fault(
            cluster,
            leader,
            "partition",
            (names, undo, "isolates a minority".to_owned()),
            Duration::MAX,
        );
    }

    /// Kills `nodes`, and restarts them at `until`.
    pub(super) fn kill_until(&mut self, cluster: &mut SimCluster, nodes: Vec<usize>, until: Duration) {
        let (leader, names) = (cluster.leader(), nodes.iter().map(|node| cluster.name(*node)).collect());
        let undo = crash(cluster, nodes, CrashKind::Process);
        self.track_fault(cluster, leader, "kill", (names, undo, String::new()), until);
    }

    /// Restarts a node on an earlier image of its data, and on its original data at `until`.
    pub(super) fn roll_back(&mut self, cluster: &mut SimCluster, node: usize, image: Image, until: Duration) {
        let (leader, details) = (cluster.leader(), format!("to index {}", image.last_index));
        cluster.roll_back(node, image);
        let injection = (vec![cluster.name(node)], UndoAction::UndoRollback(node), details);
        self.track_fault(cluster, leader, ROLL_BACK_KIND, injection, until);
    }

    /// Returns true if the kind of an active fault starts with `prefix`.
    pub(super) fn has_active_fault(&self, prefix: &str) -> bool {
        self.active.iter().any(|active| active.fault.kind.starts_with(prefix))
    }

    /// Records the faults that are still active when the run ends.
    pub(super) fn record_active_faults(&mut self) {
        for active in std::mem::take(&mut self.active) {
            self.recorder.record(Event::Fault(active.fault));
        }
    }

    /// Injects a fault for `duration`, if that is possible now.
    pub(super) fn begin(&mut self, cluster: &mut SimCluster, kind: FaultKind, duration: Duration) {
        let leader = cluster.leader();
        if kind == FaultKind::Stragglers && self.active.iter().any(|active| active.fault.kind == kind.name()) {
            return;
        }
        let Some((hit, undo, details)) = kind.inject(cluster) else {
            return;
        };
        let names = hit.iter().map(|node| cluster.name(*node)).collect();
        let duration = match kind {
            _ if kind.ends_immediately() => Duration::ZERO,
            FaultKind::Stragglers => stragglers::DURATION,
            _ => duration,
        };
        let until = cluster.now() + duration;
        self.track_fault(cluster, leader, kind.name(), (names, undo, details), until);
    }

    /// Starts tracking an injected fault. `leader` is the leader just before the injection.
    fn track_fault(
        &mut self,
        cluster: &SimCluster,
        leader: Option<usize>,
        kind: &str,
        injection: Injection,
        until: Duration,
    ) {
        let (nodes, undo, details) = injection;
        let largest_group = cluster.largest_connected_group();
        let no_quorum = !cluster.is_quorum(largest_group.iter().copied());
        let hit_leader = leader.is_some_and(|leader| {
            nodes.contains(&cluster.name(leader)) || no_quorum || !largest_group.contains(&leader)
        });
        cluster.trace.record(format_args!("fault {kind} {nodes:?} {details}"));
        let fault = Fault {
            kind: kind.to_owned(),
            nodes,
            hit_leader,
            majority_left: cluster.has_majority(),
            from: cluster.now_nanos(),
            until: None,
            client_impact: Default::default(),
            details,
        };
        self.active.push(ActiveFault { fault, until, undo });
    }

    fn end(&mut self, cluster: &mut SimCluster, active: ActiveFault) {
        let ActiveFault { mut fault, undo, .. } = active;
        undo.apply(cluster);
        cluster
            .trace
            .record(format_args!("ends {} {:?}", fault.kind, fault.nodes));
        fault.until = Some(cluster.now_nanos());
        self.recorder.record(Event::Fault(fault));
        self.record_majority_restored(cluster);
    }

    /// If a majority is available again, records that the outage has ended. Each active fault that caused the outage is
    /// split into two records: one that ends now, and one that starts now and has `majority_left` set to true.
    pub(super) fn record_majority_restored(&mut self, cluster: &SimCluster) {
        if self.active.iter().all(|active| active.fault.majority_left) || !cluster.has_majority() {
            return;
        }
        let now = cluster.now_nanos();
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
