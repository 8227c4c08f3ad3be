//! The snapshot encoding of the request deduplication table.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    DecodeError,
    decode::{decode_ttl, missing_field},
    field::{Path, Validator},
    instance::{instance_from_proto, instance_to_proto},
    internal::{self, request_item::Outcome as Proto},
    reply::{register_effect_from_proto, register_effect_to_proto, reply_from_proto, reply_to_proto},
};
use crate::{
    model::{LeaseId, LeaseTime, LogIndex, Revision},
    registry::{CommandReply, DedupEntry, FirstOutcome},
};

pub(super) fn request_item_to_proto(request: &DedupEntry) -> internal::RequestItem {
    let DedupEntry {
        id,
        checksum,
        applied_at,
        revision,
        outcome,
    } = request;
    let outcome = match outcome {
        FirstOutcome::Registered {
            effect,
            lease,
            create_revision,
            mod_revision,
            registered_at_ms,
            updated_at_ms,
        } => Proto::Registered(internal::RegisteredItem {
            revision: revision.0,
            outcome: register_effect_to_proto(*effect).into(),
            lease_id: lease.map_or(0, |(id, _)| id.0),
            ttl_ms: lease.map_or(0, |(_, ttl)| ttl.as_ms()),
            create_revision: create_revision.0,
            mod_revision: mod_revision.0,
            registered_at_ms: *registered_at_ms,
            updated_at_ms: *updated_at_ms,
        }),
        FirstOutcome::Updated { instance, changed } => Proto::Updated(internal::UpdatedItem {
            revision: revision.0,
            changed: *changed,
            instance: instance.as_deref().map(instance_to_proto).map(Box::new),
        }),
        FirstOutcome::Other(result) => Proto::Reply(reply_to_proto(
            LogIndex(0),
            &CommandReply {
                revision: *revision,
                result: result.clone(),
            },
        )),
    };
    internal::RequestItem {
        request_id: Bytes::copy_from_slice(&id.0),
        checksum: *checksum,
        applied_ns: applied_at.0,
        outcome: Some(outcome),
    }
}

pub(super) fn request_item_from_proto(item: internal::RequestItem) -> Result<DedupEntry, DecodeError> {
    let internal::RequestItem {
        request_id,
        checksum,
        applied_ns,
        outcome,
    } = item;
    let path = Path::Root.field("request");
    let id = Validator::run(|validator| validator.request_id(&path.field("request_id"), &request_id))?;
    let (revision, outcome) = match outcome.ok_or_else(|| missing_field("request.outcome"))? {
        Proto::Registered(registered) => registered_item_from_proto(registered)?,
        Proto::Updated(internal::UpdatedItem {
            revision,
            changed,
            instance,
        }) => {
            let instance = instance
                .map(|message| instance_from_proto(*message))
                .transpose()?
                .map(Arc::new);
            (Revision(revision), FirstOutcome::Updated { instance, changed })
        }
        Proto::Reply(reply) => {
            let (_, CommandReply { revision, result }) = reply_from_proto(reply)?;
            (revision, FirstOutcome::Other(result))
        }
    };
    Ok(DedupEntry {
        id: id.ok_or_else(|| missing_field("request.request_id"))?,
        checksum,
        applied_at: LeaseTime(applied_ns),
        revision,
        outcome,
    })
}

fn registered_item_from_proto(item: internal::RegisteredItem) -> Result<(Revision, FirstOutcome), DecodeError> {
    let internal::RegisteredItem {
        revision,
        outcome,
        lease_id,
        ttl_ms,
        create_revision,
        mod_revision,
        registered_at_ms,
        updated_at_ms,
    } = item;
    let lease = match lease_id {
        0 => None,
        id => Some((LeaseId(id), decode_ttl("request.registered.ttl_ms", ttl_ms)?)),
    };
    let outcome = FirstOutcome::Registered {
        effect: register_effect_from_proto(outcome)?,
        lease,
        create_revision: Revision(create_revision),
        mod_revision: Revision(mod_revision),
        registered_at_ms,
        updated_at_ms,
    };
    Ok((Revision(revision), outcome))
}
