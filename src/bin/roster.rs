//! The `roster` binary.

use std::process::ExitCode;

/// Replaces the system allocator, which is slow when threads free each other's allocations, as the server's often do.
#[cfg(feature = "server")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    roster::cli::main()
}
