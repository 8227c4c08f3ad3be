//! The command-line interface, with one module per command or group of commands.
//!
//! Commands print through the `output` module, which handles closed pipes. They generally leave retries to the client
//! library, which decides what is safe to retry.
//!
//! The `failure` module defines the exit codes, and `roster --help` documents them.

mod agent;
mod auth;
#[doc(hidden)]
pub mod bench;
#[cfg(feature = "server")]
mod cert;
mod check;
mod cluster;
mod cluster_summary;
mod datacenters;
mod drain;
mod edit;
mod etcd;
mod explain;
mod failure;
mod health;
mod import;
mod init;
mod instance;
mod kv;
mod lease;
mod list;
mod lock;
mod members;
mod output;
mod process;
mod register;
mod resolve;
mod run;
mod runtime;
mod select;
#[cfg(feature = "server")]
mod server;
mod session;
mod settings;
mod signals;
#[cfg(feature = "server")]
mod snapshot;
mod spellings;
mod table;
mod values;
mod wait;
mod watch;

use std::{env, ffi::OsString, io, process::ExitCode};

use clap::{CommandFactory, FromArgMatches as _, Parser, Subcommand};
use clap_complete::Shell;
use tokio::runtime::Builder;

use self::{
    cluster::ClusterCommand,
    drain::{DrainArgs, DrainsArgs, UndrainArgs},
    edit::{DeregisterArgs, GetArgs, UpdateArgs},
    failure::Failure,
    health::HealthArgs,
    lease::LeaseCommand,
    list::{ListArgs, NamespacesArgs, ServicesArgs},
    output::Output,
    register::RegisterArgs,
    resolve::ResolveArgs,
    run::RunArgs,
    runtime::{block_on, build_runtime},
    session::{GlobalArgs, Session},
    wait::WaitArgs,
    watch::WatchArgs,
};

/// The top-level command-line arguments.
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
  roster kv put config/color blue           # store a value
  roster lock backup -- ./backup            # run ./backup on one host at a time

Exit codes:
  0  success
  1  rejected or failed
  2  usage error
  3  cluster unavailable: no leader, quorum or connection
  4  outcome unknown: the write may have been applied
  5  lock not acquired in time (lock)
  6  lock or leadership lost (lock, elect)"
)]
pub struct Arguments {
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
    Agent(Box<agent::AgentArgs>),
    Register(Box<RegisterArgs>),
    Run(Box<RunArgs>),
    Deregister(DeregisterArgs),
    Update(UpdateArgs),
    Drain(DrainArgs),
    Undrain(UndrainArgs),
    Drains(DrainsArgs),
    Get(GetArgs),
    Explain(explain::ExplainArgs),
    List(ListArgs),
    Watch(WatchArgs),
    Services(ServicesArgs),
    Namespaces(NamespacesArgs),
    Datacenters(datacenters::DatacentersArgs),
    Resolve(ResolveArgs),
    Wait(WaitArgs),
    /// Reads, writes and watches keys
    ///
    /// These are the same keys that etcd clients see. They don't belong to any namespace.
    #[command(subcommand)]
    Kv(kv::KvCommand),
    Lock(lock::LockArgs),
    Elect(lock::ElectArgs),
    /// Manages leases
    #[command(subcommand)]
    Lease(LeaseCommand),
    /// Inspects the cluster, and manages its members and settings
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Manages tokens and anonymous access
    ///
    /// Commands authenticate with the token from --token-file, ROSTER_TOKEN_FILE or ROSTER_TOKEN.
    #[command(subcommand)]
    Auth(auth::AuthCommand),
    /// Copies keys and services from etcd, Consul, ZooKeeper or Eureka
    ///
    /// An import only reads the source, and ends with a comparison. It can be interrupted and repeated, and by default
    /// changes nothing in Roster that others have written. It needs an admin token if the cluster requires tokens.
    #[command(subcommand)]
    Import(Box<import::ImportCommand>),
    /// Saves and inspects backups
    ///
    /// To restore a backup, start a new cluster with empty data directories and `roster server --restore FILE`.
    #[cfg(feature = "server")]
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    #[cfg(feature = "server")]
    Cert(cert::CertArgs),
    Health(HealthArgs),
    /// Measures the performance of a cluster
    #[command(subcommand)]
    Bench(Box<roster_bench::Workload>),
    /// Generates a shell completion script
    #[command(after_help = "\
Examples:
  source <(roster completion bash)
  roster completion zsh > ~/.zfunc/_roster
  roster completion fish > ~/.config/fish/completions/roster.fish")]
    Completion {
        /// Name of the shell
        shell: Shell,
    },
}

/// Parses the process arguments, runs the command and returns its exit code.
pub fn main() -> ExitCode {
    if init::is_pid_1()
        && let Ok(Arguments { global, command }) = parse(env::args_os())
        && matches!(command, Command::Run(_) | Command::Lock(_) | Command::Elect(_))
    {
        match init::run() {
            Ok(code) => return code,
            Err(failure) => {
                let mut output = Output::new(global.output, io::stdout(), io::stderr());
                output.print_note(&format!("orphans won't be reaped: {failure}"));
            }
        }
    }
    run(env::args_os())
}

/// Runs a command line, whose first word is the program's name, and returns its exit code.
pub fn run(words: impl IntoIterator<Item = OsString>) -> ExitCode {
    if let Some(code) = lock::run_helper_process() {
        return code;
    }
    match parse(words) {
        Ok(arguments) => execute(arguments),
        Err(error) => {
            // Printing fails if the pipe is closed, which leaves nowhere to report it.
            error.print().ok();
            u8::try_from(error.exit_code()).map_or(ExitCode::FAILURE, ExitCode::from)
        }
    }
}

fn parse(words: impl IntoIterator<Item = OsString>) -> Result<Arguments, clap::Error> {
    let mut command = spellings::apply(Arguments::command());
    let mut matches = command.try_get_matches_from_mut(words)?;
    Arguments::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut command))
}

fn execute(Arguments { mut global, command }: Arguments) -> ExitCode {
    let output = if command.is_daemon() {
        // A daemon must not block on standard error if the pipe is full.
        Output::new(
            global.output,
            io::stdout(),
            io::LineWriter::new(crate::telemetry::Stderr),
        )
    } else {
        Output::new(global.output, io::BufWriter::new(io::stdout()), io::stderr())
    };
    if matches!(command, Command::Agent(_)) {
        // For `roster agent`, `--data-dir` is the agent's own data directory, so don't use it to locate a node's admin
        // socket.
        global.data_dir = None;
    }
    let mut session = Session::new(global, output);
    let result = command.run(&mut session);
    match result.and_then(|code| session.output.flush().map(|()| code)) {
        Ok(code) => code,
        Err(failure) => {
            session.output.print_fatal_error(&failure);
            failure.exit_code().into()
        }
    }
}

impl Command {
    fn is_daemon(&self) -> bool {
        match self {
            #[cfg(feature = "server")]
            Self::Server(_) | Self::Dev(_) => true,
            Self::Agent(_) => true,
            _ => false,
        }
    }

    fn calls_cluster(&self) -> bool {
        match self {
            #[cfg(feature = "server")]
            Self::Server(_) | Self::Dev(_) | Self::Cert(_) => false,
            Self::Completion { .. } => false,
            _ => true,
        }
    }

    fn run(self, session: &mut Session) -> Result<ExitCode, Failure> {
        if self.calls_cluster() {
            session.load_credentials()?;
        }
        match self {
            #[cfg(feature = "server")]
            Self::Cert(args) => args.run(&mut session.output),
            #[cfg(feature = "server")]
            Self::Snapshot(command) => block_on(command.run(session)),
            #[cfg(feature = "server")]
            Self::Server(options) => server::run(*options, &mut session.output),
            #[cfg(feature = "server")]
            Self::Dev(options) => server::run_dev(&options, &mut session.output),
            Self::Agent(args) => block_on(args.run(session)),
            Self::Completion { shell } => {
                let mut script = Vec::new();
                clap_complete::generate(shell, &mut Arguments::command(), "roster", &mut script);
                session.output.print_bytes(&script)
            }
            Self::Run(args) => return block_on(args.run(session)),
            Self::Lock(args) => return block_on(args.run(session)),
            Self::Elect(args) => return block_on(args.run(session)),
            Self::Kv(command) => block_on(command.run(session)),
            Self::Register(args) => block_on(args.run(session)),
            Self::Deregister(args) => block_on(args.run(session)),
            Self::Update(args) => block_on(args.run(session)),
            Self::Drain(args) => block_on(args.run(session)),
            Self::Undrain(args) => block_on(args.run(session)),
            Self::Drains(args) => block_on(args.run(session)),
            Self::Get(args) => block_on(args.run(session)),
            Self::Explain(args) => block_on(args.run(session)),
            Self::List(args) => block_on(args.run(session)),
            Self::Watch(args) => block_on(args.run(session)),
            Self::Services(args) => block_on(args.run(session)),
            Self::Namespaces(args) => block_on(args.run(session)),
            Self::Datacenters(args) => block_on(args.run(session)),
            Self::Resolve(args) => block_on(args.run(session)),
            Self::Wait(args) => block_on(args.run(session)),
            Self::Lease(args) => block_on(args.run(session)),
            Self::Cluster(args) => block_on(args.run(session)),
            Self::Auth(command) => block_on(command.run(session)),
            Self::Import(command) => block_on(command.run(session)),
            Self::Health(args) => block_on(args.run(session)),
            // Benchmarks use one thread per CPU.
            Self::Bench(workload) => {
                build_runtime(&mut Builder::new_multi_thread())?.block_on(bench::run(*workload, session))
            }
        }?;
        Ok(ExitCode::SUCCESS)
    }
}

#[cfg(test)]
mod tests {
    use super::{output::Format, *};

    #[test]
    fn command_definition_is_valid() {
        spellings::apply(Arguments::command()).debug_assert();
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
            &["roster", "list", "--timeout", "soon"],
            &["roster", "wait", "web"],
            &["roster", "list", "-o", "yaml"],
            &["roster", "kv", "put", "a", "b", "--ttl", "5s", "--lease", "3"],
            &["roster", "lock", "a", "--no-wait", "--wait", "1s", "--", "true"],
            &["roster", "elect", "a"],
        ] {
            let error = Arguments::try_parse_from(args).expect_err("the arguments are invalid");
            assert_eq!(error.exit_code(), 2, "{args:?}");
        }
    }
}
