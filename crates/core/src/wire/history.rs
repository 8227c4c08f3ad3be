//! Converts authors, the events of services and the versions of keys to and from protobuf.

use std::sync::Arc;

use super::{
    DecodeError,
    field::{Path, Validator},
    instance::key_to_proto,
    internal,
    time::timestamp_to_proto,
    v1::{self, service_event::Kind},
};
use crate::{
    model::{Author, LeaseId, LeaseTime, Revision, ServiceKey, ServiceName, TokenName},
    registry::{KeyVersion, RemoveReason, ServiceEvent, ServiceEventKind},
};

pub(super) fn author_to_proto(author: &Author) -> Option<v1::Author> {
    let text = |name: &Option<TokenName>| name.as_ref().map_or("", TokenName::as_str).to_owned();
    (author != Author::NONE).then(|| v1::Author {
        token: text(&author.token),
        on_behalf_of: text(&author.on_behalf_of),
    })
}

/// Returns the kind, and `was_last`.
fn kind_to_proto(kind: ServiceEventKind) -> (Kind, bool) {
    match kind {
        ServiceEventKind::Removed { reason, was_last } => match reason {
            RemoveReason::Deregistered => (Kind::Deregistered, was_last),
            RemoveReason::Expired => (Kind::Expired, was_last),
            RemoveReason::Revoked => (Kind::Revoked, was_last),
        },
        ServiceEventKind::Returned => (Kind::Returned, false),
        ServiceEventKind::Dismissed => (Kind::Dismissed, false),
    }
}

fn kind_from_proto(kind: Kind, was_last: bool) -> Option<ServiceEventKind> {
    let removed = |reason| Some(ServiceEventKind::Removed { reason, was_last });
    match kind {
        Kind::Deregistered => removed(RemoveReason::Deregistered),
        Kind::Expired => removed(RemoveReason::Expired),
        Kind::Revoked => removed(RemoveReason::Revoked),
        Kind::Returned => (!was_last).then_some(ServiceEventKind::Returned),
        Kind::Dismissed => (!was_last).then_some(ServiceEventKind::Dismissed),
        Kind::Unspecified => None,
    }
}

pub fn event_to_proto(event: &ServiceEvent) -> v1::ServiceEvent {
    let (kind, was_last) = kind_to_proto(event.kind);
    v1::ServiceEvent {
        kind: kind.into(),
        revision: event.revision.as_i64(),
        time: Some(timestamp_to_proto(event.wall_ms)),
        author: author_to_proto(&event.author),
        id: event.key.id.to_string(),
        address: event.address.to_string(),
        port: event.port.into(),
        registered_at: Some(timestamp_to_proto(event.registered_at_ms)),
        was_last,
        failure: event.failure.to_string(),
    }
}

pub fn version_to_proto(version: &KeyVersion) -> v1::KeyVersion {
    v1::KeyVersion {
        revision: version.revision.as_i64(),
        time: version.wall_ms.map(timestamp_to_proto),
        author: author_to_proto(&version.author),
        deleted: version.value.is_none(),
        value: version.value.as_deref().unwrap_or_default().to_vec(),
        version: version.version.try_into().unwrap_or(i64::MAX),
        lease_id: version.lease_id.map_or(0, LeaseId::as_i64),
        flags: version.flags,
        rewrites: version
            .rewrites
            .map_or(0, |(count, _)| count.try_into().unwrap_or(i64::MAX)),
        rewritten_revision: version.rewrites.map_or(0, |(_, revision)| revision.as_i64()),
    }
}

pub(super) fn event_to_item(event: &ServiceEvent) -> internal::ServiceEventItem {
    let (kind, was_last) = kind_to_proto(event.kind);
    internal::ServiceEventItem {
        kind: kind.into(),
        was_last,
        revision: event.revision.0,
        wall_ms: event.wall_ms,
        recorded_ns: event.recorded_at.0,
        author: author_to_proto(&event.author),
        key: Some(key_to_proto(&event.key)),
        address: event.address.to_string(),
        port: event.port.into(),
        registered_at_ms: event.registered_at_ms,
        failure: event.failure.to_string(),
    }
}

pub(super) fn event_from_item(item: internal::ServiceEventItem) -> Result<Arc<ServiceEvent>, DecodeError> {
    let path = Path::Root.field("service_event");
    Ok(Validator::run_without_api_limits(|validator| {
        Some(Arc::new(ServiceEvent {
            kind: validator.required(&path.field("kind"), kind_from_proto(item.kind(), item.was_last))?,
            revision: Revision(item.revision),
            wall_ms: item.wall_ms,
            recorded_at: LeaseTime(item.recorded_ns),
            author: validator.author(item.author)?,
            key: validator.key(&path.field("key"), item.key)?,
            address: item.address.into(),
            port: validator.ok_or_reject(&path.field("port"), u16::try_from(item.port))?,
            registered_at_ms: item.registered_at_ms,
            failure: item.failure.into(),
        }))
    })?)
}

pub(super) fn version_to_item(version: &KeyVersion) -> internal::KeyVersionItem {
    internal::KeyVersionItem {
        key: version.key.to_vec(),
        revision: version.revision.0,
        wall_ms: version.wall_ms,
        author: author_to_proto(&version.author),
        value: version.value.clone(),
        version: version.version,
        lease_id: version.lease_id.map(|id| id.0),
        flags: version.flags,
        rewrites: version.rewrites.map_or(0, |(count, _)| count),
        rewritten_revision: version.rewrites.map_or(0, |(_, revision)| revision.0),
        follows_lease: version.follows_lease,
        follows_erasure: version.follows_erasure,
    }
}

pub(super) fn version_from_item(item: internal::KeyVersionItem) -> Result<Arc<KeyVersion>, DecodeError> {
    Ok(Arc::new(KeyVersion {
        key: item.key.into(),
        revision: Revision(item.revision),
        wall_ms: item.wall_ms,
        author: Validator::run_without_api_limits(|validator| validator.author(item.author))?,
        value: item.value,
        version: item.version,
        lease_id: item.lease_id.map(LeaseId),
        flags: item.flags,
        rewrites: (item.rewrites > 0).then_some((item.rewrites, Revision(item.rewritten_revision))),
        follows_lease: item.follows_lease,
        follows_erasure: item.follows_erasure,
    }))
}

impl Validator {
    pub(super) fn author(&mut self, author: Option<v1::Author>) -> Option<Author> {
        let v1::Author { token, on_behalf_of } = author.unwrap_or_default();
        let mut name = |text: &str| {
            let name = (!text.is_empty()).then(|| TokenName::parse(text)).transpose();
            self.ok_or_reject(&Path::Root.field("author"), name)
        };
        Some(Author {
            token: name(&token)?,
            on_behalf_of: name(&on_behalf_of)?,
        })
    }

    pub(super) fn service_key(&mut self, namespace: &str, service: &str) -> Option<ServiceKey> {
        let namespace = self.namespace(&Path::Root.field("namespace"), namespace);
        namespace.zip(self.ok_or_reject(&Path::Root.field("service"), ServiceName::parse(service)))
    }
}
