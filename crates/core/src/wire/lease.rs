//! Converts leases and renewal results to and from protobuf, for both the client API and the peer protocol.

use super::{DecodeError, decode::decode_ttl, internal, time::duration_to_proto, v1};
use crate::{
    model::{LeaseInfo, LeaseMode, Revision},
    registry::RenewalOutcome,
};

/// The metadata key with which an agent asks `Renew` to wait for the commit until the call's deadline
/// (docs/design/agent.md).
pub const WAIT_FOR_COMMIT_KEY: &str = "roster-wait-for-commit";

pub fn lease_to_proto(lease: &LeaseInfo) -> v1::Lease {
    v1::Lease {
        lease_id: lease.lease_id.as_i64(),
        ttl: Some(duration_to_proto(lease.ttl.as_duration())),
        remaining: Some(duration_to_proto(lease.remaining)),
        instances: count_to_proto(lease.instances),
        own: lease.own,
        keys: 0,
    }
}

pub fn lease_mode_to_proto(mode: LeaseMode) -> v1::register_request::Hold {
    use v1::register_request::Hold;
    match mode {
        LeaseMode::Dedicated { ttl } => Hold::OwnLease(v1::OwnLease {
            ttl: Some(duration_to_proto(ttl.as_duration())),
        }),
        LeaseMode::Shared { lease_id } => Hold::LeaseId(lease_id.as_i64()),
        LeaseMode::Permanent => Hold::Permanent(true),
    }
}

/// Converts a renewal result to its API message. `None` means that the renewal wasn't committed in time.
pub fn renewal_to_proto(lease_id: i64, renewal: Option<RenewalOutcome>) -> v1::RenewResult {
    use v1::renew_result::Outcome;
    let (outcome, ttl, instances) = match renewal {
        Some(RenewalOutcome::Renewed { ttl, instances }) => (Outcome::Renewed, Some(ttl), instances),
        Some(RenewalOutcome::NotFound) => (Outcome::NotFound, None, 0),
        None => (Outcome::Unconfirmed, None, 0),
    };
    v1::RenewResult {
        lease_id,
        outcome: outcome.into(),
        ttl: ttl.map(|ttl| duration_to_proto(ttl.as_duration())),
        instances: count_to_proto(instances),
    }
}

/// Encodes the results of renewals that a follower forwarded. `revision` is the registry's revision after they were
/// applied.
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

/// Decodes renewal replies. Returns the outcome of each renewal, along with the revision that the registry had reached
/// after applying the renewals.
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

/// Converts a count to a protobuf `int32`. The registry's limits keep all counts below `i32::MAX`.
pub fn count_to_proto(count: u32) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}
