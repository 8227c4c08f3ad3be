//! The timeline: the recent changes of services, versioned keys and the cluster itself (docs/design/keys.md).
//!
//! Each of the three has a table with a limit of its own, so that a restless service can't push out the change of a
//! token. A change that repeats a recent one is folded into that entry, which keeps its place. The oldest entry of a
//! full table is evicted, and the table remembers how far back it is still complete.

mod entry;
mod rows;
#[cfg(test)]
mod tests;

use std::{iter, sync::Arc};

use imbl::OrdMap;

pub use self::{
    entry::{Moment, TimelineChange, TimelineEntry, TimelineKind, TimelineSubject},
    rows::{TimelinePage, TimelineRow},
};
use crate::model::{Author, NodeId, limits::TIMELINE_NAMES_MAX};

/// The capacity of each [`TimelineTable`].
pub(super) const ENTRIES_MAX: [usize; 3] = [20_000, 10_000, 2_000];
/// The longest pause between two changes of one entry.
pub(super) const FOLD_GAP_MS: u64 = 5 * 60 * 1_000;
/// The longest time between the first and the last change of one entry.
pub(super) const FOLD_SPAN_MS: u64 = 60 * 60 * 1_000;
/// The time for which an announcement names the author of a change of members.
pub(super) const ANNOUNCEMENT_VALID_MS: u64 = 60 * 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimelineTable {
    Services,
    Keys,
    Cluster,
}

impl TimelineTable {
    pub const ALL: [Self; 3] = [Self::Services, Self::Keys, Self::Cluster];

    fn of(entry: &TimelineEntry) -> Self {
        match entry.change.subject {
            TimelineSubject::Service(_) => Self::Services,
            TimelineSubject::Key { .. } => Self::Keys,
            TimelineSubject::Cluster(_) => Self::Cluster,
        }
    }
}

/// An admin's notice that it is about to promote or remove members. Raft's own entries have no author.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberAnnouncement {
    pub members: Vec<NodeId>,
    pub author: Author,
    pub wall_ms: u64,
}

/// Clones are cheap.
#[derive(Clone, Debug, Default)]
pub struct Timeline {
    tables: [OrdMap<u64, Arc<TimelineEntry>>; 3],
    /// The id of the newest foldable entry of each change.
    foldable: OrdMap<Arc<TimelineChange>, u64>,
    last_id: u64,
    /// True if the newest entries of the cluster's table have a `pending_member`.
    has_pending: bool,
    /// For each table, the time up to which changes may be missing, or 0.
    pub(super) since_ms: [u64; 3],
    pub(super) announcement: Option<Arc<MemberAnnouncement>>,
}

impl Timeline {
    pub fn count(&self) -> usize {
        self.tables.iter().map(OrdMap::len).sum()
    }

    /// Returns the time up to which changes of these tables may be missing, or `None` if none are.
    pub fn complete_since_ms(&self, tables: &[TimelineTable]) -> Option<u64> {
        let times = tables.iter().map(|table| self.since_ms[*table as usize]);
        times.max().filter(|time| *time > 0)
    }

    /// Returns all entries, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<TimelineEntry>> {
        let mut entries = Vec::from_iter(self.tables.iter().flat_map(OrdMap::values));
        entries.sort_by_key(|entry| entry.id);
        entries.into_iter()
    }

    /// Returns the entries of some tables up to an id, newest first.
    fn newest_first(
        &self,
        tables: &[TimelineTable],
        max_id: u64,
    ) -> impl Iterator<Item = &Arc<TimelineEntry>> + use<'_> {
        let entries_of = |table: &TimelineTable| self.tables[*table as usize].range(..=max_id).rev().peekable();
        let mut sources = Vec::from_iter(tables.iter().map(entries_of));
        iter::from_fn(move || {
            let ids = sources.iter_mut().map(|source| source.peek().map(|(id, _)| **id));
            let (_, newest) = ids.zip(0..).max()?;
            sources[newest].next().map(|(_, entry)| entry)
        })
    }

    /// Returns the entries of keys, newest first.
    pub(super) fn key_entries(&self) -> impl Iterator<Item = &Arc<TimelineEntry>> {
        self.tables[TimelineTable::Keys as usize].values().rev()
    }

    pub(super) fn has_pending(&self) -> bool {
        self.has_pending
    }

    /// Adds a single change.
    pub(super) fn record(&mut self, mut entry: TimelineEntry) {
        let table = TimelineTable::of(&entry) as usize;
        if entry.is_foldable()
            && let Some(id) = self.foldable.get(&entry.change)
            && let Some(earlier) = self.tables[table].get_mut(id)
            && entry.last.wall_ms.abs_diff(earlier.last.wall_ms) <= FOLD_GAP_MS
            && entry.last.wall_ms.abs_diff(earlier.first.wall_ms) <= FOLD_SPAN_MS
        {
            return Arc::make_mut(earlier).fold(entry);
        }
        entry.id = self.last_id + 1;
        self.insert(Arc::new(entry));
        if self.tables[table].len() > ENTRIES_MAX[table] {
            self.evict_oldest(table);
        }
    }

    /// Gives the pending changes of members their time, and the author of a matching announcement.
    pub(super) fn complete_pending(&mut self, wall_ms: u64) {
        if !std::mem::take(&mut self.has_pending) {
            return;
        }
        let table = &mut self.tables[TimelineTable::Cluster as usize];
        let pending = table.values().rev().map_while(|it| Some((it.id, it.pending_member?)));
        for (id, member) in Vec::from_iter(pending) {
            let entry = Arc::make_mut(table.get_mut(&id).expect("the id is from this table"));
            (entry.first.wall_ms, entry.last.wall_ms, entry.pending_member) = (wall_ms, wall_ms, None);
            if let Some(announcement) = &self.announcement
                && matches!(
                    entry.change.kind,
                    TimelineKind::MemberPromoted | TimelineKind::MemberRemoved
                )
                && announcement.members.contains(&member)
                && wall_ms.abs_diff(announcement.wall_ms) <= ANNOUNCEMENT_VALID_MS
            {
                entry.change.author = announcement.author.clone();
            }
        }
    }

    /// Adds an entry of a snapshot. Returns false if it is out of order, or exceeds a limit.
    pub(super) fn restore(&mut self, entry: Arc<TimelineEntry>) -> bool {
        let (table, is_pending) = (TimelineTable::of(&entry), entry.pending_member.is_some());
        let is_valid = (self.last_id + 1..1 << 62).contains(&entry.id)
            && (1..1 << 62).contains(&entry.count)
            && entry.ids.len() <= TIMELINE_NAMES_MAX
            && self.tables[table as usize].len() < ENTRIES_MAX[table as usize]
            && if is_pending {
                table == TimelineTable::Cluster
            } else {
                !self.has_pending
            };
        if is_valid {
            self.insert(entry);
        }
        is_valid
    }

    fn insert(&mut self, entry: Arc<TimelineEntry>) {
        self.last_id = entry.id;
        self.has_pending |= entry.pending_member.is_some();
        if entry.is_foldable() {
            self.foldable.insert(Arc::new(entry.change.clone()), entry.id);
        }
        self.tables[TimelineTable::of(&entry) as usize].insert(entry.id, entry);
    }

    fn evict_oldest(&mut self, table: usize) {
        let (id, oldest) = self.tables[table].get_min().cloned().expect("the table is full");
        self.tables[table].remove(&id);
        if self.foldable.get(&oldest.change) == Some(&id) {
            self.foldable.remove(&oldest.change);
        }
        self.since_ms[table] = self.since_ms[table].max(oldest.last.wall_ms);
    }
}
