//! The recent changes to stored keys. This history is separate from the instance history, so that frequent key writes,
//! such as those of a contended lock, can't evict instance changes.

mod trace;

use std::{collections::BTreeMap, iter, ptr, sync::Arc, time::Duration};

use imbl::{OrdMap, OrdSet};

use super::{Deletions, HubLimits};
use crate::{
    model::{KeyRange, LeaseTime, Revision, StoredKey},
    registry::{KeyChange, Keys, State},
};

/// The period, in lease time, for which new changes may be retained even if the history exceeds its normal limits.
/// Otherwise, a large delete could be compacted before any watcher has read it, which would cancel all watches.
const GRACE_PERIOD: Duration = Duration::from_secs(2);
/// The multiplier for the maximum number of changes in the history. It applies while the oldest change is less than
/// `GRACE_PERIOD` old.
const GRACE_FACTOR: usize = 3;

/// A position in the history, just before the change at `index` within `revision`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyCursor {
    pub revision: Revision,
    pub index: usize,
}

impl KeyCursor {
    /// Returns the position after all changes of a revision.
    pub fn after(revision: Revision) -> Self {
        let revision = revision.next();
        Self { revision, index: 0 }
    }
}

#[derive(Clone, Debug)]
struct Entry {
    change: KeyChange,
    published_at: LeaseTime,
    /// The lowest and the highest key that the revision changed. Set only on the first change of a revision that has
    /// several changes.
    bounds: Option<Arc<[Arc<[u8]>; 2]>>,
}

/// The current stored keys, and the history of recent changes to them. Clones are cheap.
#[derive(Clone, Debug, Default)]
pub struct KeyHistory {
    keys: Keys,
    changes: OrdMap<KeyCursor, Entry>,
    /// The changes to which no version of their key leads. See [`trace`].
    unlinked: OrdSet<(Arc<[u8]>, Revision)>,
    size_bytes: u64,
    /// The compaction revision. The history retains all changes after this revision.
    compacted_revision: Revision,
    /// The deletions up to and including `compacted_revision`.
    pub(super) deletions: Deletions,
}

impl KeyHistory {
    pub(super) fn starting_at(state: &State) -> Self {
        Self {
            keys: state.keys().clone(),
            compacted_revision: state.history_start(),
            deletions: Deletions::starting_after(state.history_start()),
            ..Self::default()
        }
    }

    /// Appends `changes`, and then drops the oldest changes until the history is within its limits. `changes` must
    /// consist of whole revisions, and `state` must be the state after applying them.
    pub(super) fn append(&mut self, state: &State, changes: &[KeyChange], limits: &HubLimits) {
        self.keys = state.keys().clone();
        for changes in changes.chunk_by(|a, b| a.revision == b.revision) {
            let keys = || changes.iter().map(KeyChange::key);
            let bounds = keys().min().zip(keys().max()).filter(|_| changes.len() > 1);
            let mut bounds = bounds.map(|(lowest, highest)| Arc::new([lowest, highest].map(Arc::clone)));
            for (index, change) in changes.iter().enumerate() {
                let revision = change.revision;
                self.size_bytes += retained_bytes(change);
                self.unlinked.extend(trace::unlinked(change));
                let entry = Entry {
                    change: change.clone(),
                    published_at: state.clock(),
                    bounds: bounds.take(),
                };
                self.changes.insert(KeyCursor { revision, index }, entry);
            }
        }
        while let Some((cursor, oldest)) = self.changes.get_min() {
            let (mut max_changes, mut max_bytes) = (limits.history_changes, limits.history_bytes as u64);
            if state.clock().since(oldest.published_at) < GRACE_PERIOD {
                max_changes *= GRACE_FACTOR;
                max_bytes += state.settings().max_total_key_bytes;
            }
            if self.changes.len() <= max_changes && self.size_bytes <= max_bytes {
                return;
            }
            let cursor = *cursor;
            self.size_bytes -= retained_bytes(&oldest.change);
            if let Some(unlinked) = trace::unlinked(&oldest.change) {
                self.unlinked.remove(&unlinked);
            }
            if cursor.revision > self.compacted_revision {
                let entries = self.changes.range(..KeyCursor::after(cursor.revision));
                record_deletions(entries.map(|(_, entry)| entry), &mut self.deletions);
            }
            self.compacted_revision = cursor.revision;
            self.changes.remove(&cursor);
        }
    }

    pub fn compacted_revision(&self) -> Revision {
        self.compacted_revision
    }

    /// Returns the deletions in the compacted revisions.
    pub fn deletions(&self) -> &Deletions {
        &self.deletions
    }

    /// Returns the deletions in all revisions, compacted or not.
    pub(super) fn all_deletions(&self) -> Deletions {
        let mut deletions = self.deletions.clone();
        record_deletions(self.changes.values(), &mut deletions);
        deletions
    }

    pub fn change_count(&self) -> usize {
        self.changes.len()
    }

    /// Returns the total size of the old key versions that remain in memory only because the history references them.
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// Returns the changes starting at `cursor`. If any of them have been compacted, returns the compaction revision as
    /// the error.
    pub fn changes_from(&self, cursor: KeyCursor) -> Result<impl Iterator<Item = &KeyChange>, Revision> {
        self.check_available(cursor)?;
        Ok(self.changes.range(cursor..).map(|(_, entry)| &entry.change))
    }

    fn check_available(&self, cursor: KeyCursor) -> Result<(), Revision> {
        if cursor.revision <= self.compacted_revision {
            return Err(self.compacted_revision);
        }
        Ok(())
    }

    /// Returns a superset of the changes in `range`. The caller must filter the result. Fails under the same conditions
    /// as [`Self::changes_from`].
    ///
    /// If the keys changed in a revision all sort before the range, or all sort after it, only that revision's first
    /// change is returned. Without this shortcut, every watcher would have to scan all changes of a large, unrelated
    /// delete.
    pub fn candidate_changes<'a>(
        &'a self,
        cursor: KeyCursor,
        range: &'a KeyRange,
    ) -> Result<impl Iterator<Item = &'a KeyChange>, Revision> {
        self.check_available(cursor)?;
        let mut traced = self.trace(cursor, range);
        let mut entries = self.changes.range(cursor..);
        Ok(iter::from_fn(move || {
            if let Some(newest_first) = &mut traced {
                return newest_first.pop();
            }
            let (cursor, entry) = entries.next()?;
            if let Some([lowest, highest]) = entry.bounds.as_deref()
                && !range.contains(lowest)
                && !(&**lowest..=&**highest).contains(&range.start.as_slice())
            {
                entries = self.changes.range(KeyCursor::after(cursor.revision)..);
            }
            Some(&entry.change)
        }))
    }

    /// Returns the keys in `range` as of the history position `cursor`, in ascending order.
    pub fn range_at(&self, cursor: KeyCursor, range: &KeyRange) -> Result<Vec<Arc<StoredKey>>, Revision> {
        self.first_keys_at(cursor, range, usize::MAX)
    }

    /// Like [`Self::range_at`], but returns only the first `limit` keys and doesn't iterate over the remaining keys.
    pub fn first_keys_at(
        &self,
        cursor: KeyCursor,
        range: &KeyRange,
        limit: usize,
    ) -> Result<Vec<Arc<StoredKey>>, Revision> {
        let mut originals = BTreeMap::new();
        for change in self
            .candidate_changes(cursor, range)?
            .filter(|change| range.contains(change.key()))
        {
            originals.entry(change.key()).or_insert(&change.before);
        }
        let unchanged = self
            .keys
            .range(range)
            .filter(|stored| !originals.contains_key(&stored.key));
        let mut found: Vec<_> = unchanged
            .take(limit)
            .chain(originals.values().copied().flatten())
            .cloned()
            .collect();
        // This merges two sorted runs, which the stable sort does in linear time.
        found.sort_by(|a, b| a.key.cmp(&b.key));
        found.truncate(limit);
        Ok(found)
    }

    /// Returns true if no key has changed after `revision`. Returns false if the history doesn't reach back that far.
    pub fn is_unchanged_after(&self, revision: Revision) -> bool {
        let changes = self.changes_from(KeyCursor::after(revision));
        changes.is_ok_and(|mut changes| changes.next().is_none())
    }

    /// Returns true if [`Self::range_at`] would visit at most `limit` changes and `limit` keys.
    pub fn is_cheap_to_scan(&self, cursor: KeyCursor, range: &KeyRange, limit: usize) -> bool {
        self.changes.range(cursor..).nth(limit).is_none() && self.keys.range(range).nth(limit).is_none()
    }
}

fn record_deletions<'a>(entries: impl Iterator<Item = &'a Entry>, deletions: &mut Deletions) {
    for Entry { change, .. } in entries.filter(|entry| entry.change.after.is_none()) {
        deletions.record(change.key(), change.revision);
    }
}

/// Returns the size of the key's previous version, which stays in memory only because `change` references it. The new
/// version is counted as part of the current state or of a later change.
fn retained_bytes(change: &KeyChange) -> u64 {
    match (&change.before, &change.after) {
        (None, _) => 0,
        // A put with `ignore_value` shares the value with the previous version.
        (Some(before), Some(after)) if ptr::eq(&*before.value, &*after.value) => {
            StoredKey::size_of(&before.key, 0) as u64
        }
        (Some(before), _) => before.size_bytes(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::{self, Command, KeyWrite, PutKey, Registry, Txn};

    fn put(key: &str, value: &str) -> KeyWrite {
        KeyWrite::Put(PutKey {
            key: key.as_bytes().into(),
            value: Some(value.to_owned().into()),
            lease_id: Some(None),
            attributes: None,
            origin: None,
        })
    }

    /// Builds a history by applying each list of writes as one transaction. The clock advances by `GRACE_PERIOD` before
    /// each transaction.
    fn history(limits: &HubLimits, transactions: Vec<Vec<KeyWrite>>) -> KeyHistory {
        let (mut registry, mut history) = (Registry::new(), KeyHistory::default());
        for success in transactions {
            let requests = vec![
                Command::Txn(Txn {
                    success,
                    ..Txn::default()
                })
                .into(),
            ];
            let applied = registry.apply(&registry::Entry {
                stamp: registry.state().clock().after(GRACE_PERIOD),
                requests,
                ..Default::default()
            });
            history.append(registry.state(), &applied.key_changes, limits);
        }
        history
    }

    fn read(history: &KeyHistory, revision: u64, index: usize) -> Result<String, Revision> {
        let cursor = KeyCursor {
            revision: Revision(revision),
            index,
        };
        let found = history.range_at(cursor, &KeyRange::new(b"a", b"d"))?;
        let pairs = found
            .iter()
            .map(|it| format!("{}={}", it.key.escape_ascii(), it.value.escape_ascii()));
        Ok(pairs.collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn range_is_read_between_any_two_changes() {
        let delete = KeyWrite::Delete(KeyRange::new(b"a", b""));
        let transactions = vec![
            vec![put("c", "1"), put("a", "1")],
            vec![delete, put("b", "2"), put("z", "2")],
            vec![put("b", "3")],
        ];
        let history = history(&HubLimits::default(), transactions);
        for (revision, index, expected) in [
            (1, 0, ""),
            (1, 1, "c=1"),
            (2, 0, "a=1 c=1"),
            (2, 1, "c=1"),
            (3, 0, "b=2 c=1"),
            (4, 0, "b=3 c=1"),
        ] {
            assert_eq!(read(&history, revision, index).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn partly_compacted_revision_is_not_read() {
        let limits = HubLimits {
            history_changes: 2,
            ..HubLimits::default()
        };
        let history = history(&limits, vec![vec![put("a", "1"), put("b", "1")], vec![put("a", "2")]]);
        assert_eq!(read(&history, 1, 1), Err(Revision(1)));
        assert_eq!(read(&history, 2, 0).as_deref(), Ok("a=1 b=1"));
    }

    #[test]
    fn partly_compacted_revision_records_all_its_deletions() {
        let limits = HubLimits {
            history_changes: 2,
            ..HubLimits::default()
        };
        let range = KeyRange::new(b"a", b"c");
        let delete = KeyWrite::Delete(range.clone());
        let history = history(
            &limits,
            vec![vec![put("a", ""), put("b", "")], vec![delete], vec![put("z", "")]],
        );
        let deleted = history.deletions().last_deleted_at(Revision(2), &range);
        assert_eq!(deleted, Some(vec!["a".into(), "b".into()]));
    }

    #[test]
    fn revision_outside_a_range_is_skipped() {
        let history = history(
            &HubLimits::default(),
            vec![["d", "b", "c"].map(|key| put(key, "")).into(), vec![put("z", "")]],
        );
        for (start, end, count) in [("a", "b", 2), ("e", "", 2), ("c", "", 4), ("a", "c", 4), ("d", "\0", 4)] {
            let range = KeyRange::new(start.as_bytes(), end.as_bytes());
            let changes = history.candidate_changes(KeyCursor::after(Revision(0)), &range);
            assert_eq!(changes.unwrap().count(), count, "{start}");
        }
    }

    proptest::proptest! {
        #[test]
        fn small_range_is_read_without_the_changes_of_others(
            writes in proptest::collection::vec(proptest::collection::btree_map("[a-e]", proptest::bool::ANY, 1..3), 0..20),
            after in 0..30_u64,
            index in 0..2_usize,
        ) {
            let write = |(key, is_put): (String, bool)| match is_put {
                true => put(&key, ""),
                false => KeyWrite::Delete(KeyRange::new(key.as_bytes(), b"")),
            };
            let mut transactions = Vec::new();
            for writes in writes {
                transactions.push(writes.into_iter().map(write).collect());
                transactions.extend(vec![vec![put("z", "")]; 8]);
            }
            transactions.extend(vec![vec![put("z", "")]; 100]);
            let (history, range) = (history(&HubLimits::default(), transactions), KeyRange::new(b"b", b"e"));
            let cursor = KeyCursor { revision: Revision(after + 1), index };
            let expected = history.changes_from(cursor).unwrap().filter(|it| range.contains(it.key()));
            assert!(history.candidate_changes(cursor, &range).unwrap().eq(expected));
        }
    }

    #[test]
    fn large_revision_stays_for_a_grace_period() {
        let limits = HubLimits {
            history_bytes: 100,
            ..HubLimits::default()
        };
        let mut transactions = vec![vec![put("a", "1")], vec![put("a", "2")]];
        assert_eq!(
            read(&history(&limits, transactions.clone()), 2, 0).as_deref(),
            Ok("a=1")
        );
        transactions.push(vec![put("b", "3")]);
        assert_eq!(read(&history(&limits, transactions), 2, 0), Err(Revision(2)));
    }

    #[test]
    fn history_of_keys_is_limited_in_bytes() {
        let limits = HubLimits {
            history_bytes: 3_000,
            ..HubLimits::default()
        };
        let history = history(&limits, (0..10).map(|_| vec![put("a", &"v".repeat(1_000))]).collect());
        assert_eq!((history.compacted_revision, history.changes.len()), (Revision(8), 2));
    }

    #[test]
    fn unchanged_value_is_not_counted() {
        let touch = KeyWrite::Put(PutKey {
            key: b"a"[..].into(),
            value: None,
            lease_id: None,
            attributes: None,
            origin: None,
        });
        let mut transactions = vec![vec![touch]; 1_000];
        transactions[0] = vec![put("a", &"v".repeat(500_000))];
        let history = history(&HubLimits::default(), transactions);
        assert_eq!(
            (history.compacted_revision, history.changes.len()),
            (Revision(0), 1_000)
        );
    }
}
