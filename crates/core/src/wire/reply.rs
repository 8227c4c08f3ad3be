//! Encodes and decodes the outcomes of commands, for forwarded replies and for the deduplication table.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use prost::Message as _;

use super::{
    DecodeError,
    decode::{decode_ttl, invalid_field, missing_field},
    field::{Path, Validator},
    instance::{encode_uncached, instance_from_proto, instance_to_proto},
    internal,
    rejection::{rejection_from_proto, rejection_to_proto},
    rule::{kind_from_proto, kind_to_proto},
    settings::settings_to_proto,
    v1,
};
use crate::{
    model::{Instance, LeaseId, LeaseInfo, LeaseTime, LogIndex, Revision},
    registry::{CachedOutcome, CommandReply, DedupEntry, Outcome, RegisterEffect, Settings},
};

/// Encodes the reply to a command that a follower forwarded. `index` is the log index at which the command was applied.
pub fn reply_to_proto(index: LogIndex, reply: &CommandReply) -> internal::CommandReply {
    use internal::command_reply::Result as Proto;
    let CommandReply { revision, result } = reply;
    let result = match result {
        Ok(Outcome::Registered { instance, effect }) => Proto::Registered(internal::Registered {
            instance: encode_uncached(instance),
            outcome: register_effect_to_proto(*effect).into(),
        }),
        Ok(Outcome::BatchRegistered { changed }) => {
            Proto::BatchRegistered(internal::BatchRegistered { changed: *changed })
        }
        Ok(Outcome::Updated { instance, changed }) => Proto::Updated(internal::Updated {
            instance: instance.as_deref().map(encode_uncached).unwrap_or_default(),
            changed: *changed,
        }),
        Ok(Outcome::Deregistered { existed }) => Proto::Deregistered(internal::Deregistered { existed: *existed }),
        Ok(Outcome::Granted(LeaseInfo {
            lease_id,
            ttl,
            remaining,
            instances,
            own,
        })) => Proto::Granted(internal::Granted {
            lease_id: lease_id.0,
            ttl_ms: ttl.as_ms(),
            remaining_ms: u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX),
            instances: *instances,
            own: *own,
        }),
        Ok(Outcome::Revoked { existed, removed }) => Proto::Revoked(internal::Revoked {
            existed: *existed,
            removed: *removed,
        }),
        Ok(Outcome::FormatSet { format }) => Proto::Format(*format),
        Ok(Outcome::SettingsChanged(settings)) => Proto::Settings(settings_to_proto(settings)),
        Ok(Outcome::DrainChanged { changed }) => Proto::DrainChanged(*changed),
        Ok(Outcome::Dismissed { changed }) => Proto::Dismissed(*changed),
        Ok(Outcome::Compacted { changed }) => Proto::Compacted(*changed),
        Ok(Outcome::Txn {
            succeeded,
            deleted,
            nested,
        }) => Proto::Txn(internal::TxnResult {
            succeeded: *succeeded,
            deleted: deleted.clone(),
            nested: nested.clone(),
        }),
        Ok(Outcome::Zookeeper { changed, results }) => Proto::Zookeeper(internal::ZookeeperResults {
            changed: *changed,
            results: results.clone(),
        }),
        Ok(Outcome::AccessChanged { changed }) => Proto::AccessChanged(*changed),
        Err(rejection) => Proto::Rejection(rejection_to_proto(rejection)),
    };
    internal::CommandReply {
        revision: revision.0,
        log_index: index.0,
        result: Some(result),
    }
}

pub fn reply_from_proto(reply: internal::CommandReply) -> Result<(LogIndex, CommandReply), DecodeError> {
    use internal::command_reply::Result as Proto;
    let internal::CommandReply {
        revision,
        log_index,
        result,
    } = reply;
    let result = match result.ok_or_else(|| missing_field("result"))? {
        Proto::Registered(internal::Registered { instance, outcome }) => Ok(Outcome::Registered {
            effect: register_effect_from_proto(outcome)?,
            instance: decode_record(&instance)?,
        }),
        Proto::BatchRegistered(internal::BatchRegistered { changed }) => Ok(Outcome::BatchRegistered { changed }),
        Proto::Updated(internal::Updated { instance, changed }) => Ok(Outcome::Updated {
            instance: (!instance.is_empty()).then(|| decode_record(&instance)).transpose()?,
            changed,
        }),
        Proto::Deregistered(internal::Deregistered { existed }) => Ok(Outcome::Deregistered { existed }),
        Proto::Granted(internal::Granted {
            lease_id,
            ttl_ms,
            remaining_ms,
            instances,
            own,
        }) => Ok(Outcome::Granted(LeaseInfo {
            lease_id: LeaseId(lease_id),
            ttl: decode_ttl("ttl_ms", ttl_ms)?,
            remaining: Duration::from_millis(remaining_ms),
            instances,
            own,
        })),
        Proto::Revoked(internal::Revoked { existed, removed }) => Ok(Outcome::Revoked { existed, removed }),
        Proto::Format(format) => Ok(Outcome::FormatSet { format }),
        Proto::Settings(settings) => {
            let settings = Validator::run_without_api_limits(|validator| {
                Some(validator.settings_change(&Path::Root.field("settings"), settings))
            })?;
            // The reply includes every setting, so all of the defaults are overwritten.
            Ok(Outcome::SettingsChanged(
                settings.applied_to(&Settings::default()).into(),
            ))
        }
        Proto::Dismissed(changed) => Ok(Outcome::Dismissed { changed }),
        Proto::DrainChanged(changed) => Ok(Outcome::DrainChanged { changed }),
        Proto::Txn(internal::TxnResult {
            succeeded,
            deleted,
            nested,
        }) => Ok(Outcome::Txn {
            succeeded,
            deleted,
            nested,
        }),
        Proto::Zookeeper(internal::ZookeeperResults { changed, results }) => {
            Ok(Outcome::Zookeeper { changed, results })
        }
        Proto::Compacted(changed) => Ok(Outcome::Compacted { changed }),
        Proto::AccessChanged(changed) => Ok(Outcome::AccessChanged { changed }),
        Proto::Rejection(rejection) => Err(rejection_from_proto(rejection)?),
    };
    let revision = Revision(revision);
    Ok((LogIndex(log_index), CommandReply { revision, result }))
}

fn decode_record(instance: &Bytes) -> Result<Arc<Instance>, DecodeError> {
    instance_from_proto(v1::Instance::decode(&instance[..])?).map(Arc::new)
}

pub fn register_effect_to_proto(effect: RegisterEffect) -> v1::register_response::Outcome {
    match effect {
        RegisterEffect::Created => v1::register_response::Outcome::Created,
        RegisterEffect::Changed => v1::register_response::Outcome::Changed,
        RegisterEffect::Unchanged => v1::register_response::Outcome::Unchanged,
        RegisterEffect::TookOver => v1::register_response::Outcome::TookOver,
    }
}

fn register_effect_from_proto(outcome: i32) -> Result<RegisterEffect, DecodeError> {
    match v1::register_response::Outcome::try_from(outcome) {
        Ok(v1::register_response::Outcome::Created) => Ok(RegisterEffect::Created),
        Ok(v1::register_response::Outcome::Changed) => Ok(RegisterEffect::Changed),
        Ok(v1::register_response::Outcome::Unchanged) => Ok(RegisterEffect::Unchanged),
        Ok(v1::register_response::Outcome::TookOver) => Ok(RegisterEffect::TookOver),
        Ok(v1::register_response::Outcome::Unspecified) | Err(_) => Err(missing_field("registered.outcome")),
    }
}

pub(super) fn dedup_entry_to_proto(entry: &DedupEntry) -> internal::RequestItem {
    use internal::request_item::Outcome as Proto;
    let DedupEntry {
        id,
        checksum,
        applied_at,
        revision,
        outcome,
    } = entry;
    let outcome = match outcome {
        CachedOutcome::Registered {
            effect,
            lease,
            drained,
            rule,
            share,
            operator_weight,
            owner_weight,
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
            drained: *drained,
            rule: rule.map(kind_to_proto),
            share: (*share).into(),
            operator_weight: *operator_weight,
            owner_weight: *owner_weight,
        }),
        CachedOutcome::Updated { instance, changed } => Proto::Updated(internal::UpdatedItem {
            revision: revision.0,
            changed: *changed,
            instance: instance.as_deref().map(instance_to_proto).map(Box::new),
        }),
        CachedOutcome::Other(result) => Proto::Reply(reply_to_proto(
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

pub(super) fn dedup_entry_from_proto(item: internal::RequestItem) -> Result<DedupEntry, DecodeError> {
    use internal::request_item::Outcome as Proto;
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
            (Revision(revision), CachedOutcome::Updated { instance, changed })
        }
        Proto::Reply(reply) => {
            let (_, CommandReply { revision, result }) = reply_from_proto(reply)?;
            (revision, CachedOutcome::Other(result))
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

fn registered_item_from_proto(item: internal::RegisteredItem) -> Result<(Revision, CachedOutcome), DecodeError> {
    let internal::RegisteredItem {
        revision,
        outcome,
        lease_id,
        ttl_ms,
        create_revision,
        mod_revision,
        registered_at_ms,
        updated_at_ms,
        drained,
        rule,
        share,
        operator_weight,
        owner_weight,
    } = item;
    let lease = match lease_id {
        0 => None,
        id => Some((LeaseId(id), decode_ttl("request.registered.ttl_ms", ttl_ms)?)),
    };
    let outcome = CachedOutcome::Registered {
        effect: register_effect_from_proto(outcome)?,
        lease,
        drained,
        rule: rule.and_then(kind_from_proto),
        share: u8::try_from(share).map_err(|error| invalid_field("request.registered.share", error))?,
        operator_weight,
        owner_weight,
        create_revision: Revision(create_revision),
        mod_revision: Revision(mod_revision),
        registered_at_ms,
        updated_at_ms,
    };
    Ok((Revision(revision), outcome))
}
