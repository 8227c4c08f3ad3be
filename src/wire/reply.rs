//! State machine replies, which the leader returns to followers for forwarded requests.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use prost::Message as _;

use super::{
    DecodeError,
    decode::{decode_key, decode_ttl, missing_field},
    field::{Path, Validator},
    instance::{encoded_uncached, instance_from_proto, key_to_proto},
    internal::{self, invalid_field::Problem},
    settings::settings_to_proto,
    v1,
};
use crate::{
    model::{Incarnation, Instance, LeaseId, LeaseInfo, LogIndex, Revision},
    registry::{CommandReply, FieldProblem, Outcome, RegisterEffect, Rejection, RenewalOutcome, Settings},
};

/// Converts a command's reply to protobuf. `index` is the log index at which the command was applied.
#[must_use]
pub fn reply_to_proto(index: LogIndex, reply: &CommandReply) -> internal::CommandReply {
    use internal::command_reply::Result as Proto;
    let CommandReply { revision, result } = reply;
    let result = match result {
        Ok(Outcome::Registered { instance, effect }) => Proto::Registered(internal::Registered {
            instance: encoded_uncached(instance),
            outcome: register_effect_to_proto(*effect).into(),
        }),
        Ok(Outcome::BatchRegistered { changed }) => {
            Proto::BatchRegistered(internal::BatchRegistered { changed: *changed })
        }
        Ok(Outcome::Updated { instance, changed }) => Proto::Updated(internal::Updated {
            instance: instance.as_deref().map(encoded_uncached).unwrap_or_default(),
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
        Err(rejection) => Proto::Rejection(rejection_to_proto(rejection)),
    };
    internal::CommandReply {
        revision: revision.0,
        log_index: index.0,
        result: Some(result),
    }
}

/// Decodes the reply to a command.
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
            Ok(Outcome::SettingsChanged(settings.applied_to(&Settings::default())))
        }
        Proto::Rejection(rejection) => Err(rejection_from_proto(rejection)?),
    };
    let revision = Revision(revision);
    Ok((LogIndex(log_index), CommandReply { revision, result }))
}

/// Converts the effect of a Register to its protobuf enum.
#[must_use]
pub fn register_effect_to_proto(effect: RegisterEffect) -> v1::register_response::Outcome {
    match effect {
        RegisterEffect::Created => v1::register_response::Outcome::Created,
        RegisterEffect::Changed => v1::register_response::Outcome::Changed,
        RegisterEffect::Unchanged => v1::register_response::Outcome::Unchanged,
        RegisterEffect::TookOver => v1::register_response::Outcome::TookOver,
    }
}

pub(super) fn register_effect_from_proto(outcome: i32) -> Result<RegisterEffect, DecodeError> {
    match v1::register_response::Outcome::try_from(outcome) {
        Ok(v1::register_response::Outcome::Created) => Ok(RegisterEffect::Created),
        Ok(v1::register_response::Outcome::Changed) => Ok(RegisterEffect::Changed),
        Ok(v1::register_response::Outcome::Unchanged) => Ok(RegisterEffect::Unchanged),
        Ok(v1::register_response::Outcome::TookOver) => Ok(RegisterEffect::TookOver),
        Ok(v1::register_response::Outcome::Unspecified) | Err(_) => Err(missing_field("registered.outcome")),
    }
}

fn rejection_to_proto(rejection: &Rejection) -> internal::Rejection {
    use internal::rejection::Rejection as Proto;
    let proto = match rejection {
        Rejection::InstanceNotFound(key) => Proto::InstanceNotFound(key_to_proto(key)),
        Rejection::LeaseNotFound(id) => Proto::LeaseNotFound(id.0),
        Rejection::LeaseExists { lease_id, ttl } => Proto::LeaseExists(internal::LeaseExists {
            lease_id: lease_id.0,
            ttl_ms: ttl.as_ms(),
        }),
        Rejection::RevisionMismatch { key, current } => Proto::RevisionMismatch(internal::RevisionMismatch {
            key: Some(key_to_proto(key)),
            current: current.0,
        }),
        Rejection::Fenced { key, current } => Proto::Fenced(internal::Fenced {
            key: Some(key_to_proto(key)),
            current: current.0,
        }),
        Rejection::TooManyInstances { lease_id, limit } => Proto::TooManyInstances(internal::LimitReached {
            lease_id: lease_id.map_or(0, |id| id.0),
            limit: *limit,
        }),
        Rejection::TooManyLeases { limit } => Proto::TooManyLeases(internal::LimitReached {
            lease_id: 0,
            limit: *limit,
        }),
        Rejection::InvalidField { path, problem } => {
            let (problem, value) = problem_to_proto(*problem);
            Proto::InvalidField(internal::InvalidField {
                path: path.clone(),
                problem: problem.into(),
                value,
            })
        }
    };
    internal::Rejection { rejection: Some(proto) }
}

fn rejection_from_proto(rejection: internal::Rejection) -> Result<Rejection, DecodeError> {
    use internal::rejection::Rejection as Proto;
    Ok(match rejection.rejection.ok_or_else(|| missing_field("rejection"))? {
        Proto::InstanceNotFound(instance) => Rejection::InstanceNotFound(decode_key("key", Some(instance))?),
        Proto::LeaseNotFound(id) => Rejection::LeaseNotFound(LeaseId(id)),
        Proto::LeaseExists(internal::LeaseExists { lease_id, ttl_ms }) => Rejection::LeaseExists {
            lease_id: LeaseId(lease_id),
            ttl: decode_ttl("ttl_ms", ttl_ms)?,
        },
        Proto::RevisionMismatch(internal::RevisionMismatch { key, current }) => Rejection::RevisionMismatch {
            key: decode_key("key", key)?,
            current: Revision(current),
        },
        Proto::Fenced(internal::Fenced { key, current }) => Rejection::Fenced {
            key: decode_key("key", key)?,
            current: Incarnation(current),
        },
        Proto::TooManyInstances(internal::LimitReached { lease_id, limit }) => Rejection::TooManyInstances {
            lease_id: (lease_id > 0).then_some(LeaseId(lease_id)),
            limit,
        },
        Proto::TooManyLeases(internal::LimitReached { lease_id: _, limit }) => Rejection::TooManyLeases { limit },
        Proto::InvalidField(internal::InvalidField { path, problem, value }) => Rejection::InvalidField {
            path,
            problem: problem_from_proto(problem, value)?,
        },
    })
}

fn problem_to_proto(problem: FieldProblem) -> (Problem, u64) {
    match problem {
        FieldProblem::RequestIdReused => (Problem::RequestIdReused, 0),
        FieldProblem::LeaseIdReserved => (Problem::LeaseIdReserved, 0),
        FieldProblem::LeaseNotShared(lease_id) => (Problem::LeaseNotShared, lease_id.0),
        FieldProblem::BatchWithOwnLease => (Problem::BatchWithOwnLease, 0),
        FieldProblem::DuplicateKey => (Problem::DuplicateKey, 0),
        FieldProblem::TooManyTags(tags) => (Problem::TooManyTags, tags),
        FieldProblem::TooManyMetadataEntries(entries) => (Problem::TooManyMetadataEntries, entries),
        FieldProblem::RecordTooLarge(bytes) => (Problem::RecordTooLarge, bytes),
        FieldProblem::BelowCurrentUsage(number) => (Problem::BelowCurrentNumber, number),
        FieldProblem::AboveFormatMax(max) => (Problem::AboveFormatMax, max),
        FieldProblem::BelowFormatInUse(format) => (Problem::BelowFormatInUse, format),
    }
}

fn problem_from_proto(problem: i32, value: u64) -> Result<FieldProblem, DecodeError> {
    Ok(match Problem::try_from(problem) {
        Ok(Problem::RequestIdReused) => FieldProblem::RequestIdReused,
        Ok(Problem::LeaseIdReserved) => FieldProblem::LeaseIdReserved,
        Ok(Problem::LeaseNotShared) => FieldProblem::LeaseNotShared(LeaseId(value)),
        Ok(Problem::BatchWithOwnLease) => FieldProblem::BatchWithOwnLease,
        Ok(Problem::DuplicateKey) => FieldProblem::DuplicateKey,
        Ok(Problem::TooManyTags) => FieldProblem::TooManyTags(value),
        Ok(Problem::TooManyMetadataEntries) => FieldProblem::TooManyMetadataEntries(value),
        Ok(Problem::RecordTooLarge) => FieldProblem::RecordTooLarge(value),
        Ok(Problem::BelowCurrentNumber) => FieldProblem::BelowCurrentUsage(value),
        Ok(Problem::AboveFormatMax) => FieldProblem::AboveFormatMax(value),
        Ok(Problem::BelowFormatInUse) => FieldProblem::BelowFormatInUse(value),
        Ok(Problem::Unspecified) | Err(_) => return Err(missing_field("rejection.invalid_field.problem")),
    })
}

/// Converts the results of renewals to protobuf. `revision` is the revision after the renewals.
#[must_use]
pub fn renewals_to_proto(renewals: &[RenewalOutcome], revision: Revision) -> internal::RenewalReplies {
    let replies = renewals.iter().map(|renewal| match *renewal {
        RenewalOutcome::Renewed { ttl, instances } => internal::RenewalReply {
            ttl_ms: ttl.as_ms(),
            instances,
        },
        RenewalOutcome::NotFound => internal::RenewalReply::default(),
    });
    internal::RenewalReplies {
        replies: replies.collect(),
        revision: revision.0,
    }
}

/// Decodes the results of renewals, and the revision after them.
pub fn renewals_from_proto(replies: &internal::RenewalReplies) -> Result<(Vec<RenewalOutcome>, Revision), DecodeError> {
    let renewals = replies
        .replies
        .iter()
        .map(|reply| match reply.ttl_ms {
            0 => Ok(RenewalOutcome::NotFound),
            ms => Ok(RenewalOutcome::Renewed {
                ttl: decode_ttl("ttl_ms", ms)?,
                instances: reply.instances,
            }),
        })
        .collect::<Result<_, DecodeError>>()?;
    Ok((renewals, Revision(replies.revision)))
}

fn decode_record(instance: &Bytes) -> Result<Arc<Instance>, DecodeError> {
    instance_from_proto(v1::Instance::decode(&instance[..])?).map(Arc::new)
}
