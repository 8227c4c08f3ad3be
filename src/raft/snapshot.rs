//! Reads and writes snapshots. A snapshot is a file with the state at one log index and the metadata that openraft
//! needs.
//!
//! ```text
//! body = length of the metadata (u32, little-endian), SnapshotMeta, items as framed by wire::snapshot
//! ```
//!
//! `storage` adds a checksum.

use std::{
    collections::VecDeque,
    fmt,
    io::{self, Read, Write as _},
    iter,
    sync::{Arc, mpsc},
    thread,
    time::{Duration, Instant},
};

use openraft::RaftSnapshotBuilder;
use prost::Message as _;

use super::{
    apply_progress::ApplyProgress,
    codec::{self, CodecError},
    fatal::Fatal,
    log::Log,
    types::{LogId, Snapshot, SnapshotMeta, StoredMembership, TypeConfig},
};
use crate::{
    blocking,
    registry::{SnapshotItem, State},
    storage::{ReceivedSnapshot, SnapshotBytes, SnapshotFile, SnapshotStore, is_disk_full},
    wire::{
        DecodeError, internal,
        snapshot::{ItemReader, write_item},
    },
};

const META_MAX_BYTES: usize = 1 << 20;
/// The number of bytes that the snapshot writer writes and syncs before it pauses.
const CHUNK_BYTES: usize = 512 << 10;
/// The disk space that a snapshot must leave free for the log.
pub(super) const SNAPSHOT_HEADROOM_BYTES: u64 = 16 << 20;
/// The snapshot writer's pause between chunks, as a multiple of the time spent on the previous chunk. Without pauses,
/// writing a snapshot of 100 MB increased the p99 latency of concurrent calls tenfold.
const PAUSE_FACTOR: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// The number of decoded items per batch when a snapshot is read.
const BATCH_ITEMS: usize = 256;
/// The maximum number of decoded batches that wait to be added to the state.
const BATCH_QUEUE_CAPACITY: usize = 16;
/// The number of threads that decode a snapshot. Decoding takes about twice as long as building the state.
const DECODERS: usize = 2;

/// A complete snapshot that is being sent or installed.
pub(crate) enum SnapshotData {
    /// A snapshot in a local file. The file may belong to another [`SnapshotStore`].
    Stored(SnapshotFile),
    /// A snapshot from another node. It has been read and verified, but isn't durable yet.
    Received(Box<VerifiedSnapshot>),
    /// A placeholder for a snapshot that was aborted because the disk was full.
    Aborted,
}

/// A snapshot from another node, and the state that it contains.
pub(crate) struct VerifiedSnapshot {
    pub(super) file: ReceivedSnapshot,
    pub(super) state: State,
}

impl fmt::Debug for SnapshotData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stored(file) => write!(f, "stored as {}", file.path.display()),
            Self::Received(_) => f.write_str("received"),
            Self::Aborted => f.write_str("aborted"),
        }
    }
}

impl SnapshotData {
    /// Returns the id under which the snapshot is sent.
    pub(super) fn id(&self) -> &str {
        match self {
            Self::Stored(file) => &file.id,
            Self::Received(_) => "received",
            Self::Aborted => "none",
        }
    }

    /// Returns the contents and the size of the file, for sending it.
    pub(super) fn bytes(&self) -> io::Result<(SnapshotBytes, u64)> {
        match self {
            Self::Stored(file) => Ok((file.bytes(), file.size_bytes)),
            Self::Received(_) | Self::Aborted => {
                Err(io::Error::other("cannot send a snapshot that is not yet installed"))
            }
        }
    }

    /// Makes the snapshot durable in `store`, where it becomes the latest one unless there is a newer one. Returns its
    /// file and its state. Performs blocking I/O.
    pub(super) fn install(self, store: &SnapshotStore, fatal: &Fatal) -> io::Result<(SnapshotFile, State)> {
        match self {
            Self::Received(received) => {
                let VerifiedSnapshot { file, state } = *received;
                Ok((file.commit().map_err(io::Error::other)?, state))
            }
            Self::Aborted => Err(io::Error::other(
                "cannot install snapshot: it was aborted because the disk is full",
            )),
            Self::Stored(file) if file.path.parent() == Some(store.directory()) => {
                let state = read(&file, fatal)?.1;
                Ok((file, state))
            }
            Self::Stored(file) => {
                let state = read(&file, fatal)?.1;
                let mut copy = store
                    .receive(&file.id, file.index, file.size_bytes)
                    .map_err(io::Error::other)?;
                io::copy(&mut file.bytes(), &mut copy)?;
                Ok((copy.commit().map_err(io::Error::other)?, state))
            }
        }
    }
}

/// Reads a whole snapshot. Performs blocking I/O. Stops the node if a newer version wrote the
/// snapshot.
pub(super) fn read(file: &SnapshotFile, fatal: &Fatal) -> Result<(SnapshotMeta, State), CodecError> {
    read_body(file).map_err(|error| fatal.report_if_newer_version(error))
}

fn read_body(file: &SnapshotFile) -> Result<(SnapshotMeta, State), CodecError> {
    let mut bodies = [(); DECODERS].map(|()| file.read());
    let mut meta = SnapshotMeta::default();
    for body in &mut bodies {
        meta = read_meta_from(body)?;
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
        // Drain every decoder, because each verifies the checksum of what it has read only at the end.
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

/// Decodes the batch number `first`, and every [`DECODERS`]th batch after it. Stops at the end of the body, after an
/// error, or when the receiver is dropped.
fn decode(body: impl Read, first: usize, batches: &mpsc::SyncSender<Vec<Result<SnapshotItem, DecodeError>>>) {
    let mut items = ItemReader::new(body);
    for batches_to_skip in iter::once(first).chain(iter::repeat(DECODERS - 1)) {
        let mut batch = Vec::with_capacity(BATCH_ITEMS);
        match items.skip_items(batches_to_skip * BATCH_ITEMS) {
            Ok(()) => batch.extend(items.by_ref().take(BATCH_ITEMS)),
            Err(error) => batch.push(Err(error)),
        }
        let is_last = batch.last().is_none_or(Result::is_err);
        if batches.send(batch).is_err() || is_last {
            return;
        }
    }
}

/// Reads only the metadata, without verifying the checksum.
pub(super) fn read_meta(file: &SnapshotFile) -> Result<SnapshotMeta, CodecError> {
    read_meta_from(&mut file.read())
}

fn read_meta_from(body: &mut impl Read) -> Result<SnapshotMeta, CodecError> {
    let mut length = [0; 4];
    body.read_exact(&mut length).map_err(DecodeError::from)?;
    let length = u32::from_le_bytes(length);
    let valid_length = usize::try_from(length).ok().filter(|&length| length <= META_MAX_BYTES);
    let Some(length) = valid_length else {
        let (claimed, limit) = (u64::from(length), META_MAX_BYTES);
        return Err(DecodeError::TooLong { claimed, limit }.into());
    };
    let mut meta = vec![0; length];
    body.read_exact(&mut meta).map_err(DecodeError::from)?;
    codec::meta_from_proto(internal::SnapshotMeta::decode(meta.as_slice())?)
}

/// Writes a snapshot and makes it durable. Performs blocking I/O.
pub(super) fn write(store: &SnapshotStore, meta: &SnapshotMeta, state: &State) -> io::Result<SnapshotFile> {
    let (term, index) = meta
        .last_log_id
        .map_or((0, 0), |last| (last.committed_leader_id().term, last.index()));
    let id = format!("term-{term}");
    let mut file = store.create(&id, index).map_err(io::Error::other)?;
    let meta = codec::meta_to_proto(meta, &id).encode_to_vec();
    let length = u32::try_from(meta.len()).map_err(io::Error::other)?;
    file.write_all(&length.to_le_bytes())?;
    file.write_all(&meta)?;
    let mut chunk_start = Instant::now();
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    for item in state.items() {
        write_item(&mut chunk, &item);
        if chunk.len() >= CHUNK_BYTES {
            file.write_all(&chunk)?;
            chunk.clear();
            file.sync_so_far()?;
            if store.free_bytes()? < SNAPSHOT_HEADROOM_BYTES {
                return Err(io::ErrorKind::StorageFull.into());
            }
            thread::sleep((chunk_start.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX));
            chunk_start = Instant::now();
        }
    }
    file.write_all(&chunk)?;
    file.commit().map_err(io::Error::other)
}

/// Returns the size of a snapshot of this state. This takes as long as encoding the whole state.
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
pub(crate) struct Builder {
    pub(super) log: Log,
    pub(super) store: SnapshotStore,
    /// The state to write. `None` after the snapshot has been built.
    pub(super) state: Option<State>,
    pub(super) applied: Option<LogId>,
    pub(super) membership: StoredMembership,
    pub(super) progress: Arc<ApplyProgress>,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotData;

    #[tracing::instrument(level = "debug", skip_all)]
    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let meta = SnapshotMeta {
            last_log_id: self.applied,
            last_membership: self.membership.clone(),
        };
        // The state contains all committed entries, but this node's disk may not have them yet, and may still have
        // entries that they replaced. Sync the log first, so that a crash can't leave a snapshot together with entries
        // that contradict it.
        self.log.sync().await?;
        // Move the state into the blocking task. Dropping it there may free a lot of memory, which takes time.
        let state = self.state.take();
        let state = state.ok_or_else(|| io::Error::other("the snapshot has already been built"))?;
        let (store, file_meta) = (self.store.clone(), meta.clone());
        let task = blocking::run(move || write(&store, &file_meta, &state));
        let file = match task.await.map_err(io::Error::other)? {
            Ok(file) => file,
            Err(error) if is_disk_full(&error) => {
                tracing::warn!(%error, "no space for a snapshot: retrying later");
                self.progress.snapshot_aborted();
                // openraft ignores a snapshot that covers nothing.
                return Ok(Snapshot {
                    meta: SnapshotMeta::default(),
                    snapshot: SnapshotData::Aborted,
                });
            }
            Err(error) => return Err(error),
        };
        tracing::info!(index = file.index, bytes = file.size_bytes, "snapshot written");
        self.progress.snapshot_built(file.size_bytes);
        Ok(Snapshot {
            meta,
            snapshot: SnapshotData::Stored(file),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::{
            Hold, Incarnation, InstanceId, InstanceKey, InstanceSpec, LeaseTime, Metadata, Namespace, ServiceName,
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
            },
            hold: Hold::Permanent,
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
        let (_, state) = read(&file, &Fatal::default()).unwrap();
        assert_eq!(
            format!("{:?}", state.items().collect::<Vec<_>>()),
            format!("{:?}", registry.state().items().collect::<Vec<_>>())
        );
    }

    #[test]
    fn error_for_newer_snapshot_names_its_version() {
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
        let mut file = store.create("newer", 1).unwrap();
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
        let fatal = Fatal::default();
        let error = read(&file.commit().unwrap(), &fatal).unwrap_err().to_string();
        assert!(error.contains("introduced in 9.8.7"), "{error}");
        assert_eq!(fatal.reason(), Some(error));
    }

    #[test]
    fn damage_at_end_of_snapshot_is_detected() {
        let mut registry = Registry::new();
        registry.apply(&Entry {
            stamp: LeaseTime(1),
            wall_ms: 1,
            renewals: Vec::new(),
            requests: (0..3 * BATCH_ITEMS * BATCH_QUEUE_CAPACITY).map(register).collect(),
        });
        let directory = tempfile::tempdir().unwrap();
        let store = SnapshotStore::open(&DataDir::open(directory.path()).unwrap()).unwrap();
        for (index, suffix) in [(1, &[1, 0xff][..]), (2, &[200][..])] {
            let mut file = store.create("damaged", index).unwrap();
            file.write_all(&0_u32.to_le_bytes()).unwrap();
            let mut body = Vec::new();
            for item in registry.state().items() {
                write_item(&mut body, &item);
            }
            file.write_all(&body).unwrap();
            file.write_all(suffix).unwrap();
            let file = file.commit().unwrap();
            assert!(
                read(&file, &Fatal::default()).is_err(),
                "trailing bytes {suffix:?} must be rejected"
            );
        }
        // A file with a valid checksum but inconsistent items: reading stops in the middle.
        let mut file = store.create("twice", 3).unwrap();
        file.write_all(&0_u32.to_le_bytes()).unwrap();
        let state = registry.state().items().next().unwrap();
        for item in [state.clone(), state].into_iter().chain(registry.state().items()) {
            let mut bytes = Vec::new();
            write_item(&mut bytes, &item);
            file.write_all(&bytes).unwrap();
        }
        let error = read(&file.commit().unwrap(), &Fatal::default()).unwrap_err();
        assert!(error.to_string().contains("duplicate state item"), "{error}");
    }
}
