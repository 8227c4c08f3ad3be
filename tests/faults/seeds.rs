//! The `faults simulate` command. Chooses the seeds, prints progress and results, and optionally records the run in
//! `docs/faults-ledger.md`.

#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a command prints its progress and its result"
)]

use std::{io, path::PathBuf, process::ExitCode, time::Instant};

use clap::Args;
use rand::Rng as _;

use crate::{
    processes::ledger::LedgerRow,
    simulate::{Campaign, Seed, child, run},
};

/// The options of `faults simulate`.
#[derive(Clone, Debug, Args)]
pub(crate) struct Arguments {
    /// Simulate only this seed
    #[arg(long, conflicts_with_all = ["seeds", "first"])]
    seed: Option<u64>,
    /// Number of consecutive seeds to simulate
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// First seed (default: random)
    #[arg(long)]
    first: Option<u64>,
    /// Number of nodes (default: 3 and 5 alternately, or 3 with --seed)
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=7))]
    nodes: Option<u8>,
    /// Also add, promote, remove, wipe and move nodes during the random faults
    #[arg(long)]
    members: bool,
    /// Length of the phase with random faults, in simulated seconds
    #[arg(long, default_value_t = 12)]
    seconds: u64,
    /// Number of simulations to run in parallel
    #[arg(long, default_value_t = 2)]
    parallel: usize,
    /// Directory in which to keep the histories of failed seeds
    #[arg(long)]
    keep: Option<PathBuf>,
    /// Add this run to the totals in docs/faults-ledger.md
    #[arg(long)]
    ledger: bool,
}

/// Simulates the chosen seeds and prints the result.
pub(crate) fn main(arguments: &Arguments) -> ExitCode {
    // Each seed runs in the `simulation` binary, which cargo puts in the same directory as the current executable.
    let program = match std::env::current_exe() {
        Ok(exe) => exe.with_file_name("simulation"),
        Err(error) => {
            eprintln!("can't find the path of this program: {error}");
            return ExitCode::from(2);
        }
    };
    let arguments = arguments.clone();
    let result = child::with_scratch(move |dirs| {
        let campaign = Campaign {
            program,
            seeds: arguments.seeds(),
            seconds: arguments.seconds,
            parallel: arguments.parallel,
            keep: arguments.keep.clone(),
            dirs: dirs.clone(),
        };
        simulate(&campaign, arguments.ledger).unwrap_or_else(|error| print_error(&error))
    });
    result.unwrap_or_else(|error| print_error(&error))
}

fn print_error(error: &io::Error) -> ExitCode {
    eprintln!("{error}");
    ExitCode::from(2)
}

fn simulate(campaign: &Campaign, ledger: bool) -> io::Result<ExitCode> {
    let started_at = Instant::now();
    let Some(first) = campaign.seeds.first() else {
        return Err(io::Error::other("no seeds to simulate: --seeds must be at least 1"));
    };
    let total = campaign.seeds.len();
    println!(
        "simulating {total} seeds, starting at {}, {} in parallel",
        first.number, campaign.parallel
    );
    let summary = run(campaign, |summary| {
        if summary.seeds % 10 == 0 || summary.seeds == total {
            println!("[{}/{total}] {}", summary.seeds, summary.short_report());
        }
    });
    let interrupted = child::is_interrupted();
    println!("{}", summary.full_report());
    if ledger && let Some((min, max)) = summary.seed_range {
        let first_failed = summary.failed.iter().map(|(seed, _)| seed.number).min();
        let first_failed = first_failed.map_or_else(String::new, |seed| format!(", first failure: {seed}"));
        let line = LedgerRow {
            harness: if first.members {
                "simulation, members"
            } else {
                "simulation"
            },
            seeds: format!("{min}–{max}{first_failed}"),
            runs: summary.seeds as u64,
            elapsed: started_at.elapsed(),
            calls: summary.total.calls.values().sum(),
            faults: summary.total.faults.values().sum(),
            violations: summary.failed.len() + summary.aggregate_violations().len(),
        };
        line.append()?;
    }
    if interrupted {
        println!("interrupted after {} of {total} seeds", summary.seeds);
        return Ok(ExitCode::FAILURE);
    }
    Ok(
        if summary.failed.is_empty() && summary.aggregate_violations().is_empty() {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        },
    )
}

impl Arguments {
    fn seeds(&self) -> Vec<Seed> {
        let first = self
            .seed
            .or(self.first)
            .unwrap_or_else(|| u64::from(rand::rng().random::<u32>()));
        let count = if self.seed.is_some() { 1 } else { self.seeds };
        let nodes = |number: u64| match self.nodes {
            Some(nodes) => usize::from(nodes),
            None if self.seed.is_some() => 3,
            None => 3 + 2 * usize::from(number % 2 == 1),
        };
        let numbers = first..first.saturating_add(count);
        numbers
            .map(|number| Seed {
                number,
                nodes: nodes(number),
                members: self.members,
            })
            .collect()
    }
}
