//! The command line, with one file for each command or family of commands.
//!
//! All output goes through `output`, which handles closed pipes. Commands never retry a call: the client library
//! decides what is safe to retry.
//!
//! `failure` defines the exit codes, and `roster --help` documents them.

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
mod signals;
mod table;
mod values;
mod wait;
mod watch;

use std::process::ExitCode;

use arguments::Arguments;
use clap::Parser as _;

/// Parses the process arguments, runs the command and returns its exit code.
#[must_use]
pub fn main() -> ExitCode {
    Arguments::parse().run()
}
