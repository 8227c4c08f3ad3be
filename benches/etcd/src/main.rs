//! Compares Roster with etcd, and measures Roster with a million instances.
//!
//! - `etcd` runs one workload against an etcd cluster, as `roster bench` does against Roster. Both are built on
//!   `roster-bench` and print the same JSON object.
//! - `compare` starts clusters of three nodes, runs both commands in turn, and prints one table.
//! - `echo` measures gRPC overhead against a no-op server.
//! - `scale` fills Roster with a million instances, keeps them alive under load, and compares the cost of calls with
//!   a 10,000-instance baseline.

mod compare;
mod echo;
mod error;
mod etcd;
mod scale;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use roster_harness::processes as harness;

use crate::error::Error;

/// Uses the same allocator as `roster bench`, so that the two load generators are comparable.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Compares Roster with etcd under the same workloads
#[derive(Parser, Debug)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    Etcd(etcd::EtcdArgs),
    Compare(compare::CompareArgs),
    Echo(echo::EchoArgs),
    Scale(scale::ScaleArgs),
    #[command(hide = true)]
    EchoServer(echo::EchoServerArgs),
    #[command(hide = true)]
    KillAndRestart(compare::KillAndRestartArgs),
}

#[tokio::main]
async fn main() -> ExitCode {
    let result = match Arguments::parse().command {
        Command::Etcd(args) => args.run().await,
        Command::Compare(args) => args.run().await,
        Command::Echo(args) => args.run().await,
        Command::Scale(args) => args.run().await,
        Command::EchoServer(args) => args.run().await,
        Command::KillAndRestart(args) => args.run(),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(Error(error)) => {
            eprintln!("bench-etcd: {error}");
            ExitCode::FAILURE
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    #[test]
    fn command_line_is_valid() {
        super::Arguments::command().debug_assert();
    }
}
