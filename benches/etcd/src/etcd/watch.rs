//! Opens etcd's watch streams and reads their messages.

use etcd_client::{Client, Event, EventType, WatchOptions, WatchResponse};
use futures_util::StreamExt as _;
use roster_bench::{
    backend::{ResponseStream, WatchKind, WatchMessage},
    measure::{CallError, WriteTag},
};

use super::{error::client_error, keys};

/// Opens `count` watches for a service on a single stream, and waits until each has started.
pub(super) async fn open<T: 'static>(
    client: &mut Client,
    service: &str,
    count: usize,
    changes: fn(WatchResponse) -> T,
) -> Result<ResponseStream<WatchMessage<T>>, CallError> {
    let prefix = keys::service_prefix(service);
    let options = |id| Some(WatchOptions::new().with_prefix().with_watch_id(id));
    let mut stream = client.watch(prefix.as_str(), options(1)).await.map_err(client_error)?;
    for id in (1..).take(count) {
        if id > 1 {
            stream.watch(prefix.as_str(), options(id)).await.map_err(client_error)?;
        }
        let first = stream.message().await.map_err(client_error)?;
        if !first.is_some_and(|first| first.created() && !first.canceled() && first.watch_id() == id) {
            return Err(CallError::new("CANCELED", format!("watch {id} was not created")));
        }
    }
    let messages = stream.map(move |response| {
        let response = response.map_err(client_error)?;
        let kind = if response.canceled() {
            WatchKind::Canceled(CallError::new("CANCELED", response.cancel_reason()))
        } else {
            WatchKind::Changes
        };
        Ok(WatchMessage {
            watch_id: response.watch_id(),
            kind,
            changes: changes(response),
            more: false,
        })
    });
    Ok(messages.boxed())
}

/// Extracts the [`WriteTag`] from a put event.
pub(super) fn parse_write_tag(event: &Event) -> Option<WriteTag> {
    let put = event.kv().filter(|_| event.event_type() == EventType::Put)?;
    WriteTag::parse(keys::parse_version(put.value_str().ok()?)?.as_bytes())
}

/// Extracts the instance index from a delete event.
pub(super) fn deleted_instance_index(event: &Event) -> Option<usize> {
    let deleted = event.kv().filter(|_| event.event_type() == EventType::Delete)?;
    deleted.key_str().ok()?.rsplit('/').next()?.parse().ok()
}
