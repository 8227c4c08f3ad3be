//! Opens Roster's watch streams and decodes their messages.

use super::connection::Transport;
use futures_util::StreamExt as _;
use prost::{
    Message as _,
    bytes::Bytes,
    encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field},
};
use roster_api::{
    error::ApiError,
    raw,
    v1::{self, change::Reason, watch_request::Start, watch_response::Kind},
};
use roster_client::code_name;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::stubs::registry_client::RegistryClient;
use crate::{
    Failure,
    backend::{ExpiryMessage, ResponseStream, WatchKind, WatchMessage},
    measure::{CallError, WriteTag},
};

/// The field number of `Change.instance`.
const INSTANCE_FIELD: u32 = 2;
/// The field number of `Instance.version`, where writers store the [`WriteTag`].
const VERSION_FIELD: u32 = 7;

/// Opens `count` watches on an empty service, and waits until each has started.
pub(super) async fn open(
    client: &mut RegistryClient<Transport>,
    selector: v1::Selector,
    count: usize,
) -> Result<ResponseStream<WatchMessage<Vec<Bytes>>>, CallError> {
    let (requests, rx) = mpsc::channel(count);
    for watch_id in (1..).take(count) {
        let watch = v1::WatchRequest {
            selector: Some(selector.clone()),
            start: Some(Start::Snapshot(true)),
            ..Default::default()
        };
        let watch = Some(watch);
        let create = v1::WatchManyRequest {
            request: Some(v1::watch_many_request::Request::Create(v1::CreateWatch {
                watch_id,
                watch,
            })),
        };
        requests
            .try_send(create)
            .expect("the channel has capacity for all watches");
    }
    let mut messages = client.watch_many(ReceiverStream::new(rx)).await?.into_inner();
    let mut open_count = 0;
    while open_count < count {
        let Some(message) = messages.message().await? else {
            return Err(CallError::new("ENDED", "the node closed the stream"));
        };
        match message.kind() {
            Kind::Canceled => return Err(cancellation_error(&message)),
            Kind::Snapshot if message.changes.is_empty() => open_count += 1,
            Kind::Snapshot | Kind::Changes | Kind::Unspecified => {
                return Err(CallError::new(
                    "FOREIGN",
                    "another client wrote to the benchmark service",
                ));
            }
            Kind::Progress => {}
        }
    }
    let messages = messages.map(move |message| {
        // Move the sender into the closure. Dropping the sender would close the request side of the stream.
        let _requests = &requests;
        Ok(to_watch_message(message?))
    });
    Ok(messages.boxed())
}

/// Opens a watch from the current revision, and waits for its first message.
pub(super) async fn open_expiry_watch(
    client: &mut RegistryClient<Transport>,
    selector: v1::Selector,
) -> Result<ResponseStream<ExpiryMessage>, Failure> {
    let request = v1::WatchRequest {
        selector: Some(selector),
        start: Some(Start::Now(true)),
        ..Default::default()
    };
    let to_failure = |status| CallError::from(status).into_failure("watch");
    let mut messages = client.watch(request).await.map_err(to_failure)?.into_inner();
    let first = messages.message().await.map_err(to_failure)?;
    if first.is_none_or(|message| !message.changes.is_empty()) {
        return Err(Failure::Failed("instances expired during setup: increase --ttl".into()));
    }
    let messages = messages.map(|message| {
        let WatchMessage {
            watch_id,
            kind,
            changes,
            more,
        } = to_watch_message(message?);
        let changes = changes.iter().map(|change| instance_index(change, &kind)).collect();
        Ok(WatchMessage {
            watch_id,
            kind,
            changes,
            more,
        })
    });
    Ok(messages.boxed())
}

fn to_watch_message(message: raw::WatchResponse) -> WatchMessage<Vec<Bytes>> {
    let kind = match message.kind() {
        Kind::Changes => WatchKind::Changes,
        Kind::Snapshot => WatchKind::Snapshot,
        Kind::Canceled => WatchKind::Canceled(cancellation_error(&message)),
        Kind::Progress | Kind::Unspecified => WatchKind::Progress,
    };
    WatchMessage {
        watch_id: message.watch_id,
        kind,
        changes: message.changes,
        more: message.more,
    }
}

/// Returns the instance's index (its numeric id) if the change is an expiry or part of a snapshot, and `None`
/// otherwise.
fn instance_index(change: &[u8], kind: &WatchKind) -> Option<usize> {
    let change = v1::Change::decode(change).ok()?;
    let key = match (kind, change.kind(), change.reason()) {
        (WatchKind::Snapshot, ..) => change.instance?.key?,
        (_, v1::change::Kind::Remove, Reason::Expired | Reason::Unspecified) => change.removed?,
        _ => return None,
    };
    key.id.parse().ok()
}

/// Extracts the [`WriteTag`] from an encoded change. Returns `None` for removals and for records without a valid tag.
pub(super) fn parse_write_tag(change: &[u8]) -> Option<WriteTag> {
    WriteTag::parse(find_field(find_field(change, INSTANCE_FIELD)?, VERSION_FIELD)?)
}

/// Returns the bytes of a length-delimited field in an encoded Protobuf message, without decoding the message.
fn find_field(mut message: &[u8], field_number: u32) -> Option<&[u8]> {
    while !message.is_empty() {
        let (tag, wire_type) = decode_key(&mut message).ok()?;
        if wire_type == WireType::LengthDelimited {
            let length = decode_varint(&mut message).ok()?;
            let (field, rest) = message.split_at_checked(usize::try_from(length).ok()?)?;
            if tag == field_number {
                return Some(field);
            }
            message = rest;
        } else {
            skip_field(wire_type, tag, &mut message, DecodeContext::default()).ok()?;
        }
    }
    None
}

/// Extracts the error from a watch cancellation message.
fn cancellation_error(message: &raw::WatchResponse) -> CallError {
    let status = message.status.clone().unwrap_or_default();
    match ApiError::from_proto(&status) {
        Some(detail) => CallError::new(detail.reason.name(), detail.message),
        None => CallError::new(code_name(status.code.into()), status.message),
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn deregistration_is_not_an_expiry() {
        let index_for = |reason: Reason| {
            let change = v1::Change {
                kind: v1::change::Kind::Remove.into(),
                removed: Some(v1::InstanceKey {
                    id: "7".into(),
                    ..Default::default()
                }),
                reason: reason.into(),
                ..Default::default()
            };
            instance_index(&change.encode_to_vec(), &WatchKind::Changes)
        };
        assert_eq!(index_for(Reason::Expired), Some(7));
        assert_eq!(index_for(Reason::Deregistered), None);
    }

    #[test]
    fn write_tag_is_parsed_only_from_valid_puts() {
        let tag = WriteTag {
            writer: 3,
            seq: 41,
            sent_us: 1_234,
        };
        let put = |version: String| v1::Change {
            kind: v1::change::Kind::Put.into(),
            instance: Some(v1::Instance {
                key: Some(v1::InstanceKey::default()),
                weight: Some(1_000_000),
                version,
                tags: vec!["canary".into()],
                ..Default::default()
            }),
            revision: 9,
            ..Default::default()
        };
        assert_eq!(parse_write_tag(&put(tag.encode()).encode_to_vec()), Some(tag));
        assert_eq!(parse_write_tag(&put("1.2.3".into()).encode_to_vec()), None);
        assert_eq!(parse_write_tag(&put(String::new()).encode_to_vec()), None);
        let removal = v1::Change {
            kind: v1::change::Kind::Remove.into(),
            removed: Some(v1::InstanceKey::default()),
            ..Default::default()
        };
        assert_eq!(parse_write_tag(&removal.encode_to_vec()), None);
        let bytes = put(tag.encode()).encode_to_vec();
        assert!((0..20).all(|length| parse_write_tag(&bytes[..length]).is_none()));
    }
}
