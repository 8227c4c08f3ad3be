//! A reference model of the history of services and keys. It derives both from the changes of the naive model, and
//! doesn't have the limits on their total size.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use roster_core::{
    model::{Author, InstanceKey, ServiceKey, StoredKey},
    registry::{
        Change, Command, Failure, KeyChange, KeyVersion, Outcome, RemoveReason, ServiceEvent, ServiceEventKind, State,
    },
};

use super::{DAY_NS, NaiveModel};

const MINUTE_NS: u64 = 60 * 1_000_000_000;

pub(super) fn is_loss(event: &ServiceEvent) -> bool {
    match event.kind {
        ServiceEventKind::Removed { reason, was_last } => {
            was_last && (reason == RemoveReason::Expired || !event.failure.is_empty())
        }
        ServiceEventKind::Returned | ServiceEventKind::Dismissed => false,
    }
}

#[derive(Clone, Default)]
pub(super) struct NaiveHistory {
    instances: BTreeMap<ServiceKey, BTreeSet<InstanceKey>>,
    events: BTreeMap<ServiceKey, Vec<ServiceEvent>>,
    versions: BTreeMap<Arc<[u8]>, Vec<KeyVersion>>,
    /// The numbers of the current entry's changes that are already recorded: of instances, and of keys.
    recorded: (usize, usize),
}

fn push_limited<T>(list: &mut Vec<T>, item: T, limit: usize) {
    list.push(item);
    list.drain(..list.len().saturating_sub(limit));
}

impl NaiveHistory {
    pub(super) fn events(&self) -> Vec<ServiceEvent> {
        self.events.values().flatten().cloned().collect()
    }

    fn loss(&self, service: &ServiceKey) -> Option<&ServiceEvent> {
        self.events.get(service)?.last().filter(|event| is_loss(event))
    }

    fn push(&mut self, event: ServiceEvent) {
        push_limited(self.events.entry(event.key.service_key()).or_default(), event, 100);
    }
}

impl NaiveModel {
    /// Describes how the history in `state` differs from the model's.
    pub fn history_difference(&self, state: &State) -> Option<String> {
        let actual = (
            Vec::from_iter(state.service_history().iter().map(Arc::as_ref)),
            Vec::from_iter(state.key_versions().iter().map(Arc::as_ref)),
        );
        let expected = (
            Vec::from_iter(self.history.events.values().flatten()),
            Vec::from_iter(self.history.versions.values().flatten()),
        );
        let difference = (actual != expected).then(|| format!("expected the history {expected:?}, got {actual:?}"));
        difference.or_else(|| self.timeline_difference(state))
    }

    pub(super) fn start_history_entry(&mut self) {
        self.history.recorded = (0, 0);
        for events in self.history.events.values_mut() {
            let is_expired =
                |it: &&ServiceEvent| (it.recorded_at.0 + 3 * DAY_NS).next_multiple_of(MINUTE_NS) < self.clock.0;
            events.drain(..events.iter().take_while(is_expired).count());
        }
    }

    /// Records the changes since the last call.
    pub(super) fn record_history(&mut self, author: &Author, command: Option<&Command>) {
        let failure = match command {
            Some(Command::Deregister(command)) if self.format >= 4 => command.failure.as_ref(),
            _ => None,
        };
        for index in self.history.recorded.0..self.changes.len() {
            self.record_change(&self.changes[index].clone(), author, failure);
        }
        let is_one_write = matches!(command, Some(Command::Txn(_))) && self.last_txn_writes == 1;
        let is_alone = is_one_write && self.key_changes.len() == self.history.recorded.1 + 1;
        for index in self.history.recorded.1..self.key_changes.len() {
            self.record_key_change(&self.key_changes[index].clone(), author, is_alone);
        }
        self.remember_keys();
        self.history.recorded = (self.changes.len(), self.key_changes.len());
    }

    pub(super) fn forget_unversioned_keys(&mut self) {
        let versions = std::mem::take(&mut self.history.versions);
        self.history.versions = versions.into_iter().filter(|(key, _)| self.is_versioned(key)).collect();
    }

    pub(super) fn dismiss(&mut self, service: &ServiceKey, author: &Author) -> Outcome {
        let loss = self.history.loss(service).cloned();
        let changed = loss.is_some();
        if let Some(mut event) = loss {
            self.revision = self.revision.next();
            (event.kind, event.author) = (ServiceEventKind::Dismissed, author.clone());
            (event.revision, event.wall_ms, event.recorded_at) = (self.revision, self.wall_ms, self.clock);
            event.failure.clear();
            self.record_service_event(&event, 0);
            self.history.push(event);
        }
        Outcome::Dismissed { changed }
    }

    pub(super) fn is_versioned(&self, key: &[u8]) -> bool {
        let default = ["config/".into()];
        let prefixes = self.settings.versioned_keys.as_deref().unwrap_or(&default);
        self.format >= 3 && prefixes.iter().any(|prefix| key.starts_with(prefix.as_bytes()))
    }

    fn record_change(&mut self, change: &Change, author: &Author, failure: Option<&Failure>) {
        let (key, service) = (change.key(), change.key().service_key());
        let instances = self.history.instances.entry(service.clone()).or_default();
        let kind = if let Some(reason) = change.reason {
            instances.remove(key);
            let was_last = instances.is_empty();
            let is_overdue = failure.is_some_and(|it| it.is_overdue);
            let reason = if is_overdue { RemoveReason::Expired } else { reason };
            Some(ServiceEventKind::Removed { reason, was_last })
        } else {
            instances.insert(key.clone());
            self.history.loss(&service).map(|_| ServiceEventKind::Returned)
        };
        let Some(kind) = kind.filter(|_| self.format >= 3) else {
            return;
        };
        let instance = change.after.as_ref().or(change.before.as_ref()).unwrap();
        let event = ServiceEvent {
            kind,
            revision: change.revision,
            wall_ms: change.wall_ms,
            recorded_at: self.clock,
            author: author.clone(),
            key: key.clone(),
            address: instance.spec.host().into(),
            port: instance.spec.ports.iter().map(|port| port.number).next().unwrap_or(0),
            registered_at_ms: instance.registered_at_ms,
            failure: failure.map(|it| it.cause.clone()).unwrap_or_default(),
        };
        self.record_service_event(&event, self.history.instances[&service].len());
        self.history.push(event);
    }

    fn record_key_change(&mut self, change: &KeyChange, author: &Author, is_alone: bool) {
        let [before, after] = [&change.before, &change.after].map(|it| it.as_ref().filter(|it| it.lease_id.is_none()));
        let newest = self.history.versions.get(change.key()).and_then(|it| it.last());
        let ends_lease = change.after.is_none() && newest.is_some_and(|it| it.lease_id.is_some());
        if !self.is_versioned(change.key()) || (before.or(after).is_none() && !ends_lease) {
            return;
        }
        let versions = self.history.versions.entry(Arc::clone(change.key())).or_default();
        let earlier = before.filter(|_| versions.is_empty());
        let earlier = earlier.map(|it| (it.mod_revision, None, Author::NONE, Some(it)));
        let flags = |key: &Arc<StoredKey>| (self.format >= 4).then(|| key.attributes.as_ref().map_or(0, |it| it.flags));
        let is_same = |(a, b): (&Arc<StoredKey>, &Arc<StoredKey>)| a.value == b.value && flags(a) == flags(b);
        let is_rewrite = self.format >= 4 && before.zip(after).is_some_and(is_same);
        let write = (!is_rewrite).then_some((change.revision, Some(self.wall_ms), author, change.after.as_ref()));
        for (revision, wall_ms, author, stored) in earlier.into_iter().chain(write) {
            let version = KeyVersion {
                key: Arc::clone(change.key()),
                revision,
                wall_ms,
                author: author.clone(),
                value: stored.map(|it| it.value.clone()),
                version: stored.map_or(0, |it| it.version),
                lease_id: stored.and_then(|it| it.lease_id),
                flags: stored.and_then(flags),
                rewrites: None,
                follows_lease: self.format >= 4 && change.before.is_some() && before.is_none(),
                follows_erasure: false,
            };
            push_limited(versions, version, 20);
        }
        if is_rewrite {
            let rewrites = &mut versions.last_mut().unwrap().rewrites;
            *rewrites = Some((rewrites.map_or(1, |(count, _)| count + 1), change.revision));
        } else {
            let is_recent = |wall_ms: u64| self.wall_ms.abs_diff(wall_ms) <= 3_600_000;
            let is_restless = is_alone && versions.len() == 20 && versions[0].wall_ms.is_some_and(is_recent);
            self.record_key(change, author, is_restless);
        }
    }
}
