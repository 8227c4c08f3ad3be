//! A bounded record of the keys that were deleted in compacted revisions (docs/design/watches.md).
//!
//! A key that exists shows its last change in `mod_revision`, but a deleted key leaves no trace in the state. With this
//! record, a node can prove that a range hasn't changed since a revision that its history no longer has.
//!
//! When the record is full, the keys under the busiest prefixes are replaced by those prefixes. The record may then
//! suspect a range in which nothing was deleted, but it never overlooks a deletion.

use bytes::Bytes;
use imbl::OrdMap;

use crate::model::{KeyRange, Revision};

const MARKS_MAX: usize = 16_384;
/// A longer key is recorded as a prefix of this length.
const MARK_MAX_BYTES: usize = 256;

/// A deleted key, or a prefix of deleted keys.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Mark {
    pub(super) key: Bytes,
    pub(super) is_prefix: bool,
}

impl Mark {
    fn overlaps(&self, range: &KeyRange) -> bool {
        range.contains(&self.key) || (self.is_prefix && range.start.starts_with(&self.key))
    }
}

/// The revision of the latest deletion of each key. Clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Deletions {
    /// Deletions up to and including this revision are unknown.
    pub(super) known_after: Revision,
    pub(super) marks: OrdMap<Mark, Revision>,
}

impl Deletions {
    pub(super) fn starting_after(known_after: Revision) -> Self {
        let marks = OrdMap::new();
        Self { known_after, marks }
    }

    pub(super) fn record(&mut self, key: &[u8], revision: Revision) {
        let mark = Mark {
            key: Bytes::copy_from_slice(&key[..key.len().min(MARK_MAX_BYTES)]),
            is_prefix: key.len() > MARK_MAX_BYTES,
        };
        // A saved record can be ahead of the log that is replayed after a restart.
        let latest = self.marks.entry(mark).or_insert(revision);
        *latest = revision.max(*latest);
        if self.marks.len() > MARKS_MAX {
            self.shrink_to(MARKS_MAX / 2);
        }
    }

    fn shrink_to(&mut self, limit: usize) {
        let mut merged = OrdMap::new();
        merge(&Vec::from_iter(&self.marks), limit, &mut merged);
        self.marks = merged;
    }

    /// Returns true if the record includes the deletions at `revision`.
    pub fn reaches_back_to(&self, revision: Revision) -> bool {
        revision > self.known_after
    }

    /// Returns the keys in `range` that were deleted at `revision`. Returns `None` if they aren't known exactly, or if
    /// a key in the range may have been deleted later.
    pub fn last_deleted_at(&self, revision: Revision, range: &KeyRange) -> Option<Vec<Bytes>> {
        if !self.reaches_back_to(revision) {
            return None;
        }
        self.marks
            .iter()
            .filter(|(mark, latest)| **latest >= revision && mark.overlaps(range))
            .map(|(mark, latest)| (*latest == revision && !mark.is_prefix).then(|| mark.key.clone()))
            .collect()
    }
}

/// Adds at most `limit` marks to `merged` that cover all of the sorted `marks`. `limit` must be positive.
///
/// The branches below the common prefix get equal shares of the limit, and small ones pass on what they don't need. A
/// busy lock therefore loses only its own detail.
fn merge(marks: &[(&Mark, &Revision)], limit: usize, merged: &mut OrdMap<Mark, Revision>) {
    if marks.len() <= limit {
        merged.extend(marks.iter().map(|&(mark, revision)| (mark.clone(), *revision)));
        return;
    }
    let (first, last) = (&marks[0].0.key, &marks[marks.len() - 1].0.key);
    let common = first.iter().zip(last).take_while(|(a, b)| a == b).count();
    let mut branches = Vec::from_iter(marks.chunk_by(|(a, _), (b, _)| a.key.get(common) == b.key.get(common)));
    if first == last || branches.len() > limit {
        let key = first.slice(..common);
        let latest = marks.iter().map(|(_, revision)| **revision).max();
        merged.insert(Mark { key, is_prefix: true }, latest.unwrap_or_default());
        return;
    }
    branches.sort_by_key(|branch| branch.len());
    let total_limit = merged.len() + limit;
    for (index, branch) in branches.iter().enumerate() {
        let share = (total_limit - merged.len()) / (branches.len() - index);
        merge(branch, share, merged);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn busy_prefix_leaves_other_ranges_exact() {
        let mut deletions = Deletions::default();
        deletions.record(b"/services/web/a", Revision(1));
        deletions.record(b"/services/web2/a", Revision(2));
        for revision in 3..2 * MARKS_MAX as u64 {
            deletions.record(format!("/l/{revision:x}").as_bytes(), Revision(revision));
            assert!(deletions.marks.len() <= MARKS_MAX);
        }
        let deleted = |revision, prefix: &[u8]| deletions.last_deleted_at(revision, &KeyRange::with_prefix(prefix));
        assert_eq!(
            deleted(Revision(1), b"/services/web/"),
            Some(vec!["/services/web/a".into()])
        );
        assert_eq!(deleted(Revision(2), b"/services/web/"), Some(vec![]));
        assert_eq!(deleted(Revision(2), b"/l/"), None);
    }

    #[test]
    fn long_key_is_covered_by_its_prefix() {
        let key = [b'k'; MARK_MAX_BYTES + 1];
        let mut deletions = Deletions::default();
        deletions.record(&key, Revision(1));
        assert_eq!(deletions.last_deleted_at(Revision(1), &KeyRange::new(&key, b"")), None);
    }

    proptest! {
        #[test]
        fn merging_never_hides_or_invents_a_deletion(
            steps in prop::collection::vec(("[a-c]{1,3}", 1..20_usize), 1..30),
            start in "[a-c]{1,3}",
            end in "[\0a-c]{0,2}",
        ) {
            let mut deletions = Deletions::default();
            for (revision, (key, limit)) in (1..).zip(&steps) {
                deletions.record(key.as_bytes(), Revision(revision));
                deletions.shrink_to(*limit);
                prop_assert!(deletions.marks.len() <= *limit);
            }
            let range = KeyRange::new(start.as_bytes(), end.as_bytes());
            for index in 0..steps.len() {
                if let Some(keys) = deletions.last_deleted_at(Revision(index as u64 + 1), &range) {
                    let since = steps[index..].iter().map(|(key, _)| key.as_bytes());
                    prop_assert!(keys.iter().all(|key| *key == steps[index].0));
                    prop_assert_eq!(keys, Vec::from_iter(since.filter(|key| range.contains(key))));
                }
            }
        }
    }
}
