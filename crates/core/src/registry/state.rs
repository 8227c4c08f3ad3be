//! The replicated state of the registry.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};

use super::{
    AccessRules, Format, InvalidFieldReason, KeyVersion, KeyVersions, Keys, Rejection, ServiceHistory, Settings,
    Timeline, access::AccessItem, drains::Drains, leases::Leases, requests::DedupTable, rules::Rules,
    summary::InstanceCounts, tombstones::Tombstones,
};
use crate::model::{
    ClusterId, Instance, InstanceKey, InstanceSpec, LeaseId, LeaseOwner, LeaseTime, Process, Revision, Role,
    ServiceKey, Token,
};

/// The estimated memory overhead of a record: its structs and its share of the map's nodes.
const RECORD_OVERHEAD_BYTES: u64 = 1_024;
/// The limit on the estimated memory usage of all records. Above this limit, a write is rejected if it creates or grows
/// a record and the resulting record is larger than `SMALL_RECORD_MAX_BYTES`. These two limits and `estimated_bytes`
/// determine which commands are rejected, so they are part of the log format.
const ALL_RECORDS_MAX_BYTES: u64 = 4 << 30;
const SMALL_RECORD_MAX_BYTES: usize = 2 << 10;
/// Lets a ZooKeeper session have almost 25,000 ephemeral nodes, each of which takes two keys.
const INSTANCES_PER_LEASE_AT_START: u64 = 50_000;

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
    /// The owner of each shared lease that was granted to a token with restricted write access.
    pub(super) lease_owners: OrdMap<LeaseId, LeaseOwner>,
    /// The number of leases per owner.
    pub(super) lease_counts_by_owner: OrdMap<LeaseOwner, u64>,
    pub(super) tombstones: Tombstones,
    pub(super) drains: Drains,
    /// The weights that operators have set.
    pub(super) weights: Drains<u32>,
    pub(super) rules: Arc<Rules>,
    pub(super) service_history: ServiceHistory,
    pub(super) key_versions: KeyVersions,
    pub(super) timeline: Timeline,
    /// The instances that the expiry guard has marked as kept past their lease deadlines, grouped by lease.
    pub(super) marked_as_kept: OrdMap<LeaseId, OrdSet<InstanceKey>>,
    /// The renewed leases that still have instances whose `kept` mark (set by the expiry guard) must be cleared.
    pub(super) leases_to_unmark: OrdSet<LeaseId>,
    /// The number of instances that the expiry guard has marked as kept past their lease deadline.
    pub(super) kept_instances: usize,
    pub(super) requests: DedupTable,
    pub(super) summaries: InstanceCounts,
    /// The estimated memory usage of all records.
    pub(super) record_bytes: u64,
    /// The cumulative size of all overwritten and removed records, plus `RECORD_OVERHEAD_BYTES` for each new record.
    /// This counter is local to a node and not part of snapshots.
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

    /// Returns true if the setting `format_max` keeps the cluster in a format in which it refuses writes.
    pub fn is_pinned_to_old_format(&self) -> bool {
        (1..Format::OLDEST_WRITABLE).contains(&self.settings.format_max)
    }

    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    pub fn keys(&self) -> &Keys {
        &self.keys
    }

    pub fn service_history(&self) -> &ServiceHistory {
        &self.service_history
    }

    pub fn instance_count(&self) -> usize {
        self.instances.len()
    }

    /// Returns the number of instances that the expiry guard has marked as kept past their lease deadlines.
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
        if instance.marks.has_own_drain() {
            self.drains.insert(instance.key(), Process::of(&instance.spec), None);
        }
        if instance.marks.owner_weight.is_some() {
            self.weights.insert(instance.key(), instance.spec.weight, None);
        } else if before.as_ref().is_some_and(|it| it.marks.owner_weight.is_some()) {
            self.weights.remove(instance.key());
        }
        self.update_kept(before.as_deref(), Some(instance));
        self.record_bytes += estimated_bytes(instance);
        self.account_for_replaced_record(before.as_deref());
        before
    }

    /// Removes and returns a record, and updates the instance counts. The caller is responsible for updating both the
    /// record's lease and the tombstone used to reject stale incarnations.
    pub(super) fn remove(&mut self, key: &InstanceKey) -> Option<Arc<Instance>> {
        let before = self.instances.remove(key)?;
        self.summaries.update(Some(&before), None);
        if before.marks.has_own_drain() {
            // The snapshots of earlier formats have no room for the process.
            let process = Process::of(&before.spec).filter(|_| self.format.number >= Format::FIFTH);
            self.drains.remember(key, process, self.clock);
        }
        if before.marks.owner_weight.is_some() {
            self.weights.remember(key, before.spec.weight, self.clock);
        }
        self.update_kept(Some(&before), None);
        self.account_for_replaced_record(Some(&before));
        Some(before)
    }

    /// Like [`Self::put`], for the mirror of another cluster, which has neither drains nor leases.
    pub fn put_mirrored(&mut self, mut instance: Arc<Instance>) {
        if let Some(Instance { spec, .. }) = Arc::get_mut(&mut instance) {
            spec.key = self.summaries.intern(&spec.key);
        }
        let before = self.instances.insert(instance.key().clone(), Arc::clone(&instance));
        self.summaries.update(before.as_deref(), Some(&instance));
        self.record_bytes += estimated_bytes(&instance);
        self.account_for_replaced_record(before.as_deref());
    }

    pub fn remove_mirrored(&mut self, key: &InstanceKey) {
        if let Some(before) = self.instances.remove(key) {
            self.summaries.update(Some(&before), None);
            self.account_for_replaced_record(Some(&before));
        }
    }

    pub fn set_mirrored_revision(&mut self, revision: Revision) {
        self.revision = revision;
    }

    fn update_kept(&mut self, before: Option<&Instance>, after: Option<&Instance>) {
        let [before, after] = [before, after].map(|record| {
            let record = record.filter(|record| record.marks.kept)?;
            Some((record.lease_id()?, record.key()))
        });
        if let Some((id, key)) = before
            && let Some(keys) = self.marked_as_kept.get_mut(&id)
        {
            self.kept_instances -= 1;
            keys.remove(key);
            if keys.is_empty() {
                self.marked_as_kept.remove(&id);
                self.leases_to_unmark.remove(&id);
            }
        }
        if let Some((id, key)) = after {
            self.kept_instances += 1;
            self.marked_as_kept.entry(id).or_default().insert(key.clone());
            if self.leases.kept_until(id).is_none() {
                self.leases_to_unmark.insert(id);
            }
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
        newer.replaced_bytes_since(self).min(self.record_bytes)
    }

    /// Estimates the size of all records that have been overwritten or removed since an earlier state of the same node.
    pub fn replaced_bytes_since(&self, older: &Self) -> u64 {
        self.replaced_bytes.saturating_sub(older.replaced_bytes)
    }

    /// Rejects a large record if the total memory usage of all records is already over the limit. A record is still
    /// accepted if it is no larger than the record that it replaces. Small records are exempt, because `max_instances`
    /// bounds their memory usage.
    pub(super) fn check_record_memory(&self, spec: &InstanceSpec, before: Option<&Instance>) -> Result<(), Rejection> {
        if self.record_bytes <= ALL_RECORDS_MAX_BYTES {
            return Ok(());
        }
        let allowed = SMALL_RECORD_MAX_BYTES.max(before.map_or(0, |it| it.spec.encoded_bytes()));
        if spec.encoded_bytes() <= allowed {
            return Ok(());
        }
        let reason = InvalidFieldReason::RecordQuotaExceeded(allowed as u64);
        Err(Rejection::invalid_field("instance", reason))
    }

    /// Upgrades an empty state to `format`, which takes a revision, as `SetFormat` does. Only for the initial state of a
    /// cluster, before it is replicated.
    #[must_use]
    pub fn starting_in(mut self, format: Format) -> Self {
        if format.number > self.format.number {
            (self.format, self.revision) = (format, self.revision.next());
        }
        self
    }

    /// Returns the revision after which a history that starts with this state has all changes. The first revision of a
    /// new cluster has none.
    pub fn history_start(&self) -> Revision {
        let is_new = self.revision == Revision(1) && self.instances.is_empty() && self.keys.count() == 0;
        if is_new { Revision(0) } else { self.revision }
    }

    /// Leaves the next `count` lease ids unused. Only for the initial state of a cluster, before it is replicated.
    #[must_use]
    pub fn skip_lease_ids(mut self, count: u64) -> Self {
        self.leases.skip_ids(count);
        self
    }

    /// Turns an empty state into the first state of a new cluster.
    #[must_use]
    pub fn founding(mut self, cluster_id: ClusterId, format: Format) -> Self {
        self.settings.max_instances_per_lease = INSTANCES_PER_LEASE_AT_START;
        self.skip_lease_ids(cluster_id.lease_id_offset()).starting_in(format)
    }

    /// Drops the parts that lists and watches don't need.
    #[must_use]
    pub fn trim_for_listing(self) -> Self {
        Self {
            keys: Keys::default(),
            key_versions: KeyVersions::default(),
            timeline: self.timeline.into_services(),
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

impl State {
    /// Returns the initial state of a cluster that denies all access to callers without a token, unless an operator has
    /// chosen their role.
    #[must_use]
    pub fn with_tokens_required(mut self) -> Self {
        if self.access.is_open_by_default() {
            Arc::make_mut(&mut self.access).anonymous = None;
        }
        self
    }

    /// Adds a token to the initial state of a cluster that has none.
    #[must_use]
    pub fn with_first_token(mut self, token: Token) -> Self {
        if self.access.by_name.is_empty() {
            let result = Arc::make_mut(&mut self.access).insert(Arc::new(token));
            result.expect("the first token conflicts with none");
        }
        self
    }

    /// Returns the access rules. Each change allocates a new `Arc`, so comparing pointers detects changes.
    pub fn access(&self) -> &Arc<AccessRules> {
        &self.access
    }

    pub fn lease_owner(&self, id: LeaseId) -> Option<LeaseOwner> {
        self.lease_owners.get(&id).copied()
    }

    /// Returns the number of leases that a token owns.
    pub fn count_leases_of(&self, owner: LeaseOwner) -> u64 {
        self.lease_counts_by_owner.get(&owner).copied().unwrap_or(0)
    }

    pub(super) fn set_lease_owner(&mut self, id: LeaseId, owner: LeaseOwner) {
        self.remove_lease_owner(id);
        self.lease_owners.insert(id, owner);
        *self.lease_counts_by_owner.entry(owner).or_default() += 1;
    }

    pub(super) fn remove_lease_owner(&mut self, id: LeaseId) {
        if let Some(owner) = self.lease_owners.remove(&id)
            && let Some(count @ 2..) = self.lease_counts_by_owner.remove(&owner)
        {
            self.lease_counts_by_owner.insert(owner, count - 1);
        }
    }

    pub(super) fn access_items(&self) -> impl Iterator<Item = AccessItem> {
        let anonymous = Some(self.access.anonymous).filter(|_| !self.access.is_open_by_default());
        let grants = &self.access.anonymous_grants;
        let tokens = self.access.tokens().cloned().map(AccessItem::Token);
        let cutoffs = self.access.cutoffs.iter();
        let cutoffs = cutoffs.map(|(name, cutoff)| AccessItem::Cutoff(name.clone(), *cutoff));
        let owners = self.lease_owners.iter();
        let owners = owners.map(|(id, owner)| AccessItem::LeaseOwner(*id, *owner));
        anonymous
            .map(AccessItem::Anonymous)
            .into_iter()
            .chain((!grants.is_empty()).then(|| AccessItem::AnonymousGrants(Arc::clone(grants))))
            .chain(tokens)
            .chain(cutoffs)
            .chain(owners)
    }

    /// Restores a snapshot item. Returns false if the item is out of order or conflicts with an earlier item.
    pub(super) fn restore_access_item(&mut self, item: AccessItem) -> bool {
        let (rules, owners) = (Arc::make_mut(&mut self.access), &self.lease_owners);
        match item {
            AccessItem::Anonymous(role) => {
                let is_first = rules.is_disabled() && !rules.is_opened && rules.cutoffs.is_empty() && owners.is_empty();
                (rules.anonymous, rules.is_opened) = (role, role == Some(Role::Admin));
                is_first && (!rules.is_opened || self.format.number >= Format::FIFTH)
            }
            AccessItem::AnonymousGrants(grants) => {
                let is_second = rules.by_name.is_empty() && rules.cutoffs.is_empty() && owners.is_empty();
                let had_none = std::mem::replace(&mut rules.anonymous_grants, grants).is_empty();
                is_second && had_none && rules.anonymous.is_none() && self.format.number >= Format::FIFTH
            }
            AccessItem::Token(token) => {
                let is_in_order = rules.by_name.get_max().is_none_or(|(last, _)| *last < token.name);
                is_in_order && rules.cutoffs.is_empty() && owners.is_empty() && rules.insert(token).is_ok()
            }
            AccessItem::Cutoff(name, cutoff) => {
                let is_in_order = rules.cutoffs.get_max().is_none_or(|(last, _)| *last < name);
                rules.cutoffs.insert(name, cutoff);
                is_in_order && owners.is_empty()
            }
            AccessItem::LeaseOwner(id, owner) => {
                let is_in_order = owners.get_max().is_none_or(|(last, _)| *last < id);
                self.set_lease_owner(id, owner);
                is_in_order
            }
        }
    }
}

impl State {
    pub fn key_versions(&self) -> &KeyVersions {
        &self.key_versions
    }

    pub fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    /// Returns the number of a service's failures and expiries in the last hour, and the wall-clock time of the last.
    pub fn recent_failures(&self, service: &ServiceKey) -> Option<(u32, u64)> {
        let mut failures = self.service_history.recent_failures(service, self.clock);
        let last = failures.next()?;
        let mut count = failures.fold(1, |count, _| count + 1);
        if let Some(since_ms) = self.service_history.truncated_hour_ms(service, self.clock) {
            count = count.max(self.timeline.count_failures(service, since_ms));
        }
        Some((count.try_into().unwrap_or(u32::MAX), last.wall_ms))
    }

    /// Returns the number of services that have instances, but none that callers can reach.
    pub fn unavailable_service_count(&self) -> u64 {
        self.summaries.unavailable_services
    }

    pub fn is_versioned(&self, key: &[u8]) -> bool {
        self.format.number >= Format::THIRD && self.settings.has_versioned_prefix(key)
    }

    /// Returns the versions of a key, newest first.
    pub fn versions_of(&self, key: &[u8]) -> impl Iterator<Item = Arc<KeyVersion>> + use<> {
        let current = self.keys.get(key).filter(|_| self.is_versioned(key));
        self.key_versions
            .of_key(key, current.map(Arc::as_ref), self.format.number)
            .into_iter()
            .rev()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::LeaseMode,
        registry::{
            BatchRegister, Command, Entry, Register, Registry, Update,
            fixture::{RegistryHarness, spec, update},
        },
    };

    #[test]
    fn full_registry_only_accepts_records_that_are_small_or_do_not_grow() {
        let sized = |name, bytes| InstanceSpec {
            version: "x".repeat(bytes).into(),
            ..spec(name)
        };
        let lease_mode = LeaseMode::Permanent;
        let register = |instance| {
            Command::Register(Register {
                instance,
                lease_mode,
                expected_mod_revision: None,
            })
        };
        let mut harness = RegistryHarness::default();
        harness.run(register(sized("api/large", 5_000))).unwrap();
        let mut state = harness.registry.state().clone();
        state.record_bytes += ALL_RECORDS_MAX_BYTES;
        let mut registry = Registry::from_state(state);
        let instances = vec![sized("api/a", 10), sized("api/b", 3_000)];
        let version = Some("x".repeat(3_000));
        for (command, is_accepted) in [
            (register(sized("api/small", 1_000)), true),
            (register(sized("api/large", 4_000)), true),
            (register(sized("api/large", 4_001)), false),
            (register(sized("api/new", 3_000)), false),
            (Command::BatchRegister(BatchRegister { instances, lease_mode }), false),
            (
                Command::Update(Update {
                    version,
                    ..update("api/small")
                }),
                false,
            ),
        ] {
            let requests = vec![command.into()];
            let result = registry
                .apply(&Entry {
                    requests,
                    ..Entry::default()
                })
                .replies
                .remove(0)
                .result;
            assert_eq!(result.is_ok(), is_accepted, "{:?}", result.err());
        }
    }
}
