//! Converts the timeline to the rows of the API, and to and from the items of a snapshot.

use std::sync::Arc;

use super::{
    DecodeError,
    field::{Path, Validator},
    history::author_to_proto,
    internal::{self, timeline_item::Subject},
    time::timestamp_to_proto,
    v1::{self, timeline_row::Kind},
};
use crate::{
    model::{InstanceId, NodeId, Revision, limits::TIMELINE_NAMES_MAX},
    registry::{
        HistoryBounds, MemberAnnouncement, Moment, TimelineChange, TimelineEntry, TimelineKind, TimelineRow,
        TimelineSubject,
    },
};

const KINDS: [(TimelineKind, Kind); 22] = [
    (TimelineKind::Lost, Kind::Lost),
    (TimelineKind::Returned, Kind::Returned),
    (TimelineKind::Dismissed, Kind::Dismissed),
    (TimelineKind::Failed, Kind::Failed),
    (TimelineKind::Expired, Kind::Expired),
    (TimelineKind::Deregistered, Kind::Deregistered),
    (TimelineKind::Drained, Kind::Drained),
    (TimelineKind::Undrained, Kind::Undrained),
    (TimelineKind::Updated, Kind::Updated),
    (TimelineKind::KeysChanged, Kind::KeysChanged),
    (TimelineKind::TokenCreated, Kind::TokenCreated),
    (TimelineKind::TokenRevoked, Kind::TokenRevoked),
    (TimelineKind::TokenExpired, Kind::TokenExpired),
    (TimelineKind::SettingsChanged, Kind::SettingsChanged),
    (TimelineKind::MemberJoined, Kind::MemberJoined),
    (TimelineKind::MemberPromoted, Kind::MemberPromoted),
    (TimelineKind::MemberRemoved, Kind::MemberRemoved),
    (TimelineKind::MemberMoved, Kind::MemberMoved),
    (TimelineKind::RuleSet, Kind::RuleSet),
    (TimelineKind::RuleCleared, Kind::RuleCleared),
    (TimelineKind::TokenUpdated, Kind::TokenUpdated),
    (TimelineKind::Registered, Kind::Registered),
];

fn kind_to_proto(kind: TimelineKind) -> Kind {
    let pair = KINDS.iter().find(|(it, _)| *it == kind);
    pair.expect("the table has all kinds").1
}

pub fn row_to_proto(row: &TimelineRow) -> v1::TimelineRow {
    let (newest, oldest) = (&row[0], &row[row.len() - 1]);
    let change = &newest.change;
    let mut message = v1::TimelineRow {
        kind: kind_to_proto(change.kind).into(),
        time: Some(timestamp_to_proto(oldest.first.wall_ms)),
        last_time: Some(timestamp_to_proto(newest.last.wall_ms)),
        revision: oldest.push.unwrap_or(oldest.first.revision).as_i64(),
        last_revision: newest.last.revision.as_i64(),
        author: author_to_proto(&change.author),
        count: row
            .iter()
            .map(|it| it.count)
            .sum::<u64>()
            .try_into()
            .unwrap_or(i64::MAX),
        remaining: newest.remaining.try_into().unwrap_or(-1),
        detail: change.detail.to_string(),
        ..Default::default()
    };
    match &change.subject {
        TimelineSubject::Service((namespace, service)) => {
            (message.namespace, message.name) = (namespace.to_string(), service.to_string());
            add_instances(&mut message, row);
        }
        TimelineSubject::Cluster(name) => message.name = name.to_string(),
        TimelineSubject::Key { key, .. } => add_keys(&mut message, row, key),
    }
    message
}

fn add_instances(message: &mut v1::TimelineRow, row: &TimelineRow) {
    for entry in row.iter().rev() {
        for id in entry.ids.iter().map(InstanceId::as_str) {
            if let Some(index) = message.ids.iter().position(|it| it == id) {
                message.endpoints[index] = entry.endpoint.to_string();
            } else if message.ids.len() < TIMELINE_NAMES_MAX {
                message.ids.push(id.into());
                message.endpoints.push(entry.endpoint.to_string());
            }
        }
    }
}

fn add_keys(message: &mut v1::TimelineRow, row: &TimelineRow, mut prefix: &[u8]) {
    for entry in row.iter().rev() {
        let TimelineSubject::Key { key, created, deleted } = &entry.change.subject else {
            continue;
        };
        let common = prefix.iter().zip(key.iter()).take_while(|(a, b)| a == b).count();
        prefix = &prefix[..common];
        if message.keys.len() < TIMELINE_NAMES_MAX {
            message.keys.push(v1::TimelineKey {
                key: key.to_vec(),
                created: *created,
                deleted: *deleted,
            });
        }
    }
    message.prefix = prefix.into();
}

fn moment_to_item(Moment { revision, wall_ms }: Moment) -> internal::Moment {
    let revision = revision.0;
    internal::Moment { revision, wall_ms }
}

fn moment_from_item(item: Option<internal::Moment>) -> Moment {
    let internal::Moment { revision, wall_ms } = item.unwrap_or_default();
    let revision = Revision(revision);
    Moment { revision, wall_ms }
}

pub(super) fn entry_to_item(entry: &TimelineEntry) -> internal::TimelineItem {
    let TimelineEntry {
        id,
        change,
        first,
        last,
        count,
        ids,
        endpoint,
        remaining,
        replaced,
        push,
        pending_member,
    } = entry;
    let subject = match &change.subject {
        TimelineSubject::Service((namespace, service)) => Subject::Service(internal::ServiceSubject {
            namespace: namespace.to_string(),
            service: service.to_string(),
        }),
        TimelineSubject::Key { key, created, deleted } => Subject::Key(internal::KeySubject {
            key: key.to_vec(),
            created: *created,
            deleted: *deleted,
        }),
        TimelineSubject::Cluster(name) => Subject::Name(name.to_string()),
    };
    internal::TimelineItem {
        id: *id,
        kind: kind_to_proto(change.kind).into(),
        subject: Some(subject),
        author: author_to_proto(&change.author),
        detail: change.detail.to_string(),
        first: Some(moment_to_item(*first)),
        last: Some(moment_to_item(*last)),
        count: *count,
        ids: ids.iter().map(ToString::to_string).collect(),
        endpoint: endpoint.to_string(),
        remaining: *remaining,
        replaced: *replaced,
        push: push.map(|revision| revision.0),
        pending_member: pending_member.map(|id| id.0),
    }
}

pub(super) fn entry_from_item(item: internal::TimelineItem) -> Result<Arc<TimelineEntry>, DecodeError> {
    let path = Path::Root.field("timeline");
    let kind = KINDS.iter().find(|(_, it)| *it == item.kind()).map(|(kind, _)| *kind);
    Ok(Validator::run_without_api_limits(|validator| {
        let subject = match validator.required(&path.field("subject"), item.subject)? {
            Subject::Service(it) => TimelineSubject::Service(validator.service_key(&it.namespace, &it.service)?),
            Subject::Key(internal::KeySubject { key, created, deleted }) => {
                let key = key.into();
                TimelineSubject::Key { key, created, deleted }
            }
            Subject::Name(name) => TimelineSubject::Cluster(name.into()),
        };
        let ids = item.ids.iter().map(|id| InstanceId::parse(id)).collect();
        Some(Arc::new(TimelineEntry {
            id: item.id,
            change: TimelineChange {
                subject,
                kind: validator.required(&path.field("kind"), kind)?,
                author: validator.author(item.author)?,
                detail: item.detail.into(),
            },
            first: moment_from_item(item.first),
            last: moment_from_item(item.last),
            count: item.count,
            ids: validator.ok_or_reject(&path.field("ids"), ids)?,
            endpoint: item.endpoint.into(),
            remaining: item.remaining,
            replaced: item.replaced,
            push: item.push.map(Revision),
            pending_member: item.pending_member.map(NodeId),
        }))
    })?)
}

pub(super) fn bounds_to_item(bounds: &HistoryBounds) -> internal::HistoryBoundsItem {
    let prefixes = bounds
        .prefixes_since
        .iter()
        .map(|(prefix, since)| internal::PrefixSince {
            prefix: prefix.to_string(),
            since: Some(moment_to_item(*since)),
        });
    internal::HistoryBoundsItem {
        timeline_since_ms: bounds.timeline_since_ms.into(),
        versions_since: Some(moment_to_item(bounds.versions_since)),
        prefixes_since: prefixes.collect(),
        announcement: bounds.announcement.as_deref().map(|it| internal::MemberAnnouncement {
            node_ids: it.members.iter().map(|id| id.0).collect(),
            author: author_to_proto(&it.author),
            wall_ms: it.wall_ms,
        }),
    }
}

pub(super) fn bounds_from_item(item: internal::HistoryBoundsItem) -> Result<Box<HistoryBounds>, DecodeError> {
    let path = Path::Root.field("history_bounds");
    let prefixes = item.prefixes_since.into_iter();
    let prefixes = prefixes.map(|it| (it.prefix.into(), moment_from_item(it.since)));
    Ok(Validator::run_without_api_limits(|validator| {
        let announcement = match item.announcement {
            Some(it) => Some(Arc::new(MemberAnnouncement {
                members: it.node_ids.into_iter().map(NodeId).collect(),
                author: validator.author(it.author)?,
                wall_ms: it.wall_ms,
            })),
            None => None,
        };
        let since_ms = item.timeline_since_ms.try_into().ok();
        Some(Box::new(HistoryBounds {
            timeline_since_ms: validator.required(&path.field("timeline_since_ms"), since_ms)?,
            versions_since: moment_from_item(item.versions_since),
            prefixes_since: prefixes.collect(),
            announcement,
        }))
    })?)
}
