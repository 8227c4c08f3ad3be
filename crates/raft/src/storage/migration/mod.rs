//! Migrates a data directory of release 9021821 to format 1 (docs/design/storage.md).
//!
//! That release encoded three commands differently, and its snapshots lack one setting. Each node converts its own
//! files. Terms, indexes and the vote stay as they are, so Raft resolves the differences between the nodes as it does
//! after any restart.
//!
//! The migration only reads the old files. It writes a converted copy, replays the copy, and then swaps the two.

mod commands;
mod convert;
mod staging;

use std::error::Error;

use self::commands::Encoding;
pub(super) use self::staging::Staging;
use super::{
    DataDir, OpenError, SnapshotFile, SnapshotStore, StorageError, data_dir::LOG_DIR, database::Database, log_store,
};

type Cause = Box<dyn Error + Send + Sync>;

#[derive(Debug, thiserror::Error)]
#[error("{0}; the log and the snapshot of release 9021821 are unchanged")]
struct ConversionError(#[source] Cause);

/// The contents of a directory that has to be migrated.
struct OldData {
    log: Database,
    snapshot: Option<SnapshotFile>,
    /// True if the snapshot must be given the default size of the deduplication table.
    needs_dedup_limit: bool,
}

/// Migrates the directory if it has data of release 9021821, or completes an interrupted migration. Must be called
/// before the log or the snapshots are opened. Blocks on disk I/O.
pub fn migrate(data_dir: &DataDir) -> Result<(), OpenError> {
    if data_dir.identity().is_none() {
        return Ok(());
    }
    log_store::check_format(data_dir)?;
    let path = data_dir.path();
    let staging = Staging::new(path);
    staging.finish()?;
    let Some(old) = find_old_data(data_dir)? else {
        return Ok(());
    };
    tracing::info!(
        target: "roster::storage::migration",
        path = %path.display(),
        "migrating the data directory of release 9021821"
    );
    let result = staging.create().and_then(|copy| convert::write_copy(&old, &copy));
    drop(old);
    if let Err(cause) = result {
        if let Err(error) = staging.finish() {
            tracing::warn!(target: "roster::storage::migration", %error, "cannot delete the incomplete copy");
        }
        return Err(StorageError::failed("migrate", path, ConversionError(cause)).into());
    }
    staging.commit()?;
    staging.finish()?;
    tracing::info!(target: "roster::storage::migration", path = %path.display(), "data directory migrated");
    Ok(())
}

/// Recognizes old data by its contents, because both releases label their files as format 1.
fn find_old_data(data_dir: &DataDir) -> Result<Option<OldData>, OpenError> {
    let log = Database::open_read_only(&data_dir.path().join(LOG_DIR))?;
    let mut has_old_commands = false;
    let mut has_current_commands = false;
    let mut entries = log.entries(log.start_index()?..u64::MAX);
    // Old commands never follow current ones.
    while !has_current_commands && let Some(entry) = entries.next()? {
        match commands::encoding_of_entry(entry.bytes) {
            Encoding::Old => has_old_commands = true,
            Encoding::Current => has_current_commands = true,
            Encoding::Common => {}
        }
    }
    drop(entries);
    if has_current_commands && !has_old_commands {
        return Ok(None);
    }
    let snapshot = SnapshotStore::open(data_dir)?.latest();
    // Release 967fb615 opens an old snapshot that no old command follows, and reads the missing limit as 0. The
    // commands that it has applied since then could have other outcomes with another limit.
    let needs_dedup_limit = !has_current_commands && snapshot.as_ref().is_some_and(has_old_name);
    Ok((has_old_commands || needs_dedup_limit).then_some(OldData {
        log,
        snapshot,
        needs_dedup_limit,
    }))
}

/// Returns true for `INDEX-term-TERM.snapshot`, and for `INDEX-from-NODE.snapshot`, which came from a leader. Later
/// releases write `INDEX-state.snapshot`.
fn has_old_name(snapshot: &SnapshotFile) -> bool {
    let name = snapshot.path.file_name().unwrap_or_default();
    !name.to_string_lossy().ends_with("-state.snapshot")
}
