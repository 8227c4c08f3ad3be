//! Implements ExplainInstance, which reads the recent changes of an instance from the watch history.

use prost::Message as _;
use tonic::Status;

use super::watch::reason_to_proto;
use crate::{
    model::{InstanceKey, Role},
    registry::Change,
    service::{
        call::stale_header,
        caller::Caller,
        shared::paging::{PAGE_MAX_BYTES, fill},
        status::read_error,
    },
    wire::{instance::instance_to_proto, request, time::timestamp_to_proto, v1},
};

pub(super) async fn explain_instance(
    caller: &Caller,
    request: v1::ExplainInstanceRequest,
) -> Result<v1::ExplainInstanceResponse, Status> {
    let request::ExplainInstance { service, id, limit } = request::explain_instance(request).map_err(read_error)?;
    let node = caller.authorize_service(Role::Read, &service.0, &service.1)?;
    let is_selected = move |key: &InstanceKey| {
        key.service == service.1 && key.namespace == service.0 && id.as_ref().is_none_or(|id| *id == key.id)
    };
    // Read the header first, so that the events include everything up to its revision.
    let (header, hub) = (stale_header(node), node.hub().clone());
    let respond = move || {
        // Fetch one extra change to detect whether there are more than `limit`.
        let (changes, since) = hub.recent_changes(is_selected, limit + 1);
        let events = changes.iter().map(event_to_proto);
        let page = fill(events, limit, PAGE_MAX_BYTES, v1::InstanceEvent::encoded_len);
        v1::ExplainInstanceResponse {
            header: Some(header),
            events: page.elements,
            since_revision: since.as_i64(),
            more: page.has_more,
        }
    };
    caller.limits().queues.scan(respond).await
}

fn event_to_proto(change: &Change) -> v1::InstanceEvent {
    v1::InstanceEvent {
        revision: change.revision.as_i64(),
        time: Some(timestamp_to_proto(change.wall_ms)),
        before: change.before.as_deref().map(instance_to_proto),
        after: change.after.as_deref().map(instance_to_proto),
        reason: reason_to_proto(change.reason.map(Into::into)).into(),
    }
}
