//! Simulates one seed, in a process of its own: `simulation --seed 7 --nodes 5`.
//!
//! Linking this binary overrides `getrandom` and `clock_gettime` for the whole process, so that hash maps, random
//! numbers and clocks are derived from the seed. It is therefore separate from `faults simulate`, which starts it for
//! each seed.

#![allow(clippy::print_stdout, reason = "the result is printed as a line of JSON")]

#[allow(dead_code, unreachable_pub, unused_imports, reason = "not every binary uses it")]
mod check;
#[allow(dead_code, unreachable_pub, reason = "not every binary uses it")]
mod description;
#[allow(dead_code, reason = "not every binary uses it")]
mod flow;
#[path = "../harness/mod.rs"]
mod harness;
#[allow(dead_code, unreachable_pub, unused_imports, reason = "not every binary uses it")]
mod history;
#[allow(dead_code, reason = "not every binary uses it")]
mod links;
mod overlapping;
#[allow(dead_code, unreachable_pub, reason = "not every binary uses it")]
mod recorder;
#[allow(dead_code, unreachable_pub, unused_imports, reason = "not every binary uses it")]
mod replay;
mod sim;
#[allow(dead_code, unreachable_pub, reason = "not every binary uses it")]
mod simulate;
#[allow(dead_code, reason = "not every binary uses it")]
mod stragglers;
#[allow(dead_code, unreachable_pub, unused_imports, reason = "not every binary uses it")]
mod traffic;

use std::{path::PathBuf, process::ExitCode, thread, time::Duration};

use clap::Parser;
use rand_of_mad_turmoil::{SeedableRng as _, rngs::StdRng};
use simulate::child::Scratch;

/// Simulates one cluster under faults and prints a report
#[derive(Clone, Debug, Parser)]
struct Arguments {
    /// Seed of all random choices
    #[arg(long)]
    seed: u64,
    /// Number of nodes
    #[arg(long, default_value_t = 3)]
    nodes: usize,
    /// Number of clients
    #[arg(long, default_value_t = 9)]
    clients: usize,
    /// Length of the phase with random faults, in simulated seconds
    #[arg(long, default_value_t = 12)]
    seconds: u64,
    /// Minimum number of times that messages are delayed after that phase, without any other fault
    #[arg(long, default_value_t = 0)]
    delays: u32,
    /// Write the history to this file
    #[arg(long)]
    history: Option<PathBuf>,
    /// Write every event of the trace to this file
    #[arg(long)]
    trace: Option<PathBuf>,
    /// Directory for the nodes' snapshots, which the caller removes (default: a temporary one)
    #[arg(long)]
    folder: Option<PathBuf>,
}

/// The stack size of the simulating thread, which is the default of a main thread.
const STACK_BYTES: usize = 8 << 20;

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if std::env::var_os("RUST_LOG").is_some() {
        tracing_subscriber::fmt()
            .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
            .with_writer(std::io::stderr)
            .init();
    }
    // Create the directory before randomness is simulated, so that a run doesn't depend on where its snapshots are.
    let scratch = arguments.folder.is_none().then(Scratch::new).transpose();
    let scratch = match scratch {
        Ok(scratch) => scratch,
        Err(error) => return not_set_up(&error.to_string()),
    };
    let own = scratch.as_ref().map(|scratch| scratch.folders().memory);
    let folder = arguments.folder.clone().or(own).unwrap_or_default();
    // In builds with the feature `failpoints`, this switches on the bugs that `FAILPOINTS` names.
    let _scenario = fail::FailScenario::setup();
    // From here on, randomness and time are simulated for the whole process.
    mad_turmoil::rand::set_rng(StdRng::seed_from_u64(arguments.seed));
    let _simulated_clocks = mad_turmoil::time::SimClocksGuard::init();
    // A thread chooses the keys of its hash maps when it creates the first one. The main thread already has keys from
    // the system, so simulate in a new thread, whose keys come from the seed.
    let simulating = thread::Builder::new().stack_size(STACK_BYTES);
    let simulated = simulating.spawn(move || one_seed(&arguments, folder));
    let ended = simulated.map(thread::JoinHandle::join);
    match ended {
        Ok(Ok(Ok(report))) => {
            println!(
                "{}",
                serde_json::to_string(&report).expect("a report can be encoded as JSON")
            );
            if report.violations.is_empty() {
                ExitCode::SUCCESS
            } else {
                ExitCode::FAILURE
            }
        }
        Ok(Ok(Err(problem))) => not_set_up(&problem),
        // The panic hook has printed the reason.
        Ok(Err(_panicked)) => ExitCode::from(PANICKED),
        Err(error) => not_set_up(&error.to_string()),
    }
}

/// The exit code of a Rust program whose main thread panics.
const PANICKED: u8 = 101;

fn not_set_up(problem: &str) -> ExitCode {
    println!("{problem}");
    u8::try_from(simulate::NOT_SET_UP).map_or(ExitCode::FAILURE, ExitCode::from)
}

/// Simulates the seed on the current thread.
fn one_seed(arguments: &Arguments, folder: PathBuf) -> Result<simulate::Report, String> {
    let plan = sim::Plan {
        seed: arguments.seed,
        nodes: arguments.nodes,
        clients: arguments.clients,
        safety: Duration::from_secs(arguments.seconds),
        delays: arguments.delays,
        trace: arguments.trace.clone(),
        folder,
    };
    let outcome = sim::simulate(&plan)?;
    let report = outcome.report(&plan);
    if let Some(path) = &arguments.history {
        outcome.history.write(path).map_err(|error| error.to_string())?;
    }
    Ok(report)
}
