//! A reference model of the timeline, without the sizes of its tables, its members and its grouping of keys into pushes.
//! For the keys at earlier revisions, it keeps copies of all versioned keys.

use std::{collections::BTreeMap, sync::Arc};

use roster_core::{
    model::{Author, Instance, InstanceKey, InstanceSpec, KeyRange, Revision, Status, StoredKey},
    registry::{
        Change, Command, Deregister, KeyChange, KeysPoint, Moment, RemoveReason, ServiceEvent, ServiceEventKind, State,
        TimelineChange, TimelineEntry, TimelineKind, TimelineSubject,
    },
};

use super::{NaiveModel, history::is_loss};

const MINUTE_MS: u64 = 60_000;
const PREFIXES: [&str; 5] = ["", "a", "b", "c", "config/"];
const NEW_TEXTS: [TimelineKind; 4] = [
    TimelineKind::Updated,
    TimelineKind::Lost,
    TimelineKind::RuleSet,
    TimelineKind::Deregistered,
];
const KEPT_COPIES: usize = 30;

#[derive(Clone, Default)]
pub(super) struct NaiveTimeline {
    /// The `push` of a key is 0, unless its entry can be folded.
    entries: Vec<TimelineEntry>,
    keys_by_revision: BTreeMap<Revision, BTreeMap<Vec<u8>, Arc<StoredKey>>>,
}

impl NaiveModel {
    pub(super) fn timeline_difference(&self, state: &State) -> Option<String> {
        let comparable = |entry: &TimelineEntry| {
            let mut entry = entry.clone();
            (entry.id, entry.push) = (0, entry.push.map(|_| Revision(0)));
            // Unit tests check the text of log format 5.
            let has_new_text = self.format >= 5 && NEW_TEXTS.contains(&entry.change.kind);
            if entry.change.kind == TimelineKind::SettingsChanged || has_new_text {
                entry.change.detail.clear();
            }
            entry.endpoint.clear();
            entry
        };
        let entries = state
            .timeline()
            .iter()
            .filter(|it| !(TimelineKind::MemberJoined..=TimelineKind::MemberMoved).contains(&it.change.kind));
        let actual = Vec::from_iter(entries.map(|it| comparable(it)));
        let expected = Vec::from_iter(self.timeline.entries.iter().map(comparable));
        if actual != expected {
            return Some(format!("expected the timeline {expected:?}, got {actual:?}"));
        }
        let points = self.timeline.keys_by_revision.keys();
        let mut cases = points.flat_map(|revision| PREFIXES.map(|prefix| (prefix.as_bytes(), *revision)));
        cases.find_map(|(prefix, revision)| self.earlier_keys_difference(state, prefix, revision))
    }

    /// The state may refuse a revision. If it answers, the keys without a lease must be those of that revision.
    fn earlier_keys_difference(&self, state: &State, prefix: &[u8], revision: Revision) -> Option<String> {
        state.revision_of_keys(prefix, KeysPoint::Revision(revision)).ok()?;
        let range = KeyRange::with_prefix(prefix);
        let keys = state.keys_at(&range, revision).collect::<Result<Vec<_>, _>>().ok()?;
        let actual = Vec::from_iter(
            keys.iter()
                .filter_map(|it| Some((&it.key, it.earlier.as_ref()?.value.as_ref()?))),
        );
        let then = &self.timeline.keys_by_revision[&revision];
        let permanent = then
            .values()
            .filter(|it| it.key.starts_with(prefix) && it.lease_id.is_none());
        let expected = Vec::from_iter(permanent.map(|it| (&it.key, &it.value)));
        let is_listed = |key: &[u8]| keys.iter().any(|it| *it.key == *key);
        let mut created = self
            .stored_keys
            .values()
            .filter(|it| it.key.starts_with(prefix) && it.lease_id.is_none());
        let is_complete = created.all(|it| then.contains_key(&*it.key) || is_listed(&it.key));
        (actual != expected || !is_complete).then(|| format!("expected {expected:?} at {revision}, got {keys:?}"))
    }

    pub(super) fn remember_keys(&mut self) {
        let keys = self.stored_keys.values().filter(|it| self.is_versioned(&it.key));
        let keys = BTreeMap::from_iter(keys.map(|it| (it.key.to_vec(), Arc::clone(it))));
        let copies = &mut self.timeline.keys_by_revision;
        if self.format >= 4 && copies.values().next_back() != Some(&keys) {
            copies.insert(self.revision, keys);
        }
        if copies.len() > KEPT_COPIES {
            copies.pop_first();
        }
    }

    pub(super) fn record_service_event(&mut self, event: &ServiceEvent, remaining: usize) {
        if self.format < 5 || event.kind != ServiceEventKind::Returned {
            self.add_entry(self.event_entry(event, remaining.try_into().unwrap(), self.format < 5));
        }
    }

    pub(super) fn migrate_timeline(&mut self, events: &[ServiceEvent]) {
        let of_services = self
            .timeline
            .entries
            .iter()
            .filter(|it| matches!(it.change.subject, TimelineSubject::Service(_)));
        let start = of_services
            .map(|it| it.first.revision)
            .min()
            .unwrap_or(Revision(u64::MAX));
        let mut entries = Vec::from_iter(events.iter().filter(|it| it.revision < start).map(|event| {
            let was_last = matches!(event.kind, ServiceEventKind::Removed { was_last: true, .. });
            self.event_entry(event, if was_last { 0 } else { u32::MAX }, true)
        }));
        entries.append(&mut self.timeline.entries);
        entries.sort_by_key(|it| it.last.revision);
        self.timeline.entries = entries;
    }

    /// Records the outages that the changes after a revision have begun or ended.
    pub(super) fn record_outages(&mut self, before: Revision, author: &Author, command: Option<&Command>) {
        let serves = |record: &Option<Arc<Instance>>| record.as_ref().is_some_and(|it| it.could_serve());
        let is_down = |record: &Option<Arc<Instance>>| record.as_ref().is_some_and(|it| it.status() == Status::Down);
        let mut by_service = BTreeMap::<_, Vec<_>>::new();
        for change in self
            .changes
            .iter()
            .filter(|it| it.revision > before && self.format >= 5)
        {
            by_service
                .entry(change.key().service_key())
                .or_default()
                .push(change.clone());
        }
        for (service, changes) in by_service {
            let records = Vec::from_iter(self.records.values().filter(|it| it.key().service_key() == service));
            let serving = records.iter().filter(|it| it.could_serve()).count();
            let subject = TimelineSubject::Service(service);
            let kinds = self
                .timeline
                .entries
                .iter()
                .filter(|it| it.change.subject == subject)
                .map(|it| it.change.kind);
            let is_open = kinds.rev().find(|it| *it <= TimelineKind::Dismissed) == Some(TimelineKind::Lost);
            let gains = Vec::from_iter(changes.iter().filter(|it| !serves(&it.before) && serves(&it.after)));
            let begins = |change: &&Change| {
                let has_failed = change.reason == Some(RemoveReason::Expired)
                    || matches!(command, Some(Command::Deregister(it)) if it.failure.is_some());
                let is_owners = |it: &Instance| !matches!(command, Some(Command::Update(update)) if update.incarnation < it.spec.incarnation);
                let is_stop = change.after.as_ref().map_or(!has_failed, |it| {
                    it.spec.status == Status::Draining
                        && it.lease.is_some()
                        && it.spec.annotations.is_empty()
                        && is_owners(it)
                });
                if serves(&change.before) {
                    !is_stop || records.iter().any(|it| it.status() != Status::Draining)
                } else {
                    (has_failed
                        || change
                            .before
                            .as_ref()
                            .zip(change.after.as_ref())
                            .is_some_and(|(a, b)| a.spec != b.spec)
                            && is_down(&change.after))
                        && !is_open
                }
            };
            let (kind, change) = match serving {
                0 => (TimelineKind::Lost, changes.iter().rfind(begins)),
                _ => (
                    TimelineKind::Returned,
                    gains.first().copied().filter(|_| is_open && gains.len() == serving),
                ),
            };
            if let Some(change) = change {
                let mut entry = self.instance_entry(change.key(), kind, author, "");
                (entry.first.revision, entry.last.revision) = (change.revision, change.revision);
                self.add_entry(entry);
            } else if is_open && records.is_empty() {
                let is_failure = matches!(
                    command,
                    None | Some(Command::Deregister(Deregister { failure: Some(_), .. }))
                );
                let left = changes
                    .iter()
                    .find(|it| it.after.is_none() && is_down(&it.before) && !is_failure);
                let entries = &mut self.timeline.entries;
                let index = entries
                    .iter()
                    .rposition(|it| it.change.subject == subject && it.change.kind == kind)
                    .unwrap();
                let is_recent = entries[index].last.wall_ms + 30_000 >= self.wall_ms;
                if is_recent && left.is_some_and(|it| entries[index].ids.contains(&it.key().id)) {
                    entries.remove(index);
                }
            }
        }
    }

    fn event_entry(&self, event: &ServiceEvent, remaining: u32, merges_loss: bool) -> TimelineEntry {
        let is_expiry = matches!(
            event.kind,
            ServiceEventKind::Removed {
                reason: RemoveReason::Expired,
                ..
            }
        );
        let kind = match event.kind {
            ServiceEventKind::Returned => TimelineKind::Returned,
            ServiceEventKind::Dismissed => TimelineKind::Dismissed,
            _ if merges_loss && is_loss(event) => TimelineKind::Lost,
            _ if is_expiry => TimelineKind::Expired,
            _ if event.failure.is_empty() => TimelineKind::Deregistered,
            ServiceEventKind::Removed { .. } => TimelineKind::Failed,
        };
        let detail = if is_expiry && event.failure.is_empty() {
            "lease expired"
        } else {
            &event.failure
        };
        let mut entry = self.instance_entry(&event.key, kind, &event.author, detail);
        (entry.first.revision, entry.first.wall_ms) = (event.revision, event.wall_ms);
        entry.last = entry.first;
        if kind == TimelineKind::Deregistered {
            entry.remaining = remaining;
        }
        entry
    }

    pub(super) fn record_key(&mut self, change: &KeyChange, author: &Author, is_restless: bool) {
        let subject = TimelineSubject::Key {
            key: Arc::clone(change.key()),
            created: change.before.is_none(),
            deleted: change.after.is_none(),
        };
        let mut entry = self.new_entry(subject, TimelineKind::KeysChanged, author, "");
        (entry.first.revision, entry.last.revision) = (change.revision, change.revision);
        entry.push = (!is_restless).then_some(Revision(0));
        self.add_entry(entry);
    }

    /// Records the command of an operator. `before` is the revision before it.
    pub(super) fn record_command(&mut self, command: &Command, author: &Author, before: Revision) {
        let entry = match command {
            _ if self.revision == before => return,
            Command::Drain(_) | Command::Undrain(_) => {
                let kind = match command {
                    Command::Drain(_) => TimelineKind::Drained,
                    _ => TimelineKind::Undrained,
                };
                for key in self.drain_changes.clone() {
                    let entry = self.instance_entry(&key, kind, author, "");
                    self.add_entry(entry);
                }
                return;
            }
            Command::Register(_) | Command::BatchRegister(_) if self.format >= 5 => {
                for change in Vec::from_iter(self.changes.iter().filter(|it| it.revision > before).cloned()) {
                    let visible = |it: &Instance| {
                        let (incarnation, annotations) = Default::default();
                        (
                            it.lease.is_none(),
                            InstanceSpec {
                                incarnation,
                                annotations,
                                ..it.spec.clone()
                            },
                        )
                    };
                    let [old, new] = [&change.before, &change.after].map(|it| it.as_deref().map(visible));
                    if old != new
                        && change
                            .before
                            .iter()
                            .chain(&change.after)
                            .any(|it| it.lease.is_none() && it.spec.incarnation.0 == 0)
                    {
                        let kind = old.map_or(TimelineKind::Registered, |_| TimelineKind::Updated);
                        self.add_entry(self.instance_entry(change.key(), kind, author, ""));
                    }
                }
                return;
            }
            Command::ChangeSettings(_) => self.new_entry(
                TimelineSubject::Cluster("".into()),
                TimelineKind::SettingsChanged,
                author,
                "",
            ),
            Command::Update(update) => {
                let change = self.changes.last().unwrap();
                let [old, new] = [&change.before, &change.after].map(|it| &it.as_ref().unwrap().spec);
                if update.incarnation.0 > 0 && old.weight == new.weight {
                    return;
                }
                let status = format!("{:?} -> {:?}", old.status, new.status).to_uppercase();
                let parts = [
                    (old.status != new.status, format!("status {status}")),
                    (
                        old.weight != new.weight,
                        format!("weight {} -> {}", old.weight, new.weight),
                    ),
                    (old.tags != new.tags, "tags".into()),
                    (old.metadata != new.metadata, "metadata".into()),
                ];
                let parts = Vec::from_iter(parts.into_iter().filter_map(|(differs, text)| differs.then_some(text)));
                self.instance_entry(&update.key, TimelineKind::Updated, author, &parts.join("; "))
            }
            _ => return,
        };
        self.add_entry(entry);
    }

    pub(super) fn record_rule(&mut self, kind: TimelineKind, rule: &roster_core::model::RuleSpec, author: &Author) {
        let service = rule.target.namespace.clone().zip(rule.target.service.clone());
        let subject = service.map_or(TimelineSubject::Cluster("".into()), TimelineSubject::Service);
        self.add_entry(self.new_entry(subject, kind, author, &rule.to_string()));
    }

    fn instance_entry(&self, key: &InstanceKey, kind: TimelineKind, author: &Author, detail: &str) -> TimelineEntry {
        let mut entry = self.new_entry(TimelineSubject::Service(key.service_key()), kind, author, detail);
        entry.ids.push(key.id.clone());
        entry
    }

    fn new_entry(&self, subject: TimelineSubject, kind: TimelineKind, author: &Author, detail: &str) -> TimelineEntry {
        let now = Moment {
            revision: self.revision,
            wall_ms: self.wall_ms,
        };
        TimelineEntry {
            id: 0,
            change: TimelineChange {
                subject,
                kind,
                author: author.clone(),
                detail: detail.into(),
            },
            first: now,
            last: now,
            count: 1,
            ids: Vec::new(),
            endpoint: "".into(),
            remaining: 0,
            replaced: false,
            push: None,
            pending_member: None,
        }
    }

    fn add_entry(&mut self, entry: TimelineEntry) {
        if self.format < 4 {
            return;
        }
        let (entries, now_ms) = (&mut self.timeline.entries, self.wall_ms);
        let is_foldable = |it: &TimelineEntry| match it.change.subject {
            TimelineSubject::Service(_) => self.format < 5,
            TimelineSubject::Key { .. } => it.push.is_none(),
            TimelineSubject::Cluster(_) => false,
        };
        let index = entries
            .iter()
            .rposition(|it| it.change == entry.change && is_foldable(it))
            .filter(|index| {
                let it = &entries[*index];
                is_foldable(&entry)
                    && now_ms.abs_diff(it.last.wall_ms) <= 5 * MINUTE_MS
                    && now_ms.abs_diff(it.first.wall_ms) <= 60 * MINUTE_MS
            });
        let Some(index) = index else {
            return entries.push(entry);
        };
        let earlier = &mut entries[index];
        earlier.replaced |= entry.remaining > 0 && entry.remaining >= earlier.remaining;
        (earlier.last, earlier.count, earlier.remaining) = (entry.last, earlier.count + 1, entry.remaining);
        if earlier.ids.len() < 10 && entry.ids.iter().all(|id| !earlier.ids.contains(id)) {
            earlier.ids.extend(entry.ids);
        }
        if self.format >= 5 {
            entries[index..].rotate_left(1);
        }
    }
}
