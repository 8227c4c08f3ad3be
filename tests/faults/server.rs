//! The `roster` program for tests with fault injection. It can enable injected bugs and crash points.

use std::process::ExitCode;

fn main() -> ExitCode {
    // Enables the fail points in the environment variable `FAILPOINTS` until the process ends.
    let _fail_points = fail::FailScenario::setup();
    roster::cli::main()
}
