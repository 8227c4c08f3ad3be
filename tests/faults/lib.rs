//! Injects faults into clusters, records what clients observe, and checks the recorded history against Roster's
//! guarantees.

#![allow(unreachable_pub, reason = "the modules are private, and use `pub` for brevity")]
#![cfg_attr(test, allow(clippy::unwrap_used, reason = "tests may panic"))]

mod background;
mod check;
mod compose;
mod description;
mod flow;
mod history;
mod injected_bugs;
mod links;
mod overlapping;
mod processes;
mod recorder;
mod replay;
mod seeds;
mod sim;
mod simulate;
pub mod simulation;
mod stragglers;
mod traffic;

use std::process::ExitCode;

use clap::Parser;
use roster_harness as harness;

/// Injects faults into clusters and checks the recorded histories
#[derive(Parser)]
enum Command {
    /// Inject known bugs and verify that the checkers catch them
    InjectedBugs(injected_bugs::Arguments),
    /// Check recorded histories
    Check(check::Arguments),
    /// Inject faults into the compose cluster
    Compose(compose::Arguments),
    /// Inject faults into a cluster of real processes
    Run(processes::Arguments),
    /// Simulate clusters under faults, each in its own process
    Simulate(seeds::Arguments),
}

/// Runs the `faults` program.
pub fn main() -> ExitCode {
    match Command::parse() {
        Command::InjectedBugs(arguments) => injected_bugs::run(&arguments),
        Command::Check(arguments) => check::run(&arguments),
        Command::Compose(arguments) => compose::run(&arguments),
        Command::Run(arguments) => processes::run(&arguments),
        Command::Simulate(arguments) => seeds::main(&arguments),
    }
}
