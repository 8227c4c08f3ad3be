//! The in-memory log of recent changes, from which all watches read.

use std::{
    collections::{BTreeMap, VecDeque},
    hash::BuildHasher as _,
    sync::Arc,
};

use foldhash::fast::FixedState;

use super::{HubLimits, MountDeletions};
use crate::{
    model::{Instance, Revision, Scope, Selector, ServiceName},
    registry::Change,
};

/// The number of entries in a segment. Memory is allocated and freed in whole segments.
const SEGMENT_LEN: usize = 128;
/// The estimated encoded size of the numeric fields of a change.
const CHANGE_OVERHEAD_BYTES: usize = 64;

/// The sequence number of a change in the history.
pub(super) type Offset = u64;
/// Consecutive entries. Segments are copied on write, so a [`HistoryRange`] can be read without the hub's lock.
type Segment = Arc<Vec<Entry>>;

#[derive(Clone, Debug)]
pub(super) struct Entry {
    change: Change,
    /// The encoded size of the records before and after the change.
    bytes: u32,
    /// The number of watcher groups that have yet to read the change.
    pins: u32,
    /// Lets a scan skip most changes of other services without reading their records.
    service_hash: u8,
}

fn service_hash(name: &ServiceName) -> u8 {
    FixedState::default().hash_one(name).to_le_bytes()[0]
}

impl From<Change> for Entry {
    fn from(change: Change) -> Self {
        let records = change.before.iter().chain(&change.after);
        let bytes = CHANGE_OVERHEAD_BYTES + records.map(|record| encoded_put_size(record)).sum::<usize>();
        Self {
            service_hash: service_hash(&change.key().service),
            change,
            bytes: u32::try_from(bytes).unwrap_or(u32::MAX),
            pins: 0,
        }
    }
}

/// Returns the encoded size of a PUT change for `instance`, or an estimate if the instance isn't encoded yet.
pub(super) fn encoded_put_size(instance: &Instance) -> usize {
    match instance.encoded.get() {
        Some(encoded) => encoded.len(),
        None => CHANGE_OVERHEAD_BYTES + instance.spec.encoded_bytes(),
    }
}

/// Estimates the encoded size of a change that is delivered as a removal.
pub(super) fn removal_bytes(change: &Change) -> usize {
    let key = change.key();
    CHANGE_OVERHEAD_BYTES + key.namespace.as_str().len() + key.service.as_str().len() + key.id.as_str().len()
}

/// A log of changes in revision order. Unread changes are pinned and survive compaction, so a burst of unrelated writes
/// can't force a watcher to resync.
#[derive(Debug, Default)]
pub(super) struct History {
    /// All segments except the last are full.
    segments: VecDeque<Segment>,
    /// The offset of the first entry in `segments`.
    base: Offset,
    /// Entries that were still pinned when their segment was freed, because a watcher hadn't read them yet.
    retained: BTreeMap<Offset, Entry>,
    /// The encoded size of `retained`.
    pub(super) retained_bytes: usize,
    /// The total pin count across all entries.
    pub(super) pins: usize,
    /// The offset of the next change to be appended.
    pub(super) end: Offset,
    /// The number of changes that haven't been compacted.
    pub(super) len: usize,
    /// The encoded size of the changes that haven't been compacted.
    pub(super) bytes: usize,
    /// The compaction revision. A watch can only resume from this revision or a later one.
    pub(super) compacted_revision: Revision,
    /// The deletions up to and including `compacted_revision`.
    pub(super) deletions: MountDeletions,
}

impl History {
    pub(super) fn append(&mut self, mut entries: impl ExactSizeIterator<Item = Entry>) {
        self.end += entries.len() as u64;
        self.len += entries.len();
        while entries.len() > 0 {
            let Some(segment) = self.segments.back_mut().filter(|last| last.len() < SEGMENT_LEN) else {
                self.segments.push_back(Arc::new(Vec::with_capacity(SEGMENT_LEN)));
                continue;
            };
            let segment = Arc::make_mut(segment);
            for entry in entries.by_ref().take(SEGMENT_LEN - segment.len()) {
                self.bytes += entry.bytes as usize;
                segment.push(entry);
            }
        }
    }

    /// Marks the entire history as compacted. `revision` must be the current revision.
    pub(super) fn compact_all(&mut self, revision: Revision) {
        (self.len, self.bytes, self.compacted_revision) = (0, 0, revision);
        self.deletions.restart_after(revision);
    }

    /// Records the deletions of the oldest revision, all of which become unreadable with its first compacted change.
    fn record_deletions(&mut self, revision: Revision) {
        let mut deletions = std::mem::take(&mut self.deletions);
        let changes = (self.end - self.len as u64..self.end).map(|offset| self.get(offset));
        for change in changes.take_while(|change| change.revision == revision) {
            deletions.record(change);
        }
        self.deletions = deletions;
    }

    /// Returns all changes after the compaction revision.
    pub(super) fn uncompacted(&self) -> HistoryRange {
        let range = self.since(self.compacted_revision);
        range.expect("no change after the compaction revision is compacted")
    }

    /// Compacts the oldest changes until the history is within its limits. Returns the removed segments, so that the
    /// caller can free them after unlocking.
    pub(super) fn compact(&mut self, limits: &HubLimits) -> Vec<Segment> {
        while self.len > limits.history_changes || self.bytes > limits.history_bytes {
            let oldest = self.entry(self.end - self.len as u64);
            let (revision, bytes) = (oldest.change.revision, oldest.bytes);
            if revision > self.compacted_revision {
                self.record_deletions(revision);
            }
            self.compacted_revision = revision;
            self.bytes -= bytes as usize;
            self.len -= 1;
        }
        let mut removed = Vec::new();
        while self.base + SEGMENT_LEN as u64 <= self.end - self.len as u64
            && let Some(segment) = self.segments.pop_front()
        {
            let pinned = (self.base..).zip(segment.iter()).filter(|(_, entry)| entry.pins > 0);
            for (offset, entry) in pinned {
                self.retained_bytes += entry.bytes as usize;
                self.retained.insert(offset, entry.clone());
            }
            self.base += SEGMENT_LEN as u64;
            removed.push(segment);
        }
        removed
    }

    /// Returns the changes after a revision, or `None` if some of them have been compacted.
    pub(super) fn since(&self, after: Revision) -> Option<HistoryRange> {
        if after < self.compacted_revision {
            return None;
        }
        let is_older = |segment: &Segment| segment.last().is_some_and(|last| last.change.revision <= after);
        let first = self.segments.partition_point(is_older);
        Some(HistoryRange {
            after,
            base: self.base + (first * SEGMENT_LEN) as u64,
            segments: self.segments.range(first..).cloned().collect(),
        })
    }

    /// Returns the change at `offset`, which must be pinned or not yet compacted.
    pub(super) fn get(&self, offset: Offset) -> &Change {
        &self.entry(offset).change
    }

    /// Returns true if the change at `offset` is only in memory because it is pinned.
    pub(super) fn is_retained(&self, offset: Offset) -> bool {
        offset < self.base
    }

    /// Keeps a change readable until the matching call of [`History::unpin`]. Returns the size of its records.
    pub(super) fn pin(&mut self, offset: Offset) -> usize {
        self.pins += 1;
        let entry = self.entry_mut(offset);
        entry.pins += 1;
        entry.bytes as usize
    }

    /// Unpins a change. Returns the size of the change's records, as [`History::pin`] does.
    pub(super) fn unpin(&mut self, offset: Offset) -> usize {
        self.pins -= 1;
        let entry = self.entry_mut(offset);
        entry.pins -= 1;
        let bytes = entry.bytes as usize;
        if entry.pins == 0 && self.is_retained(offset) {
            self.retained_bytes -= bytes;
            self.retained.remove(&offset);
        }
        bytes
    }

    fn entry(&self, offset: Offset) -> &Entry {
        match self.index_of(offset) {
            Some(index) => &self.segments[index / SEGMENT_LEN][index % SEGMENT_LEN],
            None => &self.retained[&offset],
        }
    }

    fn entry_mut(&mut self, offset: Offset) -> &mut Entry {
        match self.index_of(offset) {
            Some(index) => &mut Arc::make_mut(&mut self.segments[index / SEGMENT_LEN])[index % SEGMENT_LEN],
            None => self
                .retained
                .get_mut(&offset)
                .expect("an entry that is still in use should survive compaction"),
        }
    }

    fn index_of(&self, offset: Offset) -> Option<usize> {
        usize::try_from(offset.checked_sub(self.base)?).ok()
    }
}

/// A point-in-time view of the changes after a revision.
#[derive(Debug)]
pub(super) struct HistoryRange {
    after: Revision,
    base: Offset,
    segments: Vec<Segment>,
}

impl HistoryRange {
    /// Returns the number of changes, rounded up to whole segments.
    pub(super) fn approximate_len(&self) -> usize {
        self.segments.len() * SEGMENT_LEN
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Offset, &Change)> {
        let entries = self.segments.iter().flat_map(|segment| segment.iter());
        (self.base..)
            .zip(entries.map(|entry| &entry.change))
            .skip_while(|(_, change)| change.revision <= self.after)
    }

    /// Returns the changes of the services in a selector's scope.
    pub(super) fn covered_by<'a>(&'a self, selector: &'a Selector) -> impl Iterator<Item = (Offset, &'a Change)> {
        let mut may_cover = [true; 1 << u8::BITS];
        if let Scope::Services(names) = &selector.scope {
            may_cover.fill(false);
            names
                .iter()
                .for_each(|name| may_cover[usize::from(service_hash(name))] = true);
        }
        let entries = (self.base..).zip(self.segments.iter().flat_map(|segment| segment.iter()));
        entries
            .filter(move |(_, entry)| may_cover[usize::from(entry.service_hash)])
            .map(|(offset, entry)| (offset, &entry.change))
            .filter(|(_, change)| change.revision > self.after && selector.covers(change.key()))
    }

    pub(super) fn newest_first(&self) -> impl Iterator<Item = &Change> {
        let entries = self.segments.iter().flat_map(|segment| segment.iter());
        let changes = entries.rev().map(|entry| &entry.change);
        changes.take_while(|change| change.revision > self.after)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::watch::fixture::{instance, put, spec};

    fn entry(revision: u64) -> Entry {
        put(revision, "web", "a", "z").into()
    }

    /// Appends one change for each element of `revisions`, and compacts the history to `history_changes` entries.
    fn append(history: &mut History, history_changes: usize, revisions: &[u64]) {
        history.append(revisions.iter().copied().map(entry));
        history.compact(&HubLimits {
            history_changes,
            ..HubLimits::default()
        });
    }

    fn since(history: &History, after: u64) -> Option<Vec<u64>> {
        let range = history.since(Revision(after))?;
        assert!(range.iter().all(|(offset, change)| history.get(offset) == change));
        Some(range.iter().map(|(_, change)| change.revision.0).collect())
    }

    #[test]
    fn history_returns_only_later_changes() {
        let mut history = History::default();
        append(&mut history, 100, &[1, 2, 2, 5, 6]);
        assert_eq!(since(&history, 0), Some(vec![1, 2, 2, 5, 6]));
        assert_eq!(since(&history, 2), Some(vec![5, 6]));
        assert_eq!(since(&history, 3), Some(vec![5, 6]));
        assert_eq!(since(&history, 6), Some(vec![]));
    }

    #[test]
    fn partly_compacted_revision_is_not_returned() {
        let mut history = History::default();
        append(&mut history, 3, &[1, 1, 2, 3]);
        assert_eq!((since(&history, 0), since(&history, 1)), (None, Some(vec![2, 3])));
        append(&mut history, 3, &[4, 4, 4, 4]);
        assert_eq!((since(&history, 3), since(&history, 4)), (None, Some(vec![])));
    }

    #[test]
    fn history_is_limited_in_bytes() {
        let mut history = History::default();
        let history_bytes = 10 * entry(1).bytes as usize;
        append(&mut history, 100, &Vec::from_iter(1..=100));
        history.compact(&HubLimits {
            history_bytes,
            ..HubLimits::default()
        });
        assert_eq!(history.bytes, history_bytes);
        assert_eq!(since(&history, 90), Some((91..=100).collect()));
        assert_eq!(since(&history, 89), None);
    }

    #[test]
    fn history_reads_span_segment_boundaries() {
        let mut history = History::default();
        for revision in 1..=1_000 {
            append(&mut history, 600, &[revision; 3]);
            assert!(history.segments.len() <= 600 / SEGMENT_LEN + 2);
        }
        for after in 800..=1_000 {
            let expected = (after + 1..=1_000).flat_map(|revision| [revision; 3]).collect();
            assert_eq!(since(&history, after), Some(expected), "{after}");
        }
        assert_eq!(since(&history, 799), None);
    }

    #[test]
    fn range_is_unaffected_by_later_writes() {
        let mut history = History::default();
        append(&mut history, 2, &[1, 2]);
        let range = history.since(Revision(0)).unwrap();
        append(&mut history, 2, &[3; 2 * SEGMENT_LEN]);
        assert_eq!(range.iter().count(), 2);
    }

    #[test]
    fn pinned_change_is_retained_until_unpinned() {
        let mut history = History::default();
        append(&mut history, 2, &[1, 2]);
        history.pin(1);
        history.pin(1);
        append(&mut history, 2, &[3; 2 * SEGMENT_LEN]);
        history.unpin(1);
        assert_eq!((history.get(1).revision, history.retained.len()), (Revision(2), 1));
        history.unpin(1);
        assert!(history.retained.is_empty());
    }

    #[test]
    fn compact_all_empties_the_history() {
        let mut history = History::default();
        append(&mut history, 100, &[1, 2, 3]);
        history.compact_all(Revision(40));
        assert_eq!((since(&history, 39), since(&history, 40)), (None, Some(vec![])));
        append(&mut history, 100, &[41]);
        assert_eq!((since(&history, 40), history.len), (Some(vec![41]), 1));
    }

    #[test]
    fn size_is_estimated_until_instance_is_encoded() {
        let mut spec = spec("web", "a", "z");
        spec.metadata = [("key", "v".repeat(1_000))].into_iter().collect();
        let instance = instance(spec, 1);
        assert!((1_000..1_200).contains(&encoded_put_size(&instance)));
        instance.encoded.set(vec![0; 1_234].into()).unwrap();
        assert_eq!(encoded_put_size(&instance), 1_234);
    }

    #[test]
    fn history_size_includes_removed_record() {
        let mut change = put(1, "web", "a", &"z".repeat(1_000));
        change.before = change.after.take();
        assert!(removal_bytes(&change) < 200);
        assert!(Entry::from(change).bytes > 1_000);
    }
}
