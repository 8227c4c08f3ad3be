//! Records changes in the timeline (docs/design/keys.md). All text in this file is replicated state, and so part of the log
//! format.

use std::{fmt::Display, sync::Arc};

use super::{
    Applier, Registry,
    differences::{self, endpoint, status_name},
    outages::LEASE_EXPIRED,
};
use crate::{
    model::{Instance, InstanceKey, InstanceSpec, Member, NodeId, Revision, Role, RuleSpec, Text},
    registry::{
        AccessRules, Format, KeyChange, MemberAnnouncement, Moment, Outcome, RemoveReason, ServiceEvent,
        ServiceEventKind, Settings, TimelineChange, TimelineEntry, TimelineKind, TimelineSubject,
    },
};

/// The longest pause between two puts of one push.
pub(in crate::registry) const PUSH_GAP_MS: u64 = 5_000;

impl Registry {
    /// Records the difference between two configurations of Raft. The next log entry gives the changes their time.
    pub fn record_members(&mut self, before: &[Member], after: &[Member]) {
        if self.state.format.number < Format::FOURTH {
            return;
        }
        let find = |members: &[Member], id: NodeId| members.iter().find(|it| it.node_id == id).cloned();
        let mut changes = Vec::new();
        for member in after {
            let Some(old) = find(before, member.node_id) else {
                changes.push((member, TimelineKind::MemberJoined, member.peer_address.as_str().into()));
                continue;
            };
            if member.voter && !old.voter {
                changes.push((member, TimelineKind::MemberPromoted, Text::new()));
            }
            if old.peer_address != member.peer_address {
                changes.push((member, TimelineKind::MemberMoved, member.peer_address.as_str().into()));
            }
        }
        let removed = before.iter().filter(|it| find(after, it.node_id).is_none());
        changes.extend(removed.map(|member| (member, TimelineKind::MemberRemoved, Text::new())));
        for (member, kind, detail) in changes {
            let change = TimelineChange {
                subject: TimelineSubject::Cluster(member.name.as_str().into()),
                kind,
                author: Default::default(),
                detail,
            };
            let revision = self.state.revision;
            let entry = TimelineEntry {
                pending_member: Some(member.node_id),
                ..TimelineEntry::new(change, Moment { revision, wall_ms: 0 })
            };
            self.state.timeline.record(entry, self.state.format.number);
        }
    }
}

impl Applier<'_> {
    pub(super) fn has_timeline(&self) -> bool {
        self.state.format.number >= Format::FOURTH
    }

    pub(super) fn now(&self) -> Moment {
        Moment {
            revision: self.state.revision,
            wall_ms: self.wall_ms,
        }
    }

    /// Marks the point at which log format 4 became active.
    pub(super) fn start_timeline(&mut self) {
        self.state.timeline.since_ms = [self.wall_ms; 3];
        self.state.key_versions.start_at(self.now());
    }

    /// Marks the point at which log format 5 became active.
    pub(super) fn migrate_timeline(&mut self) {
        let removals = self.state.service_history.iter().map(|event| TimelineEntry {
            endpoint: endpoint(&event.address, event.port),
            remaining: match event.kind {
                ServiceEventKind::Removed { was_last: false, .. } if !event.is_failure() => u32::MAX,
                _ => 0,
            },
            ..entry_of(event, event.is_loss(), true)
        });
        self.state.timeline.migrate(removals);
    }

    pub(super) fn announce_member_change(&mut self, members: &[NodeId]) -> Outcome {
        let changed = self.has_timeline();
        if changed {
            self.state.timeline.announcement = Some(Arc::new(MemberAnnouncement {
                members: members.into(),
                author: self.author.clone(),
                wall_ms: self.wall_ms,
            }));
        }
        Outcome::AccessChanged { changed }
    }

    pub(super) fn note_service_event(&mut self, event: &ServiceEvent) {
        let has_outages = self.has_outages();
        if has_outages && event.kind == ServiceEventKind::Returned {
            return;
        }
        let mut entry = entry_of(event, event.is_loss() && !has_outages, has_outages);
        if has_outages {
            entry.endpoint = endpoint(&event.address, event.port);
        }
        if entry.change.kind == TimelineKind::Deregistered {
            entry.remaining = self.state.summaries.count_in_service(&event.key);
        }
        self.record(entry);
    }

    /// Records the end of a lease whose instance stays listed as DOWN.
    pub(super) fn note_lingering(&mut self, spec: &InstanceSpec) {
        self.record(self.instance_entry(spec, TimelineKind::Expired, LEASE_EXPIRED.into(), self.state.revision));
    }

    pub(super) fn note_drain(&mut self, key: &InstanceKey, kind: TimelineKind) {
        let revision = self.state.revision;
        self.record(match self.state.instance(key) {
            Some(record) => self.instance_entry(&record.spec, kind, Text::new(), revision),
            None => TimelineEntry {
                ids: vec![key.id.clone()],
                ..self.entry(TimelineSubject::Service(key.service_key()), kind, Text::new(), revision)
            },
        });
    }

    /// Records the registration of an instance that is or was permanent. Only its operator answers for such a one.
    pub(super) fn note_registration(&mut self, before: Option<&Arc<Instance>>, after: &Instance) {
        // A program's record has an incarnation. Between Redis' SET and EXPIRE, it is permanent.
        let is_operators = |record: &Instance| record.lease.is_none() && record.spec.incarnation.0 == 0;
        if !self.has_outages() || !(is_operators(after) || before.is_some_and(|it| is_operators(it))) {
            return;
        }
        let fields = |record: &Instance| {
            let mut fields = differences::of_instance(&record.spec);
            fields.insert("permanent".into(), record.lease.is_none().to_string());
            fields
        };
        let (kind, detail) = match before.map(|before| differences::describe(&fields(before), &fields(after))) {
            None => (TimelineKind::Registered, Text::new()),
            Some(Some(detail)) => (TimelineKind::Updated, detail.into()),
            Some(None) => return,
        };
        self.record(self.instance_entry(&after.spec, kind, detail, after.mod_revision));
    }

    pub(super) fn note_update(&mut self, before: &InstanceSpec, after: &InstanceSpec) {
        let detail = if self.has_outages() {
            let [before, after] = [before, after].map(differences::of_instance);
            join([differences::describe(&before, &after)])
        } else {
            join([
                transition("status", status_name(before.status), status_name(after.status)),
                transition("weight", before.weight, after.weight),
                transition("version", or_none(&before.version), or_none(&after.version)),
                (before.tags != after.tags).then(|| "tags".into()),
                (before.metadata != after.metadata).then(|| "metadata".into()),
            ])
        };
        self.record(self.instance_entry(after, TimelineKind::Updated, detail, self.state.revision));
    }

    pub(super) fn note_rule(&mut self, kind: TimelineKind, rule: &RuleSpec, replaced: Option<&RuleSpec>) {
        let service = rule.target.service_key();
        let subject = service.map_or(TimelineSubject::Cluster(Text::new()), TimelineSubject::Service);
        let detail = replaced.map_or_else(|| rule.to_string(), |old| format!("{rule} (was: {old})"));
        self.record(self.entry(subject, kind, detail.into(), self.state.revision));
    }

    pub(super) fn note_cluster(&mut self, kind: TimelineKind, name: &str, detail: Text) {
        self.record(self.entry(TimelineSubject::Cluster(name.into()), kind, detail, self.state.revision));
    }

    pub(super) fn note_anonymous_access(&mut self, after: &AccessRules) {
        let name = |rules: &AccessRules| match (rules.anonymous, &*rules.anonymous_grants) {
            (None, []) => "none".to_owned(),
            (None, grants) => Vec::from_iter(grants.iter().map(ToString::to_string)).join(" and "),
            (Some(Role::Read), _) => "read".into(),
            (Some(Role::Write), _) => "write".into(),
            (Some(Role::Admin), _) => "admin".into(),
        };
        let detail = join([transition(
            "anonymous access",
            name(&self.state.access).as_str(),
            name(after).as_str(),
        )]);
        self.note_cluster(TimelineKind::SettingsChanged, "", detail);
    }

    pub(super) fn note_settings(&mut self, before: &Settings, after: &Settings) {
        let Settings {
            max_instances,
            max_leases,
            max_instances_per_lease,
            max_tombstones,
            format_max,
            max_remembered_requests,
            max_total_key_bytes,
            namespace_quotas,
            expiry_guards,
            versioned_keys,
        } = before;
        let others = if self.has_outages() {
            let [before, after] = [before, after].map(differences::of_settings);
            vec![differences::describe(&before, &after)]
        } else {
            vec![
                (*namespace_quotas != after.namespace_quotas).then(|| "namespace quotas".into()),
                (*expiry_guards != after.expiry_guards).then(|| "expiry guards".into()),
                (*versioned_keys != after.versioned_keys).then(|| "versioned-keys".into()),
            ]
        };
        let numbers = [
            transition("max-instances", max_instances, &after.max_instances),
            transition("max-leases", max_leases, &after.max_leases),
            transition(
                "max-instances-per-lease",
                max_instances_per_lease,
                &after.max_instances_per_lease,
            ),
            transition("max-tombstones", max_tombstones, &after.max_tombstones),
            transition("format-max", format_max, &after.format_max),
            transition(
                "max-remembered-requests",
                max_remembered_requests,
                &after.max_remembered_requests,
            ),
            transition("max-total-key-bytes", max_total_key_bytes, &after.max_total_key_bytes),
        ];
        self.note_cluster(
            TimelineKind::SettingsChanged,
            "",
            join(numbers.into_iter().chain(others)),
        );
    }

    /// Records a change that has just become a key's newest version. `is_alone` says that its command changes no other
    /// key.
    pub(super) fn note_key(&mut self, change: &KeyChange, is_alone: bool) {
        let subject = TimelineSubject::Key {
            key: Arc::clone(change.key()),
            created: change.before.is_none(),
            deleted: change.after.is_none(),
        };
        let mut entry = self.entry(subject, TimelineKind::KeysChanged, Text::new(), change.revision);
        if !is_alone || !self.state.key_versions.is_restless(change.key(), self.wall_ms) {
            entry.push = Some(self.current_push(change, is_alone).unwrap_or(change.revision));
        }
        self.record(entry);
    }

    /// Returns the push that a change continues. Several commands are one push if each changes one key, and no key
    /// changes twice.
    fn current_push(&self, change: &KeyChange, is_alone: bool) -> Option<Revision> {
        let is_recent = |it: &TimelineEntry| self.wall_ms.abs_diff(it.last.wall_ms) <= PUSH_GAP_MS;
        let is_skipped = |it: &&Arc<TimelineEntry>| self.has_outages() && it.push.is_none() && is_recent(it);
        let mut entries = self.state.timeline.key_entries().skip_while(is_skipped);
        let newest = entries.next()?;
        let push = newest.push?;
        let was_alone = entries
            .next()
            .is_none_or(|it| it.first.revision != newest.first.revision);
        let continues = is_alone
            && was_alone
            && newest.change.author == *self.author
            && is_recent(newest)
            && self.state.key_versions.previous_revision(change.key()) < Some(push);
        continues.then_some(push)
    }

    pub(super) fn record(&mut self, entry: TimelineEntry) {
        if self.has_timeline() {
            self.state.timeline.record(entry, self.state.format.number);
        }
    }

    pub(super) fn instance_entry(
        &self,
        spec: &InstanceSpec,
        kind: TimelineKind,
        detail: Text,
        revision: Revision,
    ) -> TimelineEntry {
        let mut entry = self.entry(TimelineSubject::Service(spec.key.service_key()), kind, detail, revision);
        entry.ids = vec![spec.key.id.clone()];
        if self.has_outages() {
            entry.endpoint = endpoint(spec.host(), spec.ports.first().map_or(0, |port| port.number));
        }
        entry
    }

    fn entry(&self, subject: TimelineSubject, kind: TimelineKind, detail: Text, revision: Revision) -> TimelineEntry {
        let change = TimelineChange {
            subject,
            kind,
            author: self.author.clone(),
            detail,
        };
        TimelineEntry::new(change, Moment { revision, ..self.now() })
    }
}

fn entry_of(event: &ServiceEvent, is_outage: bool, names_revocation: bool) -> TimelineEntry {
    let reason = match event.kind {
        ServiceEventKind::Removed { reason, .. } => Some(reason),
        ServiceEventKind::Returned | ServiceEventKind::Dismissed => None,
    };
    let kind = match event.kind {
        ServiceEventKind::Returned => TimelineKind::Returned,
        ServiceEventKind::Dismissed => TimelineKind::Dismissed,
        _ if is_outage => TimelineKind::Lost,
        _ if reason == Some(RemoveReason::Expired) => TimelineKind::Expired,
        _ if event.is_failure() => TimelineKind::Failed,
        ServiceEventKind::Removed { .. } => TimelineKind::Deregistered,
    };
    let detail = match reason {
        Some(RemoveReason::Expired) if event.failure.is_empty() => LEASE_EXPIRED.into(),
        Some(RemoveReason::Revoked) if names_revocation => "lease revoked".into(),
        _ => event.failure.clone(),
    };
    let change = TimelineChange {
        subject: TimelineSubject::Service(event.key.service_key()),
        kind,
        author: event.author.clone(),
        detail,
    };
    let (revision, wall_ms) = (event.revision, event.wall_ms);
    TimelineEntry {
        ids: vec![event.key.id.clone()],
        ..TimelineEntry::new(change, Moment { revision, wall_ms })
    }
}

fn or_none(text: &str) -> &str {
    if text.is_empty() { "none" } else { text }
}

fn transition<T: Display + PartialEq + Copy>(name: &str, before: T, after: T) -> Option<String> {
    (before != after).then(|| format!("{name} {before} -> {after}"))
}

fn join(parts: impl IntoIterator<Item = Option<String>>) -> Text {
    Vec::from_iter(parts.into_iter().flatten()).join("; ").into()
}
