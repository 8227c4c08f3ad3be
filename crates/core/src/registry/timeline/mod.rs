//! The timeline: the recent changes of services, versioned keys and the cluster itself (docs/design/keys.md).
//!
//! Each of the three has a table with a limit of its own, so that a restless service can't push out the change of a
//! token. A full table evicts entries, and remembers how far back it is still complete.

mod entry;
mod rows;
#[cfg(test)]
mod service_tests;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BinaryHeap, VecDeque},
    iter,
    ops::RangeInclusive,
    sync::Arc,
};

use imbl::{OrdMap, OrdSet};

pub use self::{
    entry::{Moment, TimelineChange, TimelineEntry, TimelineKind, TimelineSubject},
    rows::{TimelinePage, TimelineQuery, TimelineRow},
};
use super::Format;
use crate::model::{Author, InstanceKey, NodeId, Revision, ServiceKey, limits::TIMELINE_NAMES_MAX};

/// The capacity of each [`TimelineTable`].
pub(super) const ENTRIES_MAX: [usize; 3] = [20_000, 10_000, 2_000];
/// The number of entries that the table of services evicts at once, which limits the rate of its scans.
pub(super) const EVICTED_AT_ONCE: usize = 1_000;
/// A service with more entries than this loses its own before any other service loses one.
pub(super) const ENTRIES_OF_QUIET_SERVICE: usize = 100;
/// The longest pause between two changes of one row.
pub(super) const FOLD_GAP_MS: u64 = 5 * 60 * 1_000;
/// The longest time between the first and the last change of one row.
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
    /// The id of the entry that began each outage that hasn't ended. Only valid since log format 5.
    outages: OrdMap<ServiceKey, u64>,
    /// The service and the id of each failure and expiry.
    failures: OrdSet<(ServiceKey, u64)>,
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

    /// Returns the id up to which all entries can be read.
    pub fn last_readable_id(&self) -> u64 {
        let newest = self.tables[TimelineTable::Cluster as usize].values().rev();
        let pending = newest.take_while(|it| it.pending_member.is_some()).last();
        pending.map_or(self.last_id, |it| it.id - 1)
    }

    pub(super) fn has_outage(&self, service: &ServiceKey) -> bool {
        self.outages.contains_key(service)
    }

    /// Removes the beginning of the open outage of a service, if this instance has begun it since a time.
    pub(super) fn withdraw_outage(&mut self, key: &InstanceKey, since_ms: u64) {
        let (service, table) = (key.service_key(), &mut self.tables[TimelineTable::Services as usize]);
        let is_own = |id: &&u64| {
            let entry = table.get(*id);
            entry.is_some_and(|it| it.last.wall_ms >= since_ms && it.ids.contains(&key.id))
        };
        let Some(id) = self.outages.get(&service).filter(is_own).copied() else {
            return;
        };
        table.remove(&id);
        // The result must be that of a restore.
        let is_bound =
            |it: &&Arc<TimelineEntry>| it.change.kind <= TimelineKind::Dismissed && it.service() == Some(&service);
        let open = table
            .values()
            .rfind(is_bound)
            .filter(|it| it.change.kind == TimelineKind::Lost);
        match open.map(|it| it.id) {
            Some(id) => self.outages.insert(service, id),
            None => self.outages.remove(&service),
        };
    }

    /// Returns true if the table may have evicted a part of the row of keys that starts at a revision.
    pub fn is_row_cut(&self, revision: Revision) -> bool {
        self.key_entries().next_back().is_some_and(|oldest| {
            let is_as_old = self.since_ms[TimelineTable::Keys as usize] >= oldest.first.wall_ms;
            oldest.push == Some(revision) && (oldest.first.revision != revision || is_as_old)
        })
    }

    /// Counts the instances of a service that have failed or expired since a time.
    pub(super) fn count_failures(&self, service: &ServiceKey, since_ms: u64) -> u64 {
        self.failures_of(service)
            .take_while(|it| it.last.wall_ms >= since_ms)
            .fold(0, |count, it| count.saturating_add(it.count))
    }

    /// Returns the failures and expiries of a service, newest first.
    fn failures_of(&self, service: &ServiceKey) -> impl Iterator<Item = &Arc<TimelineEntry>> + use<'_> {
        let table = &self.tables[TimelineTable::Services as usize];
        let ids = self.failures.range((service.clone(), 0)..=(service.clone(), u64::MAX));
        ids.rev().filter_map(move |(_, id)| table.get(id))
    }

    /// Drops all but the entries of services.
    pub(super) fn into_services(self) -> Self {
        let [services, ..] = self.tables;
        Self {
            tables: [services, OrdMap::new(), OrdMap::new()],
            failures: self.failures,
            ..Self::default()
        }
    }

    /// Returns the entries of some tables, newest first.
    fn newest_first(
        &self,
        tables: &[TimelineTable],
        ids: &RangeInclusive<u64>,
    ) -> impl Iterator<Item = &Arc<TimelineEntry>> + use<'_> {
        let entries_of = |table: &TimelineTable| self.tables[*table as usize].range(ids.clone()).rev().peekable();
        let mut sources = Vec::from_iter(tables.iter().map(entries_of));
        iter::from_fn(move || {
            let ids = sources.iter_mut().map(|source| source.peek().map(|(id, _)| **id));
            let (_, newest) = ids.zip(0..).max()?;
            sources[newest].next().map(|(_, entry)| entry)
        })
    }

    /// Returns the entries of keys, newest first.
    pub(super) fn key_entries(&self) -> impl DoubleEndedIterator<Item = &Arc<TimelineEntry>> {
        self.tables[TimelineTable::Keys as usize].values().rev()
    }

    /// Returns the keys of the row that starts at a revision, each with true if the row has created it.
    pub fn keys_of_row(&self, revision: Revision) -> BTreeMap<&Arc<[u8]>, bool> {
        let row = self
            .key_entries()
            .filter(|it| it.push.unwrap_or(it.first.revision) == revision);
        let keys = row.filter_map(|entry| match &entry.change.subject {
            TimelineSubject::Key { key, created, .. } => Some((key, *created)),
            TimelineSubject::Service(_) | TimelineSubject::Cluster(_) => None,
        });
        keys.collect()
    }

    pub(super) fn has_pending(&self) -> bool {
        self.has_pending
    }

    /// Adds a single change.
    pub(super) fn record(&mut self, mut entry: TimelineEntry, format: u32) {
        let table = TimelineTable::of(&entry) as usize;
        if entry.is_foldable(format)
            && let Some(id) = self.foldable.get(&entry.change)
            && let Some(earlier) = self.tables[table].get_mut(id)
            && TimelineEntry::is_in_series(entry.last.wall_ms, earlier.last.wall_ms, earlier.first.wall_ms)
        {
            Arc::make_mut(earlier).fold(entry);
            if format < Format::FIFTH {
                return;
            }
            entry = Arc::unwrap_or_clone(self.tables[table].remove(id).expect("the entry was just found"));
        }
        self.append(entry, format);
    }

    fn append(&mut self, mut entry: TimelineEntry, format: u32) {
        let table = TimelineTable::of(&entry);
        entry.id = self.last_id + 1;
        self.insert(Arc::new(entry), format);
        if self.tables[table as usize].len() <= ENTRIES_MAX[table as usize] {
            return;
        }
        let mut count = 1;
        if table == TimelineTable::Services && format >= Format::FIFTH {
            count = EVICTED_AT_ONCE - self.shorten_longest_histories();
        }
        for id in Vec::from_iter(self.tables[table as usize].keys().take(count).copied()) {
            self.evict(table, id);
        }
    }

    /// Migrates to log format 5, in which each entry stands where its last change belongs. `removals` are the entries
    /// for the events of services, of which those from before the timeline are added.
    pub(super) fn migrate(&mut self, removals: impl Iterator<Item = TimelineEntry>) {
        let services = self.tables[TimelineTable::Services as usize].values();
        let start = services.map(|it| it.first.revision).min();
        let mut entries = Vec::from_iter(removals.filter(|it| start.is_none_or(|start| it.last.revision < start)));
        entries.extend(self.iter().map(|it| TimelineEntry::clone(it)));
        entries.sort_by_key(|it| it.last.revision);
        *self = Self {
            since_ms: self.since_ms,
            announcement: self.announcement.take(),
            ..Self::default()
        };
        for entry in entries {
            self.append(entry, Format::FIFTH);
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
    pub(super) fn restore(&mut self, entry: Arc<TimelineEntry>, format: u32) -> bool {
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
            self.insert(entry, format);
        }
        is_valid
    }

    fn insert(&mut self, entry: Arc<TimelineEntry>, format: u32) {
        self.last_id = entry.id;
        self.has_pending |= entry.pending_member.is_some();
        if entry.is_foldable(format) {
            self.foldable.insert(Arc::new(entry.change.clone()), entry.id);
        }
        match (entry.service(), entry.change.kind) {
            (Some(service), TimelineKind::Lost) => drop(self.outages.insert(service.clone(), entry.id)),
            (Some(service), TimelineKind::Returned | TimelineKind::Dismissed) => drop(self.outages.remove(service)),
            (Some(service), TimelineKind::Failed | TimelineKind::Expired) => {
                self.failures.insert((service.clone(), entry.id));
            }
            _ => {}
        }
        self.tables[TimelineTable::of(&entry) as usize].insert(entry.id, entry);
    }

    /// Evicts the oldest entries of the services that have the most. Returns their number.
    fn shorten_longest_histories(&mut self) -> usize {
        let mut histories: BTreeMap<&ServiceKey, VecDeque<u64>> = BTreeMap::new();
        for entry in self.tables[TimelineTable::Services as usize].values() {
            if let Some(service) = entry.service().filter(|it| self.outages.get(*it) != Some(&entry.id)) {
                histories.entry(service).or_default().push_back(entry.id);
            }
        }
        let mut longest = BinaryHeap::from_iter(histories.into_values().map(|ids| (ids.len(), ids)));
        let mut count = 0;
        while count < EVICTED_AT_ONCE
            && let Some((length, mut ids)) = longest.pop()
            && length > ENTRIES_OF_QUIET_SERVICE
            && let Some(id) = ids.pop_front()
        {
            self.evict(TimelineTable::Services, id);
            longest.push((length - 1, ids));
            count += 1;
        }
        count
    }

    fn evict(&mut self, table: TimelineTable, id: u64) {
        let entry = self.tables[table as usize]
            .remove(&id)
            .expect("the id is from this table");
        if self.foldable.get(&entry.change) == Some(&id) {
            self.foldable.remove(&entry.change);
        }
        if let Some(service) = entry.service().filter(|it| self.outages.get(*it) == Some(&id)) {
            self.outages.remove(service);
        }
        if let Some(service) = entry.service() {
            self.failures.remove(&(service.clone(), id));
        }
        self.since_ms[table as usize] = self.since_ms[table as usize].max(entry.last.wall_ms);
    }
}
