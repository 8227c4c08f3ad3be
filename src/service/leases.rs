//! The `roster.v1.Leases` service.

use prost::Message as _;
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};

use super::{
    call::{Batches, deadline, header, mismatched, write},
    keep_alive,
    paging::{PAGE_MAX_BYTES, PageSource, fill, fill_page, forward_page, open_page, page_expired},
    registry::encode_if_forwardable,
    status::{CallKind, bad_read, bad_write, error_status, no_lease},
};
use crate::{
    model::LeaseId,
    node::Node,
    registry::Outcome,
    wire::{
        instance::key_to_proto,
        internal::forward_page_request::Method,
        lease::{count_to_proto, lease_to_proto},
        page_token::After,
        raw,
        request::{self, WriteRequest},
        served::leases_server::Leases,
        time::duration_to_proto,
        v1,
    },
};

/// The handlers of the service; cheap to clone.
#[derive(Clone)]
pub(super) struct LeasesService {
    node: Node,
}

impl LeasesService {
    pub(super) fn new(node: Node) -> Self {
        Self { node }
    }

    /// Returns a lease and a page of its instances. `forwarded`: another node forwarded the request.
    pub(super) async fn get_lease_page(
        &self,
        request: v1::GetLeaseRequest,
        deadline: Instant,
        forwarded: bool,
    ) -> Result<v1::GetLeaseResponse, Status> {
        let sent = encode_if_forwardable(&request.page_token, || request.encode_to_vec());
        let get = request::get_lease(&request).map_err(bad_read)?;
        let version = match open_page(&self.node, &get.page, get.read, deadline).await? {
            PageSource::Local(version) => version,
            PageSource::Remote(_) if forwarded => return Err(page_expired()),
            PageSource::Remote(node) => return forward_page(&self.node, node, Method::GetLease, sent, deadline).await,
        };
        let Some(lease) = version.state.lease(get.lease_id) else {
            return Err(no_lease(get.lease_id, version.state.revision()));
        };
        let after = match &version.after {
            Some(After::LeaseInstance(key)) => Some(key.clone()),
            _ => None,
        };
        let held = version.state.lease_instances(get.lease_id, after.as_ref());
        let filled = fill(held, get.page.size, PAGE_MAX_BYTES, |key| {
            key_to_proto(key).encoded_len()
        });
        let last = filled.last(|key| After::LeaseInstance((*key).clone()));
        Ok(v1::GetLeaseResponse {
            header: Some(header(&self.node, version.state.revision(), version.freshness).to_proto()),
            lease: Some(lease_to_proto(&lease)),
            next_page_token: version.next_token(&self.node, &get.page, last),
            instances: filled.elements.into_iter().map(key_to_proto).collect(),
        })
    }

    /// Returns a page of leases.
    pub(super) async fn list_leases_page(
        &self,
        request: v1::ListLeasesRequest,
        deadline: Instant,
        forwarded: bool,
    ) -> Result<v1::ListLeasesResponse, Status> {
        let sent = encode_if_forwardable(&request.page_token, || request.encode_to_vec());
        let list = request::list_leases(&request).map_err(bad_read)?;
        let version = match open_page(&self.node, &list.page, list.read, deadline).await? {
            PageSource::Local(version) => version,
            PageSource::Remote(_) if forwarded => return Err(page_expired()),
            PageSource::Remote(node) => {
                return forward_page(&self.node, node, Method::ListLeases, sent, deadline).await;
            }
        };
        let after = match version.after {
            Some(After::Lease(id)) => Some(id),
            _ => None,
        };
        let filled = fill_page(
            version.state.leases(after).map(|lease| lease_to_proto(&lease)),
            list.page.size,
        );
        let last = filled.last(|lease| After::Lease(LeaseId(lease.lease_id.unsigned_abs())));
        Ok(v1::ListLeasesResponse {
            header: Some(header(&self.node, version.state.revision(), version.freshness).to_proto()),
            next_page_token: version.next_token(&self.node, &list.page, last),
            leases: filled.elements,
        })
    }
}

#[tonic::async_trait]
impl Leases for LeasesService {
    async fn grant_lease(
        &self,
        request: Request<v1::GrantLeaseRequest>,
    ) -> Result<Response<v1::GrantLeaseResponse>, Status> {
        let (header, outcome) = write(&self.node, request.map(WriteRequest::GrantLease)).await?;
        let Outcome::Granted(lease) = outcome else {
            return Err(mismatched());
        };
        Ok(Response::new(v1::GrantLeaseResponse {
            header: Some(header.to_proto()),
            lease: Some(lease_to_proto(&lease)),
            renew_after: Some(duration_to_proto(lease.ttl.renew_after())),
        }))
    }

    async fn revoke_lease(
        &self,
        request: Request<v1::RevokeLeaseRequest>,
    ) -> Result<Response<v1::RevokeLeaseResponse>, Status> {
        let (header, outcome) = write(&self.node, request.map(WriteRequest::RevokeLease)).await?;
        let Outcome::Revoked { existed, removed } = outcome else {
            return Err(mismatched());
        };
        let removed = count_to_proto(removed);
        Ok(Response::new(v1::RevokeLeaseResponse {
            header: Some(header.to_proto()),
            existed,
            removed,
        }))
    }

    async fn get_lease(&self, request: Request<v1::GetLeaseRequest>) -> Result<Response<v1::GetLeaseResponse>, Status> {
        let deadline = deadline(request.metadata());
        self.get_lease_page(request.into_inner(), deadline, false)
            .await
            .map(Response::new)
    }

    async fn list_leases(
        &self,
        request: Request<v1::ListLeasesRequest>,
    ) -> Result<Response<v1::ListLeasesResponse>, Status> {
        let deadline = deadline(request.metadata());
        self.list_leases_page(request.into_inner(), deadline, false)
            .await
            .map(Response::new)
    }

    async fn renew(&self, request: Request<v1::RenewRequest>) -> Result<Response<raw::RenewResponse>, Status> {
        let deadline = deadline(request.metadata());
        let renew = request::renew(request.into_inner()).map_err(bad_write)?;
        let renewed = keep_alive::renew(&self.node, renew, deadline).await;
        renewed
            .map(Response::new)
            .map_err(|error| error_status(error, CallKind::Write))
    }

    type KeepAliveStream = Batches<raw::RenewResponse>;

    async fn keep_alive(
        &self,
        request: Request<Streaming<v1::RenewRequest>>,
    ) -> Result<Response<Self::KeepAliveStream>, Status> {
        Ok(Response::new(keep_alive::stream(
            self.node.clone(),
            request.into_inner(),
        )))
    }
}
