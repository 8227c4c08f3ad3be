//! The requests GetLease, ListLeases and Renew.

use super::reads::{Page, ReadOptions};
use crate::{
    model::{LeaseId, limits::RENEWAL_IDS_MAX},
    wire::{
        FieldErrors,
        field::{Fields, Path},
        page_token::{After, request_hash},
        v1,
    },
};

/// A request for a lease and a page of its instances.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GetLease {
    /// The id of the lease.
    pub lease_id: LeaseId,
    /// The consistency of the read.
    pub read: ReadOptions,
    /// The page. The `after` of its token is an [`After::LeaseInstance`].
    pub page: Page,
}

/// Parses a GetLease request.
///
/// # Errors
/// Lists all violations.
pub fn get_lease(request: &v1::GetLeaseRequest) -> Result<GetLease, FieldErrors> {
    Fields::check(|fields| {
        let lease_id = fields.lease_id(&Path::Root.field("lease_id"), request.lease_id);
        let read = fields.read_options(request.read);
        let request_hash = request_hash("lease", &request.lease_id.to_be_bytes());
        let page = fields.page(request.page_size, &request.page_token, request_hash, |after| {
            matches!(after, After::LeaseInstance(_))
        });
        Some(GetLease {
            lease_id: lease_id?,
            read: read?,
            page: page?,
        })
    })
}

/// A request for a page of leases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListLeases {
    /// The consistency of the read.
    pub read: ReadOptions,
    /// The page. The `after` of its token is an [`After::Lease`].
    pub page: Page,
}

/// Parses a ListLeases request.
///
/// # Errors
/// Lists all violations.
pub fn list_leases(request: &v1::ListLeasesRequest) -> Result<ListLeases, FieldErrors> {
    Fields::check(|fields| {
        let read = fields.read_options(request.read);
        let request_hash = request_hash("leases", &[]);
        let page = fields.page(request.page_size, &request.page_token, request_hash, |after| {
            matches!(after, After::Lease(_))
        });
        Some(ListLeases {
            read: read?,
            page: page?,
        })
    })
}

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
///
/// # Errors
/// The request has too many ids.
pub fn renew(request: v1::RenewRequest) -> Result<Renew, FieldErrors> {
    Fields::check(|fields| {
        fields.at_most(&Path::Root.field("lease_ids"), request.lease_ids.len(), RENEWAL_IDS_MAX)?;
        let lease_id = |id: &i64| u64::try_from(*id).ok().filter(|&id| id > 0).map(LeaseId);
        Some(Renew {
            seq: request.seq,
            lease_ids: request.lease_ids.iter().map(lease_id).collect(),
            requested_ids: request.lease_ids,
        })
    })
}

impl Fields {
    /// Checks the id of an existing lease.
    pub(super) fn lease_id(&mut self, path: &Path<'_>, id: i64) -> Option<LeaseId> {
        match u64::try_from(id) {
            Ok(id) if id > 0 => Some(LeaseId(id)),
            _ => self.reject(path, format_args!("must be 1 or more, got {id}")),
        }
    }
}
