//! Reads the timeline in pages of rows. A row is one entry, equal entries of a service, or one push of keys.
//!
//! The keys of a push are separate entries, because a reader may have a grant for only some of them.

use std::{
    collections::BTreeMap,
    ops::{
        Bound::{Excluded, Unbounded},
        RangeInclusive,
    },
    sync::Arc,
};

use super::{Timeline, TimelineChange, TimelineEntry, TimelineKind, TimelineTable};
use crate::model::{InstanceId, Revision, ServiceKey};

/// The entries of a row, newest first. Never empty.
pub type TimelineRow = Vec<Arc<TimelineEntry>>;

#[derive(Debug)]
pub struct TimelineQuery<'a> {
    pub tables: &'a [TimelineTable],
    pub ids: RangeInclusive<u64>,
    /// The maximum number of rows.
    pub size: usize,
    /// If false, each entry of a service is a row.
    pub folds: bool,
}

impl TimelineQuery<'_> {
    pub const ALL: Self = Self {
        tables: &TimelineTable::ALL,
        ids: 1..=u64::MAX,
        size: usize::MAX,
        folds: true,
    };
}

#[derive(Debug, Default)]
pub struct TimelinePage {
    /// The rows, ordered by their last changes, newest first.
    pub rows: Vec<TimelineRow>,
    /// The highest id of the next page, if there is one.
    pub next_id: Option<u64>,
}

impl Timeline {
    pub fn page(&self, query: &TimelineQuery<'_>, is_selected: impl Fn(&TimelineEntry) -> bool) -> TimelinePage {
        let (mut page, mut folding) = (TimelinePage::default(), Folding::default());
        if query.ids.is_empty() {
            return page;
        }
        let keys = &self.tables[TimelineTable::Keys as usize];
        // A row has all of its push, also the entries beyond the end of its page.
        let mut listed_push = self.push_listed_above(*query.ids.end(), &is_selected);
        for entry in self.newest_first(query.tables, &query.ids) {
            let is_listed = entry.push.is_some() && entry.push == listed_push;
            if is_listed || entry.pending_member.is_some() || !is_selected(entry) {
                continue;
            }
            if query.folds && folding.fold(entry, &mut page.rows) {
                continue;
            }
            if page.rows.len() >= query.size {
                page.next_id = Some(entry.id);
                break;
            }
            if entry.push.is_none() {
                page.rows.push(vec![Arc::clone(entry)]);
                continue;
            }
            // Only the entries of restless keys come between those of a push.
            let older = keys.range(*query.ids.start()..=entry.id).rev().map(|(_, it)| it);
            let push = older
                .filter(|it| it.push.is_some())
                .take_while(|it| it.push == entry.push);
            page.rows.push(push.filter(|it| is_selected(it)).cloned().collect());
            listed_push = entry.push;
        }
        page
    }

    /// Returns the push that an earlier page has listed, and that may go on at or below `max_id`.
    fn push_listed_above(&self, max_id: u64, is_selected: impl Fn(&TimelineEntry) -> bool) -> Option<Revision> {
        let newer = self.tables[TimelineTable::Keys as usize].range((Excluded(max_id), Unbounded));
        let mut newer = newer.map(|(_, entry)| entry).filter(|it| it.push.is_some()).peekable();
        let push = newer.peek()?.push;
        push.filter(|_| newer.take_while(|it| it.push == push).any(|it| is_selected(it)))
    }
}

/// Folds the entries of services, which it gets newest first. The first row that names an instance is always its newest
/// change.
#[derive(Default)]
struct Folding<'a> {
    /// The index of the oldest row of each change.
    open_rows: BTreeMap<&'a TimelineChange, usize>,
    /// The index of the first row of each instance, or of a service as a whole.
    first_rows: BTreeMap<(&'a ServiceKey, Option<&'a InstanceId>), usize>,
}

impl<'a> Folding<'a> {
    /// Adds an entry to one of the rows. Returns false if it must begin the next row.
    fn fold(&mut self, entry: &'a Arc<TimelineEntry>, rows: &mut [TimelineRow]) -> bool {
        let Some(service) = entry.service() else {
            return false;
        };
        let is_outage = matches!(entry.change.kind, TimelineKind::Lost | TimelineKind::Returned);
        let subject = (service, entry.ids.first().filter(|_| !is_outage));
        let first_row = self.first_rows.get(&subject).copied().unwrap_or(0);
        let open_row = self.open_rows.get(&entry.change).copied().filter(|index| {
            let (newest, oldest) = (&rows[*index][0], &rows[*index][rows[*index].len() - 1]);
            *index >= first_row
                && entry.count == 1
                && TimelineEntry::is_in_series(entry.last.wall_ms, oldest.first.wall_ms, newest.last.wall_ms)
        });
        let index = open_row.unwrap_or(rows.len());
        self.first_rows.entry(subject).or_insert(index);
        self.open_rows.insert(&entry.change, index);
        open_row.map(|index| rows[index].push(Arc::clone(entry))).is_some()
    }
}
