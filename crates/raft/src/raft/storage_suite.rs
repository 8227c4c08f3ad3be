//! Runs openraft's test suite for storage implementations on Roster's log and state machine. Each test has its own
//! directory.

use std::{io, sync::Arc};

use futures_util::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _, stream};
use openraft::{
    EntryPayload, OptionalSend, RaftLogReader as _, StorageError,
    storage::{EntryResponder, RaftStateMachine},
    testing::log::{StoreBuilder, Suite},
};
use tempfile::TempDir;

use super::{
    apply_progress::ApplyProgress,
    codec,
    fatal::FatalErrorSlot,
    log::Log,
    snapshot::{self, Snapshot, SnapshotBuilder, SnapshotData},
    state_machine::StateMachine,
    types::{LogEntry, LogId, SharedEntry, SnapshotMeta, StoredMembership, TypeConfig, log_id},
};
use crate::{
    model::{LeaseId, LeaseTime},
    storage::{DataDir, LogStore, RawEntry, SnapshotStore},
    watch::{Hub, HubLimits},
    wire::{FORMAT, log::Proposal},
};

/// Fills gaps between log indexes with blank entries. Unlike real Raft, openraft's test suite skips indexes when
/// applying entries, and the state machine rejects such gaps.
struct GapFiller(StateMachine, SnapshotStore);

impl RaftStateMachine<TypeConfig> for GapFiller {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        self.0.applied_state().await
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let (applied, _) = self.0.applied_state().await?;
        let mut next = applied.map_or(0, |applied| applied.index() + 1);
        let mut filled = Vec::new();
        for entry in entries.collect::<Vec<_>>().await {
            let (entry, responder) = entry?;
            let term = entry.log_id.committed_leader_id().term;
            for index in next..entry.log_id.index() {
                let blank = LogEntry {
                    log_id: log_id(term, index),
                    payload: EntryPayload::Blank,
                };
                filled.push(Ok((blank, None)));
            }
            next = entry.log_id.index() + 1;
            filled.push(Ok((entry, responder)));
        }
        self.0.apply(stream::iter(filled)).await
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        self.0.get_snapshot_builder().await
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> io::Result<()> {
        // The suite passes snapshots between stores without a network. Copy the file into this store, as `serve` does
        // when it receives a snapshot from a peer.
        let SnapshotData::Stored(source) = snapshot else {
            panic!("expected an on-disk snapshot");
        };
        let mut file = Box::new(self.1.receive(source.index, source.size_bytes)?);
        io::copy(&mut source.file_reader(), &mut file)?;
        let (_, state) = snapshot::read(&file.verify_and_sync()?, &FatalErrorSlot::default())?;
        self.0
            .install_snapshot(meta, SnapshotData::Received(file, Box::new(state)))
            .await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        self.0.get_current_snapshot().await
    }
}

struct DiskStoreBuilder;

impl StoreBuilder<TypeConfig, Log, GapFiller, TempDir> for DiskStoreBuilder {
    async fn build(&self) -> Result<(TempDir, Log, GapFiller), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(dir.path()).unwrap();
        let log = LogStore::open(&data_dir, |error| panic!("log storage error: {error}")).unwrap();
        let snapshots = SnapshotStore::open(&data_dir).unwrap();
        let log = Log::new(Arc::new(log), FatalErrorSlot::default());
        let hub = Hub::new(HubLimits::default());
        let machine = StateMachine::new(
            hub,
            snapshots.clone(),
            log.clone(),
            Arc::new(ApplyProgress::new(super::SNAPSHOT_AFTER_BYTES)),
            FORMAT,
        );
        Ok((dir, log, GapFiller(machine, snapshots)))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn storage_passes_openraft_suite() {
    Suite::test_all(DiskStoreBuilder).await.unwrap();
}

#[tokio::test]
async fn apply_rejects_gaps_and_repeated_entries() {
    let (_dir, _log, GapFiller(mut machine, _)) = DiskStoreBuilder.build().await.unwrap();
    let mut apply = async |index| {
        let blank = LogEntry {
            log_id: log_id(1, index),
            payload: EntryPayload::Blank,
        };
        machine.apply(stream::iter([Ok((blank, None))])).await
    };
    apply(0).await.unwrap();
    apply(1).await.unwrap();
    apply(1).await.unwrap_err();
    apply(3).await.unwrap_err();
    apply(2).await.unwrap();
}

/// Database reads can block while the disk is full. Entries that are still in memory must therefore reach the state
/// machine without a database read.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn entries_in_memory_are_streamed_without_waiting() {
    let (_dir, mut log, _) = DiskStoreBuilder.build().await.unwrap();
    // About 1 MB in total: several chunks, but less than the store keeps in memory.
    let entries = (0..100).map(|index| {
        let proposal = Proposal::new(LeaseTime(index), 0, (1..=10_000).map(LeaseId).collect(), Vec::new());
        let bytes = codec::entry_to_bytes(&LogEntry {
            log_id: log_id(1, index),
            payload: EntryPayload::Normal(SharedEntry::new(proposal)),
        });
        RawEntry { index, bytes }
    });
    log.store.append(entries.collect(), Box::new(Result::unwrap));
    log.sync().await.unwrap();

    let streamed = log.entries_stream(0..100).await.try_collect::<Vec<_>>().now_or_never();
    assert_eq!(streamed.expect("no chunk needs a blocking read").unwrap().len(), 100);
}
