//! Validates read, watch, renewal and membership requests. Each function converts a request to validated values, or
//! returns all violations. Writes are validated by [`Write::new`](super::command::Write::new) instead.
//!
//! These functions enforce the [limits](crate::model::limits) on their requests, and no later code checks them again.
//! The registry validates anything that depends on the state, such as whether a lease exists.

mod datacenter;
mod history;
mod members;
mod reads;
mod rules;
mod watches;

pub use datacenter::*;
pub use history::*;
pub use members::*;
pub use reads::*;
pub use rules::*;
pub use watches::*;

use super::{
    FieldErrors,
    field::{Path, Validator},
    v1,
};
use crate::model::{LeaseId, limits::RENEWAL_IDS_MAX};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Renew {
    /// The request's sequence number, which the response echoes.
    pub seq: i64,
    /// The ids in request order, possibly with duplicates. An invalid id is `None` and yields NOT_FOUND without
    /// affecting the other leases.
    pub lease_ids: Vec<Option<LeaseId>>,
    /// The ids as the client sent them, which the response echoes.
    pub requested_ids: Vec<i64>,
}

pub fn renew(request: v1::RenewRequest) -> Result<Renew, FieldErrors> {
    Validator::run(|validator| {
        validator.check_max_len(&Path::Root.field("lease_ids"), request.lease_ids.len(), RENEWAL_IDS_MAX)?;
        let lease_id = |id: &i64| u64::try_from(*id).ok().filter(|&id| id > 0).map(LeaseId);
        Some(Renew {
            seq: request.seq,
            lease_ids: request.lease_ids.iter().map(lease_id).collect(),
            requested_ids: request.lease_ids,
        })
    })
}

#[cfg(test)]
mod tests;
