//! A simulated cluster: its machines, clients and network, and the active faults.

use std::{cmp::Reverse, collections::BTreeSet, path::Path, time::Duration};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use roster_core::{
    model::{ClusterId, Member},
    watch::HubLimits,
};
use roster_raft::raft::Role;

use super::{
    SimulationConfig,
    clock::SkewedClock,
    committed_log,
    configurations::Configurations,
    disk::CrashKind,
    invariants::InvariantChecker,
    machine::{CLIENT_PORT, Image, Machine, MachineConfig, PEER_PORT},
    network::{LinkFaults, Streams},
    peer_wrapper::{FirstViolation, MessageDuplication},
    trace::Trace,
};
use crate::{
    harness::in_process::{self, Settings},
    history::{self, Configuration, Event, Fault, RunNanos, is_quorum},
    recorder::Recorder,
};

/// The amount of simulated time that passes in each iteration of the simulation.
const TICK: Duration = Duration::from_millis(2);
/// An upper bound on simulated time, far above the length of any run.
const DURATION_MAX: Duration = Duration::from_secs(600);
/// The minimum latency of a message.
const LATENCY_MIN: Duration = Duration::from_millis(2);
pub(super) const LATENCY_MAX: Duration = Duration::from_millis(8);
/// The maximum number of in-flight segments per simulated TCP stream.
const STREAM_CAPACITY: usize = 65_536;
/// The interval between invariant checks, in simulation steps.
const CHECK_INTERVAL_STEPS: u32 = 5;
/// The number of simulation steps between two samples of the nodes' state.
const SAMPLE_INTERVAL_STEPS: u32 = 200;
/// A node exits if a disk write hangs for this long, as it does in the real server.
const DISK_TIMEOUT: Duration = Duration::from_secs(10);
/// The range from which each node's snapshot threshold is drawn. The values are low, so that logs are purged often and
/// followers need snapshots.
const SNAPSHOT_AFTER_BYTES: std::ops::Range<u64> = 1_000..20_000;
/// The number of spare machines in a run with membership changes.
const SPARE_MACHINES: usize = 2;

/// The simulated machines, clients and network.
pub(super) struct SimCluster {
    pub(super) sim: turmoil::Sim<'static>,
    pub(super) machines: Vec<Machine>,
    /// The hosts on which clients run.
    pub(super) clients: Vec<String>,
    pub(super) link_faults: LinkFaults,
    pub(super) streams: Streams,
    pub(super) duplication: MessageDuplication,
    violation: FirstViolation,
    pub(super) trace: Trace,
    pub(super) rng: StdRng,
    pub(super) invariants: InvariantChecker,
    /// The indices of the nodes that aren't running.
    pub(super) down: BTreeSet<usize>,
    /// The unused machines, which have no data and run no node. They are also in `down`.
    pub(super) spares: BTreeSet<usize>,
    /// The nodes that run on an outdated image of their data, and so count towards no quorum.
    pub(super) rolled_back: BTreeSet<usize>,
    changes_members: bool,
    /// Nodes that exited on their own or whose disk hung, and their scheduled restart times.
    exited: Vec<(usize, Duration)>,
    recorder: Recorder,
    steps: u32,
}

impl SimCluster {
    /// Creates a cluster whose nodes haven't started yet.
    pub(super) fn new(
        config: &SimulationConfig,
        dir: &Path,
        trace: Trace,
        recorder: &Recorder,
    ) -> Result<Self, String> {
        let mut rng = StdRng::seed_from_u64(config.seed);
        let mut sim = turmoil::Builder::new()
            .rng_seed(rng.random())
            .tick_duration(TICK)
            .simulation_duration(DURATION_MAX)
            .min_message_latency(LATENCY_MIN)
            .max_message_latency(LATENCY_MAX)
            .tcp_capacity(STREAM_CAPACITY)
            .enable_random_order()
            .build();
        let (streams, duplication, violation) = (
            Streams::default(),
            MessageDuplication::default(),
            FirstViolation::default(),
        );
        let initial_members: Vec<Member> = (1..=config.nodes).map(member).collect();
        let log_kept_entries = rng.random_range(5..200);
        // Keep the watch history short, so that some watches try to resume from a compacted revision.
        let hub_limits = HubLimits {
            history_changes: usize::try_from(log_kept_entries).unwrap_or(usize::MAX),
            ..HubLimits::default()
        };
        let mut machines = Vec::new();
        let spares = config.nodes..config.nodes + if config.members { SPARE_MACHINES } else { 0 };
        for number in 1..=spares.end {
            let name = format!("n{number}");
            let machine = Machine::new(MachineConfig {
                dir: dir.to_owned(),
                name: name.clone(),
                cluster_id: ClusterId::new(config.seed | 1 << 60).ok_or("invalid cluster id")?,
                initial_members: initial_members.clone(),
                clock: SkewedClock::new(Duration::from_millis(rng.random_range(0..100_000_000))),
                streams: streams.clone(),
                trace: trace.clone(),
                duplication: duplication.clone(),
                violation: violation.clone(),
                recorder: recorder.clone(),
                settings: Settings {
                    hub_limits,
                    log_kept_entries,
                    snapshot_after_bytes: rng.random_range(SNAPSHOT_AFTER_BYTES),
                    ..Settings::default()
                },
                seed: rng.random(),
            });
            let host = machine.clone();
            sim.host(name, move || host.clone().run());
            machines.push(machine);
        }
        let configurations = Configurations::new(
            initial_configuration(&initial_members),
            config.members.then(|| recorder.clone()),
        );
        let mut cluster = Self {
            sim,
            invariants: InvariantChecker::new(machines.len(), configurations),
            machines,
            clients: Vec::new(),
            link_faults: LinkFaults::new(streams.clone()),
            streams,
            duplication,
            violation,
            trace,
            rng,
            down: BTreeSet::new(),
            spares: spares.collect(),
            rolled_back: BTreeSet::new(),
            changes_members: config.members,
            exited: Vec::new(),
            recorder: recorder.clone(),
            steps: 0,
        };
        cluster.update_seeds();
        for spare in cluster.spares.clone() {
            cluster.crash(spare, CrashKind::Process);
        }
        Ok(cluster)
    }

    /// Sets every machine's seed addresses (`--join`) to the current peer addresses of all machines. Does nothing if
    /// membership changes are disabled.
    pub(super) fn update_seeds(&self) {
        if self.changes_members {
            let addresses: Vec<String> = self.machines.iter().map(Machine::peer_address).collect();
            self.machines.iter().for_each(|it| it.seeds().clone_from(&addresses));
        }
    }

    /// Stops a node and deletes its data, which makes its machine a spare.
    pub(super) fn wipe(&mut self, node: usize) {
        self.crash(node, CrashKind::Process);
        self.machines[node].wipe();
        self.invariants.record_wipe(node);
        self.spares.insert(node);
        self.rolled_back.remove(&node);
        self.trace.record(format_args!("{} is wiped", self.name(node)));
        let fault = Fault::minor("wipe", vec![self.name(node)], self.now_nanos(), self.now_nanos());
        self.recorder.record(Event::Fault(fault));
    }

    /// Restarts a node on an earlier image of its data.
    pub(super) fn roll_back(&mut self, node: usize, image: Image) {
        self.crash(node, CrashKind::Process);
        self.machines[node].roll_back(image);
        self.invariants.record_wipe(node);
        self.rolled_back.insert(node);
        self.start(node);
    }

    /// Restarts a quarantined node on its original data. A node that has taken part again keeps the data that it has.
    pub(super) fn undo_rollback(&mut self, node: usize) {
        self.rolled_back.remove(&node);
        if self.machines[node].has_stored_quarantine() {
            let was_running = !self.down.contains(&node);
            let restart_at = self.exited.iter().find(|(other, _)| *other == node).copied();
            self.crash(node, CrashKind::Process);
            self.exited.extend(restart_at);
            self.machines[node].undo_rollback();
            self.invariants.record_wipe(node);
            if was_running {
                self.start(node);
            }
        }
    }

    /// Starts a node on a spare machine, so that it joins the cluster. Does nothing on other machines.
    pub(super) fn start_spare(&mut self, node: usize) {
        if self.spares.remove(&node) {
            self.start(node);
        }
    }

    /// Returns the machines that aren't spares.
    pub(super) fn nodes(&self) -> Vec<usize> {
        (0..self.machines.len())
            .filter(|it| !self.spares.contains(it))
            .collect()
    }

    /// Returns the machines whose nodes are voters in the committed configuration.
    pub(super) fn voters(&self) -> Vec<usize> {
        let current = &self.invariants.configurations.current().configuration;
        let is_voter = |node: &usize| self.machines[*node].id().is_some_and(|id| current.is_voter(id));
        (0..self.machines.len()).filter(is_voter).collect()
    }

    /// Returns true if the invariants were checked in the last simulation step. That check also updates the tracked
    /// membership configurations.
    pub(super) fn is_check_step(&self) -> bool {
        self.steps.is_multiple_of(CHECK_INTERVAL_STEPS)
    }

    pub(super) fn now_nanos(&self) -> RunNanos {
        u64::try_from(self.now().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Returns the elapsed simulated time.
    pub(super) fn now(&self) -> Duration {
        self.sim.elapsed()
    }

    /// Simulates one step. Returns true if all clients have finished.
    ///
    /// # Errors
    /// An invariant is violated, or a node couldn't start.
    pub(super) fn step(&mut self) -> Result<bool, String> {
        let finished = self.sim.step().map_err(|error| error.to_string())?;
        self.steps += 1;
        if self.is_check_step() {
            self.invariants.check(&self.machines, self.now(), &self.trace)?;
            if let Some(violation) = self.violation.get() {
                return Err(violation);
            }
            self.restart_exited_nodes();
        }
        if self.steps.is_multiple_of(SAMPLE_INTERVAL_STEPS) {
            committed_log::record_samples(&self.machines, self.now(), &self.recorder);
        }
        Ok(finished)
    }

    /// Acts as a process supervisor: tears down nodes that exited or whose disk hangs, and restarts them after a delay.
    fn restart_exited_nodes(&mut self) {
        let now = self.now();
        for node in 0..self.machines.len() {
            let machine = &self.machines[node];
            let hung = machine.disk.oldest_write_age(now) > DISK_TIMEOUT;
            if !self.down.contains(&node) && (machine.has_exited() || hung) {
                self.crash(node, CrashKind::Process);
                let restart_at = now + Duration::from_millis(self.rng.random_range(50..1_500));
                self.exited.push((node, restart_at));
            }
        }
        let due: Vec<usize> = self
            .exited
            .iter()
            .filter(|(_, restart_at)| *restart_at <= now)
            .map(|(node, _)| *node)
            .collect();
        self.exited.retain(|(_, restart_at)| *restart_at > now);
        for node in due {
            self.start(node);
        }
    }

    /// Crashes a node.
    pub(super) fn crash(&mut self, node: usize, crash_kind: CrashKind) {
        // Cancel any pending automatic restart.
        self.exited.retain(|(other, _)| *other != node);
        if self.down.insert(node) {
            let machine = &self.machines[node];
            machine.drop_node();
            self.sim.crash(machine.name.as_str());
            let now = self.sim.elapsed();
            let old_writes_survive = machine.disk.crash(crash_kind, now);
            self.streams
                .set_refusing(&machine.name, crash_kind == CrashKind::Process);
            self.invariants
                .record_crash(node, &machine.disk, old_writes_survive, now);
        }
    }

    /// Starts a node that is down, unless it is a spare or knows that it was removed.
    pub(super) fn start(&mut self, node: usize) {
        if !self.spares.contains(&node) && !self.machines[node].knows_of_removal() && self.down.remove(&node) {
            self.exited.retain(|(other, _)| *other != node);
            self.streams.set_refusing(&self.machines[node].name, false);
            self.sim.bounce(self.machines[node].name.as_str());
        }
    }

    /// Returns the leader of the latest term, if there is one.
    pub(super) fn leader(&self) -> Option<usize> {
        let leads = |node: usize| {
            let status = self.machines[node].running()?.node.raft().status();
            (status.role == Role::Leader).then_some((status.term, Reverse(node)))
        };
        (0..self.machines.len())
            .filter_map(leads)
            .max()
            .map(|(_, Reverse(node))| node)
    }

    /// Picks the leader half of the time, and a random node otherwise.
    pub(super) fn leader_or_random_node(&mut self) -> usize {
        self.leader_or_one_of(&self.nodes())
    }

    fn leader_or_one_of(&mut self, nodes: &[usize]) -> usize {
        let chosen = nodes[self.rng.random_range(0..nodes.len())];
        if self.rng.random() {
            self.leader().filter(|it| nodes.contains(it)).unwrap_or(chosen)
        } else {
            chosen
        }
    }

    /// Picks up to `count` random nodes, biased towards including the leader.
    pub(super) fn random_nodes(&mut self, count: usize) -> Vec<usize> {
        self.random_subset(&self.nodes(), count)
    }

    /// Like [`Self::random_nodes`], but picks only voters.
    pub(super) fn random_voters(&mut self, count: usize) -> Vec<usize> {
        self.random_subset(&self.voters(), count)
    }

    fn random_subset(&mut self, nodes: &[usize], count: usize) -> Vec<usize> {
        let first = self.leader_or_one_of(nodes);
        let others: Vec<usize> = nodes.iter().copied().filter(|node| *node != first).collect();
        let mut chosen: Vec<usize> = others
            .choose_multiple(&mut self.rng, count.saturating_sub(1))
            .copied()
            .collect();
        chosen.push(first);
        chosen.sort_unstable();
        chosen
    }

    pub(super) fn name(&self, node: usize) -> String {
        self.machines[node].name.clone()
    }

    pub(super) fn can_reach(&self, a: usize, b: usize) -> bool {
        a == b || self.link_faults.is_open(&self.machines[a].name, &self.machines[b].name)
    }

    fn takes_part(&self, node: usize) -> bool {
        !self.down.contains(&node) && !self.rolled_back.contains(&node)
    }

    /// Returns the largest fully connected set of running nodes with writable disks.
    pub(super) fn largest_connected_group(&self) -> Vec<usize> {
        let is_healthy = |node: &usize| self.takes_part(*node) && !self.machines[*node].disk.is_frozen();
        let sets = 0_u32..1 << self.machines.len();
        let members = |set: u32| (0..self.machines.len()).filter(move |node| set >> node & 1 == 1);
        let connected =
            |set: &u32| members(*set).all(|a| is_healthy(&a) && members(*set).all(|b| self.can_reach(a, b)));
        let largest = sets
            .filter(connected)
            .max_by_key(|set| (set.count_ones(), Reverse(*set)));
        members(largest.unwrap_or(0)).collect()
    }

    /// Returns true if any running node can reach a quorum. Nodes with frozen disks count towards the quorum, because
    /// they can still confirm leadership for linearizable reads.
    pub(super) fn has_majority(&self) -> bool {
        let is_running = |node: &usize| self.takes_part(*node);
        let all = 0..self.machines.len();
        let reached = |a: usize| all.clone().filter(is_running).filter(move |b| self.can_reach(a, *b));
        all.clone().filter(is_running).any(|a| self.is_quorum(reached(a)))
    }

    /// Returns true if `nodes` form a quorum in at least one configuration that a leader may be using.
    pub(super) fn is_quorum(&self, nodes: impl Iterator<Item = usize>) -> bool {
        let ids = nodes.filter_map(|node| self.machines[node].id()).collect();
        let mut candidates = self.invariants.configurations.current_and_pending();
        candidates.any(|configuration| is_quorum(&configuration.voters, &ids))
    }

    /// Returns true if all nodes are running and have the same applied index.
    pub(super) fn has_converged(&self) -> bool {
        let applied = |machine: &Machine| Some(machine.running()?.node.raft().status().applied_index);
        let indexes: BTreeSet<_> = self.nodes().iter().map(|it| applied(&self.machines[*it])).collect();
        indexes.len() == 1 && !indexes.contains(&None)
    }

    /// Returns the highest log index on any disk, including those of stopped nodes.
    pub(super) fn last_index(&self) -> u64 {
        let last = self.machines.iter().map(|machine| machine.disk.last_index());
        last.max().unwrap_or(0)
    }

    /// Returns true if a node outside `faulty` has applied a client command at an index above `after_index`.
    pub(super) fn has_applied_command(&self, after_index: u64, faulty: &[usize]) -> bool {
        let mut healthy = (0..self.machines.len()).filter(|node| !faulty.contains(node));
        healthy.any(|node| {
            let machine = &self.machines[node];
            let applied = machine
                .running()
                .map(|running| running.node.raft().status().applied_index.0);
            // Purged entries are skipped. That is harmless, because the caller keeps polling until it finds a command.
            let mut later = after_index + 1..=applied.unwrap_or(0);
            later.any(|index| {
                machine
                    .disk
                    .record(index)
                    .is_some_and(|record| committed_log::has_command(&record))
            })
        })
    }

    /// Describes the state of every node.
    pub(super) fn describe_nodes(&self) -> String {
        let describe = |machine: &Machine| match machine.running() {
            Some(running) => format!("{}: {:?}", machine.name, running.node.raft().status()),
            None => format!("{}: not running", machine.name),
        };
        self.machines.iter().map(describe).collect::<Vec<_>>().join("; ")
    }

    /// Returns true with probability `numerator / denominator`.
    pub(super) fn random_ratio(&mut self, numerator: u32, denominator: u32) -> bool {
        self.rng.random_ratio(numerator, denominator)
    }

    /// Returns the number of voters that form a majority. The cluster must not be in a joint configuration.
    pub(super) fn quorum(&self) -> usize {
        self.voters().len() / 2 + 1
    }
}

fn initial_configuration(members: &[Member]) -> Configuration {
    let entry = |member: &Member| {
        let (name, peer_address) = (member.name.to_string(), member.peer_address.clone());
        (member.node_id.0, history::Member { name, peer_address })
    };
    Configuration {
        voters: vec![members.iter().map(|member| member.node_id.0).collect()],
        members: members.iter().map(entry).collect(),
    }
}

fn member(number: usize) -> Member {
    Member {
        client_address: format!("n{number}:{CLIENT_PORT}"),
        ..in_process::member(number as u64, format!("n{number}:{PEER_PORT}"))
    }
}
