//! The process that becomes the command of `roster lock`, once the watchdog knows its id.
//!
//! A command that started at once could leave the watchdog's group before that, and would survive if `roster` were
//! killed in between. The starter is this binary under another name. It waits for a byte on a pipe, which it opens
//! through `/proc`, so that the command inherits no descriptor.

use std::{
    env,
    ffi::OsString,
    fs::{self, File},
    io::{self, PipeReader, PipeWriter, Read as _, Write as _},
    os::{fd::AsRawFd as _, unix::process::CommandExt as _},
    process::{Command, ExitCode},
};

use rustix::process::{DumpableBehavior, set_dumpable_behavior};

use crate::cli::{
    failure::Failure,
    output::{Format, Output},
    process,
};

const NAME: &str = "lock-starter";

/// The handle of a starter, in the process that holds the lock. It must outlive the starter.
pub(super) struct Starter(PipeReader, PipeWriter);

impl Starter {
    pub(super) fn new() -> io::Result<Self> {
        // If the binary has file capabilities or isn't readable, `/proc` would deny the starter access to the pipe.
        set_dumpable_behavior(DumpableBehavior::Dumpable)?;
        io::pipe().map(|(reader, writer)| Self(reader, writer))
    }

    /// Returns the process that will run `argv`.
    pub(super) fn command(&self, argv: &[OsString]) -> io::Result<tokio::process::Command> {
        let pipe = fs::canonicalize("/proc/self/fd")?.join(self.0.as_raw_fd().to_string());
        let mut command = tokio::process::Command::new("/proc/self/exe");
        command.arg0(NAME).arg(pipe).args(argv);
        Ok(command)
    }

    /// Lets the command start.
    pub(super) fn release(&mut self) -> io::Result<()> {
        self.1.write_all(&[0])
    }
}

pub(super) fn is_this_process() -> bool {
    env::args_os().next().is_some_and(|name| name == NAME)
}

/// Runs the starter. It only returns if the command can't or must not start.
pub(super) fn main() -> ExitCode {
    let mut arguments = env::args_os().skip(1);
    let [pipe, program] = [(); 2].map(|()| arguments.next().unwrap_or_default());
    let failure = match File::open(pipe).and_then(|mut pipe| pipe.read_exact(&mut [0])) {
        Ok(()) => process::start_failure(&program, &Command::new(&program).args(arguments).exec()),
        Err(error) => Failure::Other(format!("cannot reach the process that holds the lock: {error}")),
    };
    Output::new(Format::default(), io::stdout(), io::stderr()).print_fatal_error(&failure);
    failure.exit_code().into()
}
