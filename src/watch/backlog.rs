//! Queues of undelivered changes.

use std::{
    collections::{HashSet, VecDeque},
    hash::{BuildHasherDefault, Hasher},
    sync::Arc,
};

use super::{
    delivery::WatchChange,
    filter::{Effect, Filter, to_watch_change},
    hub::View,
    limits::HubLimits,
    record::Record,
};
use crate::model::Revision;

/// The maximum capacity of an empty queue. There may be many queues, so the memory that a burst needed is released.
const EMPTY_QUEUE_CAPACITY: usize = 64;

/// The pending changes of a single watcher: a bounded queue, or a marker that the queue overflowed.
#[derive(Debug)]
pub(super) enum Backlog {
    /// The changes that the watcher missed before it joined its group, in revision order and with whole revisions.
    Queue(Queue),
    /// The queue overflowed and was dropped. Nothing is queued until the watcher has caught up.
    Lagged(Lag),
}

/// Pending changes in revision order, at monotonically increasing positions. A watcher's cursor is the position of its
/// next change.
#[derive(Debug, Default)]
pub(super) struct Queue {
    waiting: VecDeque<QueuedChange>,
    /// The position of the first change.
    first: u64,
    /// The total size of all changes that were removed, in bytes.
    removed_bytes: u64,
    /// The total size of all changes that were ever added, in bytes.
    added_bytes: u64,
}

/// A waiting change, and its effect on a watcher's view.
#[derive(Debug)]
struct QueuedChange {
    record: Arc<Record>,
    effect: Effect,
    /// The total size of all changes that were ever added, up to and including this one.
    bytes_through: u64,
}

/// The point from which a lagged watcher must catch up.
#[derive(Clone, Debug)]
pub(super) struct Lag {
    /// The revision through which the watcher has received everything.
    pub(super) after: Revision,
    /// The state at that revision, if the next change came from an installed snapshot. The history doesn't contain such
    /// changes.
    pub(super) since: Option<Arc<View>>,
}

impl Default for Backlog {
    fn default() -> Self {
        Self::Queue(Queue::default())
    }
}

impl Backlog {
    /// Returns the backlog of a watcher that has received everything through a revision and must catch up from there.
    pub(super) fn lagged(after: Revision) -> Self {
        Self::Lagged(Lag { after, since: None })
    }

    /// Queues the records that change the watcher's view. The filter must cover the records.
    pub(super) fn offer<'a>(
        &mut self,
        filter: &Filter,
        records: impl IntoIterator<Item = &'a Arc<Record>>,
        limits: &HubLimits,
    ) {
        let Self::Queue(queue) = self else { return };
        for record in records {
            let Some(effect) = filter.effect_of(record) else {
                continue;
            };
            queue.push(record, effect);
            if exceeds(queue.size_after(queue.first), limits) {
                let lag = queue.lag_at(queue.first);
                *self = Self::Lagged(lag.expect("a change was just queued"));
                return;
            }
        }
    }

    pub(super) fn is_lagged(&self) -> bool {
        matches!(self, Self::Lagged(_))
    }

    pub(super) fn size(&self) -> Size {
        match self {
            Self::Queue(queue) => queue.size_after(queue.first),
            Self::Lagged(_) => Size::default(),
        }
    }
}

/// The number of changes, and their encoded size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Size {
    pub(super) changes: u64,
    pub(super) bytes: u64,
}

impl std::ops::Add for Size {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            changes: self.changes + other.changes,
            bytes: self.bytes + other.bytes,
        }
    }
}

/// Returns whether more changes are waiting for a watcher than the limits allow.
pub(super) fn exceeds(size: Size, limits: &HubLimits) -> bool {
    size.bytes > limits.queue_bytes as u64 || size.changes > limits.queue_changes as u64
}

impl Queue {
    /// Adds a change at the end, and returns its size in bytes.
    pub(super) fn push(&mut self, record: &Arc<Record>, effect: Effect) -> u64 {
        let bytes = record.queue_bytes(effect == Effect::Put) as u64;
        self.added_bytes += bytes;
        self.waiting.push_back(QueuedChange {
            record: Arc::clone(record),
            effect,
            bytes_through: self.added_bytes,
        });
        bytes
    }

    /// Returns the position of the first change.
    pub(super) fn first(&self) -> u64 {
        self.first
    }

    /// Returns the position after the last change.
    pub(super) fn end(&self) -> u64 {
        self.first + self.waiting.len() as u64
    }

    /// Returns the size of the changes that are waiting for a watcher with this cursor.
    pub(super) fn size_after(&self, cursor: u64) -> Size {
        let before = match self.index_of(cursor).checked_sub(1) {
            None => self.removed_bytes,
            Some(last) => self
                .waiting
                .get(last)
                .map_or(self.added_bytes, |last| last.bytes_through),
        };
        Size {
            changes: self.end().saturating_sub(cursor),
            bytes: self.added_bytes - before,
        }
    }

    /// Returns the revision through which a watcher with this cursor has received everything. Returns `None` if no
    /// changes are waiting for it.
    pub(super) fn complete_through(&self, cursor: u64) -> Option<Revision> {
        self.waiting.get(self.index_of(cursor)).map(|next| next.record.base())
    }

    /// Returns the point from which a watcher with this cursor must catch up if its changes are dropped. Returns `None`
    /// if no changes are waiting for it.
    pub(super) fn lag_at(&self, cursor: u64) -> Option<Lag> {
        let next = self.waiting.get(self.index_of(cursor))?;
        Some(Lag {
            after: next.record.base(),
            since: next.record.since.clone(),
        })
    }

    /// Returns the cursor after the next step. A step contains the changes of the first revision, and those of later
    /// revisions as long as there are fewer than `join_max` changes and no instance changes twice. The cursor doesn't
    /// move if no changes are waiting, or only changes after `settled`: the publisher is still queueing those, so the
    /// revision may be incomplete.
    pub(super) fn step(&self, cursor: u64, settled: Revision, join_max: usize) -> u64 {
        let from = self.index_of(cursor);
        let mut count = self.revision_len(from, settled);
        if (1..join_max).contains(&count) {
            count = self.joined(from, count, settled, join_max);
        }
        cursor + count as u64
    }

    /// Returns the changes between two positions as watchers see them, and the revision of the last one.
    pub(super) fn changes(&self, from: u64, to: u64) -> (Vec<WatchChange>, Revision) {
        let range = self.index_of(from)..self.index_of(to);
        let changes = self.waiting.range(range.clone());
        let last = self.waiting.range(range).next_back();
        let revision = last.map_or(Revision(0), |last| last.record.revision());
        let changes = changes.map(|waiting| to_watch_change(&waiting.record.change, waiting.effect));
        (changes.collect(), revision)
    }

    /// Removes the changes before a position.
    pub(super) fn remove_before(&mut self, cursor: u64) {
        let count = self.index_of(cursor).min(self.waiting.len());
        let Some(last) = count.checked_sub(1).and_then(|last| self.waiting.get(last)) else {
            return;
        };
        self.removed_bytes = last.bytes_through;
        self.first += count as u64;
        self.waiting.drain(..count);
        if self.waiting.is_empty() && self.waiting.capacity() > EMPTY_QUEUE_CAPACITY {
            self.waiting = VecDeque::new();
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns the index of a position in `waiting`.
    fn index_of(&self, cursor: u64) -> usize {
        usize::try_from(cursor.saturating_sub(self.first)).unwrap_or(usize::MAX)
    }

    /// Returns the number of changes in the revision that starts at index `from`. Returns 0 if there is none, or if the
    /// revision isn't settled.
    fn revision_len(&self, from: usize, settled: Revision) -> usize {
        let mut rest = self.waiting.range(from.min(self.waiting.len())..);
        match rest.next().map(|first| first.record.revision()) {
            Some(revision) if revision <= settled => {
                1 + rest.take_while(|waiting| waiting.record.revision() == revision).count()
            }
            _ => 0,
        }
    }

    /// Returns the number of changes in a step that starts with `count` changes. Later revisions are added as long as
    /// they change no instance that is already in the step. Instances are compared by their hash, so a collision only
    /// leads to a smaller step.
    fn joined(&self, from: usize, mut count: usize, settled: Revision, join_max: usize) -> usize {
        let mut keys: HashSet<u32, BuildHasherDefault<IdentityHasher>> = HashSet::default();
        let hashes = |at: usize, count: usize| {
            let changes = self.waiting.range(from + at..from + at + count);
            changes.map(|one| one.record.key_hash)
        };
        // Changes from an installed snapshot always form a separate step.
        let from_snapshot = |at: usize| {
            let change = self.waiting.get(from + at);
            change.is_some_and(|one| one.record.since.is_some())
        };
        while count < join_max && !from_snapshot(0) && !from_snapshot(count) {
            let more = self.revision_len(from + count, settled);
            if more == 0 {
                break;
            }
            if keys.is_empty() {
                keys.reserve((self.waiting.len() - from).min(join_max));
                keys.extend(hashes(0, count));
            }
            if hashes(count, more).any(|key| keys.contains(&key)) {
                break;
            }
            keys.extend(hashes(count, more));
            count += more;
        }
        count
    }
}

/// A hasher for values that are hashes already.
#[derive(Debug, Default)]
struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = self.0.rotate_left(8) ^ u64::from(*byte);
        }
    }

    /// A hash table uses the low bits to choose a bucket and the high bits to compare entries, so both need the hash.
    fn write_u32(&mut self, hash: u32) {
        self.0 = u64::from(hash) << 32 | u64::from(hash);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::watch::sample::{LIMITS, all, put, record};

    fn offer(backlog: &mut Backlog, limits: &HubLimits, revisions: impl IntoIterator<Item = u64>) {
        let filter = Filter::new(all());
        let records: Vec<_> = revisions
            .into_iter()
            .map(|revision| record(put(revision, "web", &format!("i{revision}"), "z")))
            .collect();
        backlog.offer(&filter, &records, limits);
    }

    fn queue(backlog: &mut Backlog) -> &mut Queue {
        match backlog {
            Backlog::Queue(queue) => queue,
            Backlog::Lagged(lag) => panic!("{lag:?}"),
        }
    }

    fn step(backlog: &mut Backlog, settled: u64) -> Vec<u64> {
        joined(backlog, settled, 1)
    }

    fn joined(backlog: &mut Backlog, settled: u64, join_max: usize) -> Vec<u64> {
        let queue = queue(backlog);
        let from = queue.first();
        let to = queue.step(from, Revision(settled), join_max);
        let (changes, revision) = queue.changes(from, to);
        queue.remove_before(to);
        let revisions: Vec<_> = changes.iter().map(|change| change.revision.0).collect();
        assert_eq!(revisions.last().copied().unwrap_or(0), revision.0);
        revisions
    }

    #[test]
    fn step_contains_one_whole_revision() {
        let mut backlog = Backlog::default();
        offer(&mut backlog, &LIMITS, [5, 5, 7]);
        assert_eq!(step(&mut backlog, 9), [5, 5]);
        assert_eq!(step(&mut backlog, 9), [7]);
        assert!(step(&mut backlog, 9).is_empty());
        assert_eq!(backlog.size(), Size::default());
    }

    #[test]
    fn revisions_join_until_an_instance_changes_twice() {
        let wide = HubLimits {
            queue_changes: 100,
            ..LIMITS
        };
        let mut backlog = Backlog::default();
        let filter = Filter::new(all());
        let offered = [(1, "a"), (2, "b"), (2, "c"), (3, "d"), (4, "b"), (5, "e"), (6, "f")];
        let records = offered.map(|(revision, id)| record(put(revision, "web", id, "z")));
        backlog.offer(&filter, &records, &wide);
        assert_eq!(joined(&mut backlog, 9, 3), [1, 2, 2]);
        assert_eq!(joined(&mut backlog, 5, 100), [3, 4, 5]);
        assert_eq!(joined(&mut backlog, 9, 100), [6]);
        assert_eq!(backlog.size(), Size::default());

        let mut backlog = Backlog::default();
        backlog.offer(&filter, &records, &wide);
        assert_eq!(joined(&mut backlog, 9, 100), [1, 2, 2, 3], "b changes again");
        assert_eq!(joined(&mut backlog, 9, 100), [4, 5, 6]);
    }

    #[test]
    fn snapshot_difference_is_a_separate_step() {
        let wide = HubLimits {
            queue_changes: 100,
            ..LIMITS
        };
        let view = Arc::new(View::default());
        let from_snapshot =
            |revision, id| Arc::new(Record::new(put(revision, "web", id, "z"), Some(Arc::clone(&view))));
        let own = |revision, id| record(put(revision, "web", id, "z"));
        let records = [
            own(1, "a"),
            from_snapshot(4, "b"),
            from_snapshot(4, "c"),
            own(5, "d"),
            own(6, "e"),
        ];
        let mut backlog = Backlog::default();
        backlog.offer(&Filter::new(all()), &records, &wide);
        assert_eq!(joined(&mut backlog, 9, 100), [1]);
        assert_eq!(joined(&mut backlog, 9, 100), [4, 4]);
        assert_eq!(joined(&mut backlog, 9, 100), [5, 6]);
    }

    #[test]
    fn unsettled_revision_is_not_delivered() {
        let mut backlog = Backlog::default();
        offer(&mut backlog, &LIMITS, [5]);
        assert!(step(&mut backlog, 4).is_empty());
        assert_eq!(step(&mut backlog, 5), [5]);
    }

    #[test]
    fn each_cursor_has_its_own_queue_size() {
        let mut backlog = Backlog::default();
        offer(&mut backlog, &LIMITS, [5, 6, 7]);
        let queue = queue(&mut backlog);
        let one = queue.size_after(2);
        assert_eq!(queue.size_after(0).changes, 3);
        assert_eq!(queue.size_after(0).bytes, 3 * one.bytes);
        assert_eq!(queue.size_after(3), Size::default());
        queue.remove_before(1);
        assert_eq!((queue.first(), queue.end()), (1, 3));
        assert_eq!(
            queue.size_after(1),
            Size {
                changes: 2,
                bytes: 2 * one.bytes
            }
        );
        assert_eq!(queue.complete_through(2), Some(Revision(6)));
        assert_eq!(queue.lag_at(1).map(|lag| lag.after), Some(Revision(5)));
        assert_eq!(queue.step(2, Revision(9), 100), 3);
        assert_eq!(queue.step(3, Revision(9), 100), 3);
        assert!(queue.lag_at(3).is_none() && queue.complete_through(3).is_none());
    }

    #[test]
    fn overflow_drops_queue_and_keeps_position() {
        let mut backlog = Backlog::default();
        offer(&mut backlog, &LIMITS, [5, 6]);
        assert_eq!(step(&mut backlog, 9), [5]);
        offer(&mut backlog, &LIMITS, [8, 9, 10]);
        let Backlog::Lagged(lag) = &backlog else {
            panic!("not lagged")
        };
        assert_eq!(lag.after, Revision(5));
        assert_eq!(backlog.size(), Size::default());
        offer(&mut backlog, &LIMITS, [11]);
        assert!(backlog.is_lagged(), "a lagged watcher gets no changes");
    }

    #[test]
    fn queue_is_limited_in_bytes() {
        let tight = HubLimits {
            queue_bytes: 10,
            ..LIMITS
        };
        let mut backlog = Backlog::default();
        offer(&mut backlog, &tight, [5]);
        let Backlog::Lagged(lag) = &backlog else {
            panic!("not lagged")
        };
        assert_eq!(lag.after, Revision(4));
    }

    #[test]
    fn empty_queue_releases_memory_of_burst() {
        let wide = HubLimits {
            queue_changes: 10_000,
            ..LIMITS
        };
        let mut backlog = Backlog::default();
        offer(&mut backlog, &wide, (1..=1_000).map(|_| 7));
        assert_eq!(step(&mut backlog, 9).len(), 1_000);
        assert!(queue(&mut backlog).waiting.capacity() <= EMPTY_QUEUE_CAPACITY);
    }
}
