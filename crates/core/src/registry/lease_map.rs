//! A persistent map that is optimised for lease ids.
//!
//! The state machine assigns lease ids in sequence, so the map stores consecutive ids in pages. A write copies a page
//! only if a clone of the map still shares it, and empty pages are freed. Caller-chosen ids can be sparse, so they are
//! kept in an ordinary map.

use std::{ops::Bound, sync::Arc};

use imbl::OrdMap;

use crate::model::LeaseId;

/// A map from lease ids to `T`, with `SLOTS` ids per page. Clones are cheap.
#[derive(Clone, Debug)]
pub(super) struct LeaseMap<T, const SLOTS: usize> {
    pages: OrdMap<u64, Arc<[Option<T>; SLOTS]>>,
    caller_chosen: OrdMap<LeaseId, T>,
    len: usize,
}

impl<T: Clone, const SLOTS: usize> LeaseMap<T, SLOTS> {
    pub(super) fn new() -> Self {
        Self {
            pages: OrdMap::new(),
            caller_chosen: OrdMap::new(),
            len: 0,
        }
    }

    /// Builds a map from entries whose ids are strictly ascending. Fills each page completely before inserting it.
    pub(super) fn from_ascending(entries: impl Iterator<Item = (LeaseId, T)>) -> Self {
        let (mut map, mut entries) = (Self::new(), entries.peekable());
        while let Some(page_number) = entries.peek().and_then(|(id, _)| Self::page_number(*id)) {
            let mut page = [const { None }; SLOTS];
            while let Some((id, value)) = entries.next_if(|(id, _)| Self::page_number(*id) == Some(page_number)) {
                page[Self::slot(id)] = Some(value);
                map.len += 1;
            }
            map.pages.insert(page_number, Arc::new(page));
        }
        entries.for_each(|(id, value)| map.insert(id, value));
        map
    }

    /// Returns the page number for `id`, or `None` if the id is caller-chosen.
    fn page_number(id: LeaseId) -> Option<u64> {
        (id < LeaseId::FIRST_CALLER_CHOSEN).then_some(id.0 / SLOTS as u64)
    }

    fn slot(id: LeaseId) -> usize {
        usize::try_from(id.0 % SLOTS as u64).expect("the remainder is less than SLOTS")
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn get(&self, id: LeaseId) -> Option<&T> {
        match Self::page_number(id) {
            Some(page_number) => self.pages.get(&page_number)?[Self::slot(id)].as_ref(),
            None => self.caller_chosen.get(&id),
        }
    }

    pub(super) fn get_mut(&mut self, id: LeaseId) -> Option<&mut T> {
        match Self::page_number(id) {
            Some(page_number) => Arc::make_mut(self.pages.get_mut(&page_number)?)[Self::slot(id)].as_mut(),
            None => self.caller_chosen.get_mut(&id),
        }
    }

    /// Calls `update` on the value stored for each id, and returns the results. If the ids are sorted, each page is
    /// looked up only once.
    pub(super) fn update_each<R>(&mut self, ids: &[LeaseId], update: impl Fn(Option<&mut T>) -> R) -> Vec<R> {
        let mut results = Vec::with_capacity(ids.len());
        for ids in ids.chunk_by(|a, b| Self::page_number(*a) == Self::page_number(*b)) {
            let page = Self::page_number(ids[0]).and_then(|page_number| self.pages.get_mut(&page_number));
            match page.map(Arc::make_mut) {
                Some(page) => results.extend(ids.iter().map(|id| update(page[Self::slot(*id)].as_mut()))),
                None => results.extend(ids.iter().map(|id| update(self.caller_chosen.get_mut(id)))),
            }
        }
        results
    }

    pub(super) fn insert(&mut self, id: LeaseId, value: T) {
        let previous = match Self::page_number(id) {
            Some(page_number) => {
                // Try `get_mut` first, because imbl's `entry` searches the tree twice.
                let page = match self.pages.get_mut(&page_number) {
                    Some(page) => page,
                    None => self
                        .pages
                        .entry(page_number)
                        .or_insert(Arc::new([const { None }; SLOTS])),
                };
                Arc::make_mut(page)[Self::slot(id)].replace(value)
            }
            None => self.caller_chosen.insert(id, value),
        };
        self.len += usize::from(previous.is_none());
    }

    pub(super) fn remove(&mut self, id: LeaseId) -> Option<T> {
        let value = match Self::page_number(id) {
            Some(page_number) => {
                let page = Arc::make_mut(self.pages.get_mut(&page_number)?);
                let value = page[Self::slot(id)].take()?;
                if page.iter().all(Option::is_none) {
                    self.pages.remove(&page_number);
                }
                value
            }
            None => self.caller_chosen.remove(&id)?,
        };
        self.len -= 1;
        Some(value)
    }

    /// Returns the entries whose id is greater than `after`, in ascending order.
    pub(super) fn iter_after(&self, after: Option<LeaseId>) -> impl Iterator<Item = (LeaseId, &T)> {
        let first_page = after.map_or(0, |id| id.0 / SLOTS as u64);
        let sequential = self.pages.range(first_page..).flat_map(|(page_number, page)| {
            let ids = (page_number * SLOTS as u64..).map(LeaseId);
            ids.zip(page.iter())
                .filter_map(|(id, value)| Some((id, value.as_ref()?)))
        });
        let lower = after.map_or(Bound::Unbounded, Bound::Excluded);
        let caller_chosen = self.caller_chosen.range((lower, Bound::Unbounded));
        sequential
            .skip_while(move |(id, _)| Some(*id) <= after)
            .chain(caller_chosen.map(|(id, value)| (*id, value)))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::{collection::vec, option, prelude::*};

    use super::*;

    fn id() -> impl Strategy<Value = LeaseId> {
        let boundary = LeaseId::FIRST_CALLER_CHOSEN.0;
        prop_oneof![0..12_u64, boundary - 3..boundary + 3].prop_map(LeaseId)
    }

    fn increment(value: Option<&mut u32>) -> Option<u32> {
        value.map(|value| std::mem::replace(value, *value + 1))
    }

    proptest! {
        #[test]
        fn behaves_like_a_persistent_btree_map(steps in vec((id(), id(), vec(id(), 0..6), option::of(id())), 0..40)) {
            let (mut map, mut model) = (LeaseMap::<u32, 3>::new(), BTreeMap::new());
            for (insert, remove, update, after) in steps {
                let (old_map, old_model) = (map.clone(), model.clone());
                map.insert(insert, 0);
                model.insert(insert, 0);
                prop_assert_eq!(map.get(remove), model.get(&remove));
                prop_assert_eq!(increment(map.get_mut(remove)), increment(model.get_mut(&remove)));
                prop_assert_eq!(map.remove(remove), model.remove(&remove));
                let expected: Vec<_> = update.iter().map(|id| increment(model.get_mut(id))).collect();
                prop_assert_eq!(map.update_each(&update, increment), expected);

                let rebuilt = LeaseMap::from_ascending(model.clone().into_iter());
                for (map, model) in [(&map, &model), (&old_map, &old_model), (&rebuilt, &model)] {
                    let expected = model.iter().map(|(id, value)| (*id, value)).filter(|(id, _)| Some(*id) > after);
                    prop_assert!(map.iter_after(after).eq(expected));
                    prop_assert_eq!(map.len(), model.len());
                    prop_assert!(map.pages.values().all(|page| page.iter().any(Option::is_some)));
                }
            }
        }
    }
}
