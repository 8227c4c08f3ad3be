//! The starter: a helper process that waits until the watchdog knows the starter's pid, and then execs the command
//! given to `roster lock`.
//!
//! If the command started immediately, it could leave the watchdog's process group before the watchdog knew the
//! command's pid. The command would then survive if `roster` were killed at that moment.
//!
//! The starter is this binary, run under another name. It waits for a byte on a pipe. It opens the pipe through
//! `/proc`, so that the command inherits no extra file descriptor.

use std::{
    env,
    ffi::OsString,
    fs::{self, File},
    io::{self, PipeReader, PipeWriter, Read as _, Write as _},
    os::{fd::AsRawFd as _, unix::process::CommandExt as _},
    process::{Command, ExitCode},
};

#[cfg(target_os = "linux")]
use rustix::process::{DumpableBehavior, set_dumpable_behavior};

use crate::cli::{
    failure::Failure,
    output::{Format, Output},
    process,
};

const NAME: &str = "lock-starter";

/// The lock holder's handle to the starter process. The handle must outlive that process.
pub(super) struct Starter(PipeReader, PipeWriter);

impl Starter {
    pub(super) fn new() -> io::Result<Self> {
        // The starter can open the pipe through `/proc` only if this process is dumpable. The kernel clears the
        // dumpable flag if the binary has file capabilities or isn't readable, so set the flag explicitly.
        #[cfg(target_os = "linux")]
        set_dumpable_behavior(DumpableBehavior::Dumpable)?;
        io::pipe().map(|(reader, writer)| Self(reader, writer))
    }

    /// Builds the command that spawns the starter process, which later executes `argv`.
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

/// Runs the starter process, which waits on a pipe for the lock holder and then execs the command. Returns only if the
/// exec fails or the pipe can't be read, for example because the lock holder has exited.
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
