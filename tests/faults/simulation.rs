//! The command line of the `simulation` program, which simulates one seed.

#![allow(clippy::print_stdout, reason = "the result is printed as a line of JSON")]

use std::{path::PathBuf, process::ExitCode, thread, time::Duration};

use clap::Parser;

use crate::{
    sim,
    simulate::{self, child::Scratch},
};

/// Simulates one cluster under faults and prints a report
#[derive(Clone, Debug, Parser)]
struct Arguments {
    /// Seed for all random choices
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
    /// Minimum number of message delay rounds after the random faults
    #[arg(long, default_value_t = 0)]
    delays: u32,
    /// Write the history to this file
    #[arg(long)]
    history: Option<PathBuf>,
    /// Write every event of the trace to this file
    #[arg(long)]
    trace: Option<PathBuf>,
    /// Directory for the nodes' snapshots; not removed on exit (default: a temporary directory)
    #[arg(long)]
    folder: Option<PathBuf>,
}

/// The stack size of the simulation thread, matching the main thread's default.
const STACK_BYTES: usize = 8 << 20;

/// Runs the program. `simulate_process` receives the seed, and must simulate randomness and time for the whole process
/// until the guard that it returns is dropped.
pub fn main<Guard>(simulate_process: impl FnOnce(u64) -> Guard) -> ExitCode {
    let arguments = Arguments::parse();
    if std::env::var_os("RUST_LOG").is_some() {
        tracing_subscriber::fmt()
            .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
            .with_writer(std::io::stderr)
            .init();
    }
    // Create the directory before seeding the RNG, so that a run is the same with and without `--folder`.
    let scratch = arguments.folder.is_none().then(Scratch::new).transpose();
    let scratch = match scratch {
        Ok(scratch) => scratch,
        Err(error) => return setup_failed(&error.to_string()),
    };
    let temp_dir = scratch.as_ref().map(|scratch| scratch.dirs().memory);
    let dir = arguments.folder.clone().or(temp_dir).unwrap_or_default();
    // With the `failpoints` feature, this enables the bugs listed in `FAILPOINTS`.
    let _scenario = fail::FailScenario::setup();
    let _guard = simulate_process(arguments.seed);
    // Hash map keys are initialized once per thread. The main thread already got its keys from the OS, so run the
    // simulation on a new thread, whose keys come from the seed.
    let builder = thread::Builder::new().stack_size(STACK_BYTES);
    let handle = builder.spawn(move || simulate_seed(&arguments, dir));
    let result = handle.map(thread::JoinHandle::join);
    match result {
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
        Ok(Ok(Err(problem))) => setup_failed(&problem),
        // The panic hook has printed the reason.
        Ok(Err(_panicked)) => ExitCode::from(PANICKED),
        Err(error) => setup_failed(&error.to_string()),
    }
}

/// The exit code of a Rust program whose main thread panics.
const PANICKED: u8 = 101;

fn setup_failed(problem: &str) -> ExitCode {
    println!("{problem}");
    u8::try_from(simulate::SETUP_FAILED).map_or(ExitCode::FAILURE, ExitCode::from)
}

/// Simulates the seed on the current thread.
fn simulate_seed(arguments: &Arguments, dir: PathBuf) -> Result<simulate::Report, String> {
    let plan = sim::Plan {
        seed: arguments.seed,
        nodes: arguments.nodes,
        clients: arguments.clients,
        safety: Duration::from_secs(arguments.seconds),
        delays: arguments.delays,
        trace: arguments.trace.clone(),
        dir,
    };
    let outcome = sim::simulate(&plan)?;
    let report = outcome.report(&plan);
    if let Some(path) = &arguments.history {
        outcome.history.write(path).map_err(|error| error.to_string())?;
    }
    Ok(report)
}
