//! Applies the log to the real registry and to independent reference models, checks that they agree, and records
//! the resulting events.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use roster_core::{
    model::{ClusterId, LogIndex, Member, NodeId},
    registry::{
        self, ApplyResult, Change, Command, CommandReply, Entry, Format, InvalidFieldReason, Outcome, RegisterEffect,
        Registry, Rejection, RenewalOutcome, Settings, State,
    },
    wire::{FORMAT, snapshot::state_hash},
};

use super::{
    Event, EventKind, ExpectedRecord, LeaseEnd, LogReplay, RecordChange, ReplayOptions, Version, decode,
    decode_txn::{change_from_registry, txn_from_command},
    dedup::DedupTable,
    lease_model::LeaseModel,
    naive::NaiveModel,
};
use crate::history::{
    Configuration, Key, LeaseMode, NodeLogEntry, Payload, Request, command_digest, keys::KeyRejection,
};

/// The state of the replay.
struct Replayer<'w> {
    replay: &'w mut LogReplay,
    registry: Registry,
    naive: Option<NaiveModel>,
    naive_steps_left: u64,
    leases: LeaseModel,
    dedup: DedupTable,
    /// The current records, by key. To save memory, a change's `after` shares its `Arc` with the next change's
    /// `before`.
    current_records: HashMap<Key, Arc<ExpectedRecord>>,
}

/// The replay's progress through a single log entry.
struct EntryProgress {
    index: u64,
    term: u64,
    clock_ns: u64,
    /// The registry's revision before the next event.
    revision: i64,
    entry_revision: i64,
    changes: BTreeMap<i64, Vec<Change>>,
}

/// Replays the log, computing the content hash at each of `hash_indexes`.
pub(super) fn replay_log(
    log: &[&NodeLogEntry],
    cluster_id: Option<ClusterId>,
    founders: Option<&Configuration>,
    hash_indexes: &BTreeSet<u64>,
    options: ReplayOptions,
    replay: &mut LogReplay,
) {
    let mut naive = NaiveModel::new(Settings::default());
    let mut state = State::default();
    // Only real servers report a cluster id. They start from a snapshot, in the newest format.
    if let Some(cluster_id) = cluster_id {
        state = state.founding(cluster_id, Format::of_this_version(FORMAT));
        naive = NaiveModel::new(state.settings().clone());
        naive.next_id += cluster_id.lease_id_offset();
        naive.set_format(FORMAT).expect("no setting limits the format");
        replay.first_revision = state.revision().as_i64();
        replay.first_positions = (0..=replay.first_revision).map(|_| 0).collect();
    }
    let mut replayer = Replayer {
        replay,
        registry: Registry::from_state(state),
        naive: Some(naive),
        naive_steps_left: options.max_naive_steps,
        leases: LeaseModel::default(),
        dedup: DedupTable::default(),
        current_records: HashMap::new(),
    };
    let mut members = founders.map(members_of);
    for log_entry in log {
        replayer.replay.log_entries += 1;
        if replayer
            .replay
            .terms
            .last()
            .is_none_or(|(_, term)| *term < log_entry.term)
        {
            replayer.replay.terms.push((log_entry.index, log_entry.term));
        }
        if let Payload::Membership(configuration) = &log_entry.payload {
            let after = members_of(configuration);
            replayer
                .registry
                .record_members(members.as_deref().unwrap_or(&after), &after);
            members = Some(after);
        }
        if let Payload::Entry(entry) = &log_entry.payload {
            match decode::decode_entry(entry) {
                Ok(entry) => replayer.replay_entry(log_entry, &entry),
                Err(error) => {
                    let description = format!(
                        "{}: can't decode log entry {}: {error}",
                        log_entry.node, log_entry.index
                    );
                    replayer.replay.add_violation("I1", description);
                    return;
                }
            }
        }
        if hash_indexes.contains(&log_entry.index) {
            let hash = content_hash(replayer.registry.state());
            replayer.replay.hashes.insert(log_entry.index, hash);
        }
    }
}

fn members_of(configuration: &Configuration) -> Vec<Member> {
    let members = configuration.members.iter().filter_map(|(id, member)| {
        Some(Member {
            node_id: NodeId(*id),
            name: member.name.parse().ok()?,
            peer_address: member.peer_address.clone(),
            client_address: String::new(),
            voter: configuration.is_voter(*id),
        })
    });
    members.collect()
}

/// Returns the hash that GetStateHash reports for this state, in hex.
fn content_hash(state: &State) -> String {
    state_hash(state).iter().map(|byte| format!("{byte:02x}")).collect()
}

impl Replayer<'_> {
    fn replay_entry(&mut self, log_entry: &NodeLogEntry, entry: &Entry) {
        let before = self.registry.state().revision().as_i64();
        let applied = self.registry.apply(entry);
        self.compare_with_naive_model(LogIndex(log_entry.index), entry, &applied);
        let mut changes: BTreeMap<i64, Vec<Change>> = BTreeMap::new();
        for change in &applied.changes {
            changes
                .entry(change.revision.as_i64())
                .or_default()
                .push(change.clone());
        }
        let mut progress = EntryProgress {
            index: log_entry.index,
            term: log_entry.term,
            clock_ns: self.leases.advance(entry.stamp.0),
            revision: before,
            entry_revision: applied.revision.as_i64(),
            changes,
        };
        self.dedup.evict(progress.clock_ns);
        self.replay_renewals(&mut progress, entry, &applied);
        for id in self
            .leases
            .due_leases(|id| self.replay.keys.count_for_lease(to_i64(id)))
        {
            self.replay_expiry(&mut progress, id);
        }
        for (request, reply) in entry.requests.iter().zip(&applied.replies) {
            match &request.command {
                Command::Txn(txn) => self.replay_txn(&mut progress, txn, reply),
                Command::BatchDeregister(batch) => self.replay_batch_deregister(&mut progress, batch, reply),
                Command::SetFormat(_) => self.push_event(&mut progress, EventKind::SetFormat, reply.revision.as_i64()),
                _ => self.replay_command(&mut progress, request, reply),
            }
        }
        self.compare_key_changes(log_entry.index, before, &applied);
        if progress.revision != progress.entry_revision || !progress.changes.is_empty() {
            let description = format!(
                "entry {}: the registry is at revision {}, but its expiries and commands account for revision {}; \
                 unexplained changes at revisions {:?}",
                log_entry.index,
                progress.entry_revision,
                progress.revision,
                progress.changes.keys().collect::<Vec<_>>(),
            );
            self.replay.add_violation("L4", description);
        }
    }

    /// Checks that the naive model (a simple reference implementation) produces the same result as the registry. The
    /// comparison stops once `naive_steps_left` is exhausted.
    fn compare_with_naive_model(&mut self, index: LogIndex, entry: &Entry, applied: &ApplyResult) {
        let state = self.registry.state();
        let state_size = (state.instance_count() + state.lease_count()) as u64 + 8;
        let operations = (entry.requests.len() + entry.renewals.len() + applied.changes.len()) as u64 + 1;
        let naive_steps = state_size.saturating_mul(operations);
        let Some(naive) = &mut self.naive else { return };
        if naive_steps > self.naive_steps_left {
            self.replay.notes.push(format!(
                "skipped the naive model from entry {index} on: it reached its step limit"
            ));
            self.naive = None;
            return;
        }
        self.naive_steps_left -= naive_steps;
        let expected = naive.apply(entry);
        if expected != normalize_invalid_field_reasons(applied) {
            let description = format!(
                "the registry and the naive model disagree about entry {index}:\n  registry: {applied:?}\n  naive: \
                 {expected:?}"
            );
            self.replay.add_violation("I1", description);
            self.naive = None;
        } else if !(applied.changes.is_empty() && applied.key_changes.is_empty())
            && let Some(difference) = naive.history_difference(state)
        {
            self.replay.add_violation("I1", format!("entry {index}: {difference}"));
            self.naive = None;
        }
    }

    /// Checks that an entry produced the same key changes in the registry as in the key-value reference model.
    fn compare_key_changes(&mut self, index: u64, revision_before: i64, applied: &ApplyResult) {
        let mut changes: Vec<_> = applied.key_changes.iter().map(change_from_registry).collect();
        changes.sort_by(|a, b| (a.revision, &a.key).cmp(&(b.revision, &b.key)));
        let expected = self.replay.keys.changes(revision_before + 1, i64::MAX);
        if changes != expected {
            let description = format!("entry {index}: expected the changes of keys {expected:?}, got {changes:?}");
            self.replay.add_violation("I1", description);
        }
    }

    /// Applies a transaction to the key-value reference model, and checks the registry's reply against the model.
    /// Records an event with the outcome and revision that the model computed.
    fn replay_txn(&mut self, progress: &mut EntryProgress, txn: &registry::Txn, reply: &CommandReply) {
        let txn = Box::new(txn_from_command(txn));
        let check_lease = |id: i64| match id.unsigned_abs() {
            id if !self.leases.is_live(id) => Err(KeyRejection::LeaseNotFound),
            id if self.leases.is_dedicated(id) => Err(KeyRejection::LeaseNotShared),
            _ => Ok(()),
        };
        let result = self.replay.keys.apply(&txn, progress.revision, check_lease);
        let changes = self.replay.keys.changes(progress.revision + 1, i64::MAX);
        let revision = progress.revision + i64::from(!changes.is_empty());
        let is_same_outcome = match (&reply.result, result) {
            (Ok(Outcome::Txn { succeeded, .. }), Ok(expected)) => *succeeded == expected,
            (actual, expected) => actual.is_err() && expected.is_err(),
        };
        if !is_same_outcome || reply.revision.as_i64() != revision {
            let description = format!(
                "entry {}: {txn:?} resulted in {reply:?}, expected {result:?} at revision {revision}",
                progress.index
            );
            self.replay.add_violation("I1", description);
        }
        self.push_event(progress, EventKind::Txn { txn, result }, revision);
    }

    fn replay_batch_deregister(
        &mut self,
        progress: &mut EntryProgress,
        batch: &[registry::Deregister],
        reply: &CommandReply,
    ) {
        // The reply to a deduplicated retry reports the first attempt's revision, so the retry doesn't count as
        // applied.
        let is_applied = reply.result.is_ok() && reply.revision.as_i64() > progress.revision;
        if is_applied {
            for deregister in batch {
                self.move_to_lease(self.replay.end() + 1, &deregister.key.to_string(), None);
            }
        }
        let revision = progress.revision + i64::from(is_applied);
        self.push_event(progress, EventKind::BatchDeregister, revision);
    }

    fn replay_renewals(&mut self, progress: &mut EntryProgress, entry: &Entry, applied: &ApplyResult) {
        if entry.renewals.is_empty() {
            return;
        }
        let position = self.replay.end() + 1;
        let mut results = Vec::with_capacity(entry.renewals.len());
        for (id, renewal) in entry.renewals.iter().zip(&applied.renewals) {
            let model_ttl_ms = self.leases.renew(id.0, None);
            match model_ttl_ms {
                Some(ttl_ms) => self.replay.leases.record_renewal(id.as_i64(), position, ttl_ms),
                None => self.replay.leases.record_failed_renewal(id.as_i64(), position),
            }
            if model_ttl_ms.is_some() != matches!(renewal, RenewalOutcome::Renewed { .. }) {
                let description = format!(
                    "entry {}: the renewal of lease {id} returned {renewal:?}, but the lease should{} exist",
                    progress.index,
                    if model_ttl_ms.is_some() { "" } else { " not" },
                );
                self.replay.add_violation("L3", description);
            }
            results.push((id.as_i64(), *renewal));
        }
        self.push_event(progress, EventKind::Renewals(results), progress.revision);
    }

    fn replay_expiry(&mut self, progress: &mut EntryProgress, id: u64) {
        let revision = progress.revision + 1;
        let position = self.replay.end() + 1;
        let lease = i64::try_from(id).unwrap_or(i64::MAX);
        self.replay.leases.record_end(lease, position, LeaseEnd::Expired);
        self.end_lease(progress, id, revision);
        self.push_event(progress, EventKind::Expired(lease), revision);
    }

    /// Ends a lease in the models, and checks that `revision` removes exactly the instances attached to the lease.
    fn end_lease(&mut self, progress: &EntryProgress, id: u64, revision: i64) {
        self.replay.keys.end_lease(to_i64(id), revision);
        let held = self.leases.end(id).unwrap_or_default();
        let removed_keys: BTreeSet<Key> = progress.changes.get(&revision).map_or_else(BTreeSet::new, |changes| {
            let removed = changes.iter().filter(|change| change.after.is_none());
            removed.map(|change| change.key().to_string()).collect()
        });
        if held != removed_keys {
            let description = format!(
                "entry {}: lease {id} ended at revision {revision}: expected the removal of {held:?}, got \
                 {removed_keys:?}",
                progress.index
            );
            self.replay.add_violation("L4", description);
        }
    }

    #[allow(clippy::too_many_lines, reason = "one arm for each outcome")]
    fn replay_command(&mut self, progress: &mut EntryProgress, requested: &registry::Request, reply: &CommandReply) {
        let revision = reply.revision.as_i64();
        let position = self.replay.end() + 1;
        let Some(request) = decode::command_to_request(&requested.command) else {
            progress.revision = revision;
            return;
        };
        let first_attempt = |id| self.dedup.lookup_or_insert(id, progress.clock_ns, position);
        let duplicate_of = requested.id.and_then(first_attempt);
        let kind = |request: Request| EventKind::Command {
            request_digest: command_digest(&requested.command),
            request: Box::new(request),
            reply: Box::new(reply.clone()),
            request_id: requested.id,
            duplicate_of,
        };
        if duplicate_of.is_some() && revision <= progress.revision {
            // A deduplicated retry gets the first attempt's outcome and revision. Its only effect is to renew the
            // lease.
            self.renew_for_duplicate(position, &request, reply);
            return self.push_event(progress, kind(request), progress.revision);
        }
        let mut creates_revision = false;
        match &reply.result {
            Err(_) => {}
            Ok(Outcome::Registered { instance, effect }) => {
                creates_revision = *effect != RegisterEffect::Unchanged;
                if let Some((id, ttl)) = instance.lease {
                    let is_dedicated = matches!(
                        request,
                        Request::Register {
                            hold: LeaseMode::Own { .. },
                            ..
                        }
                    );
                    self.grant_or_renew(position, id.0, is_dedicated, ttl.as_ms());
                    self.move_to_lease(position, &instance.spec.key.to_string(), Some(id.0));
                } else {
                    self.move_to_lease(position, &instance.spec.key.to_string(), None);
                }
            }
            Ok(Outcome::BatchRegistered { changed }) => {
                creates_revision = *changed;
                if let Request::BatchRegister { keys, hold, .. } = &request {
                    let lease = if let LeaseMode::Lease(id) = hold {
                        Some(id.unsigned_abs())
                    } else {
                        None
                    };
                    if let Some(id) = lease
                        && let Some(ttl_ms) = self.leases.renew(id, None)
                    {
                        self.replay.leases.record_renewal(to_i64(id), position, ttl_ms);
                    }
                    for key in keys {
                        self.move_to_lease(position, key, lease);
                    }
                }
            }
            Ok(Outcome::Updated { changed, .. }) => creates_revision = *changed,
            Ok(Outcome::Deregistered { existed }) => {
                creates_revision = *existed;
                if let (true, Request::Deregister { key, .. }) = (existed, &request) {
                    self.move_to_lease(position, key, None);
                }
            }
            Ok(Outcome::Granted(lease)) => {
                creates_revision = !self.leases.is_live(lease.lease_id.0);
                self.grant_or_renew(position, lease.lease_id.0, false, lease.ttl.as_ms());
            }
            Ok(Outcome::Revoked { existed, .. }) => {
                creates_revision = *existed;
                if let (true, Request::Revoke { lease }) = (existed, &request) {
                    self.replay.leases.record_end(*lease, position, LeaseEnd::Revoked);
                    self.end_lease(progress, lease.unsigned_abs(), revision);
                }
            }
            Ok(
                Outcome::FormatSet { .. }
                | Outcome::SettingsChanged(_)
                | Outcome::AccessChanged { .. }
                | Outcome::DrainChanged { .. }
                | Outcome::Dismissed { .. }
                | Outcome::Compacted { .. }
                | Outcome::Zookeeper { .. }
                | Outcome::Txn { .. },
            ) => {}
        }
        let expected = progress.revision + i64::from(creates_revision);
        if revision != expected {
            let description = format!(
                "entry {}: {request:?} resulted in revision {revision}, expected {expected}",
                progress.index
            );
            self.replay.add_violation("I1", description);
        }
        self.push_event(progress, kind(request), revision);
    }

    /// Renews the lease that a deduplicated retry refers to, if the lease still exists.
    fn renew_for_duplicate(&mut self, position: usize, request: &Request, reply: &CommandReply) {
        let lease = match (&reply.result, request) {
            (Ok(Outcome::Registered { instance, .. }), _) => instance.lease.map(|(id, _)| id.0),
            (Ok(Outcome::Granted(lease)), _) => Some(lease.lease_id.0),
            (
                Ok(Outcome::BatchRegistered { .. }),
                Request::BatchRegister {
                    hold: LeaseMode::Lease(id),
                    ..
                },
            ) => Some(id.unsigned_abs()),
            _ => None,
        };
        if let Some(id) = lease
            && let Some(ttl_ms) = self.leases.renew(id, None)
        {
            self.replay.leases.record_renewal(to_i64(id), position, ttl_ms);
        }
    }

    /// Renews the lease with `ttl_ms` if it exists, and grants it otherwise.
    fn grant_or_renew(&mut self, position: usize, id: u64, is_dedicated: bool, ttl_ms: u64) {
        if self.leases.renew(id, Some(ttl_ms)).is_some() {
            self.replay.leases.record_renewal(to_i64(id), position, ttl_ms);
        } else {
            self.leases.grant(id, is_dedicated, ttl_ms);
            self.replay
                .leases
                .record_grant(to_i64(id), is_dedicated, position, ttl_ms);
        }
    }

    /// Detaches a record from its current lease and attaches it to the lease `to`, if any.
    fn move_to_lease(&mut self, position: usize, key: &Key, to: Option<u64>) {
        let from = self
            .current_records
            .get(key)
            .map_or(0, |stored| stored.record.lease)
            .unsigned_abs();
        if from != 0 && Some(from) != to && self.leases.detach(from, key) {
            self.replay
                .leases
                .record_end(to_i64(from), position, LeaseEnd::Released);
        }
        if let Some(to) = to {
            if self.leases.is_dedicated(to) && self.leases.instance_count(to) > 0 && from != to {
                let description = format!("dedicated lease {to} holds a second instance, {key}");
                self.replay.add_violation("L5", description);
            }
            self.leases.attach(to, key);
        }
    }

    /// Appends an event to the replay, together with the record changes made at `revision`.
    fn push_event(&mut self, progress: &mut EntryProgress, kind: EventKind, revision: i64) {
        let changes = progress.changes.remove(&revision).unwrap_or_default();
        let changes = changes
            .into_iter()
            .map(|change| self.apply_record_change(revision, &change))
            .collect();
        progress.revision = revision;
        self.replay.push(Event {
            index: progress.index,
            term: progress.term,
            clock_ns: progress.clock_ns,
            revision,
            entry_revision: progress.entry_revision,
            kind,
            changes,
        });
    }

    fn apply_record_change(&mut self, revision: i64, change: &Change) -> RecordChange {
        let key = change.key().to_string();
        let after = change.after.as_ref().map(ExpectedRecord::from_instance);
        let before = match &after {
            Some(after) => self.current_records.insert(key.clone(), Arc::clone(after)),
            None => self.current_records.remove(&key),
        };
        let version = Version {
            revision,
            stored: after.clone(),
            reason: change.reason,
        };
        self.replay.records.add(&key, version);
        if let Some(after) = &after {
            let lease = after.record.lease;
            if lease != 0 && !self.leases.is_live(lease.unsigned_abs()) {
                let description = format!("at revision {revision}, {key} has lease {lease}, which does not exist");
                self.replay.add_violation("L5", description);
            }
        }
        RecordChange {
            key,
            before,
            after,
            reason: change.reason,
        }
    }
}

/// Normalizes the `reason` field of `InvalidField` rejections, because the naive model doesn't predict its value.
fn normalize_invalid_field_reasons(applied: &ApplyResult) -> ApplyResult {
    let mut applied = applied.clone();
    for reply in &mut applied.replies {
        if let Err(Rejection::InvalidField { reason, .. }) = &mut reply.result {
            *reason = InvalidFieldReason::DuplicateKey;
        }
    }
    applied
}

fn to_i64(id: u64) -> i64 {
    i64::try_from(id).unwrap_or(i64::MAX)
}
