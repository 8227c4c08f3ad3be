//! Deterministic simulation: runs a whole cluster on a simulated network, simulated disks and simulated clocks, in one
//! thread and from one seed. The nodes run the same code as in production.
//!
//! ```text
//! nemesis ── faults ──► cluster: machines with their nodes, clients, and the network between them
//!                         │
//!                         ├──► invariant checks, every few steps
//!                         ├──► trace: a hash of everything that happens
//!                         └──► history: calls, faults and committed logs ──► checkers, after the run
//! ```
//!
//! A run has these phases:
//!
//! 1. In some runs, the cluster forms while one member is unreachable.
//! 2. In the *safety phase*, random faults overlap. With `--members`, a simulated operator makes membership changes at
//!    the same time, and completes any pending changes once the faults have ended. Without it, disks are also rolled
//!    back.
//! 3. In some runs, messages are then delayed without any other fault.
//! 4. In some runs, a *long phase* follows with a single fault. It lasts long enough to check the guarantees for
//!    sustained faults.
//! 5. In the *liveness phase*, at least a majority is healthy and must commit.
//! 6. In the *slow phase*, disks or links are slow while random faults overlap. A healthy majority must then commit and
//!    keep its leader. In some runs with `--members`, a voter's disk is also lost or rolled back, and the cluster must
//!    repair itself.
//! 7. Everything is healed, the clients stop, and every node must be able to list all instances. The history ends here.
//! 8. Finally a minority restarts on [old disks](old_disks), and the intact majority must keep serving.
//!
//! A violation found during the run aborts it and is the only one reported, because the checkers can't run on an
//! incomplete history.
//!
//! Each seed runs in its own process, because hash map keys, randomness and clocks are overridden process-wide (see
//! `simulation.rs`).

mod background;
mod clock;
mod cluster;
mod committed_log;
mod configurations;
mod disk;
mod fault_kind;
mod invariants;
mod machine;
mod nemesis;
mod network;
mod old_disks;
mod operator;
mod peer_wrapper;
mod removals;
mod replica;
mod rollback;
mod trace;

use std::{
    collections::BTreeMap,
    hash::{BuildHasher as _, RandomState},
    path::PathBuf,
    time::Duration,
};

use roster_client::Client;
use tokio_util::sync::CancellationToken;

use self::{
    background::ActiveCondition,
    cluster::SimCluster,
    disk::CrashKind,
    fault_kind::FaultKind,
    machine::CLIENT_PORT,
    nemesis::{LATE_MEMBER_KIND, Nemesis},
    old_disks::OldDisks,
    operator::Operator,
    rollback::{ROLL_BACK_KIND, Rollbacks},
    trace::Trace,
};
use crate::{
    background::{Condition, PROGRESS_TIMEOUT},
    check::count_membership_changes,
    history::{CallResult, Event, History, NodeHash, Run, hex},
    recorder::Recorder,
    simulate::{Report, Seed},
    traffic::{self, ClientKind, Target},
};

/// The number of hosts on which clients run.
const CLIENT_HOSTS: usize = 3;
/// The minimum number of rounds in the message delay phase. That phase runs only if per-stream delays are enabled.
const DELAY_ROUNDS: u32 = 3;
const PAUSE_AFTER_DELAY: Duration = Duration::from_millis(500);
/// The durations of the two kinds of long fault. The checkers for sustained faults (A1, A2 and W11 in
/// `docs/reliability.md`) ignore the first seconds and the end of a fault, so a shorter fault would leave nothing to
/// check.
const QUORUM_LOSS_DURATION: Duration = Duration::from_secs(9);
const ISOLATED_MINORITY_DURATION: Duration = Duration::from_secs(14);
/// The pause before the long fault, which lets the cluster recover from earlier faults.
const PAUSE_BEFORE_LONG_FAULT: Duration = Duration::from_millis(500);
/// The timeout for a healthy majority to commit a command. The p99 of this recovery time across all seeds must meet a
/// stricter limit.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for which random faults are injected in the slow phase.
const SLOW_FAULTS_DURATION: Duration = Duration::from_secs(5);
/// The time for which a slow majority must keep a leader.
const STABLE_LEADER_DURATION: Duration = Duration::from_secs(3);
/// Clients keep running this long after the last fault.
const COOLDOWN: Duration = Duration::from_millis(1_500);
/// Replaces [`COOLDOWN`] in runs that test steady-state behaviour. It is longer because the checkers allow
/// several seconds for recovery after a fault.
const STEADY_STATE_DURATION: Duration = Duration::from_secs(7);
/// The maximum time to wait for the clients to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// The timeout for a healed cluster to converge on the same applied index.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for the final reads.
const FINAL_READS_TIMEOUT: Duration = Duration::from_secs(70);

/// The parameters of a simulation.
#[derive(Clone, Debug)]
pub(crate) struct SimulationConfig {
    /// The seed for all random choices.
    pub(crate) seed: u64,
    /// The number of nodes.
    pub(crate) nodes: usize,
    /// True if the run includes membership changes.
    pub(crate) members: bool,
    /// The number of clients.
    pub(crate) clients: usize,
    /// The length of the phase with random faults, in simulated time.
    pub(crate) random_faults_duration: Duration,
    /// The minimum number of rounds in the message delay phase. If 0, the seed decides whether the phase runs.
    pub(crate) delay_rounds: u32,
    /// The file to write the trace to, if any.
    pub(crate) trace: Option<PathBuf>,
    /// The directory for the nodes' snapshots.
    pub(crate) dir: PathBuf,
}

/// The result of a simulation.
pub(crate) struct SimulationResult {
    /// The recorded history.
    pub(crate) history: History,
    /// The violation that ended the run early, if any.
    pub(crate) violation: Option<String>,
    /// A hash of everything that happened. Two runs of the same seed have the same hash.
    pub(crate) trace: u64,
    /// The number of events: messages delivered, faults, elections.
    pub(crate) events: u64,
    /// The duration of the run in simulated time.
    pub(crate) simulated_time: Duration,
    /// The number of committed log entries.
    pub(crate) committed: u64,
    /// The number of elections won.
    pub(crate) leaders: u64,
    /// The number of snapshot transfers between nodes.
    pub(crate) snapshots_sent: u64,
    /// The total number of disk syncs.
    pub(crate) syncs: u64,
    /// The time it took a healthy majority to commit a command after the faults.
    pub(crate) recovery_time: Option<Duration>,
    /// The number of membership changes of each kind. Empty if the run uses static membership.
    pub(crate) membership: BTreeMap<&'static str, u64>,
    /// The number of membership checks that each checker has performed during the run.
    pub(crate) checked: BTreeMap<&'static str, u64>,
}

impl SimulationResult {
    /// Summarizes the run. The results of the checkers are added later.
    pub(crate) fn report(&self, config: &SimulationConfig) -> Report {
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let owned = |counts: &BTreeMap<&str, u64>| counts.iter().map(|(name, n)| ((*name).to_owned(), *n)).collect();
        let mut report = Report {
            membership: owned(&self.membership),
            checked: owned(&self.checked),
            seed: config.seed,
            nodes: config.nodes,
            trace: format!("{:016x}", self.trace),
            events: self.events,
            simulated_ms: millis(self.simulated_time),
            committed: self.committed,
            leaders: self.leaders,
            snapshots_sent: self.snapshots_sent,
            syncs: self.syncs,
            recovered_ms: self.recovery_time.map(millis),
            aborted: self.violation.is_some(),
            ..Report::default()
        };
        // Include unused fault kinds with a count of zero, so that the summary can report kinds that no seed injected.
        for kind in FaultKind::ALL
            .iter()
            .map(|kind| kind.name())
            .chain([LATE_MEMBER_KIND, ROLL_BACK_KIND])
            .chain(Condition::KINDS)
        {
            report.faults.entry(kind.to_owned()).or_default();
        }
        for fault in &self.history.faults {
            *report.faults.entry(fault.kind.clone()).or_default() += 1;
        }
        for call in &self.history.calls {
            let outcome = match call.answer {
                CallResult::Done { .. } => "done",
                CallResult::Rejected { .. } => "rejected",
                CallResult::Failed { .. } => "failed",
                CallResult::Unknown { .. } => "unknown",
            };
            *report.calls.entry(outcome.to_owned()).or_default() += 1;
        }
        report
            .calls
            .insert("watches".to_owned(), self.history.watches.len() as u64);
        if let Some(violation) = &self.violation {
            let (checker, description) = violation.split_once(": ").unwrap_or(("simulation", violation));
            report.violations.push((checker.to_owned(), description.to_owned()));
        }
        report
    }
}

/// Runs a simulation.
///
/// # Errors
/// The simulation couldn't be set up. This is a harness failure, not a violation.
pub(crate) fn simulate(config: &SimulationConfig) -> Result<SimulationResult, String> {
    let trace = match &config.trace {
        Some(path) => Trace::to_file(path).map_err(|error| error.to_string())?,
        None => Trace::default(),
    };
    let recorder = Recorder::with_clock(
        Run {
            harness: Run::SIMULATION.to_owned(),
            seed: config.seed,
            nodes: u32::try_from(config.nodes).unwrap_or(0),
            replay: Seed {
                number: config.seed,
                nodes: config.nodes,
                members: config.members,
            }
            .replay_command(),
        },
        || u64::try_from(turmoil::sim_elapsed()?.as_nanos()).ok(),
    );
    // Record a hash that depends on the random seed of `HashMap`, so that a nondeterministic seed shows up as a
    // difference between the traces of two runs of the same simulation.
    trace.record(format_args!("keys {:016x}", RandomState::new().hash_one(config.seed)));
    let mut cluster = SimCluster::new(config, &config.dir, trace.clone(), &recorder)?;
    let mut nemesis = Nemesis::new(&mut cluster, recorder.clone());
    if config.delay_rounds > 0 {
        cluster.streams.enable_delays();
    }
    let mut recovery_time = None;
    let mut operator = config.members.then(|| Operator::new(&mut cluster, recorder.clone()));
    let stop = CancellationToken::new();
    start_clients(config, &mut cluster, &recorder, &stop);
    let old_disks = run_safety_phase(config, &mut cluster, &mut nemesis, operator.as_mut())
        .and_then(|()| run_later_phases(config, &mut cluster, &mut nemesis, &mut recovery_time))
        .and_then(|()| run_slow_phase(&mut cluster, &mut nemesis, operator.as_mut(), &recorder))
        .and_then(|()| stop_clients(&mut cluster, &stop))
        .and_then(|()| OldDisks::prepare(&mut cluster, operator.as_mut()))
        .and_then(|old_disks| run_final_reads(config, &mut cluster, &recorder).map(|()| old_disks));
    let mut membership = operator.as_ref().map(Operator::counts).unwrap_or_default();
    let mut checked = std::mem::take(&mut cluster.invariants.configurations.checked);
    checked.extend(operator.iter().flat_map(Operator::checks_performed));
    nemesis.record_active_faults();
    committed_log::record_logs(&cluster.machines, &recorder);
    let history_end = cluster.now_nanos();
    let violation = old_disks.and_then(|old_disks| {
        membership.extend(old_disks.counts().into_iter().filter(|_| config.members));
        checked.insert("A5", 1);
        old_disks.check(&mut cluster)
    });
    let violation = violation.err();
    let (simulated_time, committed, leaders) = (
        cluster.now(),
        cluster.invariants.max_committed_index,
        cluster.invariants.leaders,
    );
    let syncs = cluster.machines.iter().map(|machine| machine.disk.sync_count()).sum();
    let snapshots_sent = cluster.duplication.snapshots_sent();
    if violation.is_none() {
        (0..cluster.machines.len()).for_each(|at| cluster.crash(at, CrashKind::Process));
    }
    // Dropping the clients records their in-flight calls as unknown.
    drop(cluster);
    let mut history = recorder.finish().map_err(|error| error.to_string())?;
    history.faults.retain(|fault| fault.from <= history_end);
    let changes = count_membership_changes(&history).into_iter();
    membership.extend(changes.map(|(name, count)| (name, count as u64)));
    let (trace, events) = trace.hash_and_count();
    Ok(SimulationResult {
        history,
        violation,
        trace,
        events,
        simulated_time,
        committed,
        leaders,
        snapshots_sent,
        syncs,
        recovery_time,
        membership,
        checked,
    })
}

/// Forms the cluster, injects random faults, and heals them.
fn run_safety_phase(
    config: &SimulationConfig,
    cluster: &mut SimCluster,
    nemesis: &mut Nemesis,
    mut operator: Option<&mut Operator>,
) -> Result<(), String> {
    if cluster.random_ratio(1, 8) {
        form_cluster_with_late_member(cluster, nemesis)?;
    }
    let mut rollbacks = (!config.members).then(|| Rollbacks::new(cluster, config.random_faults_duration));
    while cluster.now() < config.random_faults_duration {
        if let Some(rollbacks) = &mut rollbacks {
            rollbacks.update(cluster, nemesis)?;
        }
        if rollbacks.as_ref().is_some_and(Rollbacks::is_detecting) {
            nemesis.update(cluster);
        } else {
            nemesis.update_and_inject(cluster);
        }
        if let Some(operator) = &mut operator {
            operator.update_and_act(cluster, nemesis)?;
        }
        cluster.step()?;
    }
    nemesis.heal(cluster);
    operator.map_or(Ok(()), |operator| operator.settle(cluster))
}

/// Runs the phases between the safety phase and the slow phase.
fn run_later_phases(
    config: &SimulationConfig,
    cluster: &mut SimCluster,
    nemesis: &mut Nemesis,
    recovery_time: &mut Option<Duration>,
) -> Result<(), String> {
    if cluster.streams.delays().is_some() {
        for _ in 0..config.delay_rounds.max(DELAY_ROUNDS) {
            let until = cluster.now() + nemesis.delay_messages(cluster) + PAUSE_AFTER_DELAY;
            while cluster.now() < until {
                nemesis.update(cluster);
                cluster.step()?;
            }
        }
    }
    // The checkers evaluate the long fault in isolation, so let the cluster recover from earlier faults first.
    run_for(cluster, PAUSE_BEFORE_LONG_FAULT)?;
    let long_phase = if cluster.random_ratio(1, 5) {
        nemesis.break_quorum(cluster);
        QUORUM_LOSS_DURATION
    } else if cluster.random_ratio(1, 4) {
        nemesis.isolate_minority(cluster);
        ISOLATED_MINORITY_DURATION
    } else {
        Duration::ZERO
    };
    run_under_faults(cluster, nemesis, long_phase)?;

    nemesis.heal(cluster);
    let faulty = if cluster.random_ratio(1, 2) {
        nemesis.inject_minority_faults(cluster)
    } else {
        Vec::new()
    };
    *recovery_time = Some(wait_for_commit(cluster, nemesis, &faulty, COMMIT_TIMEOUT)?);
    nemesis.heal(cluster);
    Ok(())
}

fn run_slow_phase(
    cluster: &mut SimCluster,
    nemesis: &mut Nemesis,
    operator: Option<&mut Operator>,
    recorder: &Recorder,
) -> Result<(), String> {
    let background = ActiveCondition::begin(cluster);
    let until = cluster.now() + SLOW_FAULTS_DURATION;
    while cluster.now() < until {
        nemesis.update_and_inject(cluster);
        cluster.step()?;
    }
    nemesis.heal(cluster);
    let faulty = nemesis.inject_minority_faults(cluster);
    wait_for_commit(cluster, nemesis, &faulty, PROGRESS_TIMEOUT)
        .and_then(|_| wait_for_stable_leader(cluster, nemesis))
        .map_err(|violation| format!("{} ({:?})", violation.replacen("A3:", "A4:", 1), background.condition))?;
    nemesis.heal(cluster);
    if let Some(operator) = operator.filter(|_| cluster.random_ratio(1, 3)) {
        operator.check_repair(cluster, nemesis)?;
    }
    background.end(cluster, recorder);
    Ok(())
}

fn wait_for_stable_leader(cluster: &mut SimCluster, nemesis: &mut Nemesis) -> Result<(), String> {
    let deadline = cluster.now() + PROGRESS_TIMEOUT;
    while cluster.now() < deadline {
        let elections = cluster.invariants.leaders;
        run_under_faults(cluster, nemesis, STABLE_LEADER_DURATION)?;
        if cluster.invariants.leaders == elections && cluster.leader().is_some() {
            return Ok(());
        }
    }
    Err(format!(
        "A4: no leader lasted for {STABLE_LEADER_DURATION:?}: {}",
        cluster.describe_nodes()
    ))
}

/// Lets the healed cluster run for a while, stops the clients, and waits until the nodes have converged.
fn stop_clients(cluster: &mut SimCluster, stop: &CancellationToken) -> Result<(), String> {
    let cooldown = if cluster.random_ratio(1, 3) {
        STEADY_STATE_DURATION
    } else {
        COOLDOWN
    };
    run_for(cluster, cooldown)?;

    stop.cancel();
    let until = cluster.now() + STOP_TIMEOUT;
    while !cluster.step()? {
        if cluster.now() >= until {
            return Err(format!("A2: a client didn't stop within {STOP_TIMEOUT:?}"));
        }
    }
    wait_for_convergence(cluster)
}

/// Forms the cluster while one member is unreachable, then kills enough other nodes that an election needs that
/// member's vote.
fn form_cluster_with_late_member(cluster: &mut SimCluster, nemesis: &mut Nemesis) -> Result<(), String> {
    let member = nemesis.isolate_member(cluster);
    wait_for_commit(cluster, nemesis, &[member], COMMIT_TIMEOUT)?;
    let killed = nemesis.force_late_member_vote(cluster, member);
    wait_for_commit(cluster, nemesis, &killed, COMMIT_TIMEOUT)?;
    nemesis.heal(cluster);
    Ok(())
}

/// Runs the simulation for `duration`.
fn run_for(cluster: &mut SimCluster, duration: Duration) -> Result<(), String> {
    let until = cluster.now() + duration;
    while cluster.now() < until {
        cluster.step()?;
    }
    Ok(())
}

/// Runs the simulation for `duration` with the current faults active, and records when a restarted node restores
/// quorum.
fn run_under_faults(cluster: &mut SimCluster, nemesis: &mut Nemesis, duration: Duration) -> Result<(), String> {
    let until = cluster.now() + duration;
    while cluster.now() < until {
        nemesis.record_majority_restored(cluster);
        cluster.step()?;
    }
    Ok(())
}

/// Starts clients of all kinds on a few hosts.
fn start_clients(config: &SimulationConfig, cluster: &mut SimCluster, recorder: &Recorder, stop: &CancellationToken) {
    let mut hosts: Vec<Vec<(u32, ClientKind)>> = vec![Vec::new(); CLIENT_HOSTS];
    for (number, kind) in (1..).zip(ClientKind::mix(config.clients)) {
        hosts[number as usize % CLIENT_HOSTS].push((number, kind));
    }
    for (at, kinds) in hosts.into_iter().enumerate() {
        let name = format!("c{}", at + 1);
        let (target, options) = (target(cluster, &name, 0..cluster.machines.len()), options(config));
        let (recorder, stop) = (recorder.clone(), stop.clone());
        cluster.sim.client(name.as_str(), async move {
            let clients = kinds.into_iter().map(|(number, kind)| {
                let client = traffic::run_client(
                    kind,
                    number,
                    target.clone(),
                    options.clone(),
                    recorder.clone(),
                    stop.clone(),
                );
                tokio::task::spawn_local(client)
            });
            for client in clients.collect::<Vec<_>>() {
                client.await?;
            }
            Ok(())
        });
        cluster.clients.push(name);
    }
}

/// Returns the client addresses of `nodes`, for a client on `host`.
fn target(cluster: &SimCluster, host: &str, nodes: impl IntoIterator<Item = usize>) -> Target {
    let node = |node: usize| {
        let name = cluster.name(node);
        let uri = format!("http://{name}:{CLIENT_PORT}").parse();
        (name, uri.expect("a host and a port form a valid URI"))
    };
    Target {
        nodes: nodes.into_iter().map(node).collect(),
        connector: cluster.streams.connector(host),
    }
}

fn options(config: &SimulationConfig) -> traffic::Options {
    traffic::Options {
        seed: config.seed,
        library_clock: roster_client::Clock::Runtime,
        ..traffic::Options::default()
    }
}

/// Waits until a healthy node applies a new client command, and returns the elapsed time. Commands that are already in
/// a log don't count.
fn wait_for_commit(
    cluster: &mut SimCluster,
    nemesis: &mut Nemesis,
    faulty: &[usize],
    timeout: Duration,
) -> Result<Duration, String> {
    let (started_at, before) = (cluster.now(), cluster.last_index());
    loop {
        nemesis.record_majority_restored(cluster);
        cluster.step()?;
        let elapsed = cluster.now() - started_at;
        if cluster.has_applied_command(before, faulty) {
            return Ok(elapsed);
        }
        if elapsed > timeout {
            let faulty: Vec<String> = faulty.iter().map(|at| cluster.name(*at)).collect();
            return Err(format!(
                "A3: a healthy majority (all nodes except {faulty:?}) applied no command after index {before} within \
                 {timeout:?}: {}",
                cluster.describe_nodes()
            ));
        }
    }
}

/// Waits until all nodes have the same applied index. The cluster must be healed and the clients stopped.
fn wait_for_convergence(cluster: &mut SimCluster) -> Result<(), String> {
    let until = cluster.now() + CONVERGENCE_TIMEOUT;
    while !cluster.has_converged() {
        cluster.step()?;
        if cluster.now() >= until {
            return Err(format!(
                "converges: the nodes didn't reach the same applied index within {CONVERGENCE_TIMEOUT:?}: {}",
                cluster.describe_nodes()
            ));
        }
    }
    Ok(())
}

/// Asks every node for its state hash and a list of all instances.
fn run_final_reads(config: &SimulationConfig, cluster: &mut SimCluster, recorder: &Recorder) -> Result<(), String> {
    let (target, options, recorder) = (
        target(cluster, "last", cluster.nodes()),
        options(config),
        recorder.clone(),
    );
    cluster.sim.client("last", async move {
        let unresponsive = traffic::final_reads(target.clone(), options, recorder.clone()).await;
        if !unresponsive.is_empty() {
            return Err(
                format!("A1: {unresponsive:?} didn't answer a linearizable list after all faults had ended").into(),
            );
        }
        for (node, uri) in &target.nodes {
            let endpoint = uri.to_string().parse::<roster_client::Endpoint>()?;
            let options = roster_client::Options {
                connector: target.connector.clone(),
                // Disable member discovery, so that the client can only request the state hash from this node.
                discover_members: false,
                ..roster_client::Options::default()
            };
            let answer = Client::new(endpoint.into(), options).state_hash(0).await?;
            recorder.record(Event::StateHash(NodeHash {
                node: node.clone(),
                applied_index: u64::try_from(answer.applied_index)?,
                revision: answer.header.map_or(0, |header| header.revision),
                hash: hex(&answer.hash),
                cluster_id: None,
            }));
        }
        Ok(())
    });
    let until = cluster.now() + FINAL_READS_TIMEOUT;
    while !cluster.step()? {
        if cluster.now() >= until {
            return Err(format!(
                "A1: the final reads didn't complete within {FINAL_READS_TIMEOUT:?}"
            ));
        }
    }
    Ok(())
}
