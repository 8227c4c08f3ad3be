//! Looks up single members of a set or a sorted set.

use std::{collections::BTreeMap, sync::Arc};

use super::records::{Key, Records};
use crate::{agent::backend::Lookup, model::Instance};

/// The members that a key had at the start of a command.
pub(super) struct Members<'k> {
    key: Key<'k>,
    records: Records,
    /// The records that the transaction has written, by member. The index doesn't have them.
    changed: BTreeMap<String, Vec<Arc<Instance>>>,
}

impl<'k> Members<'k> {
    pub(super) fn new(records: &Records, key: Key<'k>) -> Self {
        let mut changed: BTreeMap<String, Vec<Arc<Instance>>> = BTreeMap::new();
        for record in records.changed().filter(|record| key.contains(record)) {
            changed
                .entry(key.mount.value_of(record))
                .or_default()
                .push(Arc::clone(record));
        }
        Self {
            key,
            records: records.clone(),
            changed,
        }
    }

    /// Returns the records of a member, including those that aren't serving.
    pub(super) fn records_of<'a>(&'a self, member: &'a str) -> impl Iterator<Item = &'a Arc<Instance>> {
        let key: Key<'a> = self.key;
        let lookup = Lookup::Member { key: key.name, member };
        let candidates = self.records.candidates(key.selector(), lookup);
        let stored = candidates.filter(move |record| key.contains(record) && key.mount.value_of(record) == member);
        stored.chain(self.changed.get(member).into_iter().flatten())
    }

    pub(super) fn contains(&self, member: &str) -> bool {
        self.records_of(member).next().is_some()
    }
}
