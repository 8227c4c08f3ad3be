//! Converts the errors of rejected commands to and from `roster.internal.v1.Rejection`.

use super::{
    DecodeError,
    decode::{decode_key, decode_ttl, invalid_field, missing_field},
    instance::key_to_proto,
    internal::{self, invalid_field::Problem},
};
use crate::{
    model::{Incarnation, LeaseId, Revision},
    registry::{ForceReason, InvalidFieldReason, Rejection},
};

pub(super) fn rejection_to_proto(rejection: &Rejection) -> internal::Rejection {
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
            namespace: String::new(),
        }),
        Rejection::NamespaceFull { namespace, limit } => Proto::TooManyInstances(internal::LimitReached {
            lease_id: 0,
            limit: *limit,
            namespace: namespace.to_string(),
        }),
        Rejection::TooManyLeases { limit } => Proto::TooManyLeases(internal::LimitReached {
            lease_id: 0,
            limit: *limit,
            namespace: String::new(),
        }),
        Rejection::InvalidField { path, reason } => {
            let (problem, value) = field_reason_to_proto(*reason);
            Proto::InvalidField(internal::InvalidField {
                path: path.clone(),
                problem: problem.into(),
                value,
            })
        }
        Rejection::NeedsForce(reason) => {
            let mut message = internal::NeedsForce::default();
            match ForceReason::clone(reason) {
                ForceReason::Empties { services, count } => {
                    (message.emptied_services, message.emptied_count) = (services, count);
                }
                ForceReason::UnknownVersions(versions) => message.unknown_versions = versions,
                ForceReason::CoversNothing => {}
            }
            Proto::NeedsForce(message)
        }
    };
    internal::Rejection { rejection: Some(proto) }
}

pub(super) fn rejection_from_proto(rejection: internal::Rejection) -> Result<Rejection, DecodeError> {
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
        Proto::TooManyInstances(internal::LimitReached { namespace, limit, .. }) if !namespace.is_empty() => {
            let namespace = namespace.parse().map_err(|error| invalid_field("namespace", error))?;
            Rejection::NamespaceFull { namespace, limit }
        }
        Proto::TooManyInstances(internal::LimitReached { lease_id, limit, .. }) => Rejection::TooManyInstances {
            lease_id: (lease_id > 0).then_some(LeaseId(lease_id)),
            limit,
        },
        Proto::TooManyLeases(internal::LimitReached { limit, .. }) => Rejection::TooManyLeases { limit },
        Proto::InvalidField(internal::InvalidField { path, problem, value }) => Rejection::InvalidField {
            path,
            reason: field_reason_from_proto(problem, value)?,
        },
        Proto::NeedsForce(message) => Rejection::NeedsForce(Box::new(match message.emptied_count {
            0 if message.unknown_versions.is_empty() => ForceReason::CoversNothing,
            0 => ForceReason::UnknownVersions(message.unknown_versions),
            count => ForceReason::Empties {
                services: message.emptied_services,
                count,
            },
        })),
    })
}

fn field_reason_to_proto(reason: InvalidFieldReason) -> (Problem, u64) {
    match reason {
        InvalidFieldReason::TokenExists => (Problem::TokenExists, 0),
        InvalidFieldReason::TooManyTokens => (Problem::TooManyTokens, 0),
        InvalidFieldReason::NoAdminToken => (Problem::NoAdminToken, 0),
        InvalidFieldReason::TokenNotFound => (Problem::TokenNotFound, 0),
        InvalidFieldReason::OtherGrants => (Problem::OtherGrants, 0),
        InvalidFieldReason::RequestIdReused => (Problem::RequestIdReused, 0),
        InvalidFieldReason::LeaseIdReserved => (Problem::LeaseIdReserved, 0),
        InvalidFieldReason::LeaseNotShared(lease_id) => (Problem::LeaseNotShared, lease_id.0),
        InvalidFieldReason::BatchWithOwnLease => (Problem::BatchWithOwnLease, 0),
        InvalidFieldReason::DuplicateKey => (Problem::DuplicateKey, 0),
        InvalidFieldReason::TooManyTags(tags) => (Problem::TooManyTags, tags),
        InvalidFieldReason::TooManyMetadataEntries(entries) => (Problem::TooManyMetadataEntries, entries),
        InvalidFieldReason::RecordTooLarge(bytes) => (Problem::RecordTooLarge, bytes),
        InvalidFieldReason::BelowCurrentUsage(number) => (Problem::BelowCurrentNumber, number),
        InvalidFieldReason::AboveFormatMax(max) => (Problem::AboveFormatMax, max),
        InvalidFieldReason::BelowFormatInUse(format) => (Problem::BelowFormatInUse, format),
        InvalidFieldReason::KeyNotFound => (Problem::KeyNotFound, 0),
        InvalidFieldReason::KeyLocked => (Problem::KeyLocked, 0),
        InvalidFieldReason::KeyQuotaExceeded(limit) => (Problem::KeyQuotaExceeded, limit),
        InvalidFieldReason::TooManyKeysExamined => (Problem::TooManyKeysExamined, 0),
        InvalidFieldReason::EntryBusy => (Problem::EntryBusy, 0),
        InvalidFieldReason::ImpossibleOrigin(revision) => (Problem::ImpossibleOrigin, revision),
        InvalidFieldReason::TooManyScopes(count) => (Problem::TooManyScopes, count),
        InvalidFieldReason::TooManyRules(limit) => (Problem::TooManyRules, limit),
        InvalidFieldReason::OtherRule => (Problem::OtherRule, 0),
        InvalidFieldReason::RecordQuotaExceeded(limit) => (Problem::RecordQuotaExceeded, limit),
    }
}

fn field_reason_from_proto(problem: i32, value: u64) -> Result<InvalidFieldReason, DecodeError> {
    Ok(match Problem::try_from(problem) {
        Ok(Problem::TokenExists) => InvalidFieldReason::TokenExists,
        Ok(Problem::TooManyTokens) => InvalidFieldReason::TooManyTokens,
        Ok(Problem::NoAdminToken) => InvalidFieldReason::NoAdminToken,
        Ok(Problem::TokenNotFound) => InvalidFieldReason::TokenNotFound,
        Ok(Problem::OtherGrants) => InvalidFieldReason::OtherGrants,
        Ok(Problem::RequestIdReused) => InvalidFieldReason::RequestIdReused,
        Ok(Problem::LeaseIdReserved) => InvalidFieldReason::LeaseIdReserved,
        Ok(Problem::LeaseNotShared) => InvalidFieldReason::LeaseNotShared(LeaseId(value)),
        Ok(Problem::BatchWithOwnLease) => InvalidFieldReason::BatchWithOwnLease,
        Ok(Problem::DuplicateKey) => InvalidFieldReason::DuplicateKey,
        Ok(Problem::TooManyTags) => InvalidFieldReason::TooManyTags(value),
        Ok(Problem::TooManyMetadataEntries) => InvalidFieldReason::TooManyMetadataEntries(value),
        Ok(Problem::RecordTooLarge) => InvalidFieldReason::RecordTooLarge(value),
        Ok(Problem::BelowCurrentNumber) => InvalidFieldReason::BelowCurrentUsage(value),
        Ok(Problem::AboveFormatMax) => InvalidFieldReason::AboveFormatMax(value),
        Ok(Problem::BelowFormatInUse) => InvalidFieldReason::BelowFormatInUse(value),
        Ok(Problem::KeyNotFound) => InvalidFieldReason::KeyNotFound,
        Ok(Problem::KeyLocked) => InvalidFieldReason::KeyLocked,
        Ok(Problem::KeyQuotaExceeded) => InvalidFieldReason::KeyQuotaExceeded(value),
        Ok(Problem::TooManyKeysExamined) => InvalidFieldReason::TooManyKeysExamined,
        Ok(Problem::EntryBusy) => InvalidFieldReason::EntryBusy,
        Ok(Problem::ImpossibleOrigin) => InvalidFieldReason::ImpossibleOrigin(value),
        Ok(Problem::TooManyScopes) => InvalidFieldReason::TooManyScopes(value),
        Ok(Problem::TooManyRules) => InvalidFieldReason::TooManyRules(value),
        Ok(Problem::OtherRule) => InvalidFieldReason::OtherRule,
        Ok(Problem::RecordQuotaExceeded) => InvalidFieldReason::RecordQuotaExceeded(value),
        Ok(Problem::Unspecified) | Err(_) => return Err(missing_field("rejection.invalid_field.problem")),
    })
}
