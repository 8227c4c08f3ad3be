//! The deadline table, which has the deadline, the TTL and the number of instances of each lease.
//!
//! Renewals are by far the most frequent writes, so the table is optimised for them. The state machine assigns lease
//! ids in sequence, and the table stores 64 consecutive rows in a page. A write copies the page if an older clone of
//! the state still shares it, so a million renewals in ascending order copy each page only once. Pages without leases
//! are freed. The ids that callers choose can be far apart, so those leases are in a separate map.

use std::sync::Arc;

use imbl::OrdMap;

use super::RenewalOutcome;
use crate::model::{LeaseId, LeaseTime, Ttl};

/// The number of rows in a page, which is the number of bits in its bitmap.
const PAGE_ROWS: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Row {
    /// The last instant at which the lease is certainly alive.
    pub(super) deadline: LeaseTime,
    /// The duration for which the lease lives after a renewal.
    pub(super) ttl: Ttl,
    /// The number of instances that the lease holds.
    pub(super) instances: u32,
}

impl Row {
    /// The content of unused rows, which is never read.
    const VACANT: Self = Self {
        deadline: LeaseTime(0),
        ttl: Ttl::DEFAULT,
        instances: 0,
    };

    fn renew(&mut self, clock: LeaseTime) -> RenewalOutcome {
        self.deadline = clock.after(self.ttl.as_duration());
        RenewalOutcome::Renewed {
            ttl: self.ttl,
            instances: self.instances,
        }
    }
}

#[derive(Clone, Debug)]
struct Page {
    /// A bitmap of the rows that are in use.
    live: u64,
    rows: [Row; PAGE_ROWS],
}

impl Page {
    const EMPTY: Self = Self {
        live: 0,
        rows: [Row::VACANT; PAGE_ROWS],
    };

    fn row(&self, slot: usize) -> Option<&Row> {
        (self.live & (1 << slot) != 0).then(|| &self.rows[slot])
    }

    fn row_mut(&mut self, slot: usize) -> Option<&mut Row> {
        (self.live & (1 << slot) != 0).then(|| &mut self.rows[slot])
    }
}

/// Returns the lease's page number and its row in that page.
fn split(id: LeaseId) -> (u64, usize) {
    let rows = PAGE_ROWS as u64;
    let slot = usize::try_from(id.0 % rows).expect("a remainder by 64 is below 64");
    (id.0 / rows, slot)
}

fn is_caller_chosen(id: LeaseId) -> bool {
    id >= LeaseId::FIRST_CALLER_CHOSEN
}

/// The rows of all leases.
#[derive(Clone, Debug, Default)]
pub(super) struct Deadlines {
    pages: OrdMap<u64, Arc<Page>>,
    caller_chosen: OrdMap<LeaseId, Row>,
}

impl Deadlines {
    pub(super) fn row(&self, id: LeaseId) -> Option<&Row> {
        if is_caller_chosen(id) {
            return self.caller_chosen.get(&id);
        }
        let (page, slot) = split(id);
        self.pages.get(&page)?.row(slot)
    }

    pub(super) fn row_mut(&mut self, id: LeaseId) -> Option<&mut Row> {
        if is_caller_chosen(id) {
            return self.caller_chosen.get_mut(&id);
        }
        let (page, slot) = split(id);
        Arc::make_mut(self.pages.get_mut(&page)?).row_mut(slot)
    }

    pub(super) fn insert(&mut self, id: LeaseId, row: Row) {
        if is_caller_chosen(id) {
            self.caller_chosen.insert(id, row);
            return;
        }
        let (number, slot) = split(id);
        let page = self.pages.entry(number).or_insert_with(|| Arc::new(Page::EMPTY));
        let page = Arc::make_mut(page);
        page.live |= 1 << slot;
        page.rows[slot] = row;
    }

    pub(super) fn remove(&mut self, id: LeaseId) {
        if is_caller_chosen(id) {
            self.caller_chosen.remove(&id);
            return;
        }
        let (number, slot) = split(id);
        let Some(page) = self.pages.get_mut(&number) else {
            return;
        };
        let bit = 1 << slot;
        if page.live & !bit == 0 {
            self.pages.remove(&number);
        } else {
            Arc::make_mut(page).live &= !bit;
        }
    }

    /// Renews leases, and returns a result for each id. It is fastest if the ids are in ascending order.
    pub(super) fn renew(&mut self, ids: &[LeaseId], clock: LeaseTime) -> Vec<RenewalOutcome> {
        let mut renewals = Vec::with_capacity(ids.len());
        let mut rest = ids;
        while let Some(&first) = rest.first() {
            if is_caller_chosen(first) {
                let row = self.caller_chosen.get_mut(&first);
                renewals.push(row.map_or(RenewalOutcome::NotFound, |row| row.renew(clock)));
                rest = &rest[1..];
                continue;
            }
            let (number, _) = split(first);
            let (of_page, others) = rest.split_at(rest.iter().take_while(|id| split(**id).0 == number).count());
            if let Some(page) = self.pages.get_mut(&number) {
                let page = Arc::make_mut(page);
                renewals.extend(of_page.iter().map(|id| {
                    let row = page.row_mut(split(*id).1);
                    row.map_or(RenewalOutcome::NotFound, |row| row.renew(clock))
                }));
            } else {
                renewals.extend(of_page.iter().map(|_| RenewalOutcome::NotFound));
            }
            rest = others;
        }
        renewals
    }

    /// Returns all rows in the order of the lease ids.
    pub(super) fn iter(&self) -> impl Iterator<Item = (LeaseId, &Row)> {
        let paged = self.pages.iter().flat_map(|(number, page)| {
            let first = number * PAGE_ROWS as u64;
            let rows = (first..).zip(0..PAGE_ROWS);
            rows.filter_map(|(id, slot)| Some((LeaseId(id), page.row(slot)?)))
        });
        paged.chain(self.caller_chosen.iter().map(|(id, row)| (*id, row)))
    }

    #[cfg(test)]
    fn pages(&self) -> usize {
        self.pages.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(deadline: u64) -> Row {
        Row {
            deadline: LeaseTime(deadline),
            ttl: Ttl::from_ms(1_000).unwrap(),
            instances: 2,
        }
    }

    const CALLERS: LeaseId = LeaseId(LeaseId::FIRST_CALLER_CHOSEN.0 + 12_345);

    #[test]
    fn rows_are_found_by_lease_id() {
        let mut table = Deadlines::default();
        for id in [1, 63, 64, 1_000, CALLERS.0] {
            table.insert(LeaseId(id), row(id));
        }
        assert_eq!(table.row(LeaseId(64)), Some(&row(64)));
        assert_eq!(table.row(CALLERS), Some(&row(CALLERS.0)));
        assert_eq!(table.row(LeaseId(2)), None);
        assert_eq!(table.row(LeaseId(70_000)), None);
        let ids: Vec<u64> = table.iter().map(|(id, _)| id.0).collect();
        assert_eq!(ids, [1, 63, 64, 1_000, CALLERS.0]);
    }

    #[test]
    fn page_without_leases_is_freed() {
        let mut table = Deadlines::default();
        for id in 1..=200 {
            table.insert(LeaseId(id), row(id));
        }
        assert_eq!(table.pages(), 4);
        for id in (1..=200).filter(|id| *id != 100) {
            table.remove(LeaseId(id));
        }
        assert_eq!(table.pages(), 1);
        table.remove(LeaseId(100));
        table.remove(LeaseId(100));
        assert_eq!(table.pages(), 0);
        assert_eq!(table.iter().count(), 0);
    }

    #[test]
    fn renewal_returns_a_result_for_each_id() {
        let mut table = Deadlines::default();
        for id in [1, 2, 300, CALLERS.0] {
            table.insert(LeaseId(id), row(5));
        }
        let ids = [1, 2, 3, 128, 300, CALLERS.0, CALLERS.0 + 1].map(LeaseId);
        let answers = table.renew(&ids, LeaseTime(7));
        let renewed = RenewalOutcome::Renewed {
            ttl: Ttl::from_ms(1_000).unwrap(),
            instances: 2,
        };
        let none = RenewalOutcome::NotFound;
        assert_eq!(answers, [renewed, renewed, none, none, renewed, renewed, none]);
        assert!(
            table
                .iter()
                .all(|(_, row)| row.deadline == LeaseTime(7).after(row.ttl.as_duration()))
        );
    }

    #[test]
    fn renewal_keeps_older_versions_intact() {
        let mut table = Deadlines::default();
        table.insert(LeaseId(1), row(5));
        table.insert(CALLERS, row(5));
        let older = table.clone();
        table.renew(&[LeaseId(1), CALLERS], LeaseTime(9));
        table.remove(LeaseId(1));
        assert_eq!(older.row(LeaseId(1)), Some(&row(5)));
        assert_eq!(older.row(CALLERS), Some(&row(5)));
    }
}
