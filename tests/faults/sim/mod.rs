//! Deterministic simulation: runs a whole cluster on a simulated network, simulated disks and simulated clocks, in one
//! thread and from one seed. The nodes run the same code as in production.
//!
//! ```text
//! nemesis ── faults ──► world: machines with their nodes, clients, and the network between them
//!                         │
//!                         ├──► invariant checks, every few steps
//!                         ├──► trace: a hash of everything that happens
//!                         └──► history: calls, faults and committed logs ──► checkers, after the run
//! ```
//!
//! A run has these phases:
//!
//! 1. In some runs, the cluster forms while one member is unreachable.
//! 2. In the *safety phase*, random faults overlap.
//! 3. In some runs, messages are then delayed without any other fault.
//! 4. In some runs, a *long phase* follows with a single fault, which lasts long enough to check the guarantees that
//!    apply to sustained faults.
//! 5. In the *liveness phase*, at least a majority is healthy and must commit.
//! 6. Finally everything is healed, the clients stop, and every node must answer a list of all instances.
//!
//! A violation found during the run aborts it and is the only one reported, because the checkers can't run on an
//! incomplete history.
//!
//! Each seed runs in its own process, because hash map keys, randomness and clocks are overridden process-wide (see
//! `simulation.rs`).

mod clock;
mod committed_log;
mod disk;
mod fault_kind;
mod invariants;
mod member;
mod nemesis;
mod network;
mod peer_wrapper;
mod trace;
mod world;

use std::{
    hash::{BuildHasher as _, RandomState},
    path::PathBuf,
    time::Duration,
};

use roster_client::Client;
use tokio_util::sync::CancellationToken;

use self::{
    disk::Crash,
    fault_kind::FaultKind,
    member::CLIENT_PORT,
    nemesis::{LATE_MEMBER, Nemesis},
    trace::Trace,
    world::World,
};
use crate::{
    history::{Answer, Event, History, NodeHash, Run, hex},
    recorder::Recorder,
    simulate::{Report, Seed},
    traffic::{self, Kind, Target},
};

/// The number of hosts on which clients run.
const CLIENT_HOSTS: usize = 3;
/// The default number of rounds in the message delay phase, for runs with per-stream delays enabled.
const DELAY_ROUNDS: u32 = 3;
const PAUSE_AFTER_DELAY: Duration = Duration::from_millis(500);
/// The length of the long phase for quorum loss and for an isolated minority, respectively. Checkers A1, A2 and W11
/// ignore the first seconds and the end of a fault, so shorter phases would leave nothing to check.
const NO_MAJORITY_DURATION: Duration = Duration::from_secs(9);
const ISOLATED_MINORITY_DURATION: Duration = Duration::from_secs(14);
/// The pause before the long phase, so that earlier faults don't affect it.
const PAUSE_BEFORE_LONG_PHASE: Duration = Duration::from_millis(500);
/// The timeout for a healthy majority to commit. A campaign also checks the 99th percentile across seeds.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Clients keep running this long after the last fault.
const TRAFFIC_AFTER_HEALING: Duration = Duration::from_millis(1_500);
/// Replaces `TRAFFIC_AFTER_HEALING` in runs that test steady-state behaviour. It is longer because the checkers allow
/// several seconds for recovery after a fault.
const STEADY_STATE_DURATION: Duration = Duration::from_secs(7);
/// The timeout for the clients to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// The timeout for a healed cluster to converge on the same applied index.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for the final reads.
const FINAL_READS_TIMEOUT: Duration = Duration::from_secs(70);

/// The parameters of a simulation.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// The seed for all random choices.
    pub(crate) seed: u64,
    /// The number of nodes.
    pub(crate) nodes: usize,
    /// The number of clients.
    pub(crate) clients: usize,
    /// The length of the safety phase, in simulated time.
    pub(crate) safety: Duration,
    /// The minimum number of rounds in the message delay phase. If 0, the seed decides whether the phase runs.
    pub(crate) delays: u32,
    /// The file to write the trace to, if any.
    pub(crate) trace: Option<PathBuf>,
    /// The directory for the nodes' snapshots.
    pub(crate) dir: PathBuf,
}

/// The result of a simulation.
pub(crate) struct Outcome {
    /// The recorded history.
    pub(crate) history: History,
    /// The violation that ended the run early, if any.
    pub(crate) problem: Option<String>,
    /// A hash of everything that happened. Two runs of the same seed have the same hash.
    pub(crate) trace: u64,
    /// The number of events: messages delivered, faults, elections.
    pub(crate) events: u64,
    /// The simulated time.
    pub(crate) simulated: Duration,
    /// The number of committed log entries.
    pub(crate) committed: u64,
    /// The number of elections won.
    pub(crate) leaders: u64,
    /// The number of snapshot transfers between nodes.
    pub(crate) snapshots_sent: u64,
    /// The total number of disk syncs.
    pub(crate) syncs: u64,
    /// The time it took a healthy majority to commit a command after the faults.
    pub(crate) recovered: Option<Duration>,
}

impl Outcome {
    /// Summarizes the run. The results of the checkers are added later.
    pub(crate) fn report(&self, plan: &Plan) -> Report {
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let mut report = Report {
            seed: plan.seed,
            nodes: plan.nodes,
            trace: format!("{:016x}", self.trace),
            events: self.events,
            simulated_ms: millis(self.simulated),
            committed: self.committed,
            leaders: self.leaders,
            snapshots_sent: self.snapshots_sent,
            syncs: self.syncs,
            recovered_ms: self.recovered.map(millis),
            aborted: self.problem.is_some(),
            ..Report::default()
        };
        // Report a zero count for unused fault kinds, so that a campaign can detect kinds that no seed covered.
        for kind in FaultKind::ALL.iter().map(|kind| kind.name()).chain([LATE_MEMBER]) {
            report.faults.entry(kind.to_owned()).or_default();
        }
        for fault in &self.history.faults {
            *report.faults.entry(fault.kind.clone()).or_default() += 1;
        }
        for call in &self.history.calls {
            let outcome = match call.answer {
                Answer::Done { .. } => "done",
                Answer::Rejected { .. } => "rejected",
                Answer::Failed { .. } => "failed",
                Answer::Unknown { .. } => "unknown",
            };
            *report.calls.entry(outcome.to_owned()).or_default() += 1;
        }
        report
            .calls
            .insert("watches".to_owned(), self.history.watches.len() as u64);
        if let Some(problem) = &self.problem {
            let (checker, description) = problem.split_once(": ").unwrap_or(("problem", problem));
            report.violations.push((checker.to_owned(), description.to_owned()));
        }
        report
    }
}

/// Runs a simulation.
///
/// # Errors
/// The simulation couldn't be set up. This is a harness failure, not a violation.
pub(crate) fn simulate(plan: &Plan) -> Result<Outcome, String> {
    let trace = match &plan.trace {
        Some(path) => Trace::to_file(path).map_err(|error| error.to_string())?,
        None => Trace::default(),
    };
    let recorder = Recorder::with_clock(
        Run {
            harness: Run::SIMULATION.to_owned(),
            seed: plan.seed,
            nodes: u32::try_from(plan.nodes).unwrap_or(0),
            replay: Seed {
                number: plan.seed,
                nodes: plan.nodes,
            }
            .replay(),
        },
        || u64::try_from(turmoil::sim_elapsed()?.as_nanos()).ok(),
    );
    // Include the hash map keys in the trace, to detect if they differ between runs of the same seed.
    trace.note(format_args!("keys {:016x}", RandomState::new().hash_one(plan.seed)));
    let mut world = World::new(plan, &plan.dir, trace.clone(), &recorder)?;
    let mut nemesis = Nemesis::new(&mut world, recorder.clone());
    if plan.delays > 0 {
        world.streams.make_delayable();
    }
    let mut recovered = None;
    let problem = run(plan, &mut world, &mut nemesis, &recorder, &mut recovered).err();
    nemesis.record_active();
    committed_log::dump(&world.machines, &recorder);
    let (simulated, committed, leaders) = (world.now(), world.invariants.highest, world.invariants.leaders);
    let syncs = world.machines.iter().map(|machine| machine.disk.syncs()).sum();
    let snapshots_sent = world.duplication.snapshots_sent();
    if problem.is_none() {
        (0..world.machines.len()).for_each(|at| world.crash(at, Crash::Process));
    }
    // Dropping the clients records their in-flight calls as unknown.
    drop(world);
    let history = recorder.finish().map_err(|error| error.to_string())?;
    let (trace, events) = trace.hash_and_count();
    Ok(Outcome {
        history,
        problem,
        trace,
        events,
        simulated,
        committed,
        leaders,
        snapshots_sent,
        syncs,
        recovered,
    })
}

fn run(
    plan: &Plan,
    world: &mut World,
    nemesis: &mut Nemesis,
    recorder: &Recorder,
    recovered: &mut Option<Duration>,
) -> Result<(), String> {
    let stop = CancellationToken::new();
    start_clients(plan, world, recorder, &stop);
    if world.random_ratio(1, 8) {
        form_without_a_member(world, nemesis)?;
    }
    while world.now() < plan.safety {
        nemesis.update_and_inject(world);
        world.step()?;
    }

    nemesis.heal(world);
    if world.streams.delays().is_some() {
        for _ in 0..plan.delays.max(DELAY_ROUNDS) {
            let until = world.now() + nemesis.delay_messages(world) + PAUSE_AFTER_DELAY;
            while world.now() < until {
                nemesis.update(world);
                world.step()?;
            }
        }
    }
    // The checkers evaluate the long fault in isolation, so let the cluster recover from earlier faults first.
    run_for(world, PAUSE_BEFORE_LONG_PHASE)?;
    let long_phase = if world.random_ratio(1, 5) {
        nemesis.remove_majority(world);
        NO_MAJORITY_DURATION
    } else if world.random_ratio(1, 4) {
        nemesis.isolate_minority(world);
        ISOLATED_MINORITY_DURATION
    } else {
        Duration::ZERO
    };
    run_for_with_faults(world, nemesis, long_phase)?;

    nemesis.heal(world);
    let faulty = if world.random_ratio(1, 2) {
        nemesis.fault_minority(world)
    } else {
        Vec::new()
    };
    *recovered = Some(wait_for_commit(world, nemesis, &faulty)?);
    nemesis.heal(world);
    let cooldown = if world.random_ratio(1, 3) {
        STEADY_STATE_DURATION
    } else {
        TRAFFIC_AFTER_HEALING
    };
    run_for(world, cooldown)?;

    stop.cancel();
    let until = world.now() + STOP_TIMEOUT;
    while !world.step()? {
        if world.now() >= until {
            return Err(format!("A2: a client didn't stop within {STOP_TIMEOUT:?}"));
        }
    }
    wait_until_settled(world)?;
    final_reads(plan, world, recorder)
}

/// Forms the cluster while a member is unreachable. Then makes the others depend on that member's vote.
fn form_without_a_member(world: &mut World, nemesis: &mut Nemesis) -> Result<(), String> {
    let member = nemesis.isolate_member(world);
    wait_for_commit(world, nemesis, &[member])?;
    let killed = nemesis.require_late_member(world, member);
    wait_for_commit(world, nemesis, &killed)?;
    nemesis.heal(world);
    Ok(())
}

/// Runs the simulation for a while.
fn run_for(world: &mut World, duration: Duration) -> Result<(), String> {
    let until = world.now() + duration;
    while world.now() < until {
        world.step()?;
    }
    Ok(())
}

/// Runs the simulation for `duration` with the current faults active, and records when a restarted node restores
/// quorum.
fn run_for_with_faults(world: &mut World, nemesis: &mut Nemesis, duration: Duration) -> Result<(), String> {
    let until = world.now() + duration;
    while world.now() < until {
        nemesis.note_restored_majority(world);
        world.step()?;
    }
    Ok(())
}

/// Starts clients of all kinds on a few hosts.
fn start_clients(plan: &Plan, world: &mut World, recorder: &Recorder, stop: &CancellationToken) {
    let mut hosts: Vec<Vec<(u32, Kind)>> = vec![Vec::new(); CLIENT_HOSTS];
    for (number, kind) in (1..).zip(Kind::mixture(plan.clients)) {
        hosts[number as usize % CLIENT_HOSTS].push((number, kind));
    }
    for (at, kinds) in hosts.into_iter().enumerate() {
        let name = format!("c{}", at + 1);
        let (target, options) = (target(plan, world, &name), options(plan));
        let (recorder, stop) = (recorder.clone(), stop.clone());
        world.sim.client(name.as_str(), async move {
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
        world.clients.push(name);
    }
}

fn target(plan: &Plan, world: &World, host: &str) -> Target {
    let node = |number: usize| {
        let uri = format!("http://n{number}:{CLIENT_PORT}")
            .parse()
            .expect("a host and a port form a valid URI");
        (format!("n{number}"), uri)
    };
    Target {
        nodes: (1..=plan.nodes).map(node).collect(),
        connector: world.streams.connector(host),
    }
}

fn options(plan: &Plan) -> traffic::Options {
    traffic::Options {
        seed: plan.seed,
        library_clock: roster_client::Clock::Runtime,
        ..traffic::Options::default()
    }
}

/// Waits until a healthy node applies a client command appended after the wait began. Returns the elapsed time.
fn wait_for_commit(world: &mut World, nemesis: &mut Nemesis, faulty: &[usize]) -> Result<Duration, String> {
    let (started_at, before) = (world.now(), world.last_index());
    loop {
        nemesis.note_restored_majority(world);
        world.step()?;
        let elapsed = world.now() - started_at;
        if world.has_applied_command(before, faulty) {
            return Ok(elapsed);
        }
        if elapsed > COMMIT_TIMEOUT {
            let faulty: Vec<String> = faulty.iter().map(|at| world.name(*at)).collect();
            return Err(format!(
                "A3: a healthy majority (all nodes except {faulty:?}) applied no command after index {before} within \
                 {COMMIT_TIMEOUT:?}: {}",
                world.status()
            ));
        }
    }
}

/// Waits until all nodes have the same applied index. The cluster must be healed and the clients stopped.
fn wait_until_settled(world: &mut World) -> Result<(), String> {
    let until = world.now() + SETTLE_TIMEOUT;
    while !world.is_settled() {
        world.step()?;
        if world.now() >= until {
            return Err(format!(
                "converges: the nodes didn't apply the same index within {SETTLE_TIMEOUT:?}: {}",
                world.status()
            ));
        }
    }
    Ok(())
}

/// Requests a list of all instances and the hash of the state from every node.
fn final_reads(plan: &Plan, world: &mut World, recorder: &Recorder) -> Result<(), String> {
    let (target, options, recorder) = (target(plan, world, "last"), options(plan), recorder.clone());
    world.sim.client("last", async move {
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
                ..roster_client::Options::default()
            };
            let answer = Client::new(endpoint.into(), options).state_hash(0).await?;
            recorder.record(Event::StateHash(NodeHash {
                node: node.clone(),
                applied_index: u64::try_from(answer.applied_index)?,
                revision: answer.header.map_or(0, |header| header.revision),
                hash: hex(&answer.hash),
            }));
        }
        Ok(())
    });
    let until = world.now() + FINAL_READS_TIMEOUT;
    while !world.step()? {
        if world.now() >= until {
            return Err(format!(
                "A1: the final reads weren't answered within {FINAL_READS_TIMEOUT:?}"
            ));
        }
    }
    Ok(())
}
