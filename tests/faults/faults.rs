//! Injects faults into clusters, records what clients see, and checks it against Roster's guarantees.

#![cfg_attr(test, allow(clippy::unwrap_used, reason = "tests may panic"))]

#[allow(dead_code, unreachable_pub, unused_imports, reason = "not every binary uses it")]
mod check;
mod compose;
#[allow(dead_code, unreachable_pub, reason = "not every binary uses it")]
mod description;
#[allow(dead_code, reason = "not every binary uses it")]
mod flow;
#[path = "../harness/mod.rs"]
mod harness;
#[allow(dead_code, unreachable_pub, unused_imports, reason = "not every binary uses it")]
mod history;
mod injected_bugs;
#[allow(dead_code, reason = "not every binary uses it")]
mod links;
mod overlapping;
mod processes;
#[allow(dead_code, unreachable_pub, reason = "not every binary uses it")]
mod recorder;
#[allow(dead_code, unreachable_pub, unused_imports, reason = "not every binary uses it")]
mod replay;
mod seeds;
// Included only for its unit tests. Full simulations run in the `simulation` binary.
#[cfg(test)]
#[allow(dead_code, reason = "not every binary uses it")]
mod sim;
#[allow(unreachable_pub, reason = "not every binary uses it")]
mod simulate;
#[allow(dead_code, reason = "not every binary uses it")]
mod stragglers;
#[allow(dead_code, unreachable_pub, unused_imports, reason = "not every binary uses it")]
mod traffic;

use std::process::ExitCode;

use clap::Parser;

/// Injects faults into clusters and checks what clients saw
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

fn main() -> ExitCode {
    match Command::parse() {
        Command::InjectedBugs(arguments) => injected_bugs::run(&arguments),
        Command::Check(arguments) => check::run(&arguments),
        Command::Compose(arguments) => compose::run(&arguments),
        Command::Run(arguments) => processes::run(&arguments),
        Command::Simulate(arguments) => seeds::main(&arguments),
    }
}
