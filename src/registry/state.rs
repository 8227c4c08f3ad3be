//! The replicated state of the registry.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};

use super::{
    AccessRules, Format, Keys, Settings, drains::Drains, leases::Leases, requests::DedupTable, summary::InstanceCounts,
    tombstones::Tombstones,
};
use crate::model::{Instance, InstanceKey, LeaseId, LeaseOwner, LeaseTime, Revision};

/// The estimated memory overhead of a record: its structs and its share of the map's nodes.
const RECORD_OVERHEAD_BYTES: u64 = 1_024;

/// The registry's state at one log index. Clones are cheap, because the immutable maps share structure.
#[derive(Clone, Debug, Default)]
pub struct State {
    pub(super) revision: Revision,
    pub(super) clock: LeaseTime,
    pub(super) format: Format,
    pub(super) settings: Settings,
    pub(super) instances: OrdMap<InstanceKey, Arc<Instance>>,
    pub(super) keys: Keys,
    pub(super) leases: Leases,
    pub(super) access: Arc<AccessRules>,
    /// The owners of the shared leases that tokens with limited grants have asked for.
    pub(super) lease_owners: OrdMap<LeaseId, LeaseOwner>,
    pub(super) tombstones: Tombstones,
    pub(super) drains: Drains,
    /// The instances that are still marked as kept, although their leases have been renewed.
    pub(super) to_restore: OrdSet<InstanceKey>,
    /// The number of instances that are marked as kept.
    pub(super) kept_instances: usize,
    pub(super) requests: DedupTable,
    pub(super) summaries: InstanceCounts,
    /// The estimated memory usage of all records.
    pub(super) record_bytes: u64,
    /// The cumulative size of all overwritten and removed records. This counter is local to a node and not part of
    /// snapshots.
    pub(super) replaced_bytes: u64,
}

impl State {
    pub fn revision(&self) -> Revision {
        self.revision
    }

    pub fn clock(&self) -> LeaseTime {
        self.clock
    }

    pub fn format(&self) -> &Format {
        &self.format
    }

    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    pub fn keys(&self) -> &Keys {
        &self.keys
    }

    pub fn instance_count(&self) -> usize {
        self.instances.len()
    }

    /// Returns the number of instances that the expiry guard keeps.
    pub fn kept_instance_count(&self) -> usize {
        self.kept_instances
    }

    pub fn lease_count(&self) -> usize {
        self.leases.len()
    }

    /// Returns all instances, ordered by key.
    pub fn instances(&self) -> impl Iterator<Item = &Instance> {
        self.instances.values().map(AsRef::as_ref)
    }

    pub fn instance(&self, key: &InstanceKey) -> Option<&Arc<Instance>> {
        self.instances.get(key)
    }

    /// Inserts or replaces a record, updates the counts, and returns the previous record. The caller must update the
    /// record's lease and the key's tombstone.
    pub(super) fn put(&mut self, instance: &Arc<Instance>) -> Option<Arc<Instance>> {
        let before = self.instances.insert(instance.key().clone(), Arc::clone(instance));
        self.summaries.update(before.as_deref(), Some(instance));
        if instance.marks.drained {
            self.drains.insert(instance.key(), None);
        }
        self.update_kept(before.as_deref(), instance.marks.kept);
        self.record_bytes += estimated_bytes(instance);
        self.account_for_replaced_record(before.as_deref());
        before
    }

    /// Removes and returns a record, and updates the counts. The caller must update the record's lease, and the
    /// tombstone that rejects stale incarnations.
    pub(super) fn remove(&mut self, key: &InstanceKey) -> Option<Arc<Instance>> {
        let before = self.instances.remove(key)?;
        self.summaries.update(Some(&before), None);
        if before.marks.drained {
            self.drains.remember(key, self.clock);
        }
        self.update_kept(Some(&before), false);
        self.account_for_replaced_record(Some(&before));
        Some(before)
    }

    fn update_kept(&mut self, before: Option<&Instance>, is_kept: bool) {
        match before.filter(|before| before.marks.kept) {
            Some(before) if !is_kept => {
                self.kept_instances -= 1;
                self.to_restore.remove(before.key());
            }
            Some(_) => {}
            None => self.kept_instances += usize::from(is_kept),
        }
    }

    fn account_for_replaced_record(&mut self, record: Option<&Instance>) {
        let bytes = record.map_or(0, estimated_bytes);
        self.record_bytes -= bytes;
        self.replaced_bytes += bytes.max(RECORD_OVERHEAD_BYTES);
    }

    /// Adds the size of all records in `previous` to `replaced_bytes`. Call this after installing a snapshot, because
    /// the restored state shares no memory with the state that it replaces.
    pub fn account_for_replaced_state(&mut self, previous: &Self) {
        self.replaced_bytes = previous.replaced_bytes + previous.record_bytes;
    }

    /// Estimates the extra memory needed to keep this state alive alongside `newer`, a later state of the same node.
    pub fn unshared_bytes(&self, newer: &Self) -> u64 {
        let replaced_bytes = newer.replaced_bytes.saturating_sub(self.replaced_bytes);
        replaced_bytes.min(self.record_bytes)
    }

    /// Drops the stored keys, the tombstones and the deduplication table, which list requests don't need.
    #[must_use]
    pub fn trim_for_listing(self) -> Self {
        Self {
            keys: Keys::default(),
            tombstones: Tombstones::default(),
            requests: DedupTable::default(),
            ..self
        }
    }
}

/// Estimates the memory usage of a record. The encoded size is counted twice: once for the fields and once for the
/// cached encoding.
fn estimated_bytes(record: &Instance) -> u64 {
    RECORD_OVERHEAD_BYTES + 2 * record.spec.encoded_bytes() as u64
}
