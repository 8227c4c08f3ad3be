//! A reference model of the state machine. It uses sorted maps and full scans instead of indexes, so it is slow but
//! easy to verify.

#[path = "naive_history.rs"]
mod history;
#[path = "naive_rules.rs"]
mod rules;
#[path = "naive_timeline.rs"]
mod timeline;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{Arc, OnceLock},
};

use roster_core::{
    model::{
        Author, Incarnation, Instance, InstanceKey, InstanceSpec, KeyAttributes, LeaseId, LeaseInfo, LeaseMode,
        LeaseTime, Marks, Namespace, Revision, StoredKey, Text, Ttl,
        limits::{METADATA_ENTRIES_MAX, TAGS_MAX},
    },
    registry::{
        ApplyResult, BatchRegister, Change, Command, CommandReply, Compare, CompareTarget, Deregister, Entry,
        ExpiryGuard, InvalidFieldReason, KeyChange, KeyWrite, Outcome, REMOVALS_PER_ENTRY, Register, RegisterEffect,
        Rejection, Relation, RemoveReason, RenewalOutcome, Request, Settings, SettingsChange, Txn, Update,
    },
};

const HOUR_NS: u64 = 60 * 60 * 1_000_000_000;
const DAY_NS: u64 = 24 * HOUR_NS;
/// The retention period for requests in the deduplication table, measured on the replicated clock used for lease
/// expiry.
const DEDUP_RETENTION_NS: u64 = 65 * 1_000_000_000;

type StoredKeys = BTreeMap<Arc<[u8]>, Arc<StoredKey>>;

#[derive(Clone)]
struct Lease {
    ttl: Ttl,
    deadline: LeaseTime,
    own: bool,
    kept_until: Option<LeaseTime>,
    restored_at: Option<LeaseTime>,
}

impl Lease {
    fn expiry(&self) -> LeaseTime {
        self.kept_until.unwrap_or(self.deadline)
    }
}

#[derive(Clone)]
pub struct NaiveModel {
    revision: Revision,
    compact_revision: Revision,
    /// The end of each key's lock delay.
    lock_delays: BTreeMap<Arc<[u8]>, LeaseTime>,
    clock: LeaseTime,
    pub next_id: u64,
    format: u32,
    settings: Settings,
    records: BTreeMap<InstanceKey, Arc<Instance>>,
    stored_keys: StoredKeys,
    leases: BTreeMap<LeaseId, Lease>,
    /// For each key, the highest incarnation that is rejected as outdated, and the time at which this tombstone
    /// expires.
    tombstones: BTreeMap<InstanceKey, (Incarnation, LeaseTime)>,
    /// The removed instances that are still remembered as drained, and the time at which each entry expires.
    remembered_drains: BTreeMap<InstanceKey, (LeaseTime, Option<Text>)>,
    /// The keys that the last drain or undrain has changed.
    pub(super) drain_changes: Vec<InstanceKey>,
    /// The deduplication table, oldest first. Each request is stored with its apply time and reply.
    dedup_table: Vec<(LeaseTime, Request, CommandReply)>,
    wall_ms: u64,
    changes: Vec<Change>,
    key_changes: Vec<KeyChange>,
    /// The number of writes that the latest step of a transaction ran, including those that changed nothing.
    last_txn_writes: usize,
    rules: rules::NaiveRules,
    history: history::NaiveHistory,
    timeline: timeline::NaiveTimeline,
}

fn invalid_field(path: &str) -> Rejection {
    Rejection::InvalidField {
        path: path.into(),
        reason: InvalidFieldReason::DuplicateKey,
    }
}

fn total_bytes(keys: &StoredKeys) -> usize {
    keys.values()
        .map(|stored| stored.key.len() + stored.value.len() + 256)
        .sum()
}

/// Removes each write that conflicts with an earlier one, so that the transaction passes validation. Two writes
/// conflict if one puts a key that the other puts or deletes.
pub fn without_duplicate_keys(writes: Vec<KeyWrite>) -> Vec<KeyWrite> {
    let conflicts = |a: &KeyWrite, b: &KeyWrite| match (a, b) {
        (KeyWrite::Put(a), KeyWrite::Put(b)) => a.key == b.key,
        (KeyWrite::Put(put), KeyWrite::Delete(range)) | (KeyWrite::Delete(range), KeyWrite::Put(put)) => {
            range.contains(&put.key)
        }
        _ => false,
    };
    let conflicts = |a: &KeyWrite, b: &KeyWrite| leaves(a).iter().any(|a| leaves(b).iter().any(|b| conflicts(a, b)));
    let mut kept = Vec::new();
    for write in writes {
        let mut step = kept.iter().rev().take_while(|it| **it != KeyWrite::NextRevision);
        if !step.any(|earlier| conflicts(earlier, &write)) {
            kept.push(write);
        }
    }
    kept
}

/// Returns the highest number of revisions that a command may take.
pub fn steps(command: &Command) -> u64 {
    match command {
        Command::Txn(txn) => 1 + txn.all_writes().filter(|it| **it == KeyWrite::NextRevision).count() as u64,
        _ => 1,
    }
}

fn leaves(write: &KeyWrite) -> Vec<&KeyWrite> {
    match write {
        KeyWrite::Nested(txn) => txn.success.iter().chain(&txn.failure).flat_map(leaves).collect(),
        _ => vec![write],
    }
}

/// The lease to attach a record to: an existing lease, a new dedicated lease, or none.
enum TargetLease {
    Existing(LeaseId, Ttl),
    New(Ttl),
    Permanent,
}

/// Rewrites requests with the same id and checksum to carry the same command, so that they look like retries of one
/// call.
pub fn make_retries_identical(entries: &mut [Entry]) {
    let mut calls = HashMap::new();
    for request in entries.iter_mut().flat_map(|entry| &mut entry.requests) {
        if let Some(id) = request.id {
            let call = calls.entry((id, request.checksum));
            request.command = call.or_insert_with(|| request.command.clone()).clone();
        }
    }
}

impl NaiveModel {
    pub fn new(settings: Settings) -> Self {
        Self {
            revision: Revision(0),
            compact_revision: Revision(0),
            lock_delays: BTreeMap::new(),
            clock: LeaseTime(0),
            next_id: 1,
            format: 1,
            settings,
            records: BTreeMap::new(),
            stored_keys: BTreeMap::new(),
            leases: BTreeMap::new(),
            tombstones: BTreeMap::new(),
            remembered_drains: BTreeMap::new(),
            drain_changes: Vec::new(),
            dedup_table: Vec::new(),
            wall_ms: 0,
            changes: Vec::new(),
            key_changes: Vec::new(),
            last_txn_writes: 0,
            rules: rules::NaiveRules::default(),
            history: history::NaiveHistory::default(),
            timeline: timeline::NaiveTimeline::default(),
        }
    }

    pub fn records(&self) -> Vec<Arc<Instance>> {
        self.records.values().cloned().collect()
    }

    pub fn stored_keys(&self) -> Vec<Arc<StoredKey>> {
        self.stored_keys.values().cloned().collect()
    }

    pub fn leases(&self) -> Vec<LeaseInfo> {
        let info = |(id, lease): (&LeaseId, &Lease)| LeaseInfo {
            lease_id: *id,
            ttl: lease.ttl,
            remaining: lease.deadline.since(self.clock),
            instances: self
                .records
                .values()
                .filter(|record| record.lease_id() == Some(*id))
                .count()
                .try_into()
                .expect("fewer than 2^32 instances"),
            own: lease.own,
        };
        self.leases.iter().map(info).collect()
    }

    pub fn apply(&mut self, entry: &Entry) -> ApplyResult {
        self.clock = self.clock.max(entry.stamp);
        self.wall_ms = entry.wall_ms;
        self.start_history_entry();
        let renewals = entry.renewals.iter().map(|id| self.renew(*id)).collect();
        let clock = self.clock.0;
        self.dedup_table.retain(|(at, ..)| at.0 + DEDUP_RETENTION_NS >= clock);
        let limit = usize::try_from(self.settings.max_remembered_requests).unwrap();
        let limit = if self.format >= 5 { usize::MAX } else { limit };
        let excess = self.dedup_table.len().saturating_sub(limit);
        self.dedup_table.drain(..excess);
        self.remembered_drains.retain(|_, (until, _)| until.0 >= clock);
        self.rules.remembered_weights.retain(|_, (_, until)| until.0 >= clock);
        self.lock_delays.retain(|_, until| until.0 >= clock);
        self.restore_renewed_instances();
        let (mut ended, mut removals, mut verdicts) = (0, 0, BTreeMap::new());
        while let Some(id) = self.next_expired_lease() {
            let more = self.lease_size(id, &self.stored_keys).max(1);
            if ended > 0 && removals + more > REMOVALS_PER_ENTRY as usize {
                break;
            }
            if !self.try_keep_lease(id, &mut verdicts) {
                let before = self.revision;
                self.remove_lease(id, RemoveReason::Expired);
                self.record_history(Author::NONE, None);
                self.record_outages(before, Author::NONE, None);
            }
            (ended, removals) = (ended + 1, removals + more);
        }
        self.record_history(Author::NONE, None);
        let replies = entry
            .requests
            .iter()
            .map(|request| self.run_deduplicated(request))
            .collect();
        self.settle_splits();
        ApplyResult {
            renewals,
            replies,
            changes: std::mem::take(&mut self.changes),
            key_changes: std::mem::take(&mut self.key_changes),
            revision: self.revision,
        }
    }

    fn expiry_guard_for(&self, key: &InstanceKey) -> Option<ExpiryGuard> {
        let scopes = [Some(key.service.clone()), None].map(|service| (key.namespace.clone(), service));
        scopes
            .iter()
            .find_map(|scope| self.settings.expiry_guards.get(scope).copied())
    }

    fn max_kept_until(&self, id: LeaseId) -> Option<LeaseTime> {
        let guards: Option<Vec<_>> = self
            .attached_keys(id)
            .iter()
            .map(|key| self.expiry_guard_for(key).filter(|guard| guard.max_percent < 100))
            .collect();
        let keep_for = guards?.iter().map(|guard| guard.keep_for).min()?;
        Some(self.leases[&id].deadline.after(keep_for.as_duration()))
    }

    fn is_mass_expiry(&self, key: &InstanceKey, deadline: LeaseTime) -> bool {
        let records = self.records.values();
        let service: Vec<_> = records
            .filter(|it| it.key().service_key() == key.service_key())
            .collect();
        let leases = service.iter().filter_map(|record| self.leases.get(&record.lease_id()?));
        let is_near = |lease: &&Lease| lease.deadline.0.abs_diff(deadline.0) <= lease.ttl.as_ms() * 500_000;
        let count = leases.filter(is_near).count();
        count >= 2 && count * 100 > service.len() * self.expiry_guard_for(key).unwrap().max_percent as usize
    }

    /// Returns true, and marks the lease as `kept`, if the expiry guard keeps the lease alive past its deadline.
    /// `verdicts` caches the result of `is_mass_expiry` for each service while the current entry is applied.
    fn try_keep_lease(&mut self, id: LeaseId, verdicts: &mut BTreeMap<roster_core::model::ServiceKey, bool>) -> bool {
        let (keys, lease) = (self.attached_keys(id), &self.leases[&id]);
        let is_too_soon = lease
            .restored_at
            .is_some_and(|time| lease.deadline.since(time).as_secs() < 5);
        let may_keep =
            !is_too_soon && lease.kept_until.is_none() && self.lease_size(id, &self.stored_keys) == keys.len();
        let Some(until) = self.max_kept_until(id).filter(|_| may_keep) else {
            return false;
        };
        let is_mass_expiry = |key: &InstanceKey| {
            *verdicts
                .entry(key.service_key())
                .or_insert(self.is_mass_expiry(key, lease.deadline))
        };
        if !keys.iter().any(is_mass_expiry) {
            return false;
        }
        self.leases.get_mut(&id).unwrap().kept_until = Some(until);
        self.update_marks(&keys, |marks| marks.kept = true);
        true
    }

    fn restore_renewed_instances(&mut self) {
        let is_renewed = |record: &&Arc<Instance>| record.marks.kept && !self.is_kept(record.lease_id().unwrap());
        let mut renewed = Vec::from_iter(self.records.values().filter(is_renewed));
        renewed.sort_by_key(|record| record.lease_id());
        renewed.truncate(REMOVALS_PER_ENTRY as usize);
        let mut keys: Vec<_> = renewed.iter().map(|record| record.key().clone()).collect();
        keys.sort();
        if !keys.is_empty() {
            self.update_marks(&keys, |marks| marks.kept = false);
        }
    }

    fn is_kept(&self, id: LeaseId) -> bool {
        self.leases.get(&id).is_some_and(|lease| lease.kept_until.is_some())
    }

    /// Applies `change` to the marks (`drained` and `kept`) of the given records, all in one new revision.
    fn update_marks(&mut self, keys: &[InstanceKey], change: impl Fn(&mut Marks)) {
        self.revision = self.revision.next();
        for key in keys {
            let record = Arc::clone(&self.records[key]);
            let mut marks = record.marks;
            change(&mut marks);
            self.write(record.spec.clone(), record.lease, marks, self.revision);
        }
    }

    /// The records that have a port all have the same.
    fn host_of(&self, key: &InstanceKey) -> Option<Text> {
        match self.records.get(key) {
            Some(record) => {
                Some(record.spec.address.clone()).filter(|_| self.format >= 5 && !record.spec.ports.is_empty())
            }
            None => self.remembered_drains.get(key)?.1.clone(),
        }
    }

    fn has_drain(&self, key: &InstanceKey) -> bool {
        self.remembered_drains.contains_key(key) || self.records.get(key).is_some_and(|it| it.marks.has_own_drain())
    }

    fn keys_at(&self, key: &InstanceKey, host: Option<&Text>) -> BTreeSet<InstanceKey> {
        let is_twin = |other: &InstanceKey| {
            host.is_some() && other.service_key() == key.service_key() && self.host_of(other).as_ref() == host
        };
        let all = self.records.keys().chain(self.remembered_drains.keys());
        all.filter(|other| *other == key || is_twin(other)).cloned().collect()
    }

    fn set_drained(&mut self, key: &InstanceKey, drained: bool) -> Result<Outcome, Rejection> {
        let covered = self.keys_at(key, self.host_of(key).as_ref());
        if !covered.contains(key) {
            return Err(Rejection::InstanceNotFound(key.clone()));
        }
        self.drain_changes = Vec::from_iter(covered.iter().filter(|it| self.has_drain(it) != drained).cloned());
        for key in &covered {
            if let Some((_, host)) = self.remembered_drains.remove(key).filter(|_| drained) {
                self.remember_drain(key, host);
            }
        }
        let (changed, revision) = (!self.drain_changes.is_empty(), self.revision.next());
        let mut registered = self.drain_changes.clone();
        registered.retain(|key| self.records.contains_key(key));
        if changed {
            self.update_marks(&registered, |marks| (marks.drained, marks.rule) = (drained, None));
            self.revision = revision;
        }
        Ok(Outcome::DrainChanged { changed })
    }

    fn remember_drain(&mut self, key: &InstanceKey, host: Option<Text>) {
        self.remembered_drains
            .insert(key.clone(), (LeaseTime(self.clock.0 + HOUR_NS), host));
    }

    fn remove_record(&mut self, key: &InstanceKey) -> Arc<Instance> {
        let host = self.host_of(key);
        let record = self.records.remove(key).unwrap();
        if record.marks.has_own_drain() {
            self.remember_drain(key, host);
        }
        if record.marks.owner_weight.is_some() {
            let weight = (record.spec.weight, LeaseTime(self.clock.0 + HOUR_NS));
            self.rules.remembered_weights.insert(key.clone(), weight);
        }
        record
    }

    fn namespace_size(&self, namespace: &Namespace) -> u64 {
        self.records.keys().filter(|key| key.namespace == *namespace).count() as u64
    }

    fn attached_keys(&self, id: LeaseId) -> Vec<InstanceKey> {
        let attached = self.records.values().filter(|record| record.lease_id() == Some(id));
        attached.map(|record| record.key().clone()).collect()
    }

    fn lease_size(&self, id: LeaseId, stored_keys: &StoredKeys) -> usize {
        self.attached_keys(id).len() + stored_keys.values().filter(|it| it.lease_id == Some(id)).count()
    }

    fn renew(&mut self, id: LeaseId) -> RenewalOutcome {
        let instances = u32::try_from(self.attached_keys(id).len()).unwrap();
        let Some(lease) = self.leases.get_mut(&id) else {
            return RenewalOutcome::NotFound;
        };
        lease.deadline = self.clock.after(lease.ttl.as_duration());
        if lease.kept_until.take().is_some() {
            lease.restored_at = Some(self.clock);
        }
        let ttl = lease.ttl;
        RenewalOutcome::Renewed { ttl, instances }
    }

    fn next_expired_lease(&self) -> Option<LeaseId> {
        let due = self.leases.iter().filter(|(_, lease)| lease.expiry() < self.clock);
        due.min_by_key(|(id, lease)| (lease.expiry(), **id)).map(|(id, _)| *id)
    }

    fn remove_lease(&mut self, id: LeaseId, reason: RemoveReason) -> Option<u32> {
        let keys = self.attached_keys(id);
        self.leases.remove(&id)?;
        self.revision = self.revision.next();
        for key in &keys {
            let record = self.remove_record(key);
            let incarnation = record.spec.incarnation.0;
            if incarnation > 0 {
                self.add_tombstone(key, Incarnation(incarnation - 1));
            }
            self.changes.push(Change {
                revision: self.revision,
                before: Some(record),
                after: None,
                reason: Some(reason),
                wall_ms: self.wall_ms,
            });
        }
        let attached: Vec<_> = self
            .stored_keys
            .extract_if(.., |_, stored| stored.lease_id == Some(id))
            .collect();
        for (key, stored) in attached {
            let mut attributes: KeyAttributes = *stored.attributes.clone().unwrap_or_default();
            let (delay_ms, keeps_key) = attributes
                .holder
                .take()
                .map_or((0, false), |it| (it.delay_ms, it.keeps_key));
            if delay_ms > 0 {
                let end = self.clock.0.saturating_add(u64::from(delay_ms) * 1_000_000);
                self.lock_delays.insert(Arc::clone(&key), LeaseTime(end));
            }
            let after = keeps_key.then(|| {
                Arc::new(StoredKey {
                    lease_id: None,
                    mod_revision: self.revision,
                    version: stored.version + 1,
                    attributes: attributes.into_stored(),
                    ..StoredKey::clone(&stored)
                })
            });
            self.stored_keys.extend(after.clone().map(|after| (key, after)));
            self.key_changes.push(KeyChange {
                revision: self.revision,
                before: Some(stored),
                after,
            });
        }
        Some(u32::try_from(keys.len()).unwrap())
    }

    fn highest_fenced_incarnation(&self, key: &InstanceKey) -> Option<Incarnation> {
        let (fenced, until) = self.tombstones.get(key)?;
        (*until >= self.clock).then_some(*fenced)
    }

    fn add_tombstone(&mut self, key: &InstanceKey, fenced: Incarnation) {
        let fenced = self.highest_fenced_incarnation(key).unwrap_or_default().max(fenced);
        let until = LeaseTime(self.clock.0 + DAY_NS);
        self.tombstones.insert(key.clone(), (fenced, until));
        while self.tombstones.len() as u64 > self.settings.max_tombstones {
            let oldest = self.tombstones.iter().min_by_key(|(key, (_, until))| (*until, *key));
            let oldest = oldest.map(|(key, _)| key.clone()).unwrap();
            self.tombstones.remove(&oldest);
        }
    }

    fn run_deduplicated(&mut self, request: &Request) -> CommandReply {
        let Some(id) = request.id else {
            return self.run(request);
        };
        let first = self.dedup_table.iter().find(|(_, first, _)| first.id == Some(id));
        if let Some((_, first, reply)) = first {
            return if first.checksum == request.checksum {
                let reply = reply.clone();
                let lease = match (&reply.result, &request.command) {
                    (Ok(Outcome::Registered { instance, .. }), _) => instance.lease_id(),
                    (Ok(Outcome::Granted(lease)), _) => Some(lease.lease_id),
                    (Ok(Outcome::BatchRegistered { .. }), Command::BatchRegister(batch)) => match batch.lease_mode {
                        LeaseMode::Shared { lease_id } => Some(lease_id),
                        _ => None,
                    },
                    _ => None,
                };
                if let Some(lease) = lease {
                    self.renew(lease);
                }
                reply
            } else {
                CommandReply {
                    revision: self.revision,
                    result: Err(invalid_field("request_id")),
                }
            };
        }
        let reply = self.run(request);
        self.dedup_table.push((self.clock, request.clone(), reply.clone()));
        reply
    }

    fn run(&mut self, Request { command, author, .. }: &Request) -> CommandReply {
        let before = self.revision;
        let result = match command {
            Command::Register(command) => self.register(command),
            Command::BatchRegister(command) => self.batch_register(command),
            Command::Update(command) => self.update(command),
            Command::Deregister(command) => self.deregister(command),
            Command::BatchDeregister(commands) => self.batch_deregister(commands),
            Command::GrantLease { lease_id, ttl } => self.grant(*lease_id, *ttl).map(Outcome::Granted),
            Command::RevokeLease { lease_id } => {
                let removed = self.remove_lease(*lease_id, RemoveReason::Revoked);
                Ok(Outcome::Revoked {
                    existed: removed.is_some(),
                    removed: removed.unwrap_or(0),
                })
            }
            Command::ChangeAccess(_) | Command::GrantOwnedLease { .. } | Command::AnnounceMemberChange(_) => {
                unreachable!("the model has no tokens")
            }
            Command::EraseKeyVersions(_) => unreachable!("the model erases no versions"),
            Command::Zookeeper(_) => unreachable!("the model has no ZooKeeper nodes"),
            Command::SetFormat(format) => self.set_format(format.number),
            Command::ChangeSettings(change) => self.change_settings(change),
            Command::Txn(txn) => self.txn(txn, |model| model.record_history(author, Some(command))),
            Command::Compact(revision) => {
                let before = self.compact_revision;
                self.compact_revision = before.max(self.revision.min(*revision));
                Ok(Outcome::Compacted {
                    changed: self.compact_revision != before,
                })
            }
            Command::Drain(key) => self.set_drained(key, true),
            Command::Undrain(key) => self.set_drained(key, false),
            Command::SetRule { spec, force, .. } => self.set_rule(spec, *force, author),
            Command::ClearRule { target, .. } => Ok(self.clear_rule(target, author)),
            Command::Dismiss(service) => Ok(self.dismiss(service, author)),
        };
        self.record_history(author, Some(command));
        self.record_command(command, author, before);
        self.record_outages(before, author, Some(command));
        assert!(self.revision.0 <= before.0 + steps(command));
        let alive: BTreeSet<LeaseId> = self.records.values().filter_map(|record| record.lease_id()).collect();
        self.leases.retain(|id, lease| !lease.own || alive.contains(id));
        CommandReply {
            revision: self.revision,
            result,
        }
    }

    pub fn set_format(&mut self, format: u32) -> Result<Outcome, Rejection> {
        if self.settings.format_max > 0 && format > self.settings.format_max {
            return Err(invalid_field("format"));
        }
        if format >= 5 && self.format < 5 {
            self.migrate_timeline(&self.history.events());
        }
        if format > self.format {
            self.format = format;
            self.revision = self.revision.next();
        }
        Ok(Outcome::FormatSet { format: self.format })
    }

    fn change_settings(&mut self, change: &SettingsChange) -> Result<Outcome, Rejection> {
        let largest = self
            .leases
            .keys()
            .map(|id| self.lease_size(*id, &self.stored_keys))
            .max()
            .unwrap_or(0);
        let tombstones = self
            .tombstones
            .values()
            .filter(|(_, until)| *until >= self.clock)
            .count();
        for (field, limit, count) in [
            ("max_instances", change.max_instances, self.records.len()),
            ("max_leases", change.max_leases, self.leases.len()),
            ("max_instances_per_lease", change.max_instances_per_lease, largest),
            ("max_tombstones", change.max_tombstones, tombstones),
            (
                "max_total_key_bytes",
                change.max_total_key_bytes,
                total_bytes(&self.stored_keys),
            ),
        ] {
            if limit.is_some_and(|limit| limit < count as u64) {
                return Err(invalid_field(&format!("settings.{field}")));
            }
        }
        for (namespace, quota) in &change.namespace_quotas {
            if quota.is_some_and(|quota| quota < self.namespace_size(namespace)) {
                return Err(invalid_field(&format!("settings.namespace_quotas[\"{namespace}\"]")));
            }
        }
        if change.format_max.is_some_and(|max| max > 0 && max < self.format) {
            return Err(invalid_field("settings.format_max"));
        }
        let settings = change.applied_to(&self.settings);
        let changes_guards = settings.expiry_guards != self.settings.expiry_guards;
        if settings != self.settings {
            self.settings = settings.clone();
            self.forget_unversioned_keys();
            self.revision = self.revision.next();
        }
        for id in Vec::from_iter(self.leases.keys().copied().filter(|_| changes_guards)) {
            let limit = self
                .max_kept_until(id)
                .map_or(self.clock, |limit| limit.max(self.clock));
            if let Some(until) = &mut self.leases.get_mut(&id).unwrap().kept_until {
                *until = limit.min(*until);
            }
        }
        Ok(Outcome::SettingsChanged(settings.into()))
    }

    fn check_incarnation(&self, key: &InstanceKey, incarnation: Incarnation) -> Result<(), Rejection> {
        let key = key.clone();
        match self.records.get(&key).map(|record| record.spec.incarnation) {
            Some(current) if incarnation < current => Err(Rejection::Fenced { key, current }),
            Some(_) => Ok(()),
            None => match self.highest_fenced_incarnation(&key) {
                Some(current) if incarnation <= current => Err(Rejection::Fenced { key, current }),
                _ => Ok(()),
            },
        }
    }

    fn check_expected_revision(&self, key: &InstanceKey, expected: Option<Revision>) -> Result<(), Rejection> {
        let current = self.records.get(key).map_or(Revision(0), |record| record.mod_revision);
        if expected.is_some_and(|expected| expected != current) {
            let key = key.clone();
            return Err(Rejection::RevisionMismatch { key, current });
        }
        Ok(())
    }

    fn resolve_target_lease(&self, spec: &InstanceSpec, lease_mode: LeaseMode) -> Result<TargetLease, Rejection> {
        match lease_mode {
            LeaseMode::Permanent => Ok(TargetLease::Permanent),
            LeaseMode::Shared { lease_id } => match self.leases.get(&lease_id) {
                None => Err(Rejection::LeaseNotFound(lease_id)),
                Some(lease) if lease.own => Err(invalid_field("lease_id")),
                Some(lease) => Ok(TargetLease::Existing(lease_id, lease.ttl)),
            },
            LeaseMode::Dedicated { ttl } => {
                let before = self.records.get(&spec.key);
                let same_incarnation = before.filter(|before| before.spec.incarnation == spec.incarnation);
                match same_incarnation.and_then(|before| before.lease_id()) {
                    Some(id) if self.leases[&id].own => Ok(TargetLease::Existing(id, ttl)),
                    _ => Ok(TargetLease::New(ttl)),
                }
            }
        }
    }

    fn check_capacity(&self, specs: &[InstanceSpec], target: &TargetLease) -> Result<(), Rejection> {
        let new = specs
            .iter()
            .filter(|spec| !self.records.contains_key(&spec.key))
            .count();
        let limit = self.settings.max_instances;
        if new > 0 && (self.records.len() + new) as u64 > limit {
            return Err(Rejection::TooManyInstances { lease_id: None, limit });
        }
        match target {
            TargetLease::New(_) => {
                let replaces_lease = self.records.get(&specs[0].key).and_then(|record| record.lease_id());
                let replaces_lease = replaces_lease.is_some_and(|id| self.leases[&id].own);
                let limit = self.settings.max_leases;
                if !replaces_lease && self.leases.len() as u64 >= limit {
                    return Err(Rejection::TooManyLeases { limit });
                }
            }
            TargetLease::Existing(id, _) if !self.leases[id].own => {
                let attached_keys = self.attached_keys(*id);
                let newly_attached = specs.iter().filter(|spec| !attached_keys.contains(&spec.key)).count();
                let limit = self.settings.max_instances_per_lease;
                if newly_attached > 0 && (self.lease_size(*id, &self.stored_keys) + newly_attached) as u64 > limit {
                    let lease_id = Some(*id);
                    return Err(Rejection::TooManyInstances { lease_id, limit });
                }
            }
            TargetLease::Existing(..) | TargetLease::Permanent => {}
        }
        for (namespace, &limit) in &self.settings.namespace_quotas {
            let is_new =
                |spec: &&InstanceSpec| spec.key.namespace == *namespace && !self.records.contains_key(&spec.key);
            if self.namespace_size(namespace) + specs.iter().filter(is_new).count() as u64 > limit {
                let namespace = namespace.clone();
                return Err(Rejection::NamespaceFull { namespace, limit });
            }
        }
        Ok(())
    }

    fn set_lease(&mut self, id: LeaseId, ttl: Ttl, own: bool) {
        let deadline = self.clock.after(ttl.as_duration());
        self.leases.insert(
            id,
            Lease {
                ttl,
                deadline,
                own,
                kept_until: None,
                restored_at: None,
            },
        );
    }

    fn allocate_lease_id(&mut self) -> LeaseId {
        while self.leases.contains_key(&LeaseId(self.next_id)) {
            self.next_id += 1;
        }
        self.next_id += 1;
        LeaseId(self.next_id - 1)
    }

    /// Creates or replaces a record at the next revision. The caller must increment `self.revision` unless the effect
    /// is `Unchanged`.
    fn upsert(&mut self, spec: &InstanceSpec, target: &TargetLease) -> (Arc<Instance>, RegisterEffect) {
        let lease = match *target {
            TargetLease::Permanent => None,
            TargetLease::Existing(id, ttl) => {
                let own = self.leases[&id].own;
                self.set_lease(id, ttl, own);
                Some((id, ttl))
            }
            TargetLease::New(ttl) => {
                let id = self.allocate_lease_id();
                self.set_lease(id, ttl, true);
                Some((id, ttl))
            }
        };
        let before = self.records.get(&spec.key).cloned();
        let remembered = self
            .rules
            .remembered_weights
            .remove(&spec.key)
            .map(|(weight, _)| weight);
        let weight = remembered.or(before
            .as_ref()
            .and_then(|it| it.marks.owner_weight.and(Some(it.spec.weight))));
        let of_same_process = before.as_ref().filter(|it| it.spec.incarnation == spec.incarnation);
        let owner_weight = match of_same_process.and_then(|it| it.marks.owner_weight) {
            Some(owners) if weight == Some(spec.weight) => Some(owners),
            _ => weight.and(Some(spec.weight)),
        };
        let spec = &InstanceSpec {
            weight: weight.unwrap_or(spec.weight),
            ..spec.clone()
        };
        let effect = match &before {
            None => RegisterEffect::Created,
            Some(before) if before.lease_id() != lease.map(|lease| lease.0) => RegisterEffect::TookOver,
            Some(before) if before.lease != lease || before.spec != *spec || before.marks.kept => {
                RegisterEffect::Changed
            }
            Some(before) if before.marks.owner_weight != owner_weight => RegisterEffect::Changed,
            Some(before) => return (Arc::clone(before), RegisterEffect::Unchanged),
        };
        let covered = self.keys_at(&spec.key, Some(&spec.address).filter(|_| !spec.ports.is_empty()));
        let drained = covered.iter().any(|key| self.has_drain(key));
        self.remembered_drains.remove(&spec.key);
        let marks = Marks {
            drained,
            owner_weight,
            ..Marks::default()
        };
        let instance = self.write(spec.clone(), lease, marks, self.revision.next());
        (instance, effect)
    }

    fn write(
        &mut self,
        spec: InstanceSpec,
        lease: Option<(LeaseId, Ttl)>,
        marks: Marks,
        revision: Revision,
    ) -> Arc<Instance> {
        let before = self.records.get(&spec.key).cloned();
        let instance = Arc::new(Instance {
            lease,
            marks: self.rules.marks(&spec, marks),
            create_revision: before.as_ref().map_or(revision, |before| before.create_revision),
            mod_revision: revision,
            registered_at_ms: before.as_ref().map_or(self.wall_ms, |before| before.registered_at_ms),
            updated_at_ms: self.wall_ms,
            encoded: OnceLock::new(),
            spec,
        });
        self.tombstones.remove(instance.key());
        self.records.insert(instance.key().clone(), Arc::clone(&instance));
        self.changes.push(Change {
            revision,
            before,
            after: Some(Arc::clone(&instance)),
            reason: None,
            wall_ms: self.wall_ms,
        });
        instance
    }

    fn register(&mut self, command: &Register) -> Result<Outcome, Rejection> {
        let spec = &command.instance;
        self.check_incarnation(&spec.key, spec.incarnation)?;
        self.check_expected_revision(&spec.key, command.expected_mod_revision)?;
        let target = self.resolve_target_lease(spec, command.lease_mode)?;
        self.check_capacity(std::slice::from_ref(spec), &target)?;
        let (instance, effect) = self.upsert(spec, &target);
        if effect != RegisterEffect::Unchanged {
            self.revision = self.revision.next();
        }
        Ok(Outcome::Registered { instance, effect })
    }

    fn batch_register(&mut self, command: &BatchRegister) -> Result<Outcome, Rejection> {
        let target = match command.lease_mode {
            LeaseMode::Dedicated { .. } => return Err(invalid_field("hold")),
            LeaseMode::Shared { lease_id } => match self.leases.get(&lease_id) {
                None => return Err(Rejection::LeaseNotFound(lease_id)),
                Some(lease) if lease.own => return Err(invalid_field("lease_id")),
                Some(lease) => TargetLease::Existing(lease_id, lease.ttl),
            },
            LeaseMode::Permanent => TargetLease::Permanent,
        };
        let mut specs = BTreeMap::new();
        for (n, spec) in command.instances.iter().enumerate() {
            if specs.insert(&spec.key, spec).is_some() {
                return Err(invalid_field(&format!("instances[{n}].key")));
            }
        }
        for spec in &command.instances {
            self.check_incarnation(&spec.key, spec.incarnation)?;
        }
        self.check_capacity(&command.instances, &target)?;
        if let TargetLease::Existing(id, ttl) = target {
            self.set_lease(id, ttl, false);
        }
        let mut changed = false;
        for spec in specs.values() {
            changed |= self.upsert(spec, &target).1 != RegisterEffect::Unchanged;
        }
        if changed {
            self.revision = self.revision.next();
        }
        Ok(Outcome::BatchRegistered { changed })
    }

    fn update(&mut self, command: &Update) -> Result<Outcome, Rejection> {
        let key = &command.key;
        let before = self.records.get(key).cloned();
        let before = before.ok_or_else(|| Rejection::InstanceNotFound(key.clone()))?;
        if command.incarnation.0 > 0 {
            self.check_incarnation(key, command.incarnation)?;
        }
        self.check_expected_revision(key, command.expected_mod_revision)?;
        let mut spec = before.spec.clone();
        if let Some(status) = command.status {
            spec.status = status;
        }
        let mut marks = before.marks;
        match command.weight {
            None => {}
            Some(weight) if self.format >= 5 && command.incarnation.0 == 0 => {
                let owners = marks.owner_weight.unwrap_or(spec.weight);
                (spec.weight, marks.owner_weight) = (weight, (owners != weight).then_some(owners));
            }
            Some(weight) if marks.owner_weight.is_some() => marks.owner_weight = Some(weight),
            Some(weight) => spec.weight = weight,
        }
        if let Some(version) = &command.version {
            spec.version = version.into();
        }
        let mut tags: Vec<String> = spec.tags.iter().map(String::from).collect();
        tags.retain(|tag| !command.remove_tags.contains(tag));
        tags.extend(command.add_tags.clone());
        let mut metadata: BTreeMap<String, String> = spec
            .metadata
            .iter()
            .map(|(key, value)| (key.into(), value.into()))
            .collect();
        metadata.retain(|key, _| !command.remove_metadata.contains(key));
        metadata.extend(command.set_metadata.clone());
        (spec.tags, spec.metadata) = (tags.into_iter().collect(), metadata.into_iter().collect());
        if spec == before.spec && marks == before.marks {
            return Ok(Outcome::Updated {
                instance: Some(before),
                changed: false,
            });
        }
        // A size estimate is enough: test records only reach the 64 KiB limit through large metadata values.
        let bytes: usize = spec.metadata.iter().map(|(k, v)| k.len() + v.len() + 8).sum();
        if spec.tags.len() > TAGS_MAX {
            return Err(invalid_field("add_tags"));
        }
        if spec.metadata.len() > METADATA_ENTRIES_MAX || bytes > 65_000 {
            return Err(invalid_field("set_metadata"));
        }
        self.revision = self.revision.next();
        let instance = self.write(spec, before.lease, marks, self.revision);
        Ok(Outcome::Updated {
            instance: Some(instance),
            changed: true,
        })
    }

    fn deregister(&mut self, command: &Deregister) -> Result<Outcome, Rejection> {
        let key = &command.key;
        let not_found = Ok(Outcome::Deregistered { existed: false });
        let Some(record) = self.records.get(key).cloned() else {
            let raises_tombstone = self
                .highest_fenced_incarnation(key)
                .is_some_and(|fenced| fenced < command.incarnation);
            if raises_tombstone && command.lease_id.is_none() {
                self.add_tombstone(key, command.incarnation);
            }
            return not_found;
        };
        if command.incarnation.0 > 0 {
            self.check_incarnation(key, command.incarnation)?;
        }
        if command.lease_id.is_some() && command.lease_id != record.lease_id() {
            return not_found;
        }
        self.check_expected_revision(key, command.expected_mod_revision)?;
        self.revision = self.revision.next();
        self.remove_record(key);
        let incarnation = record.spec.incarnation.max(command.incarnation);
        if incarnation.0 > 0 {
            self.add_tombstone(key, incarnation);
        }
        self.changes.push(Change {
            revision: self.revision,
            before: Some(record),
            after: None,
            reason: Some(RemoveReason::Deregistered),
            wall_ms: self.wall_ms,
        });
        Ok(Outcome::Deregistered { existed: true })
    }

    fn batch_deregister(&mut self, commands: &[Deregister]) -> Result<Outcome, Rejection> {
        let mut by_key = BTreeMap::new();
        for command in commands {
            let key = &command.key;
            let result = match self.records.get(key) {
                Some(record) if command.lease_id.is_none() || command.lease_id == record.lease_id() => {
                    let unfenced = self.check_incarnation(key, command.incarnation);
                    let unfenced = if command.incarnation.0 > 0 { unfenced } else { Ok(()) };
                    unfenced.and(self.check_expected_revision(key, command.expected_mod_revision))
                }
                _ => Err(Rejection::InstanceNotFound(key.clone())),
            };
            if result.is_ok() {
                by_key.insert(key, command);
            } else if command.expected_mod_revision.is_some() {
                result?;
            }
        }
        let before = self.revision;
        for command in by_key.values() {
            self.revision = before;
            self.deregister(command)?;
        }
        Ok(Outcome::Deregistered {
            existed: !by_key.is_empty(),
        })
    }

    /// Runs the steps of a transaction on a copy of the model. Doesn't enforce the limit on the number of keys that a
    /// transaction may examine.
    fn txn(&mut self, txn: &Txn, after_step: impl Fn(&mut Self)) -> Result<Outcome, Rejection> {
        let (mut copy, mut nested, mut deleted) = (self.clone(), Vec::new(), Vec::new());
        let writes = self.writes_to_run(txn, &mut nested);
        for step in writes.split(|write| **write == KeyWrite::NextRevision) {
            deleted.extend(copy.txn_step(step)?);
            after_step(&mut copy);
        }
        *self = copy;
        Ok(Outcome::Txn {
            succeeded: nested.remove(0),
            deleted,
            nested,
        })
    }

    /// Applies writes in order to a copy of the stored keys. Returns the number of keys that each has deleted.
    fn txn_step(&mut self, writes: &[&KeyWrite]) -> Result<Vec<u32>, Rejection> {
        self.last_txn_writes = writes.len();
        let (revision, mut keys) = (self.revision.next(), self.stored_keys.clone());
        let (mut changes, mut deleted) = (Vec::new(), Vec::new());
        for write in writes {
            let put = match write {
                KeyWrite::Put(put) => put,
                KeyWrite::Nested(_) | KeyWrite::NextRevision => unreachable!("a step has only puts and deletes"),
                KeyWrite::Delete(range) => {
                    let removed: Vec<_> = keys.extract_if(.., |key, _| range.contains(key)).collect();
                    deleted.push(u32::try_from(removed.len()).unwrap());
                    changes.extend(removed.into_iter().map(|(_, stored)| (Some(stored), None)));
                    continue;
                }
            };
            if let Some(Some(id)) = put.lease_id
                && self
                    .leases
                    .get(&id)
                    .filter(|_| !self.is_kept(id))
                    .ok_or(Rejection::LeaseNotFound(id))?
                    .own
            {
                return Err(invalid_field("lease_id"));
            }
            let before = keys.get(&put.key).cloned();
            let (old_value, old_lease) = before.as_ref().map(|it| (it.value.clone(), it.lease_id)).unzip();
            let old_attributes = before.as_ref().and_then(|it| it.attributes.as_deref().cloned());
            let mut attributes = put.attributes.clone().or(old_attributes).unwrap_or_default();
            let keeps_lock = self.format >= 5 && put.attributes.is_none() && attributes.holder.is_some();
            let new_lease = put.lease_id.filter(|id| id.is_some() || !keeps_lock).or(old_lease);
            if keeps_lock && new_lease != old_lease {
                return Err(invalid_field("lease_id"));
            }
            if new_lease == Some(None) || (put.attributes.is_none() && new_lease != old_lease) {
                attributes.holder = None;
            }
            let after = Arc::new(StoredKey {
                key: Arc::clone(&put.key),
                value: put.value.clone().or(old_value).ok_or_else(|| invalid_field("key"))?,
                lease_id: new_lease.ok_or_else(|| invalid_field("key"))?,
                create_revision: before.as_ref().map_or(revision, |it| it.create_revision),
                mod_revision: revision,
                version: before.as_ref().map_or(0, |it| it.version) + 1,
                attributes: attributes.into_stored(),
            });
            keys.insert(Arc::clone(&put.key), Arc::clone(&after));
            deleted.push(0);
            changes.push((before, Some(after)));
        }
        // The transaction's deletes don't free up space for its puts, so count the deleted keys towards the limits too.
        let mut undeleted = self.stored_keys.clone();
        undeleted.extend(keys.clone());
        let delay_bytes: usize = self.lock_delays.keys().map(|key| key.len() + 256).sum();
        let bytes = total_bytes(&undeleted);
        if bytes > total_bytes(&self.stored_keys) && (bytes + delay_bytes) as u64 > self.settings.max_total_key_bytes {
            return Err(invalid_field("value"));
        }
        let limit = self.settings.max_instances_per_lease;
        if !changes.is_empty() {
            if let Some(id) = self
                .leases
                .keys()
                .find(|id| self.lease_size(**id, &undeleted) as u64 > limit)
            {
                return Err(Rejection::TooManyInstances {
                    lease_id: Some(*id),
                    limit,
                });
            }
            (self.revision, self.stored_keys) = (revision, keys);
        }
        let changes = changes.into_iter();
        self.key_changes.extend(changes.map(|(before, after)| KeyChange {
            revision,
            before,
            after,
        }));
        Ok(deleted)
    }

    fn writes_to_run<'a>(&self, txn: &'a Txn, results: &mut Vec<bool>) -> Vec<&'a KeyWrite> {
        let succeeded = txn.compares.iter().all(|compare| self.evaluate_compare(compare));
        results.push(succeeded);
        let branch = if succeeded { &txn.success } else { &txn.failure };
        let writes = branch.iter().flat_map(|write| match write {
            KeyWrite::Nested(nested) => self.writes_to_run(nested, results),
            _ => vec![write],
        });
        writes.collect()
    }

    fn evaluate_compare(&self, compare: &Compare) -> bool {
        let in_range = self
            .stored_keys
            .values()
            .filter(|stored| compare.range.contains(&stored.key));
        let mut found: Vec<_> = in_range.map(|stored| StoredKey::clone(stored)).collect();
        if found.is_empty() {
            if matches!(compare.target, CompareTarget::Value(_)) {
                return false;
            }
            found.push(StoredKey {
                key: Arc::default(),
                value: Vec::new().into(),
                lease_id: None,
                create_revision: Revision(0),
                mod_revision: Revision(0),
                version: 0,
                attributes: None,
            });
        }
        found.iter().all(|stored| {
            let ordering = match &compare.target {
                CompareTarget::Version(version) => stored.version.cmp(version),
                CompareTarget::CreateRevision(revision) => stored.create_revision.cmp(revision),
                CompareTarget::ModRevision(revision) => stored.mod_revision.cmp(revision),
                CompareTarget::Value(value) => stored.value.to_vec().cmp(value),
                CompareTarget::Lease(id) => stored.lease_id.cmp(id),
                CompareTarget::LockDelayed(it) => self.lock_delays.contains_key(&compare.range.start[..]).cmp(it),
            };
            match compare.relation {
                Relation::Equal => ordering.is_eq(),
                Relation::NotEqual => ordering.is_ne(),
                Relation::Greater => ordering.is_gt(),
                Relation::Less => ordering.is_lt(),
            }
        })
    }

    fn grant(&mut self, lease_id: Option<LeaseId>, ttl: Ttl) -> Result<LeaseInfo, Rejection> {
        let info = |lease_id, instances| LeaseInfo {
            lease_id,
            ttl,
            remaining: ttl.as_duration(),
            instances,
            own: false,
        };
        if let Some(id) = lease_id {
            let lowest = if self.format < 2 { 1 << 62 } else { 1 };
            if !(lowest..1 << 63).contains(&id.0) {
                return Err(invalid_field("lease_id"));
            }
            if let Some(lease) = self.leases.get(&id) {
                if lease.ttl != ttl || lease.own {
                    let ttl = lease.ttl;
                    return Err(Rejection::LeaseExists { lease_id: id, ttl });
                }
                self.set_lease(id, ttl, false);
                return Ok(info(id, u32::try_from(self.attached_keys(id).len()).unwrap()));
            }
        }
        let limit = self.settings.max_leases;
        if self.leases.len() as u64 >= limit {
            return Err(Rejection::TooManyLeases { limit });
        }
        self.revision = self.revision.next();
        let id = lease_id.unwrap_or_else(|| self.allocate_lease_id());
        self.set_lease(id, ttl, false);
        Ok(info(id, 0))
    }
}
