//! The command line of the `simulation` program, which simulates one seed.

#![allow(clippy::print_stdout, reason = "the result is printed as a line of JSON")]

use std::{path::PathBuf, process::ExitCode, thread, time::Duration};

use clap::Parser;

use crate::{
    sim,
    simulate::{self, child::ScratchSpace},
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
    /// Also make membership changes during the random fault phase
    #[arg(long)]
    members: bool,
    /// Number of clients
    #[arg(long, default_value_t = 12)]
    clients: usize,
    /// Duration of the random fault phase, in simulated seconds
    #[arg(long, default_value_t = 12)]
    seconds: u64,
    /// Minimum number of rounds of peer message delays to run after the random faults
    #[arg(long, default_value_t = 0)]
    delays: u32,
    /// Write the history to this file
    #[arg(long)]
    history: Option<PathBuf>,
    /// Write every event of the trace to this file
    #[arg(long)]
    trace: Option<PathBuf>,
    /// Directory for the nodes' snapshots; not removed on exit (default: a temporary directory)
    #[arg(long = "folder")]
    dir: Option<PathBuf>,
}

/// The stack size of the simulation thread, matching the main thread's default.
const STACK_BYTES: usize = 8 << 20;

/// Runs the program. `make_deterministic` is called with the seed. It must replace the process's sources of randomness
/// and time with simulated ones until the returned guard is dropped.
pub fn main<Guard>(make_deterministic: impl FnOnce(u64) -> Guard) -> ExitCode {
    let arguments = Arguments::parse();
    if std::env::var_os("RUST_LOG").is_some() {
        tracing_subscriber::fmt()
            .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
            .with_writer(std::io::stderr)
            .init();
    }
    // Create the temporary directory before seeding the RNG, so that `--folder` doesn't affect the random sequence.
    let scratch = arguments.dir.is_none().then(ScratchSpace::new).transpose();
    let scratch = match scratch {
        Ok(scratch) => scratch,
        Err(error) => return setup_failed(&error.to_string()),
    };
    let temp_dir = scratch.as_ref().map(|scratch| scratch.dirs().memory);
    let dir = arguments.dir.clone().or(temp_dir).unwrap_or_default();
    // With the `failpoints` feature, this enables the bugs listed in `FAILPOINTS`.
    let _scenario = fail::FailScenario::setup();
    let _guard = make_deterministic(arguments.seed);
    // `HashMap` seeds its hasher once per thread, and the main thread has already been seeded by the OS. Run the
    // simulation on a new thread, so that hashing depends only on the simulation seed.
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
        Ok(Ok(Err(reason))) => setup_failed(&reason),
        // The panic hook has printed the reason.
        Ok(Err(_panicked)) => ExitCode::from(PANIC_EXIT_CODE),
        Err(error) => setup_failed(&error.to_string()),
    }
}

/// The exit code of a Rust program whose main thread panics.
const PANIC_EXIT_CODE: u8 = 101;

fn setup_failed(reason: &str) -> ExitCode {
    println!("{reason}");
    u8::try_from(simulate::SETUP_FAILED_EXIT_CODE).map_or(ExitCode::FAILURE, ExitCode::from)
}

/// Simulates the seed on the current thread.
fn simulate_seed(arguments: &Arguments, dir: PathBuf) -> Result<simulate::Report, String> {
    let config = sim::SimulationConfig {
        seed: arguments.seed,
        nodes: arguments.nodes,
        members: arguments.members,
        clients: arguments.clients,
        random_faults_duration: Duration::from_secs(arguments.seconds),
        delay_rounds: arguments.delays,
        trace: arguments.trace.clone(),
        dir,
    };
    let outcome = sim::simulate(&config)?;
    let report = outcome.report(&config);
    if let Some(path) = &arguments.history {
        outcome.history.write(path).map_err(|error| error.to_string())?;
    }
    Ok(report)
}
