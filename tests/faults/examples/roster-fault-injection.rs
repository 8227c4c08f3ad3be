//! A build of the `roster` binary that supports injected bugs and crash points.

use std::process::ExitCode;

fn main() -> ExitCode {
    // Enable the failpoints listed in `FAILPOINTS` for the lifetime of the process.
    let _fail_points = fail::FailScenario::setup();
    roster::cli::main()
}
