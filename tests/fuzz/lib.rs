//! The fuzz targets as a library, so that they are compiled once for all libFuzzer binaries.

mod targets;
#[cfg(test)]
mod tests;

use std::{fs, io, path::Path};

// The targets include some files from `src/` with `#[path]`. Those files refer to these modules through `crate::`.
use roster_core::{model, mount, registry, wire};
use roster_runtime::allowed_hosts;
use roster_runtime::files;
use targets::{config::transport, raft};

/// Runs a target with an input. Panics if it finds a bug.
pub fn run(target: &str, bytes: &[u8]) {
    targets::find_by_name(target).run(bytes);
}

/// Writes a target's seed inputs to `dir`.
///
/// # Errors
/// Returns an error if the directory or a seed file can't be written.
pub fn write_seeds(target: &str, dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    for (number, seed) in targets::find_by_name(target).seeds().iter().enumerate() {
        fs::write(dir.join(format!("seed-{number}")), seed)?;
    }
    Ok(())
}
