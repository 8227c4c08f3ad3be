//! The `faults check FILE…` command.

use std::{
    io::{self, Write as _},
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::Args;

use super::{CheckOptions, check};
use crate::history::History;

/// Arguments of `faults check`
#[derive(Debug, Args)]
pub struct Arguments {
    /// Recorded histories, as JSON lines
    #[arg(required = true)]
    files: Vec<PathBuf>,
}

/// Checks each file and prints a report. The exit code is 1 if an invariant is violated, and 2 if a file can't be read.
#[must_use]
pub fn run(arguments: &Arguments) -> ExitCode {
    let mut code = ExitCode::SUCCESS;
    for file in &arguments.files {
        match check_file(file) {
            Ok(true) => {}
            Ok(false) => code = ExitCode::FAILURE,
            Err(error) => {
                // If stderr is closed, the error can't be reported.
                let _ = writeln!(io::stderr(), "{}: {error}", file.display());
                return ExitCode::from(2);
            }
        }
    }
    code
}

fn check_file(file: &Path) -> Result<bool, Box<dyn std::error::Error>> {
    let history = History::read(file)?;
    let report = check(&history, &CheckOptions::load(file, &history.run)?);
    // The exit code reports the result even if stdout is closed.
    let _ = writeln!(io::stdout(), "{}\n{report}\n", file.display());
    Ok(report.is_clean())
}
