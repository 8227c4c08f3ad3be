//! Finds the watches that would miss a change if they resumed on a copy of etcd's current keys.

use std::collections::BTreeMap;

use super::Etcd;
use crate::{cli::failure::Failure, model::KeyRange, wire::etcd::GapRange};

/// The number of revisions that are read. etcd sends at most 10,000 past revisions per second.
const REVISIONS_MAX: i64 = 100_000;
const RANGES_MAX: usize = 512;
const BOUND_MAX_BYTES: usize = 256;
/// A new etcd has this revision, without any change.
const FIRST_REVISION: i64 = 1;

impl Etcd {
    pub(super) async fn read_lost_history(&self, end: i64) -> Result<Vec<GapRange>, Failure> {
        let mut start = (end - REVISIONS_MAX).max(FIRST_REVISION);
        let mut watch = self.open_watch(start).await?;
        let (mut latest, mut lost) = (BTreeMap::new(), BTreeMap::new());
        while watch.revision < end {
            let Some(update) = watch.next().await? else {
                start = watch.revision;
                watch = self.open_watch(start).await?;
                continue;
            };
            for change in update.changes.into_iter().filter(|it| it.revision <= end) {
                let replaced = latest.insert(change.key.clone(), change.revision);
                let revision = if change.content.is_some() {
                    replaced
                } else {
                    Some(change.revision)
                };
                lost.extend(revision.map(|revision| (change.key, revision)));
            }
        }
        let unread = GapRange {
            key: self.keys.start.clone(),
            range_end: self.keys.end.clone(),
            revision: if start == FIRST_REVISION { 0 } else { start.min(end) },
        };
        let lost = Vec::from_iter(lost);
        let groups = lost.chunks(lost.len().div_ceil(RANGES_MAX).max(1));
        Ok(groups.map(covering_range).chain([unread]).collect())
    }
}

/// Takes at least one key with its revision, in ascending order.
fn covering_range(keys: &[(Vec<u8>, i64)]) -> GapRange {
    let (first, last) = (&keys[0].0, &keys[keys.len() - 1].0);
    GapRange {
        key: first[..first.len().min(BOUND_MAX_BYTES)].into(),
        range_end: match last.get(..BOUND_MAX_BYTES) {
            Some(prefix) => KeyRange::with_prefix(prefix).end,
            None => [last.as_slice(), &[0]].concat(),
        },
        revision: keys.iter().map(|(_, revision)| *revision).max().unwrap_or(0),
    }
}
