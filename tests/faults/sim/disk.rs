//! A simulated disk that loses unsynced writes when its node crashes.
//!
//! ```text
//! write ──► visible image (readable immediately)
//!   └─────► queue ──► writer task (simulates an fsync) ──► durable image ──► completion callback
//! ```
//!
//! The node reads the `visible` image, and only the `durable` image survives a crash. Each node keeps its [`Disk`]
//! across restarts. On a crash, a random prefix of the queued writes becomes durable and the rest are lost. After a
//! power cut, the prefix may be empty. After a `kill -9`, it includes every write that has been in the queue for at
//! least [`WRITE_DELAY_MAX`].
//!
//! A disk can be slowed down, frozen, or made to fail until its node restarts. It archives purged entries, because the
//! checkers need the whole log.

mod image;

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    ops::Range,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use prost::Message as _;
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use roster_core::wire::internal::Vote;
use roster_raft::storage::{LogStorage, Marker, RawEntry, StorageError, WriteCallback};
use tokio::{sync::Notify, time::Instant};

use self::image::{LogImage, LogMutation, marker_key};
use crate::overlapping::OverlappingFaults;

/// Writes that don't need an fsync are buffered until this many are queued.
const UNSYNCED_WRITES_MAX: usize = 64;
/// The maximum time to buffer a write that doesn't need an fsync, such as an update of the commit index.
pub(super) const WRITE_DELAY_MAX: Duration = Duration::from_millis(50);
/// The maximum duration of a sync without faults, in microseconds.
const SYNC_MAX_US: u64 = 2_500;
/// The number of entries at the tail of the log that `read_cached` treats as being in memory.
const CACHED_ENTRIES: u64 = 32;

/// The disk of one node.
#[derive(Clone, Debug)]
pub(super) struct Disk {
    inner: Arc<Mutex<DiskState>>,
    /// Signals that there is something to write, or that the disk is no longer frozen.
    work: Arc<Notify>,
    /// Signals that the disk failed.
    failed: Arc<Notify>,
}

#[derive(Debug)]
struct DiskState {
    durable: LogImage,
    visible: LogImage,
    queue: VecDeque<QueuedWrite>,
    /// Incremented on every open and crash. A writer task stops when it sees that its generation is outdated.
    generation: u64,
    /// Extra latency added to each sync.
    extra_latency: OverlappingFaults<Duration>,
    frozen: OverlappingFaults<()>,
    /// True if the next sync should fail.
    fail_next_sync: bool,
    failure: Option<StorageError>,
    purged: BTreeMap<u64, Bytes>,
    rng: StdRng,
    syncs: u64,
}

#[derive(Debug)]
struct QueuedWrite {
    since: Duration,
    change: LogMutation,
    done: Option<OpaqueCallback>,
}

struct OpaqueCallback(WriteCallback);

impl std::fmt::Debug for OpaqueCallback {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("done")
    }
}

/// The type of crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CrashKind {
    /// `kill -9`: completed writes survive, even if they weren't synced.
    Process,
    /// A power cut: only synced writes are guaranteed to survive.
    Power,
}

/// The durable contents of the log at one index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum DurableRecord {
    Record(Bytes),
    /// The entry was purged and is covered by a snapshot.
    Purged,
    Missing,
}

impl Disk {
    /// Creates an empty disk. `seed` determines the duration of its syncs.
    pub(super) fn new(seed: u64) -> Self {
        let inner = DiskState {
            durable: LogImage::default(),
            visible: LogImage::default(),
            queue: VecDeque::new(),
            generation: 0,
            extra_latency: OverlappingFaults::default(),
            frozen: OverlappingFaults::default(),
            fail_next_sync: false,
            failure: None,
            purged: BTreeMap::new(),
            rng: StdRng::seed_from_u64(seed),
            syncs: 0,
        };
        Self {
            inner: Arc::new(Mutex::new(inner)),
            work: Arc::default(),
            failed: Arc::default(),
        }
    }

    /// Opens the disk when its node starts. Spawns the writer on the caller's runtime.
    pub(super) fn open(&self) -> SimulatedLog {
        let generation = {
            let mut inner = self.lock();
            inner.visible = inner.durable.clone();
            inner.queue.clear();
            inner.failure = None;
            inner.fail_next_sync = false;
            inner.generation += 1;
            inner.generation
        };
        tokio::spawn(self.clone().run_writer(generation));
        SimulatedLog(self.clone())
    }

    /// Simulates a crash. Returns true if all writes older than [`WRITE_DELAY_MAX`] are guaranteed to have survived.
    pub(super) fn crash(&self, crash_kind: CrashKind, now: Duration) -> bool {
        let mut guard = self.lock();
        let inner = &mut *guard;
        inner.generation += 1;
        let is_healthy =
            inner.extra_latency.current().is_none() && inner.frozen.current().is_none() && inner.failure.is_none();
        let old_writes_survive = crash_kind == CrashKind::Process && is_healthy;
        let is_old = |queued: &&QueuedWrite| old_writes_survive && queued.since + WRITE_DELAY_MAX <= now;
        let written = inner.queue.iter().take_while(is_old).count();
        let surviving = match inner.rng.random_range(0..4) {
            0 => inner.queue.len(),
            1 => inner.rng.random_range(written..=inner.queue.len()),
            _ => written,
        };
        let queued: Vec<QueuedWrite> = inner.queue.drain(..).collect();
        for queued in queued.iter().take(surviving) {
            let purged = inner.durable.apply(&queued.change);
            inner.purged.extend(purged);
        }
        inner.visible = inner.durable.clone();
        // Dropping queued writes drops their callbacks, which can run arbitrary code, so release the lock first.
        drop(guard);
        drop(queued);
        old_writes_survive
    }

    /// Moves the durable contents of a stopped node's disk to a new disk, and returns the new disk. The original disk
    /// is left empty, and its active faults stay in effect.
    pub(super) fn take_contents(&self) -> Self {
        let former = Self::new(0);
        let mut inner = self.lock();
        former.lock().durable = std::mem::take(&mut inner.durable);
        inner.visible = LogImage::default();
        inner.purged.clear();
        former
    }

    /// Returns a new disk with a copy of this disk's durable contents.
    pub(super) fn copy_contents(&self) -> Self {
        let copy = Self::new(0);
        copy.lock().durable = self.lock().durable.clone();
        copy
    }

    /// Replaces the contents of a stopped node's disk with those of `former`.
    pub(super) fn restore_contents(&self, former: &Self) {
        let mut inner = self.lock();
        inner.durable = former.lock().durable.clone();
        inner.visible = inner.durable.clone();
    }

    /// Adds latency to every sync. Returns an id for [`Disk::remove_latency`].
    pub(super) fn add_latency(&self, by: Duration) -> u64 {
        self.lock().extra_latency.begin(by)
    }

    /// Undoes one call to [`Disk::add_latency`].
    pub(super) fn remove_latency(&self, id: u64) {
        self.lock().extra_latency.end(id);
    }

    /// Makes all syncs hang. Returns an id for [`Disk::thaw`].
    pub(super) fn freeze(&self) -> u64 {
        self.lock().frozen.begin(())
    }

    /// Undoes one call to [`Disk::freeze`]. Blocked syncs resume once no freeze remains.
    pub(super) fn thaw(&self, id: u64) {
        self.lock().frozen.end(id);
        self.work.notify_one();
    }

    /// Returns true if syncs hang.
    pub(super) fn is_frozen(&self) -> bool {
        self.lock().frozen.current().is_some()
    }

    /// Makes the next sync fail. After the failure, nothing more is written until the node restarts.
    pub(super) fn fail_next_sync(&self) {
        self.lock().fail_next_sync = true;
    }

    /// Undoes [`Disk::fail_next_sync`], unless a sync has already failed.
    pub(super) fn cancel_sync_failure(&self) {
        self.lock().fail_next_sync = false;
    }

    /// Waits until the disk has failed.
    pub(super) async fn wait_for_failure(&self) {
        loop {
            let failed = self.failed.notified();
            if self.lock().failure.is_some() {
                return;
            }
            failed.await;
        }
    }

    /// Returns true if the disk has failed since it was opened.
    pub(super) fn has_failed(&self) -> bool {
        self.lock().failure.is_some()
    }

    /// Returns the age of the oldest queued write that a caller is waiting for.
    pub(super) fn oldest_write_age(&self, now: Duration) -> Duration {
        let inner = self.lock();
        let oldest = inner.queue.iter().find(|queued| queued.done.is_some());
        oldest.map_or(Duration::ZERO, |queued| now.saturating_sub(queued.since))
    }

    /// Returns the durable contents of the log at `index`.
    pub(super) fn durable_record(&self, index: u64) -> DurableRecord {
        let inner = self.lock();
        match inner.durable.get(index) {
            Some(record) => DurableRecord::Record(record.clone()),
            None if inner.durable.is_purged && index < inner.durable.start => DurableRecord::Purged,
            None => DurableRecord::Missing,
        }
    }

    /// Returns the vote that would survive a power cut.
    pub(super) fn durable_vote(&self) -> Option<Vote> {
        let inner = self.lock();
        let bytes = inner.durable.markers.get(&marker_key(Marker::Vote))?;
        Some(Vote::decode(bytes.as_ref()).expect("markers are stored unchanged"))
    }

    /// Returns the term of the node's current vote, which may not be durable yet.
    pub(super) fn current_term(&self) -> u64 {
        let inner = self.lock();
        let bytes = inner.visible.markers.get(&marker_key(Marker::Vote));
        let vote = bytes.map(|bytes| Vote::decode(bytes.as_ref()).expect("markers are stored unchanged"));
        vote.map_or(0, |vote| vote.term)
    }

    /// Returns the index of the last log entry, which may not be durable yet.
    pub(super) fn last_index(&self) -> u64 {
        let inner = self.lock();
        inner.visible.end().max(inner.durable.end()).saturating_sub(1)
    }

    /// Returns the entry at `index`, which may not be durable yet.
    pub(super) fn record(&self, index: u64) -> Option<Bytes> {
        self.lock().visible.get(index).cloned()
    }

    /// Like [`Disk::record`], but also finds purged entries.
    pub(super) fn record_including_purged(&self, index: u64) -> Option<Bytes> {
        let inner = self.lock();
        let archived = || inner.purged.get(&index).or(inner.durable.get(index));
        inner.visible.get(index).or_else(archived).cloned()
    }

    /// Returns the last purged index.
    pub(super) fn purged_through(&self) -> Option<u64> {
        let inner = self.lock();
        inner.visible.is_purged.then(|| inner.visible.start.saturating_sub(1))
    }

    /// Returns true if the log has ever contained an entry.
    pub(super) fn has_log(&self) -> bool {
        let inner = self.lock();
        inner.visible.is_purged || !inner.visible.records.is_empty()
    }

    /// Returns all entries up to `through`, including purged ones.
    pub(super) fn entries_through(&self, through: u64) -> BTreeMap<u64, Bytes> {
        let inner = self.lock();
        let mut all = inner.purged.clone();
        all.extend((inner.durable.start..).zip(inner.durable.records.iter().cloned()));
        all.extend((inner.visible.start..).zip(inner.visible.records.iter().cloned()));
        all.retain(|index, _| *index <= through);
        all
    }

    /// Returns the number of syncs so far.
    pub(super) fn sync_count(&self) -> u64 {
        self.lock().syncs
    }

    async fn run_writer(self, generation: u64) {
        loop {
            let Some(count) = self.wait_until_flush_due(generation).await else {
                return;
            };
            if !self.sync(generation, count).await {
                return;
            }
        }
    }

    /// Waits until the queue needs flushing. Returns the number of writes to sync, or `None` if the node has crashed or
    /// the disk has failed.
    async fn wait_until_flush_due(&self, generation: u64) -> Option<usize> {
        let mut since: Option<Instant> = None;
        loop {
            let work = self.work.notified();
            let overdue = since.is_some_and(|since| since.elapsed() >= WRITE_DELAY_MAX);
            {
                let inner = self.lock();
                if inner.generation != generation || inner.failure.is_some() {
                    return None;
                }
                let needs_sync = inner.queue.iter().any(|queued| {
                    queued.done.is_some() || matches!(queued.change, LogMutation::Append(_) | LogMutation::Purge(..))
                });
                if needs_sync || overdue || inner.queue.len() >= UNSYNCED_WRITES_MAX {
                    return Some(inner.queue.len());
                }
                if !inner.queue.is_empty() {
                    since.get_or_insert_with(Instant::now);
                }
            }
            match since {
                // Recheck the queue after either a notification or a timeout.
                Some(since) => drop(tokio::time::timeout_at(since + WRITE_DELAY_MAX, work).await),
                None => work.await,
            }
        }
    }

    async fn sync(&self, generation: u64, count: usize) -> bool {
        let latency = {
            let mut inner = self.lock();
            let base_latency = Duration::from_micros(inner.rng.random_range(0..SYNC_MAX_US));
            base_latency + inner.extra_latency.current().copied().unwrap_or_default()
        };
        tokio::time::sleep(latency).await;
        loop {
            let thawed = self.work.notified();
            if !self.is_frozen() {
                break;
            }
            thawed.await;
        }
        let (done, outcome) = {
            let mut guard = self.lock();
            let inner = &mut *guard;
            if inner.generation != generation {
                return false;
            }
            if std::mem::take(&mut inner.fail_next_sync) {
                let source: Arc<dyn std::error::Error + Send + Sync> = Arc::new(io::Error::other("simulated EIO"));
                let error = StorageError::Failed {
                    path: PathBuf::from("log"),
                    action: "sync",
                    source,
                };
                inner.failure = Some(error.clone());
                // Writes may reach the disk even though the sync failed. Keep them queued: the node is about to crash,
                // and `Disk::crash` picks the ones that survive.
                let done: Vec<WriteCallback> = inner.queue.iter_mut().filter_map(|w| Some(w.done.take()?.0)).collect();
                (done, Err(error))
            } else {
                inner.syncs += 1;
                let mut done = Vec::new();
                for mut queued in inner.queue.drain(..count) {
                    let purged = inner.durable.apply(&queued.change);
                    inner.purged.extend(purged);
                    done.extend(queued.done.take().map(|done| done.0));
                }
                (done, Ok(()))
            }
        };
        for done in done {
            done(outcome.clone());
        }
        if outcome.is_err() {
            self.failed.notify_one();
        }
        outcome.is_ok()
    }

    fn lock(&self) -> MutexGuard<'_, DiskState> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A running node's handle to the log on its simulated disk.
#[derive(Clone, Debug)]
pub(super) struct SimulatedLog(Disk);

impl SimulatedLog {
    /// Makes a change visible to readers immediately, and queues it to be written to disk. Returns an error if the disk
    /// has failed.
    fn apply_and_queue(&self, change: LogMutation, done: Option<WriteCallback>) -> Result<(), StorageError> {
        let error = {
            let mut inner = self.0.lock();
            match inner.failure.clone() {
                Some(error) => Some(StorageError::Stopped(Arc::new(error))),
                None => {
                    inner.visible.apply(&change);
                    let since = turmoil::sim_elapsed().unwrap_or_default();
                    let done = done.map(OpaqueCallback);
                    inner.queue.push_back(QueuedWrite { since, change, done });
                    self.0.work.notify_one();
                    return Ok(());
                }
            }
        };
        let error = error.unwrap_or(StorageError::Closed);
        if let Some(done) = done {
            done(Err(error.clone()));
        }
        Err(error)
    }
}

impl LogStorage for SimulatedLog {
    fn append(&self, records: Vec<RawEntry>, done: WriteCallback) {
        let expected = {
            let inner = self.0.lock();
            let is_pristine = inner.visible.records.is_empty() && !inner.visible.is_purged;
            if is_pristine {
                records.first().map_or(0, |first| first.index)
            } else {
                inner.visible.end()
            }
        };
        if let Some((expected, record)) = (expected..).zip(&records).find(|(due, record)| record.index != *due) {
            let found = record.index;
            return done(Err(StorageError::OutOfOrder { expected, found }));
        }
        // Errors are reported through `done`.
        let _result = self.apply_and_queue(LogMutation::Append(records), Some(done));
    }

    fn set_marker(&self, marker: Marker, bytes: Bytes, done: Option<WriteCallback>) {
        let _result = self.apply_and_queue(LogMutation::SetMarker(marker, bytes), done);
    }

    fn marker(&self, marker: Marker) -> Option<Bytes> {
        self.0.lock().visible.markers.get(&marker_key(marker)).cloned()
    }

    fn truncate_from(&self, index: u64) -> Result<(), StorageError> {
        self.apply_and_queue(LogMutation::Truncate(index), None)
    }

    fn purge_through(&self, index: u64, purged_marker: Bytes) -> Result<(), StorageError> {
        {
            let inner = self.0.lock();
            if inner.visible.is_purged && index < inner.visible.start {
                return Ok(());
            }
        }
        self.apply_and_queue(LogMutation::Purge(index, purged_marker), None)
    }

    fn read(&self, range: Range<u64>, max_bytes: usize) -> Result<Vec<RawEntry>, StorageError> {
        let inner = self.0.lock();
        if let Some(error) = inner.failure.clone() {
            return Err(StorageError::Stopped(Arc::new(error)));
        }
        let mut records = Vec::new();
        let mut bytes = 0;
        for index in range.start.max(inner.visible.start)..range.end.min(inner.visible.end()) {
            let Some(record) = inner.visible.get(index) else { break };
            bytes += record.len();
            if !records.is_empty() && bytes > max_bytes {
                break;
            }
            records.push(RawEntry {
                index,
                bytes: record.clone(),
            });
        }
        Ok(records)
    }

    fn read_cached(&self, range: Range<u64>, max_bytes: usize) -> Result<Option<Vec<RawEntry>>, StorageError> {
        let recent = range.start + CACHED_ENTRIES >= self.0.lock().visible.end();
        recent.then(|| self.read(range, max_bytes)).transpose()
    }

    fn bounds(&self) -> (Option<u64>, Option<u64>) {
        let inner = self.0.lock();
        if inner.visible.records.is_empty() {
            (None, None)
        } else {
            (Some(inner.visible.start), Some(inner.visible.end() - 1))
        }
    }
}

#[cfg(test)]
mod tests;
