//! The entry point of the command line, and the commands that start a node or an agent or need the server's code.
//!
//! The `roster-cli` crate has the other commands.

mod agent;
#[cfg(feature = "server")]
mod cert;
#[cfg(feature = "server")]
mod init;
#[cfg(feature = "server")]
mod server;
#[cfg(feature = "server")]
mod snapshot;
mod sync;

use std::{env, ffi::OsString, io, process::ExitCode};

use clap::{CommandFactory, FromArgMatches as _, Parser, Subcommand, parser::ValueSource};
use clap_complete::Shell;
pub use roster_cli::cli::bench;
use roster_cli::cli::{
    command::{ClientCommand, DiagnosticCommand},
    failure::Failure,
    lock,
    output::Output,
    pid_1,
    runtime::block_on,
    session::{GlobalArgs, Session},
    spellings,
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
  6  lock or leadership lost (lock, elect)
  7  the cluster differs from the files (apply --dry-run)"
)]
pub struct Arguments {
    #[command(flatten)]
    global: GlobalArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
#[allow(clippy::large_enum_variant, reason = "a process parses one command")]
enum Command {
    #[cfg(feature = "server")]
    Server(Box<crate::server::ServerOptions>),
    #[cfg(feature = "server")]
    Dev(crate::server::DevOptions),
    #[cfg(feature = "server")]
    Init(init::InitArgs),
    Agent(Box<agent::AgentArgs>),
    #[command(flatten)]
    Client(ClientCommand),
    /// Keeps the endpoints of another system registered
    #[command(subcommand)]
    Sync(Box<sync::SyncCommand>),
    /// Saves and inspects backups
    ///
    /// To restore a backup, start a new cluster with empty data directories and `roster server --restore FILE`.
    #[cfg(feature = "server")]
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    #[cfg(feature = "server")]
    Cert(cert::CertArgs),
    #[command(flatten)]
    Diagnostic(DiagnosticCommand),
    /// Prints the version of this program
    #[command(after_help = "Examples:\n  roster version")]
    Version,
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
    if pid_1::is_pid_1()
        && let Ok(Arguments { global, command }) = parse(env::args_os())
        && matches!(
            command,
            Command::Client(ClientCommand::Run(_) | ClientCommand::Lock(_) | ClientCommand::Elect(_))
        )
    {
        match pid_1::run() {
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
    let is_inherited = matches.value_source("namespace") == Some(ValueSource::EnvVariable);
    let mut arguments = Arguments::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut command))?;
    arguments.global.has_inherited_namespace = is_inherited;
    Ok(arguments)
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
            Self::Agent(_) | Self::Sync(_) => true,
            _ => false,
        }
    }

    fn calls_cluster(&self) -> bool {
        match self {
            #[cfg(feature = "server")]
            Self::Server(_) | Self::Dev(_) | Self::Init(_) | Self::Cert(_) => false,
            Self::Version | Self::Completion { .. } => false,
            _ => true,
        }
    }

    fn run(self, session: &mut Session) -> Result<ExitCode, Failure> {
        if self.calls_cluster() {
            session.load_credentials()?;
        }
        match self {
            #[cfg(feature = "server")]
            Self::Init(args) => args.run(&mut session.output),
            #[cfg(feature = "server")]
            Self::Cert(args) => args.run(&mut session.output),
            #[cfg(feature = "server")]
            Self::Snapshot(command) => block_on(command.run(session)),
            #[cfg(feature = "server")]
            Self::Server(options) => server::run(*options, &mut session.output),
            #[cfg(feature = "server")]
            Self::Dev(options) => server::run_dev(&options, &mut session.output),
            Self::Agent(args) => block_on(args.run(session)),
            Self::Sync(command) => command.run(session),
            Self::Version => session
                .output
                .print_line(Arguments::command().render_version().trim_end()),
            Self::Completion { shell } => {
                let mut script = Vec::new();
                clap_complete::generate(shell, &mut Arguments::command(), "roster", &mut script);
                session.output.print_bytes(&script)
            }
            Self::Client(command) => return command.run(session),
            Self::Diagnostic(command) => command.run(session),
        }?;
        Ok(ExitCode::SUCCESS)
    }
}

#[cfg(test)]
mod tests {
    use roster_cli::cli::output::Format;

    use super::*;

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
