//! The `roster` binary.

use std::process::ExitCode;

/// The server often frees memory on a different thread than the one that allocated it. The system allocator is slow at
/// this, so use mimalloc instead.
#[cfg(feature = "server")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    roster::cli::main()
}
