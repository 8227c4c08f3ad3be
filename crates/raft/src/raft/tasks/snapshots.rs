//! Starts a snapshot when one is due and the disk has space for it.

use std::{sync::Arc, time::Duration};

use crate::{
    blocking,
    model::Revision,
    raft::{
        apply_progress::{QUIET_PERIOD, SNAPSHOT_NO_SPACE_BACKOFF},
        shared::SharedState,
        snapshot::{SNAPSHOT_HEADROOM_BYTES, encoded_bytes},
    },
    registry::State,
    storage::SnapshotStore,
};

const TRIGGER_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Triggers a snapshot whenever one is due and fits on the disk. openraft ignores the trigger while it is building a
/// snapshot, so this task repeats the trigger for as long as a snapshot is due.
pub(in crate::raft) async fn take_snapshots(raft: Arc<SharedState>) {
    let mut deferred = false;
    let mut size_cache = None;
    loop {
        raft.progress.snapshot_due().await;
        let (store, view) = (raft.snapshots.clone(), raft.hub.view());
        // openraft never purges beyond the latest snapshot.
        if let Some(kept) = raft.progress.take_entry_limit()
            && let Some(index) = view.applied.0.checked_sub(kept)
            && raft.core.trigger().purge_log(index).await.is_err()
        {
            return;
        }
        let estimated_bytes = raft.progress.next_snapshot_bytes();
        let task = blocking::run(move || {
            let shortage = find_space_shortage(&store, &view.state, estimated_bytes, &mut size_cache);
            (shortage, size_cache)
        });
        let Ok((shortage, updated_cache)) = task.await else {
            return;
        };
        size_cache = updated_cache;
        if let Some((free_bytes, needed_bytes)) = shortage {
            if !std::mem::replace(&mut deferred, true) {
                tracing::warn!(
                    target: "roster::raft::snapshot",
                    free_bytes,
                    needed_bytes,
                    "snapshot deferred: not enough disk space"
                );
            }
            tokio::time::sleep(SNAPSHOT_NO_SPACE_BACKOFF).await;
            continue;
        }
        deferred = false;
        if raft.core.trigger().snapshot().await.is_err() {
            return;
        }
        tokio::time::sleep(TRIGGER_RETRY_DELAY).await;
    }
}

/// Lets a snapshot become due when writes go quiet.
pub(in crate::raft) async fn detect_quiet_writes(raft: Arc<SharedState>) {
    loop {
        tokio::time::sleep(QUIET_PERIOD).await;
        raft.progress.end_period();
    }
}

/// Returns `(free_bytes, needed_bytes)` if a snapshot doesn't fit on the disk. Performs blocking I/O. The snapshot's
/// exact size is cached in `size_cache`, because computing it for a large state takes seconds.
fn find_space_shortage(
    store: &SnapshotStore,
    state: &State,
    estimated_bytes: u64,
    size_cache: &mut Option<((Revision, u64), u64)>,
) -> Option<(u64, u64)> {
    let needed = estimated_bytes.saturating_add(SNAPSHOT_HEADROOM_BYTES);
    if store.ensure_space(needed).is_ok() {
        return None;
    }
    // The estimate doesn't account for removals and can be far too high, so try again with the exact size. The cache
    // key includes the deduplication table's size in MiB, because that table can shrink without a new revision.
    let cache_key = (state.revision(), state.dedup_bytes() >> 20);
    let cached = size_cache.filter(|(key, _)| *key == cache_key);
    let (_, bytes) = *size_cache.insert(cached.unwrap_or_else(|| (cache_key, encoded_bytes(state))));
    let needed = needed.min(bytes.saturating_add(SNAPSHOT_HEADROOM_BYTES));
    let error = store.ensure_space(needed).err()?;
    Some((error.available_bytes, needed))
}
