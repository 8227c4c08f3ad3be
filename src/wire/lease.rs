//! Leases and the results of renewals: `roster.v1.Lease` and `roster.v1.RenewResult`.

use super::{time::duration_to_proto, v1};
use crate::{model::LeaseInfo, registry::RenewalOutcome};

/// Converts a lease to protobuf.
#[must_use]
pub fn lease_to_proto(lease: &LeaseInfo) -> v1::Lease {
    v1::Lease {
        lease_id: lease.lease_id.as_i64(),
        ttl: Some(duration_to_proto(lease.ttl.as_duration())),
        remaining: Some(duration_to_proto(lease.remaining)),
        instances: count_to_proto(lease.instances),
        own: lease.own,
    }
}

/// Converts the result of a renewal to protobuf. `None` means that the renewal wasn't committed in time.
#[must_use]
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

/// Converts a count to a protobuf `int32`. All limits are below `i32::MAX`.
#[must_use]
pub fn count_to_proto(count: u32) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}
