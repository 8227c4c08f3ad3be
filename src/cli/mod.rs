//! The command line, with one file for each command or family of commands.
//!
//! All output goes through `output`, which handles closed pipes. Commands never retry a call: the client library
//! decides what can be repeated.
//!
//! The exit codes are 0 for success, 1 for a rejected or failed call, 2 for a usage error, 3 if the cluster is
//! unavailable (no leader, quorum or connection), and 4 if the outcome of a write is unknown. `roster run` exits with
//! the exit code of its command.

mod address;
mod arguments;
mod bench;
mod cluster;
mod completion;
mod durations;
mod edit;
mod failure;
mod health;
mod instance;
mod interrupt;
mod json;
mod lease;
mod list;
mod output;
mod process;
mod ready;
mod register;
mod resolve;
mod run;
mod select;
#[cfg(feature = "server")]
mod server;
mod services;
mod session;
mod settings;
mod table;
mod values;
mod wait;
mod watch;

use std::{ffi::OsString, process::ExitCode};

pub use arguments::Arguments;
use clap::Parser as _;
use failure::Failure;

/// Runs the command line of this process and returns its exit code.
#[must_use]
pub fn main() -> ExitCode {
    run(std::env::args_os())
}

/// Runs a command line and returns its exit code. The first word is the program's name.
pub fn run(words: impl IntoIterator<Item = OsString>) -> ExitCode {
    match Arguments::try_parse_from(words) {
        Ok(arguments) => arguments.run(),
        Err(error) => {
            // clap returns help and version as errors, too. If printing fails, the pipe is closed and no other message
            // can help.
            let printed = error.print();
            tracing::trace!(?printed, "printed help, the version or a usage error");
            ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(Failure::USAGE))
        }
    }
}
