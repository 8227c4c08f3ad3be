//! Validates renewals and lease ids.

use crate::{
    model::{LeaseId, limits::RENEWAL_IDS_MAX},
    wire::{
        FieldErrors,
        field::{Path, Validator},
        v1,
    },
};

/// A request to renew leases.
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

/// Parses a Renew request.
pub fn renew(request: v1::RenewRequest) -> Result<Renew, FieldErrors> {
    Validator::run(|validator| {
        validator.max_len(&Path::Root.field("lease_ids"), request.lease_ids.len(), RENEWAL_IDS_MAX)?;
        let lease_id = |id: &i64| u64::try_from(*id).ok().filter(|&id| id > 0).map(LeaseId);
        Some(Renew {
            seq: request.seq,
            lease_ids: request.lease_ids.iter().map(lease_id).collect(),
            requested_ids: request.lease_ids,
        })
    })
}

impl Validator {
    /// Validates a required lease id.
    pub(super) fn lease_id(&mut self, path: &Path<'_>, id: i64) -> Option<LeaseId> {
        match u64::try_from(id) {
            Ok(id) if id > 0 => Some(LeaseId(id)),
            _ => self.reject(path, format_args!("must be positive, got {id}")),
        }
    }
}
