//! The definition of the command line, and the dispatch to its commands.

use std::{process::ExitCode, time::Duration};

use clap::{Args, Parser, Subcommand, ValueEnum};
use roster_client::{DEFAULT_ENDPOINTS, Endpoints};

#[cfg(feature = "server")]
use super::server::{DevArgs, ServerArgs};
use super::{
    bench,
    cluster::ClusterCommand,
    completion::CompletionArgs,
    edit::{DeregisterArgs, GetArgs, UpdateArgs},
    failure::Failure,
    health::HealthArgs,
    lease::LeaseCommand,
    list::ListArgs,
    output::Output,
    register::RegisterArgs,
    resolve::ResolveArgs,
    run::RunArgs,
    services::{NamespacesArgs, ServicesArgs},
    session::{Exit, Session},
    values,
    wait::WaitArgs,
    watch::WatchArgs,
};

/// The output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(super) enum Format {
    /// A table.
    #[default]
    Table,
    /// A table with more columns.
    Wide,
    /// One JSON object per line.
    Json,
}

/// The options that all commands accept.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Global options")]
pub(super) struct Global {
    /// Client addresses of the nodes, tried in turn; a port alone belongs to the preceding host
    #[arg(
        long,
        global = true,
        value_name = "HOST:PORT,…",
        env = "ROSTER_ENDPOINTS",
        default_value = DEFAULT_ENDPOINTS
    )]
    pub(super) endpoints: Endpoints,
    /// Namespace to use [default: default]
    #[arg(long, short, global = true, value_name = "NAME", env = "ROSTER_NAMESPACE")]
    pub(super) namespace: Option<String>,
    /// Output format
    #[arg(long, short, global = true, value_enum, value_name = "FORMAT", default_value_t)]
    pub(super) output: Format,
    /// Time limit for a call, including retries [default: 10s; health and cluster status: 2s]
    #[arg(long, global = true, value_name = "DURATION", value_parser = values::parse_nonzero_duration)]
    pub(super) timeout: Option<Duration>,
}

/// The command line of `roster`.
#[derive(Parser, Debug)]
#[command(
    name = "roster",
    version,
    about = "Roster is a service registry: services register their instances, clients list and watch them",
    after_help = "\
Examples:
  roster dev --nodes 3                      # run a whole cluster in one process
  roster run web --port 8080 -- ./server    # keep ./server registered while it runs
  roster list web --serving                 # list the instances that accept traffic
  roster watch web                          # print changes as they happen

Exit codes:
  0  success
  1  rejected or failed
  2  usage error
  3  cluster unavailable: no leader, quorum or connection
  4  outcome unknown: the write may have been applied"
)]
pub struct Arguments {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    #[cfg(feature = "server")]
    Server(Box<ServerArgs>),
    #[cfg(feature = "server")]
    Dev(DevArgs),
    Register(Box<RegisterArgs>),
    Run(Box<RunArgs>),
    Deregister(DeregisterArgs),
    Update(UpdateArgs),
    Get(GetArgs),
    List(ListArgs),
    Watch(WatchArgs),
    Services(ServicesArgs),
    Namespaces(NamespacesArgs),
    Resolve(ResolveArgs),
    Wait(WaitArgs),
    /// Manages leases
    #[command(subcommand)]
    Lease(LeaseCommand),
    /// Shows the nodes of the cluster, and manages its settings
    #[command(subcommand)]
    Cluster(ClusterCommand),
    Health(HealthArgs),
    /// Measures the performance of a cluster
    #[command(subcommand)]
    Bench(Box<roster_bench::Workload>),
    Completion(CompletionArgs),
}

impl Arguments {
    /// Runs the command and returns the exit code of the process.
    pub(super) fn run(self) -> ExitCode {
        let Self { global, command } = self;
        let mut output = match &command {
            #[cfg(feature = "server")]
            Command::Server(_) | Command::Dev(_) => Output::server_stdio(global.output),
            _ => Output::stdio(global.output),
        };
        let result = match command {
            #[cfg(feature = "server")]
            Command::Server(args) => args.run(&mut output),
            #[cfg(feature = "server")]
            Command::Dev(args) => args.run(&mut output),
            Command::Completion(args) => args.run(&mut output),
            command => return run_with_client(&global, command, output),
        };
        finish(output, result.map(|()| Exit::DONE))
    }
}

/// Runs a command that calls the cluster, on a tokio runtime of its own.
fn run_with_client(global: &Global, command: Command, output: Output) -> ExitCode {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    // A single thread isn't enough: a terminal that stops reading must not delay renewals in the background. `bench`
    // uses one thread per processor.
    if !matches!(command, Command::Bench(_)) {
        runtime.worker_threads(2);
    }
    let runtime = runtime.enable_all().build();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => {
            let failure = Failure::Failed(format!("cannot start the tokio runtime: {error}"));
            return finish(output, Err(failure));
        }
    };
    runtime.block_on(async {
        let mut session = Session::new(global, output);
        let result = dispatch(command, &mut session).await;
        finish(session.output, result)
    })
}

async fn dispatch(command: Command, session: &mut Session) -> Result<Exit, Failure> {
    match command {
        Command::Register(args) => args.run(session).await,
        Command::Run(args) => return args.run(session).await,
        Command::Deregister(args) => args.run(session).await,
        Command::Update(args) => args.run(session).await,
        Command::Get(args) => args.run(session).await,
        Command::List(args) => args.run(session).await,
        Command::Watch(args) => args.run(session).await,
        Command::Services(args) => args.run(session).await,
        Command::Namespaces(args) => args.run(session).await,
        Command::Resolve(args) => args.run(session).await,
        Command::Wait(args) => args.run(session).await,
        Command::Lease(command) => command.run(session).await,
        Command::Cluster(command) => command.run(session).await,
        Command::Health(args) => args.run(session).await,
        Command::Bench(workload) => bench::run(*workload, session).await,
        Command::Completion(_) => unreachable!("runs without a session"),
        #[cfg(feature = "server")]
        Command::Server(_) | Command::Dev(_) => unreachable!("runs without a session"),
    }
    .map(|()| Exit::DONE)
}

/// Flushes the output, prints the error if the command failed, and returns the exit code.
fn finish(mut output: Output, result: Result<Exit, Failure>) -> ExitCode {
    let result = result.and_then(|exit| output.flush().map(|()| exit));
    match result {
        Ok(exit) => exit.into(),
        Err(failure) => {
            output.failure(&failure);
            ExitCode::from(failure.exit_code())
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn command_definition_is_valid() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn every_command_has_help_and_examples() {
        fn check(command: &clap::Command, path: &str) {
            for sub in command.get_subcommands() {
                let path = format!("{path} {}", sub.get_name());
                if sub.has_subcommands() {
                    check(sub, &path);
                    continue;
                }
                assert!(sub.get_about().is_some(), "{path} has no help");
                let after = sub.get_after_help().map(ToString::to_string).unwrap_or_default();
                assert!(after.contains("Examples:"), "{path} has no examples");
                assert!(after.contains("  roster "), "{path} has no examples");
            }
        }
        check(&Arguments::command(), "roster");
    }

    #[test]
    fn global_options_work_before_and_after_command() {
        for words in [["roster", "-o", "json", "list"], ["roster", "list", "-o", "json"]] {
            let arguments = Arguments::try_parse_from(words).expect("valid");
            assert_eq!(arguments.global.output, Format::Json);
        }
    }

    #[test]
    fn contradictory_arguments_are_usage_errors() {
        for words in [
            &["roster", "register", "web", "--ttl", "5s", "--permanent"][..],
            &["roster", "register", "web", "--lease", "3", "--hold"],
            &["roster", "register"],
            &["roster", "run", "web"],
            &["roster", "list", "--all", "--prefix", "a"],
            &["roster", "list", "--endpoints", "::1"],
            &["roster", "list", "--timeout", "10"],
            &["roster", "wait", "web"],
            &["roster", "list", "-o", "yaml"],
        ] {
            let error = Arguments::try_parse_from(words).expect_err("contradiction");
            assert_eq!(error.exit_code(), 2, "{words:?}");
        }
    }
}
