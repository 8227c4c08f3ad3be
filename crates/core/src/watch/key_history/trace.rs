//! Finds the changes of a small range without reading those of other keys.
//!
//! Each version of a key names the revision that wrote it, and that change has the version before. The current keys
//! therefore lead to their whole history. Only the changes that break this chain need an index, so puts pay nothing.

use std::{collections::BTreeSet, sync::Arc};

use super::{KeyCursor, KeyHistory};
use crate::{
    model::{KeyRange, Revision},
    registry::KeyChange,
};

/// The number of changes that show whether a plain scan would be wasteful.
const SAMPLE_LEN: usize = 16;
/// The number of keys and changes after which a trace gives up.
const STEPS_MAX: usize = 256;

/// Returns the index entry of a deletion, or of a put whose version has another revision.
pub(super) fn unlinked(change: &KeyChange) -> Option<(Arc<[u8]>, Revision)> {
    let is_linked = change
        .after
        .as_ref()
        .is_some_and(|it| it.mod_revision == change.revision);
    (!is_linked).then(|| (Arc::clone(change.key()), change.revision))
}

impl KeyHistory {
    /// Returns the changes in `range` from `cursor` on, newest first. Returns `None` if a scan is likely to be cheaper.
    pub(super) fn trace(&self, cursor: KeyCursor, range: &KeyRange) -> Option<Vec<&KeyChange>> {
        let sample = self.changes.range(cursor..).take(SAMPLE_LEN);
        sample
            .filter(|(_, it)| !range.contains(it.change.key()))
            .nth(SAMPLE_LEN / 2)?;

        let mut steps = 0..STEPS_MAX;
        let mut revisions = BTreeSet::new();
        let unlinked = self.unlinked.range((Arc::from(&*range.start), Revision(0))..);
        let unlinked = unlinked
            .take_while(|(key, _)| range.contains(key))
            .map(|(_, revision)| *revision);
        for revision in self.keys.range(range).map(|it| it.mod_revision).chain(unlinked) {
            steps.next()?;
            revisions.extend((revision >= cursor.revision).then_some(revision));
        }
        let mut found = Vec::new();
        while let Some(revision) = revisions.pop_last().filter(|it| *it >= cursor.revision) {
            let start = cursor.max(KeyCursor { revision, index: 0 });
            let of_revision = found.len();
            for (_, entry) in self.changes.range(start..KeyCursor::after(revision)) {
                steps.next()?;
                if range.contains(entry.change.key()) {
                    found.push(&entry.change);
                    let previous = entry.change.before.as_ref().map(|it| it.mod_revision);
                    revisions.extend(previous.filter(|previous| *previous < revision));
                }
            }
            found[of_revision..].reverse();
        }
        Some(found)
    }
}
