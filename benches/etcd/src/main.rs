//! Compares Roster with etcd, Consul and ZooKeeper, and measures Roster under floods and with a million instances.
//!
//! - `etcd` runs one workload against an etcd cluster, as `roster bench` does against Roster. Both are built on
//!   `roster-bench` and print the same JSON object.
//! - `fleet`, `lookup` and `zookeeper` are workloads that call Roster and the other systems with the same code.
//! - `libraries` runs a fleet of programs that use `roster-client` or `etcd-client`.
//! - `compare` starts clusters of three nodes, runs those commands in turn, and prints one table.
//! - `flood` measures Roster with ever more callers, beside short leases.
//! - `echo` measures gRPC overhead against a no-op server.
//! - `scale` fills Roster with a million instances, keeps them alive under load, and compares the cost of calls with
//!   a 10,000-instance baseline.

mod compare;
mod echo;
mod error;
mod etcd;
mod fleet;
mod flood;
mod grpc;
mod http;
mod lookup;
mod report;
mod scale;
mod zookeeper;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use roster_harness::processes as harness;
use rustix::process::{Resource, getrlimit, setrlimit};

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
    Fleet(fleet::FleetArgs),
    Libraries(fleet::LibrariesArgs),
    Lookup(lookup::LookupArgs),
    Zookeeper(zookeeper::ZookeeperArgs),
    Compare(compare::CompareArgs),
    Flood(flood::FloodArgs),
    Echo(echo::EchoArgs),
    Scale(scale::ScaleArgs),
    #[command(hide = true)]
    EchoServer(echo::EchoServerArgs),
    #[command(hide = true)]
    KillAndRestart(compare::KillAndRestartArgs),
}

#[tokio::main]
async fn main() -> ExitCode {
    raise_file_limit();
    let result = match Arguments::parse().command {
        Command::Etcd(args) => args.run().await,
        Command::Fleet(args) => args.run().await,
        Command::Libraries(args) => args.run().await,
        Command::Lookup(args) => args.run().await,
        Command::Zookeeper(args) => args.run().await,
        Command::Compare(args) => args.run().await,
        Command::Flood(args) => args.run().await,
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

/// Lets this process and its children open thousands of connections.
fn raise_file_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        eprintln!("bench-etcd: cannot raise the limit on open files: {error}");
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
