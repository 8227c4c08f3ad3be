//! Writes and reads snapshots. A snapshot file holds the state at one log index, and openraft's metadata.
//!
//! ```text
//! body = length of the metadata (u32, little-endian), SnapshotMeta, items as framed by wire::snapshot
//! ```
//!
//! The `storage` module appends a footer with a checksum.

use std::{
    collections::VecDeque,
    io::{self, Read, Write as _},
    iter,
    sync::{Arc, mpsc},
    thread,
    time::{Duration, Instant},
};

use openraft::{RaftSnapshotBuilder, type_config::alias::SnapshotOf};
use prost::Message as _;

use super::{
    apply_progress::ApplyProgress,
    codec::{self, CodecError},
    fatal::FatalErrorSlot,
    log::Log,
    types::{SnapshotMeta, TypeConfig},
};
use crate::{
    blocking,
    registry::{SnapshotItem, State},
    storage::{IncomingSnapshot, SnapshotFile, SnapshotStore, is_disk_full},
    watch::DeletionCheckpoint,
    wire::{
        DecodeError, internal,
        snapshot::{ItemReader, write_item},
    },
};

pub(super) type Snapshot = SnapshotOf<TypeConfig, SnapshotData>;

const META_MAX_BYTES: usize = 1 << 20;
/// The number of bytes that the snapshot writer writes and syncs before it pauses.
const CHUNK_BYTES: usize = 512 << 10;
/// The disk space that a snapshot must leave free for the log.
pub(super) const SNAPSHOT_HEADROOM_BYTES: u64 = 16 << 20;
/// The snapshot writer's pause between chunks, as a multiple of the time spent on the previous chunk. Without pauses,
/// writing a snapshot of 100 MB increased the p99 latency of concurrent calls tenfold.
const WRITE_PAUSE_FACTOR: u32 = 4;
const WRITE_PAUSE_MAX: Duration = Duration::from_millis(50);
/// The number of decoded items per batch when a snapshot is read.
const ITEMS_PER_BATCH: usize = 256;
/// The maximum number of decoded batches queued per decoder.
const BATCH_QUEUE_CAPACITY: usize = 16;
/// The number of threads that decode a snapshot. Decoding takes about twice as long as building the state.
const DECODER_THREADS: usize = 2;

/// A complete snapshot that is being sent or installed.
pub(crate) enum SnapshotData {
    /// A snapshot in this node's store.
    Stored(SnapshotFile),
    /// A snapshot from another node, and the state it contains. The file is verified, but not yet committed.
    Received(Box<IncomingSnapshot>, Box<State>),
    /// A placeholder for a snapshot that was aborted because the disk was full.
    Aborted,
}

impl SnapshotData {
    /// Returns the snapshot's file and state. Commits a received snapshot to the store first. Performs blocking I/O.
    pub(super) fn install(self, fatal: &FatalErrorSlot) -> io::Result<(SnapshotFile, State)> {
        match self {
            Self::Stored(file) => {
                let (_, state) = read(&file, fatal)?;
                Ok((file, state))
            }
            Self::Received(file, state) => Ok((file.commit()?, *state)),
            Self::Aborted => Err(io::Error::other("cannot install an aborted snapshot")),
        }
    }
}

/// Reads a whole snapshot. Performs blocking I/O. Stops the node if a newer version wrote the snapshot.
pub(super) fn read(file: &SnapshotFile, fatal: &FatalErrorSlot) -> Result<(SnapshotMeta, State), CodecError> {
    read_body(file).map_err(|error| fatal.report_if_newer_version(error))
}

pub(super) fn read_body(file: &SnapshotFile) -> Result<(SnapshotMeta, State), CodecError> {
    decode_body(file).map_err(|error| corruption_or(error, file))
}

/// The checksum is verified last, so damage can first look like any other error, or like data of a newer version.
fn corruption_or(error: CodecError, file: &SnapshotFile) -> CodecError {
    file.verify_checksum()
        .map_or_else(|damage| DecodeError::from(damage).into(), |()| error)
}

fn decode_body(file: &SnapshotFile) -> Result<(SnapshotMeta, State), CodecError> {
    let mut bodies = [(); DECODER_THREADS].map(|()| file.body_reader());
    let mut meta = SnapshotMeta::default();
    for body in &mut bodies {
        meta = decode_meta(body)?;
    }
    let mut format = None;
    let state = thread::scope(|scope| {
        let mut decoders = VecDeque::new();
        for (index, body) in bodies.into_iter().enumerate() {
            let (sender, receiver) = mpsc::sync_channel(BATCH_QUEUE_CAPACITY);
            let builder = thread::Builder::new().name("snapshot-decode".into());
            builder.spawn_scoped(scope, move || decode(body, index, &sender))?;
            decoders.push_back(receiver);
        }
        // Drain every decoder, because a decoder doesn't verify the checksum until it reaches the end of the file.
        let batches = iter::from_fn(move || {
            let decoder = decoders.pop_front()?;
            let batch = decoder.recv().inspect(|_| decoders.push_back(decoder));
            Some(batch.unwrap_or_default())
        });
        let items = batches.flatten().inspect(|item| {
            if let Ok(SnapshotItem::Format(item_format)) = item {
                format = Some(item_format.clone());
            }
        });
        State::from_items::<DecodeError>(items)
    });
    match state {
        Ok(state) => Ok((meta, state)),
        Err(DecodeError::NewerVersion) => Err(CodecError::NewerVersion(format)),
        Err(error) => Err(error.into()),
    }
}

/// Decodes every n-th batch of items, where n is [`DECODER_THREADS`], starting with batch number `first`. Stops at the
/// end of the body, after an error, or when the receiver is dropped.
fn decode(body: impl Read, first: usize, batches: &mpsc::SyncSender<Vec<Result<SnapshotItem, DecodeError>>>) {
    let mut items = ItemReader::new(body);
    for batches_to_skip in iter::once(first).chain(iter::repeat(DECODER_THREADS - 1)) {
        let mut batch = Vec::with_capacity(ITEMS_PER_BATCH);
        match items.skip_items(batches_to_skip * ITEMS_PER_BATCH) {
            Ok(()) => batch.extend(items.by_ref().take(ITEMS_PER_BATCH)),
            Err(error) => batch.push(Err(error)),
        }
        let is_last = batch.last().is_none_or(Result::is_err);
        if batches.send(batch).is_err() || is_last {
            return;
        }
    }
}

/// Reads the metadata at the start of a snapshot. Only verifies the checksum if that fails.
pub(super) fn read_meta(file: &SnapshotFile) -> Result<SnapshotMeta, CodecError> {
    decode_meta(&mut file.body_reader()).map_err(|error| corruption_or(error, file))
}

fn decode_meta(body: &mut impl Read) -> Result<SnapshotMeta, CodecError> {
    codec::meta_from_proto(read_meta_message(body)?)
}

pub(super) fn read_meta_message(body: &mut impl Read) -> Result<internal::SnapshotMeta, CodecError> {
    let mut length = [0; 4];
    body.read_exact(&mut length).map_err(DecodeError::from)?;
    let length = u32::from_le_bytes(length);
    let valid_length = usize::try_from(length).ok().filter(|&length| length <= META_MAX_BYTES);
    let Some(length) = valid_length else {
        let (claimed, limit) = (u64::from(length), META_MAX_BYTES);
        return Err(DecodeError::ItemTooLong { claimed, limit }.into());
    };
    let mut meta = vec![0; length];
    body.read_exact(&mut meta).map_err(DecodeError::from)?;
    Ok(internal::SnapshotMeta::decode(meta.as_slice())?)
}

pub(super) fn write_meta(body: &mut impl io::Write, meta: &internal::SnapshotMeta) -> io::Result<()> {
    let meta = meta.encode_to_vec();
    let length = u32::try_from(meta.len()).map_err(io::Error::other)?;
    body.write_all(&length.to_le_bytes())?;
    body.write_all(&meta)
}

/// Writes a snapshot and makes it durable. Performs blocking I/O.
pub(super) fn write(store: &SnapshotStore, meta: &SnapshotMeta, state: &State) -> io::Result<SnapshotFile> {
    let mut file = store.create(meta.last_log_id.map_or(0, |last| last.index()))?;
    write_meta(&mut file, &codec::meta_to_proto(meta))?;
    let mut chunk_start = Instant::now();
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    for item in state.items() {
        write_item(&mut chunk, &item);
        if chunk.len() >= CHUNK_BYTES {
            file.write_all(&chunk)?;
            chunk.clear();
            file.sync_data()?;
            if store.free_bytes()? < SNAPSHOT_HEADROOM_BYTES {
                return Err(io::ErrorKind::StorageFull.into());
            }
            thread::sleep((chunk_start.elapsed() * WRITE_PAUSE_FACTOR).min(WRITE_PAUSE_MAX));
            chunk_start = Instant::now();
        }
    }
    file.write_all(&chunk)?;
    file.commit().map_err(io::Error::other)
}

/// Returns the size of a snapshot of `state`, in bytes. This takes as long as encoding the whole state.
pub(super) fn encoded_bytes(state: &State) -> u64 {
    let mut encoded = Vec::new();
    let sizes = state.items().map(|item| {
        encoded.clear();
        write_item(&mut encoded, &item);
        encoded.len() as u64
    });
    sizes.sum()
}

/// Builds one snapshot from an immutable copy of the state, while entries continue to be applied.
pub(crate) struct SnapshotBuilder {
    pub(super) log: Log,
    pub(super) store: SnapshotStore,
    /// The state and the deletions to write. `None` after the snapshot has been built.
    pub(super) state: Option<(State, DeletionCheckpoint)>,
    pub(super) meta: SnapshotMeta,
    pub(super) progress: Arc<ApplyProgress>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    #[tracing::instrument(target = "roster::raft::snapshot", level = "debug", skip_all)]
    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        // An entry can be applied before it is durable on this node, so the on-disk log may still hold an older,
        // conflicting entry at the same index. Sync the log first, so that a crash can't leave a snapshot that
        // conflicts with the log.
        self.log.sync().await?;
        // Move the state into the blocking task, because dropping a large state is slow.
        let state = self.state.take();
        let (state, deletions) = state.ok_or_else(|| io::Error::other("the snapshot has already been built"))?;
        let (store, meta) = (self.store.clone(), self.meta.clone());
        let started_at = tokio::time::Instant::now();
        let task = blocking::run(move || {
            // Save the deletions first: they are also valid for an older snapshot, but not for a newer one.
            store.data_dir().save_deletions(&deletions.encode())?;
            write(&store, &meta, &state)
        });
        let (meta, snapshot) = match task.await? {
            Ok(file) => {
                tracing::info!(
                    target: "roster::raft::snapshot",
                    index = file.index,
                    bytes = file.size_bytes,
                    "snapshot written"
                );
                *self.progress.stats.snapshot_duration.lock() = started_at.elapsed();
                self.progress.snapshot_finished(file.size_bytes);
                (self.meta.clone(), SnapshotData::Stored(file))
            }
            Err(error) if is_disk_full(&error) => {
                tracing::warn!(target: "roster::raft::snapshot", %error, "no space for a snapshot: retrying later");
                self.progress.snapshot_aborted();
                // An error would stop openraft, so return a snapshot with empty metadata, which openraft ignores.
                (SnapshotMeta::default(), SnapshotData::Aborted)
            }
            Err(error) => return Err(error),
        };
        Ok(Snapshot { meta, snapshot })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::{
            Incarnation, InstanceId, InstanceKey, InstanceSpec, LeaseMode, LeaseTime, Metadata, Namespace, ServiceName,
            Status, Tags,
        },
        registry::{Command, Entry, Format, Register, Registry, Request},
        storage::DataDir,
        wire::FORMAT,
    };

    fn register(number: usize) -> Request {
        let (service, id) = ("api".parse::<ServiceName>(), format!("i{number}").parse::<InstanceId>());
        Command::Register(Register {
            instance: InstanceSpec {
                key: InstanceKey::new(Namespace::default(), service.unwrap(), id.unwrap()),
                address: "10.0.0.1".into(),
                ports: Box::default(),
                weight: 1,
                region: Default::default(),
                zone: Default::default(),
                version: Default::default(),
                tags: Tags::default(),
                metadata: Metadata::from_iter([("filler", "x".repeat(1_000))]),
                status: Status::Up,
                incarnation: Incarnation(0),
                annotations: Default::default(),
            },
            lease_mode: LeaseMode::Permanent,
            expected_mod_revision: None,
        })
        .into()
    }

    #[test]
    fn large_snapshot_restores_same_state() {
        let mut registry = Registry::new();
        registry.apply(&Entry {
            stamp: LeaseTime(1),
            wall_ms: 1,
            renewals: Vec::new(),
            requests: (0..3 * CHUNK_BYTES / 1_000).map(register).collect(),
        });
        let directory = tempfile::tempdir().unwrap();
        let store = SnapshotStore::open(&DataDir::open(directory.path()).unwrap()).unwrap();
        let file = write(&store, &SnapshotMeta::default(), registry.state()).unwrap();
        assert!(file.size_bytes > 3 * CHUNK_BYTES as u64);
        let (_, state) = read(&file, &FatalErrorSlot::default()).unwrap();
        assert_eq!(
            format!("{:?}", state.items().collect::<Vec<_>>()),
            format!("{:?}", registry.state().items().collect::<Vec<_>>())
        );
    }

    #[test]
    fn snapshot_from_newer_version_reports_required_version() {
        let mut registry = Registry::new();
        registry.apply(&Entry {
            requests: vec![
                Command::SetFormat(Format {
                    number: FORMAT + 1,
                    version: "9.8.7".into(),
                })
                .into(),
            ],
            ..Entry::default()
        });
        let directory = tempfile::tempdir().unwrap();
        let store = SnapshotStore::open(&DataDir::open(directory.path()).unwrap()).unwrap();
        let mut file = store.create(1).unwrap();
        file.write_all(&0_u32.to_le_bytes()).unwrap();
        let mut body = Vec::new();
        for item in registry.state().items() {
            write_item(&mut body, &item);
        }
        let mut newer = Vec::new();
        prost::encoding::uint32::encode(99, &1, &mut newer);
        body.push(u8::try_from(newer.len()).unwrap());
        body.extend(newer);
        file.write_all(&body).unwrap();
        let fatal = FatalErrorSlot::default();
        let error = read(&file.commit().unwrap(), &fatal).unwrap_err().to_string();
        assert!(error.contains("requires Roster 9.8.7"), "{error}");
        assert_eq!(fatal.reason(), Some(error));
    }

    #[test]
    fn flipped_bit_is_reported_as_corruption_of_the_file() {
        let mut registry = Registry::new();
        registry.apply(&Entry {
            stamp: LeaseTime(1),
            wall_ms: 1,
            renewals: Vec::new(),
            // With more than a read buffer of data, the first items are decoded before the checksum is known.
            requests: (0..100).map(register).collect(),
        });
        let directory = tempfile::tempdir().unwrap();
        let store = SnapshotStore::open(&DataDir::open(directory.path()).unwrap()).unwrap();
        let file = write(&store, &SnapshotMeta::default(), registry.state()).unwrap();
        let intact = std::fs::read(&file.path).unwrap();
        let expected = format!("{} is corrupt: snapshot checksum mismatch", file.path.display());
        for offset in 0..200 {
            let mut damaged = intact.clone();
            damaged[offset] ^= 1 << (offset % 8);
            std::fs::write(&file.path, damaged).unwrap();
            let fatal = FatalErrorSlot::default();
            let errors = [read(&file, &fatal).unwrap_err()].into_iter();
            for error in errors.chain(read_meta(&file).err()) {
                assert!(error.to_string().contains(&expected), "byte {offset}: {error}");
            }
            assert_eq!(fatal.reason(), None, "byte {offset}");
        }
    }

    #[test]
    fn damage_at_end_of_snapshot_is_detected() {
        let mut registry = Registry::new();
        registry.apply(&Entry {
            stamp: LeaseTime(1),
            wall_ms: 1,
            renewals: Vec::new(),
            requests: (0..3 * ITEMS_PER_BATCH * BATCH_QUEUE_CAPACITY).map(register).collect(),
        });
        let directory = tempfile::tempdir().unwrap();
        let store = SnapshotStore::open(&DataDir::open(directory.path()).unwrap()).unwrap();
        for (index, suffix) in [(1, &[1, 0xff][..]), (2, &[200][..])] {
            let mut file = store.create(index).unwrap();
            file.write_all(&0_u32.to_le_bytes()).unwrap();
            let mut body = Vec::new();
            for item in registry.state().items() {
                write_item(&mut body, &item);
            }
            file.write_all(&body).unwrap();
            file.write_all(suffix).unwrap();
            let file = file.commit().unwrap();
            assert!(
                read(&file, &FatalErrorSlot::default()).is_err(),
                "trailing bytes {suffix:?} must be rejected"
            );
        }
        // The checksum is valid but an item is duplicated, so reading fails partway through the file.
        let mut file = store.create(3).unwrap();
        file.write_all(&0_u32.to_le_bytes()).unwrap();
        let state = registry.state().items().next().unwrap();
        for item in [state.clone(), state].into_iter().chain(registry.state().items()) {
            let mut bytes = Vec::new();
            write_item(&mut bytes, &item);
            file.write_all(&bytes).unwrap();
        }
        let error = read(&file.commit().unwrap(), &FatalErrorSlot::default()).unwrap_err();
        assert!(error.to_string().contains("duplicate snapshot header"), "{error}");
    }
}
