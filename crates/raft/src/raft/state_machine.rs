//! Implements openraft's state machine: applies committed entries with [`Registry::apply`], and makes the new state
//! visible to reads and watches with [`Hub::publish`].
//!
//! Each batch of entries is applied and published before its responses are sent. A caller that has received its
//! response therefore sees its write in every read on this node.

use std::{io, path::PathBuf, pin::pin, sync::Arc};

use futures_util::{Stream, StreamExt as _, TryStreamExt as _};
use openraft::{
    EntryPayload, LogIdOptionExt as _, OptionalSend, RaftLogReader as _,
    storage::{ApplyResponder, EntryResponder, RaftLogStorage as _, RaftStateMachine},
};
use tokio::{
    runtime::{Handle, RuntimeFlavor},
    task::block_in_place,
    time::Instant,
};

use super::{
    apply_progress::ApplyProgress,
    codec::{CodecError, members_of},
    log::Log,
    snapshot::{self, Snapshot, SnapshotBuilder, SnapshotData},
    types::{LogId, SnapshotMeta, StoredMembership, TermStart, TypeConfig},
};
use crate::{
    blocking,
    model::{LogIndex, Term},
    registry::{ApplyResult, Change, Command, KeyChange, Registry, State},
    storage::SnapshotStore,
    watch::Hub,
};

pub(super) type Core = openraft::Raft<TypeConfig, StateMachine>;

/// The maximum number of entries that are published together.
const BATCH_MAX_ENTRIES: usize = 64;
/// The number of changes after which a batch is published, even if it has few entries.
const BATCH_MAX_CHANGES: usize = 4_096;
/// The higher limit on changes per batch while the node is catching up and no caller is waiting. Publishing less often
/// is cheaper, because the state is copy-on-write and each publish forces new copies.
const CATCH_UP_MAX_CHANGES: usize = 32_768;

pub(crate) struct StateMachine {
    registry: Registry,
    applied: Option<LogId>,
    membership: StoredMembership,
    hub: Arc<Hub>,
    snapshots: SnapshotStore,
    /// The metadata of the latest snapshot, and the path of its file. Don't keep the file itself open: that would pin
    /// its disk space after it is deleted.
    current_snapshot: Option<(SnapshotMeta, PathBuf)>,
    log: Log,
    progress: Arc<ApplyProgress>,
    /// The newest format that this node supports.
    format: u32,
}

/// The results of entries that have been applied but not yet published.
#[derive(Default)]
struct Batch {
    /// The last entry of the batch, or `None` if the batch is empty.
    last: Option<LogId>,
    changes: Vec<Change>,
    key_changes: Vec<KeyChange>,
    responses: Vec<(ApplyResponder<TypeConfig>, ApplyResult)>,
}

/// Returns true if an entry may rewrite all records.
fn changes_rule((entry, _): &EntryResponder<TypeConfig>) -> bool {
    let EntryPayload::Normal(entry) = &entry.payload else {
        return false;
    };
    let mut commands = entry.entry().requests.iter().map(|request| &request.command);
    commands.any(|command| matches!(command, Command::SetRule { .. } | Command::ClearRule { .. }))
}

impl StateMachine {
    /// Creates an empty state machine. Call [`StateMachine::restore`] next.
    pub(super) fn new(
        hub: Arc<Hub>,
        snapshots: SnapshotStore,
        log: Log,
        progress: Arc<ApplyProgress>,
        format: u32,
    ) -> Self {
        Self {
            registry: Registry::new(),
            applied: None,
            membership: StoredMembership::default(),
            hub,
            snapshots,
            current_snapshot: None,
            log,
            progress,
            format,
        }
    }

    /// Restores the state from the latest snapshot and the committed part of the log.
    ///
    /// openraft would do this too, but it replays the log in small batches without reading ahead. It also publishes the
    /// snapshot's state first, which forces the replay to copy most of that state.
    pub(super) async fn restore(&mut self) -> io::Result<()> {
        let mut log = self.log.clone();
        let snapshot = self.get_current_snapshot().await?;
        let covered = snapshot.as_ref().and_then(|snapshot| snapshot.meta.last_log_id);
        let end = log.read_committed().await?.max(covered).next_index();
        if let Some(Snapshot { meta, snapshot }) = snapshot {
            self.load_snapshot(&meta, snapshot).await?;
            self.hub.start_history_at(self.registry.state());
        }
        if let Some(covered) = covered {
            if let Err(error) = self.restore_deletions().await {
                tracing::warn!(
                    target: "roster::raft::state_machine",
                    %error,
                    "ignoring the deletions file: older etcd watches may fail as compacted"
                );
            }
            self.progress
                .set_applied(covered.index(), || self.registry.state().clone());
        }
        let entries = log.entries_stream(covered.next_index()..end).await;
        let mut entries = pin!(entries);
        // Start the first batch at the snapshot's index, so that the restored state is published even if no entries
        // follow.
        let mut batch = Batch {
            last: covered,
            ..Batch::default()
        };
        while let Some(entry) = entries.try_next().await? {
            self.apply_one((entry, None), &mut batch)?;
            self.hub.replay(std::mem::take(&mut batch.changes));
            if batch.key_changes.len() >= CATCH_UP_MAX_CHANGES {
                self.publish(&mut batch);
            }
        }
        self.publish(&mut batch);
        Ok(())
    }

    /// Replaces the state with that of a snapshot, without publishing it.
    async fn load_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> io::Result<()> {
        let fatal = self.log.fatal.clone();
        let (file, mut state) = blocking::run(move || snapshot.install(&fatal)).await??;
        self.check_format(&state)?;
        // Every cluster starts from a snapshot at index 0, which doesn't mean that this node was behind.
        if file.index > 0 {
            tracing::info!(
                target: "roster::raft::state_machine",
                index = file.index,
                revision = state.revision().0,
                "snapshot installed"
            );
        }

        state.account_for_replaced_state(self.registry.state());
        self.registry = Registry::from_state(state);
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.progress.update_from_registry(&mut self.registry);
        self.progress.snapshot_started(self.registry.state().instance_count());
        self.progress.snapshot_finished(file.size_bytes);
        self.progress.set_rejected_snapshot_bytes(0);
        self.current_snapshot = Some((meta.clone(), file.path));
        Ok(())
    }

    /// Restores the deletions that were saved along with the snapshot.
    async fn restore_deletions(&self) -> io::Result<()> {
        let data_dir = self.snapshots.data_dir().clone();
        if let Some(saved) = blocking::run(move || data_dir.read_deletions()).await?? {
            self.hub.restore_deletions(&saved)?;
        }
        Ok(())
    }

    /// Applies entries and publishes them in batches.
    async fn apply_all(
        &mut self,
        entries: impl Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin,
    ) -> io::Result<()> {
        let mut batch = Batch::default();
        let mut entries = entries.ready_chunks(BATCH_MAX_ENTRIES);
        while let Some(ready) = entries.next().await {
            *self.progress.applying_since.lock() = Some(Instant::now());
            // A worker that is busy for seconds would hold up the heartbeats that are queued behind it.
            let is_long = ready.iter().flatten().any(changes_rule);
            let result = if is_long && Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread {
                block_in_place(|| self.apply_ready(ready, &mut batch))
            } else {
                self.apply_ready(ready, &mut batch)
            };
            *self.progress.applying_since.lock() = None;
            result?;
        }
        self.publish(&mut batch);
        Ok(())
    }

    fn apply_ready(&mut self, ready: Vec<io::Result<EntryResponder<TypeConfig>>>, batch: &mut Batch) -> io::Result<()> {
        let catching_up = ready.len() == BATCH_MAX_ENTRIES;
        for entry in ready {
            // On failure, still publish the entries that were already applied.
            if let Err(error) = entry.and_then(|entry| self.apply_one(entry, batch)) {
                // Readers must not see a state whose format this node doesn't support.
                if self.check_format(self.registry.state()).is_ok() {
                    self.publish(batch);
                }
                return Err(error);
            }
            let changes_max = if batch.responses.is_empty() && catching_up {
                CATCH_UP_MAX_CHANGES
            } else {
                BATCH_MAX_CHANGES
            };
            if batch.changes.len() + batch.key_changes.len() >= changes_max {
                self.publish(batch);
            }
        }
        if !catching_up || !batch.responses.is_empty() {
            self.publish(batch);
        }
        Ok(())
    }

    /// Stops the node and returns an error if `state` uses a newer data format than this node supports.
    fn check_format(&self, state: &State) -> io::Result<()> {
        let format = state.format();
        if format.number <= self.format {
            return Ok(());
        }
        let error = CodecError::NewerVersion(Some(format.clone()));
        Err(self.log.fatal.report_if_newer_version(error).into())
    }

    /// Applies an entry with [`Registry::apply`], and adds its results to `batch`. Fails if the entry doesn't directly
    /// follow the last applied one. The node must then stop, because its state would diverge.
    fn apply_one(&mut self, (entry, responder): EntryResponder<TypeConfig>, batch: &mut Batch) -> io::Result<()> {
        let id = entry.log_id;
        let _span = tracing::debug_span!(target: "roster::raft::state_machine", "apply", index = id.index()).entered();
        let next = self.applied.next_index();
        if id.index() != next {
            let message = format!("cannot apply log entry {id}: expected index {next}");
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        let mut applied = ApplyResult::default();
        match entry.payload {
            EntryPayload::Blank => {
                let term = Term(id.committed_leader_id().term);
                let base = self.registry.state().clock();
                self.progress.term_start.send_replace(Some(TermStart { term, base }));
            }
            EntryPayload::Normal(entry) => {
                applied = self.registry.apply(entry.entry());
                self.check_format(self.registry.state())?;
                let instances = self.registry.state().instance_count();
                self.progress
                    .record_growth(entry.size_bytes(), entry.entry().renewals.len(), instances);
                self.progress
                    .record_changes(applied.changes.len() + applied.key_changes.len());
                if responder.is_some() {
                    let now = self.registry.state().clock();
                    self.progress.stats.record_expiries(&applied.changes, now, &self.hub);
                }
                batch.changes.extend(std::mem::take(&mut applied.changes));
                batch.key_changes.append(&mut applied.key_changes);
            }
            EntryPayload::Membership(membership) => {
                let [before, after] = [self.membership.membership(), &membership].map(members_of);
                self.registry.record_members(&before, &after);
                self.membership = StoredMembership::new(Some(id), membership);
            }
        }
        self.applied = Some(id);
        batch.last = self.applied;
        self.progress.set_applied(id.index(), || self.registry.state().clone());
        if let Some(responder) = responder {
            batch.responses.push((responder, applied));
        }
        Ok(())
    }

    /// Publishes a batch, then sends its responses to the callers of [`Raft::propose`](super::Raft::propose).
    /// This order lets callers read their own writes.
    fn publish(&mut self, batch: &mut Batch) {
        let batch = std::mem::take(batch);
        let Some(applied) = batch.last else { return };
        let state = self.registry.state().clone();
        self.hub
            .publish(state, LogIndex(applied.index()), batch.changes, &batch.key_changes);
        self.progress.update_from_registry(&mut self.registry);
        for (responder, applied) in batch.responses {
            responder.send(applied);
        }
        self.log.entry_cache().evict_applied(applied.index());
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.clone()))
    }

    /// Passes each committed entry to [`StateMachine::apply_one`], on the leader and on the followers.
    async fn apply<Strm>(&mut self, entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        self.apply_all(entries).await
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        self.progress.snapshot_started(self.registry.state().instance_count());
        SnapshotBuilder {
            log: self.log.clone(),
            store: self.snapshots.clone(),
            state: Some((self.registry.state().clone(), self.hub.checkpoint_deletions())),
            meta: SnapshotMeta {
                last_log_id: self.applied,
                last_membership: self.membership.clone(),
            },
            progress: Arc::clone(&self.progress),
        }
    }

    #[tracing::instrument(target = "roster::raft::state_machine", level = "debug", skip_all)]
    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> io::Result<()> {
        // openraft may have truncated conflicting entries before this call. Sync the truncation first, so that a crash
        // can't leave the snapshot on disk together with entries that conflict with it.
        self.log.sync().await?;
        self.load_snapshot(meta, snapshot).await?;
        let index = meta.last_log_id.map_or(0, |last| last.index());
        self.hub.replace(self.registry.state().clone(), LogIndex(index));
        self.progress.set_applied(index, || self.registry.state().clone());
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let Some(latest) = self.snapshots.latest() else {
            return Ok(None);
        };
        let cached = self.current_snapshot.take().filter(|(_, path)| *path == latest.path);
        let meta = match cached {
            Some((meta, _)) => meta,
            None => {
                let file = latest.clone();
                blocking::run(move || snapshot::read_meta(&file)).await??
            }
        };
        self.current_snapshot = Some((meta.clone(), latest.path.clone()));
        Ok(Some(Snapshot {
            meta,
            snapshot: SnapshotData::Stored(latest),
        }))
    }
}
