//! Defines the command-line interface and dispatches to subcommands.

use std::{process::ExitCode, time::Duration};

use clap::{Args, Parser, Subcommand, ValueEnum};
use roster_client::{DEFAULT_ENDPOINTS, Endpoints};
use tokio::runtime::{Builder, Runtime};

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
    session::Session,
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
pub(super) struct GlobalArgs {
    /// Client addresses of the nodes, tried in turn; a bare port reuses the preceding host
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
    /// Timeout of a call, including retries [default: 10s; health and cluster status: 2s]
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
pub(super) struct Arguments {
    #[command(flatten)]
    global: GlobalArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    #[cfg(feature = "server")]
    Server(Box<crate::server::ServerOptions>),
    #[cfg(feature = "server")]
    Dev(crate::server::DevOptions),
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
        let output = match &self.command {
            #[cfg(feature = "server")]
            Command::Server(_) | Command::Dev(_) => Output::server_stdio(self.global.output),
            _ => Output::stdio(self.global.output),
        };
        let mut session = Session::new(self.global, output);
        let result = self.command.run(&mut session);
        match result.and_then(|code| session.output.flush().map(|()| code)) {
            Ok(code) => code,
            Err(failure) => {
                session.output.failure(&failure);
                failure.exit_code().into()
            }
        }
    }
}

impl Command {
    fn run(self, session: &mut Session) -> Result<ExitCode, Failure> {
        match self {
            #[cfg(feature = "server")]
            Self::Server(options) => super::server::run(*options, &mut session.output),
            #[cfg(feature = "server")]
            Self::Dev(options) => super::server::run_dev(&options, &mut session.output),
            Self::Completion(args) => args.run(&mut session.output),
            Self::Run(args) => return block_on(args.run(session)),
            Self::Register(args) => block_on(args.run(session)),
            Self::Deregister(args) => block_on(args.run(session)),
            Self::Update(args) => block_on(args.run(session)),
            Self::Get(args) => block_on(args.run(session)),
            Self::List(args) => block_on(args.run(session)),
            Self::Watch(args) => block_on(args.run(session)),
            Self::Services(args) => block_on(args.run(session)),
            Self::Namespaces(args) => block_on(args.run(session)),
            Self::Resolve(args) => block_on(args.run(session)),
            Self::Wait(args) => block_on(args.run(session)),
            Self::Lease(args) => block_on(args.run(session)),
            Self::Cluster(args) => block_on(args.run(session)),
            Self::Health(args) => block_on(args.run(session)),
            // Benchmarks use one thread per CPU.
            Self::Bench(workload) => build(&mut Builder::new_multi_thread())?.block_on(bench::run(*workload, session)),
        }?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Runs a command on a runtime with worker threads, so that a blocked terminal can't delay lease renewals.
fn block_on<T>(command: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = build(Builder::new_multi_thread().worker_threads(2))?;
    let result = runtime.block_on(command);
    // Don't wait for DNS lookups that have timed out.
    runtime.shutdown_background();
    result
}

fn build(builder: &mut Builder) -> Result<Runtime, Failure> {
    let result = builder.enable_all().build();
    result.map_err(|error| Failure::Failed(format!("cannot start the tokio runtime: {error}")))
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
                let examples = sub.get_after_help().map(ToString::to_string).unwrap_or_default();
                assert!(examples.contains("Examples:"), "{path} has no examples");
                assert!(examples.contains("  roster "), "{path} has no examples");
            }
        }
        check(&Arguments::command(), "roster");
    }

    #[test]
    fn global_options_work_before_and_after_command() {
        for args in [["roster", "-o", "json", "list"], ["roster", "list", "-o", "json"]] {
            let arguments = Arguments::try_parse_from(args).unwrap();
            assert_eq!(arguments.global.output, Format::Json);
        }
    }

    #[test]
    fn contradictory_arguments_are_usage_errors() {
        for args in [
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
            let error = Arguments::try_parse_from(args).expect_err("the arguments are invalid");
            assert_eq!(error.exit_code(), 2, "{args:?}");
        }
    }
}
