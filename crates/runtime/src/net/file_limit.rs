//! Raises the file descriptor limit, and derives the maximum number of client connections from it.
//!
//! The node stops if RocksDB can't open a file, so clients must not be able to exhaust the descriptors. Some
//! descriptors are therefore reserved for the Raft log, snapshots and peer connections.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// File descriptors reserved for internal use: 128 inbound peer connections, a few dozen outbound ones, and the
/// database's files.
const RESERVED_FDS: u64 = 384;
const LOW_FD_LIMIT_THRESHOLD: u64 = 1_024;

/// Raises the soft file descriptor limit to the hard limit. Many systems set the soft limit to only 1,024, for
/// compatibility with `select(2)`.
pub fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    if limit.current != limit.maximum {
        let new_limit = Rlimit {
            current: limit.maximum,
            ..limit
        };
        if let Err(error) = setrlimit(Resource::Nofile, new_limit) {
            tracing::warn!(target: "roster::file_limit", %error, "cannot raise the file descriptor limit");
        }
    }
    if let Some(files) = getrlimit(Resource::Nofile).current
        && files < LOW_FD_LIMIT_THRESHOLD
    {
        tracing::warn!(
            target: "roster::file_limit",
            files,
            "file descriptor limit is low and will cap client connections; raise it with ulimit -n or LimitNOFILE"
        );
    }
}

/// Returns the maximum number of client connections: `limit`, or less if the file descriptor limit is too low.
pub fn max_clients(limit: usize) -> usize {
    cap_by_file_limit(getrlimit(Resource::Nofile).current, limit)
}

fn cap_by_file_limit(files: Option<u64>, limit: usize) -> usize {
    let Some(files) = files else {
        return limit;
    };
    // Even with a very low limit, clients get at least an eighth of the descriptors.
    let available = files.saturating_sub(RESERVED_FDS).max(files / 8);
    usize::try_from(available).map_or(limit, |available| available.min(limit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_limit_excludes_reserved_descriptors() {
        assert_eq!(cap_by_file_limit(None, 20_000), 20_000);
        assert_eq!(cap_by_file_limit(Some(1 << 20), 20_000), 20_000);
        assert_eq!(cap_by_file_limit(Some(1_024), 20_000), 640);
        assert_eq!(cap_by_file_limit(Some(400), 20_000), 50);
        assert_eq!(cap_by_file_limit(Some(64), 20_000), 8);
    }
}
