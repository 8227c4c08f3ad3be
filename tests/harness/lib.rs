//! Starts nodes for tests, fault injection, simulation and benchmarks.
//!
//! - `in_process` assembles a node from the library. The caller can replace its disk, clock and network.
//! - [`processes`] runs `roster server`.
//!
//! Each module also provides a `Cluster` type for tests. It uses free ports and a temporary directory, and panics on
//! errors.
#![allow(clippy::unwrap_used, reason = "tests may panic")]
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the output helps debug failures"
)]

#[cfg(feature = "in-process")]
pub mod in_process;
pub mod loopback;
pub mod processes;
#[cfg(feature = "in-process")]
pub mod writes;

use std::{
    fs, io,
    os::unix::fs::FileTypeExt as _,
    path::Path,
    time::{Duration, Instant},
};

/// Polls `condition` every `interval` until it returns a value. Returns `None` after `timeout`.
pub async fn poll<T>(
    timeout: Duration,
    interval: Duration,
    mut condition: impl AsyncFnMut() -> Option<T>,
) -> Option<T> {
    let deadline = Instant::now() + timeout;
    loop {
        let value = condition().await;
        if value.is_some() || Instant::now() >= deadline {
            return value;
        }
        tokio::time::sleep(interval).await;
    }
}

/// Returns a random number generator and prints its seed. Set `ROSTER_SEED` to try another one.
pub fn seeded_rng() -> rand::rngs::StdRng {
    let seed = std::env::var("ROSTER_SEED").ok().and_then(|seed| seed.parse().ok());
    let seed = seed.unwrap_or(1);
    println!("ROSTER_SEED={seed}");
    rand::SeedableRng::seed_from_u64(seed)
}

/// Copies a directory recursively, except for sockets. The copy includes data that was written but not synced, as after
/// `kill -9`.
pub fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &target)?;
        } else if !entry.file_type()?.is_socket() {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
