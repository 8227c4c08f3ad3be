//! A simulated disk, which loses what wasn't synced when its node crashes.
//!
//! ```text
//! append, mark, truncate, purge ──► view (readable immediately) and queue ──► writer (waits for a sync) ──► platter
//!                                                                                     └──► done
//! ```
//!
//! The view is what the node reads, and the platter is what survives a crash. Each node has a [`Disk`], which outlives
//! the node's crashes. A crash discards the view and the queue, except for the first writes of the queue, which may
//! have reached the platter. After a power cut, these may be none. After a `kill -9`, they include at least all that
//! had waited for [`WRITE_DELAY_MAX`].
//!
//! A disk can be slow, be frozen, or fail until its node restarts. It keeps copies of purged records, because the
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
use roster::{
    storage::{Done, LogStorage, Marker, RawEntry, StorageError},
    wire::internal::Vote,
};
use tokio::{sync::Notify, time::Instant};

use self::image::{Change, Image, marker_key};
use crate::overlapping::Overlapping;

/// The maximum number of writes without a sync that wait before they are written.
const UNSYNCED_WRITES_MAX: usize = 64;
/// The maximum time that such writes wait. The commit marker is one of them.
pub(super) const WRITE_DELAY_MAX: Duration = Duration::from_millis(50);
/// The maximum duration of a sync without faults, in microseconds.
const SYNC_MAX_US: u64 = 2_500;
/// The number of newest records that are read without waiting for the disk, as if they were cached.
const RECENT: u64 = 32;

/// The disk of one node.
#[derive(Clone, Debug)]
pub(super) struct Disk {
    inner: Arc<Mutex<Inner>>,
    /// Signals that there is something to write, or that the disk is no longer frozen.
    work: Arc<Notify>,
    /// Signals that the disk failed.
    failed: Arc<Notify>,
}

#[derive(Debug)]
struct Inner {
    platter: Image,
    view: Image,
    queue: VecDeque<QueuedWrite>,
    /// The number of times that the disk was opened. The writer of an earlier process stops writing.
    life: u64,
    /// Additional durations of each sync.
    slow: Overlapping<Duration>,
    frozen: Overlapping<()>,
    /// Whether the next sync fails.
    fails: bool,
    stopped: Option<StorageError>,
    purged: BTreeMap<u64, Bytes>,
    rng: StdRng,
    syncs: u64,
}

#[derive(Debug)]
struct QueuedWrite {
    since: Duration,
    change: Change,
    done: Option<NoDebug>,
}

struct NoDebug(Done);

impl std::fmt::Debug for NoDebug {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("done")
    }
}

/// The way in which a node crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Crash {
    /// `kill -9`: what the process had written is kept, whether it was synced or not.
    Process,
    /// A power cut: only what was synced is certainly kept.
    Power,
}

/// The contents of the platter at a log index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum DurableRecord {
    Record(Bytes),
    /// Nothing, because the record was purged. A snapshot covers it.
    Purged,
    Nothing,
}

impl Disk {
    /// Creates an empty disk. `seed` determines the duration of its syncs.
    pub(super) fn new(seed: u64) -> Self {
        let inner = Inner {
            platter: Image::default(),
            view: Image::default(),
            queue: VecDeque::new(),
            life: 0,
            slow: Overlapping::default(),
            frozen: Overlapping::default(),
            fails: false,
            stopped: None,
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

    /// Opens the disk for a new process of its node. The writer runs on the caller's runtime.
    pub(super) fn open(&self) -> SimulatedLog {
        let life = {
            let mut inner = self.lock();
            inner.view = inner.platter.clone();
            inner.queue.clear();
            inner.stopped = None;
            inner.fails = false;
            inner.life += 1;
            inner.life
        };
        tokio::spawn(self.clone().write_all(life));
        SimulatedLog(self.clone())
    }

    /// Crashes the node. Returns whether everything that had waited for [`WRITE_DELAY_MAX`] reached the platter.
    pub(super) fn crash(&self, how: Crash, now: Duration) -> bool {
        let mut guard = self.lock();
        let inner = &mut *guard;
        inner.life += 1;
        let keeps_time = inner.slow.current().is_none() && inner.frozen.current().is_none() && inner.stopped.is_none();
        let is_written = how == Crash::Process && keeps_time;
        let waited = |waiting: &&QueuedWrite| is_written && waiting.since + WRITE_DELAY_MAX <= now;
        let written = inner.queue.iter().take_while(waited).count();
        let reached = match inner.rng.random_range(0..4) {
            0 => inner.queue.len(),
            1 => inner.rng.random_range(written..=inner.queue.len()),
            _ => written,
        };
        let waiting: Vec<QueuedWrite> = inner.queue.drain(..).collect();
        for waiting in waiting.iter().take(reached) {
            let gone = inner.platter.apply(&waiting.change);
            inner.purged.extend(gone);
        }
        inner.view = inner.platter.clone();
        // Dropping the waiting writes may run code of their callers, so release the lock first.
        drop(guard);
        drop(waiting);
        is_written
    }

    /// Makes each sync take this much longer. Returns a number with which [`Disk::hurry`] undoes it.
    pub(super) fn slow_down(&self, by: Duration) -> u64 {
        self.lock().slow.begin(by)
    }

    /// Undoes one call of [`Disk::slow_down`].
    pub(super) fn end_slow_down(&self, number: u64) {
        self.lock().slow.end(number);
    }

    /// Makes all syncs hang. Returns a number with which [`Disk::thaw`] undoes it.
    pub(super) fn freeze(&self) -> u64 {
        self.lock().frozen.begin(())
    }

    /// Undoes one call of [`Disk::freeze`]. Syncs in progress continue when the last one is undone.
    pub(super) fn thaw(&self, number: u64) {
        self.lock().frozen.end(number);
        self.work.notify_one();
    }

    /// Returns whether syncs hang.
    pub(super) fn is_frozen(&self) -> bool {
        self.lock().frozen.current().is_some()
    }

    /// Makes the next sync fail. Nothing is written after it until the node restarts.
    pub(super) fn fail_next_sync(&self) {
        self.lock().fails = true;
    }

    /// Undoes [`Disk::fail_next_sync`], unless a sync has already failed.
    pub(super) fn cancel_failure(&self) {
        self.lock().fails = false;
    }

    /// Waits until the disk has failed.
    pub(super) async fn wait_failed(&self) {
        loop {
            let failed = self.failed.notified();
            if self.lock().stopped.is_some() {
                return;
            }
            failed.await;
        }
    }

    /// Returns whether the disk has failed since it was opened.
    pub(super) fn has_failed(&self) -> bool {
        self.lock().stopped.is_some()
    }

    /// Returns how long the oldest write that has a caller has waited at this simulated time.
    pub(super) fn oldest_write_age(&self, now: Duration) -> Duration {
        let inner = self.lock();
        let oldest = inner.queue.iter().find(|waiting| waiting.done.is_some());
        oldest.map_or(Duration::ZERO, |waiting| now.saturating_sub(waiting.since))
    }

    /// Returns what a power cut would leave at a log index.
    pub(super) fn durable_record(&self, index: u64) -> DurableRecord {
        let inner = self.lock();
        match inner.platter.get(index) {
            Some(record) => DurableRecord::Record(record.clone()),
            None if inner.platter.is_purged && index < inner.platter.start => DurableRecord::Purged,
            None => DurableRecord::Nothing,
        }
    }

    /// Returns the vote that a power cut would leave.
    pub(super) fn durable_vote(&self) -> Option<Vote> {
        let inner = self.lock();
        let bytes = inner.platter.markers.get(&marker_key(Marker::Vote))?;
        Some(Vote::decode(bytes.as_ref()).expect("markers are stored unchanged"))
    }

    /// Returns the term of the vote that the node currently reads.
    pub(super) fn term_in_view(&self) -> u64 {
        let inner = self.lock();
        let bytes = inner.view.markers.get(&marker_key(Marker::Vote));
        let vote = bytes.map(|bytes| Vote::decode(bytes.as_ref()).expect("markers are stored unchanged"));
        vote.map_or(0, |vote| vote.term)
    }

    /// Returns the last index of the log, whether it is on the platter or still queued.
    pub(super) fn last_index(&self) -> u64 {
        let inner = self.lock();
        inner.view.end().max(inner.platter.end()).saturating_sub(1)
    }

    /// Returns a record as the node currently reads it.
    pub(super) fn record(&self, index: u64) -> Option<Bytes> {
        self.lock().view.get(index).cloned()
    }

    /// Returns the last purged index.
    pub(super) fn purged_through(&self) -> Option<u64> {
        let inner = self.lock();
        inner.view.is_purged.then(|| inner.view.start.saturating_sub(1))
    }

    /// Returns whether the log has ever contained a record.
    pub(super) fn has_log(&self) -> bool {
        let inner = self.lock();
        inner.view.is_purged || !inner.view.records.is_empty()
    }

    /// Returns all records up to an index, including purged ones.
    pub(super) fn archive(&self, through: u64) -> BTreeMap<u64, Bytes> {
        let inner = self.lock();
        let mut all = inner.purged.clone();
        all.extend((inner.platter.start..).zip(inner.platter.records.iter().cloned()));
        all.extend((inner.view.start..).zip(inner.view.records.iter().cloned()));
        all.retain(|index, _| *index <= through);
        all
    }

    /// Returns the number of syncs so far.
    pub(super) fn syncs(&self) -> u64 {
        self.lock().syncs
    }

    async fn write_all(self, life: u64) {
        loop {
            let Some(count) = self.wait_due(life).await else { return };
            if !self.sync(life, count).await {
                return;
            }
        }
    }

    /// Waits until writes are due. Returns how many the next sync covers, or `None` when the process has exited.
    async fn wait_due(&self, life: u64) -> Option<usize> {
        let mut since: Option<Instant> = None;
        loop {
            let work = self.work.notified();
            let overdue = since.is_some_and(|since| since.elapsed() >= WRITE_DELAY_MAX);
            {
                let inner = self.lock();
                if inner.life != life || inner.stopped.is_some() {
                    return None;
                }
                let hurried = inner.queue.iter().any(|waiting| {
                    waiting.done.is_some() || matches!(waiting.change, Change::Append(_) | Change::Purge(..))
                });
                if hurried || overdue || inner.queue.len() >= UNSYNCED_WRITES_MAX {
                    return Some(inner.queue.len());
                }
                if !inner.queue.is_empty() {
                    since.get_or_insert_with(Instant::now);
                }
            }
            match since {
                // Check again, whether there was a signal or a timeout.
                Some(since) => drop(tokio::time::timeout_at(since + WRITE_DELAY_MAX, work).await),
                None => work.await,
            }
        }
    }

    async fn sync(&self, life: u64, count: usize) -> bool {
        let takes = {
            let mut inner = self.lock();
            let usual = Duration::from_micros(inner.rng.random_range(0..SYNC_MAX_US));
            usual + inner.slow.current().copied().unwrap_or_default()
        };
        tokio::time::sleep(takes).await;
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
            if inner.life != life {
                return false;
            }
            if std::mem::take(&mut inner.fails) {
                let source: Arc<dyn std::error::Error + Send + Sync> = Arc::new(io::Error::other("simulated EIO"));
                let error = StorageError::Failed {
                    path: PathBuf::from("log"),
                    action: "sync",
                    source,
                };
                inner.stopped = Some(error.clone());
                // The writes of a failed sync may still be on the disk, so the queue is kept for the crash that
                // follows.
                let done: Vec<Done> = inner.queue.iter_mut().filter_map(|w| Some(w.done.take()?.0)).collect();
                (done, Err(error))
            } else {
                inner.syncs += 1;
                let mut done = Vec::new();
                for mut waiting in inner.queue.drain(..count) {
                    let gone = inner.platter.apply(&waiting.change);
                    inner.purged.extend(gone);
                    done.extend(waiting.done.take().map(|done| done.0));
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

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The log on a disk, as one process of its node sees it.
#[derive(Clone, Debug)]
pub(super) struct SimulatedLog(Disk);

impl SimulatedLog {
    /// Applies a change to the view and queues it, unless the disk has failed.
    fn apply_and_queue(&self, change: Change, done: Option<Done>) -> Result<(), StorageError> {
        let error = {
            let mut inner = self.0.lock();
            match inner.stopped.clone() {
                Some(error) => Some(StorageError::Stopped(Arc::new(error))),
                None => {
                    inner.view.apply(&change);
                    let since = turmoil::sim_elapsed().unwrap_or_default();
                    let done = done.map(NoDebug);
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
    fn append(&self, records: Vec<RawEntry>, done: Done) {
        let expected = {
            let inner = self.0.lock();
            let anywhere = inner.view.records.is_empty() && !inner.view.is_purged;
            if anywhere {
                records.first().map_or(0, |first| first.index)
            } else {
                inner.view.end()
            }
        };
        if let Some((expected, record)) = (expected..).zip(&records).find(|(due, record)| record.index != *due) {
            let found = record.index;
            return done(Err(StorageError::Order { expected, found }));
        }
        // `done` has received the error.
        let _refused = self.apply_and_queue(Change::Append(records), Some(done));
    }

    fn set_marker(&self, marker: Marker, bytes: Bytes, done: Option<Done>) {
        let _refused = self.apply_and_queue(Change::Mark(marker, bytes), done);
    }

    fn marker(&self, marker: Marker) -> Option<Bytes> {
        self.0.lock().view.markers.get(&marker_key(marker)).cloned()
    }

    fn truncate_from(&self, index: u64) -> Result<(), StorageError> {
        self.apply_and_queue(Change::Truncate(index), None)
    }

    fn purge_through(&self, index: u64, purged_marker: Bytes) -> Result<(), StorageError> {
        {
            let inner = self.0.lock();
            if inner.view.is_purged && index < inner.view.start {
                return Ok(());
            }
        }
        self.apply_and_queue(Change::Purge(index, purged_marker), None)
    }

    fn read(&self, range: Range<u64>, max_bytes: usize) -> Result<Vec<RawEntry>, StorageError> {
        let inner = self.0.lock();
        if let Some(error) = inner.stopped.clone() {
            return Err(StorageError::Stopped(Arc::new(error)));
        }
        let mut records = Vec::new();
        let mut bytes = 0;
        for index in range.start.max(inner.view.start)..range.end.min(inner.view.end()) {
            let Some(record) = inner.view.get(index) else { break };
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

    fn read_recent(&self, range: Range<u64>, max_bytes: usize) -> Result<Option<Vec<RawEntry>>, StorageError> {
        let recent = range.start + RECENT >= self.0.lock().view.end();
        recent.then(|| self.read(range, max_bytes)).transpose()
    }

    fn bounds(&self) -> (Option<u64>, Option<u64>) {
        let inner = self.0.lock();
        if inner.view.records.is_empty() {
            (None, None)
        } else {
            (Some(inner.view.start), Some(inner.view.end() - 1))
        }
    }
}

#[cfg(test)]
mod tests;
