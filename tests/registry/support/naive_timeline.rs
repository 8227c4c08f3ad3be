//! A reference model of the timeline, without the sizes of its tables, its members and its grouping of keys into pushes.
//! For the keys at earlier revisions, it keeps copies of all versioned keys.

use std::{collections::BTreeMap, sync::Arc};

use roster_core::{
    model::{Author, InstanceKey, KeyRange, Revision, StoredKey},
    registry::{
        Command, KeyChange, KeysPoint, Moment, RemoveReason, ServiceEvent, ServiceEventKind, State, TimelineChange,
        TimelineEntry, TimelineKind, TimelineSubject,
    },
};

use super::{NaiveModel, history::is_loss};

const MINUTE_MS: u64 = 60_000;
const PREFIXES: [&str; 5] = ["", "a", "b", "c", "config/"];
const KEPT_COPIES: usize = 30;

#[derive(Clone, Default)]
pub(super) struct NaiveTimeline {
    /// The `push` of a key is 0, unless its entry can be folded.
    entries: Vec<TimelineEntry>,
    keys_by_revision: BTreeMap<Revision, BTreeMap<Vec<u8>, Arc<StoredKey>>>,
}

impl NaiveModel {
    pub(super) fn timeline_difference(&self, state: &State) -> Option<String> {
        let comparable = |entry: &Arc<TimelineEntry>| {
            let mut entry = TimelineEntry::clone(entry);
            (entry.id, entry.push) = (0, entry.push.map(|_| Revision(0)));
            if entry.change.kind == TimelineKind::SettingsChanged {
                entry.change.detail.clear();
            }
            entry
        };
        let entries = state
            .timeline()
            .iter()
            .filter(|it| !(TimelineKind::MemberJoined..=TimelineKind::MemberMoved).contains(&it.change.kind));
        let (actual, expected) = (Vec::from_iter(entries.map(comparable)), &self.timeline.entries);
        if actual != *expected {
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
            _ if is_loss(event) => TimelineKind::Lost,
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
        (entry.first.revision, entry.last.revision) = (event.revision, event.revision);
        if kind == TimelineKind::Deregistered {
            entry.remaining = remaining.try_into().unwrap();
        }
        self.add_entry(entry);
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
        let is_foldable =
            |it: &TimelineEntry| it.push.is_none() && !matches!(it.change.subject, TimelineSubject::Cluster(_));
        let earlier = entries
            .iter_mut()
            .rfind(|it| it.change == entry.change && is_foldable(it))
            .filter(|it| {
                is_foldable(&entry)
                    && now_ms.abs_diff(it.last.wall_ms) <= 5 * MINUTE_MS
                    && now_ms.abs_diff(it.first.wall_ms) <= 60 * MINUTE_MS
            });
        let Some(earlier) = earlier else {
            return entries.push(entry);
        };
        earlier.replaced |= entry.remaining > 0 && entry.remaining >= earlier.remaining;
        (earlier.last, earlier.count, earlier.remaining) = (entry.last, earlier.count + 1, entry.remaining);
        if earlier.ids.len() < 10 && entry.ids.iter().all(|id| !earlier.ids.contains(id)) {
            earlier.ids.extend(entry.ids);
        }
    }
}
