//! Records changes in the timeline (docs/design/keys.md). All text in this file is replicated state, and so part of log
//! format 4.

use std::{fmt::Display, sync::Arc};

use super::{Applier, Registry};
use crate::{
    model::{InstanceKey, InstanceSpec, Member, NodeId, Revision, Role, RuleSpec, Status, Text},
    registry::{
        AccessRules, Format, KeyChange, MemberAnnouncement, Moment, Outcome, RemoveReason, ServiceEvent,
        ServiceEventKind, Settings, TimelineChange, TimelineEntry, TimelineKind, TimelineSubject,
    },
};

/// The longest pause between two puts of one push.
pub(in crate::registry) const PUSH_GAP_MS: u64 = 5_000;
const LEASE_EXPIRED: &str = "lease expired";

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
            self.state.timeline.record(TimelineEntry {
                pending_member: Some(member.node_id),
                ..TimelineEntry::new(change, Moment { revision, wall_ms: 0 })
            });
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
        if !self.has_timeline() {
            return;
        }
        let kind = match event.kind {
            ServiceEventKind::Returned => TimelineKind::Returned,
            ServiceEventKind::Dismissed => TimelineKind::Dismissed,
            ServiceEventKind::Removed { .. } if event.is_loss() => TimelineKind::Lost,
            ServiceEventKind::Removed {
                reason: RemoveReason::Expired,
                ..
            } => TimelineKind::Expired,
            ServiceEventKind::Removed { .. } if event.is_failure() => TimelineKind::Failed,
            ServiceEventKind::Removed { .. } => TimelineKind::Deregistered,
        };
        let cause = if event.is_failure() && event.failure.is_empty() {
            LEASE_EXPIRED.into()
        } else {
            event.failure.clone()
        };
        let mut entry = self.instance_entry(&event.key, kind, cause, event.revision);
        if kind == TimelineKind::Deregistered {
            entry.remaining = self.state.summaries.count_in_service(&event.key);
        }
        self.state.timeline.record(entry);
    }

    /// Records the end of a lease whose instance stays listed as DOWN.
    pub(super) fn note_lingering(&mut self, key: &InstanceKey) {
        self.note_instance(key, TimelineKind::Expired, LEASE_EXPIRED.into());
    }

    pub(super) fn note_instance(&mut self, key: &InstanceKey, kind: TimelineKind, detail: Text) {
        if self.has_timeline() {
            let entry = self.instance_entry(key, kind, detail, self.state.revision);
            self.state.timeline.record(entry);
        }
    }

    pub(super) fn note_update(&mut self, before: &InstanceSpec, after: &InstanceSpec) {
        let status = |spec: &InstanceSpec| match spec.status {
            Status::Starting => "STARTING",
            Status::Up => "UP",
            Status::Draining => "DRAINING",
            Status::Down => "DOWN",
        };
        let detail = join([
            transition("status", status(before), status(after)),
            transition("weight", before.weight, after.weight),
            transition("version", or_none(&before.version), or_none(&after.version)),
            // Their values would be large, and would keep frequent updates from being folded.
            (before.tags != after.tags).then(|| "tags".into()),
            (before.metadata != after.metadata).then(|| "metadata".into()),
        ]);
        self.note_instance(&after.key, TimelineKind::Updated, detail);
    }

    pub(super) fn note_rule(&mut self, kind: TimelineKind, rule: &RuleSpec) {
        let service = rule.target.service_key();
        let subject = service.map_or(TimelineSubject::Cluster(Text::new()), TimelineSubject::Service);
        let entry = self.entry(subject, kind, rule.to_string().into(), self.state.revision);
        self.state.timeline.record(entry);
    }

    pub(super) fn note_cluster(&mut self, kind: TimelineKind, name: &str, detail: Text) {
        if self.has_timeline() {
            let entry = self.entry(TimelineSubject::Cluster(name.into()), kind, detail, self.state.revision);
            self.state.timeline.record(entry);
        }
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
        let detail = join([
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
            (*namespace_quotas != after.namespace_quotas).then(|| "namespace quotas".into()),
            (*expiry_guards != after.expiry_guards).then(|| "expiry guards".into()),
            (*versioned_keys != after.versioned_keys).then(|| "versioned-keys".into()),
        ]);
        self.note_cluster(TimelineKind::SettingsChanged, "", detail);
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
        self.state.timeline.record(entry);
    }

    /// Returns the push that a change continues. Several commands are one push if each changes one key, and no key
    /// changes twice.
    fn current_push(&self, change: &KeyChange, is_alone: bool) -> Option<Revision> {
        let mut entries = self.state.timeline.key_entries();
        let newest = entries.next()?;
        let push = newest.push?;
        let was_alone = entries
            .next()
            .is_none_or(|it| it.first.revision != newest.first.revision);
        let continues = is_alone
            && was_alone
            && newest.change.author == *self.author
            && self.wall_ms.abs_diff(newest.last.wall_ms) <= PUSH_GAP_MS
            && self.state.key_versions.previous_revision(change.key()) < Some(push);
        continues.then_some(push)
    }

    fn instance_entry(&self, key: &InstanceKey, kind: TimelineKind, detail: Text, revision: Revision) -> TimelineEntry {
        TimelineEntry {
            ids: vec![key.id.clone()],
            ..self.entry(TimelineSubject::Service(key.service_key()), kind, detail, revision)
        }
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

fn or_none(text: &str) -> &str {
    if text.is_empty() { "none" } else { text }
}

fn transition<T: Display + PartialEq + Copy>(name: &str, before: T, after: T) -> Option<String> {
    (before != after).then(|| format!("{name} {before} -> {after}"))
}

fn join(parts: impl IntoIterator<Item = Option<String>>) -> Text {
    Vec::from_iter(parts.into_iter().flatten()).join("; ").into()
}
