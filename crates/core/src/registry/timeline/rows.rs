//! Reads the timeline in pages of rows. A row is one entry, or the entries of one push of keys.
//!
//! The keys of a push are separate entries, because a reader may have a grant for only some of them.

use std::{
    ops::Bound::{Excluded, Unbounded},
    sync::Arc,
};

use super::{Timeline, TimelineEntry, TimelineTable};
use crate::model::Revision;

/// The number of entries after which a page ends, however few were selected. It makes the cost of a page independent of
/// the size of the tables.
pub(super) const EXAMINED_PER_PAGE: usize = 1_000;

/// The entries of a row, newest first. Never empty.
pub type TimelineRow = Vec<Arc<TimelineEntry>>;

#[derive(Debug, Default)]
pub struct TimelinePage {
    /// The rows, newest first.
    pub rows: Vec<TimelineRow>,
    /// The `max_id` for the next page, if there is one.
    pub next_id: Option<u64>,
}

impl Timeline {
    /// Returns up to `size` rows of the selected entries, starting at `max_id`.
    pub fn page(
        &self,
        tables: &[TimelineTable],
        max_id: u64,
        size: usize,
        is_selected: impl Fn(&TimelineEntry) -> bool,
    ) -> TimelinePage {
        let keys = &self.tables[TimelineTable::Keys as usize];
        let mut page = TimelinePage::default();
        // A row has all of its push, also the entries beyond the end of its page.
        let mut listed_push = self.push_listed_above(max_id, &is_selected);
        for (entry, examined) in self.newest_first(tables, max_id).zip(0..) {
            if page.rows.len() >= size || examined >= EXAMINED_PER_PAGE {
                page.next_id = Some(entry.id);
                break;
            }
            let is_listed = entry.push.is_some() && entry.push == listed_push;
            if is_listed || entry.pending_member.is_some() || !is_selected(entry) {
                continue;
            }
            if entry.push.is_none() {
                page.rows.push(vec![Arc::clone(entry)]);
                continue;
            }
            // The entries of a push are adjacent in their table.
            let older = keys.range(..=entry.id).rev().map(|(_, it)| it);
            let push = older.take_while(|it| it.push == entry.push);
            page.rows.push(push.filter(|it| is_selected(it)).cloned().collect());
            listed_push = entry.push;
        }
        page
    }

    /// Returns the push that an earlier page has listed, and that may go on at or below `max_id`.
    fn push_listed_above(&self, max_id: u64, is_selected: impl Fn(&TimelineEntry) -> bool) -> Option<Revision> {
        let newer = self.tables[TimelineTable::Keys as usize].range((Excluded(max_id), Unbounded));
        let mut newer = newer.map(|(_, entry)| entry).peekable();
        let push = newer.peek()?.push;
        push.filter(|_| newer.take_while(|it| it.push == push).any(|it| is_selected(it)))
    }
}
