//! Rejections: `roster.internal.v1.Rejection`.

use super::{
    DecodeError,
    decode::{decode_key, decode_ttl, missing_field},
    instance::key_to_proto,
    internal::{self, invalid_field::Problem},
};
use crate::{
    model::{Incarnation, LeaseId, Revision},
    registry::{FieldProblem, Rejection},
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
