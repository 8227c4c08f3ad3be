//! The `roster.v1.Leases` service.

use tonic::{Request, Response, Status, Streaming};

use super::{
    call::{BatchedStream, deadline},
    keep_alive, lists,
    registry::{unexpected_outcome, write},
    status::{CallKind, error_status, invalid_write},
};
use crate::{
    node::Node,
    registry::Outcome,
    wire::{
        lease::{count_to_proto, lease_to_proto},
        raw,
        request::{self, WriteRequest},
        served::leases_server::Leases,
        time::duration_to_proto,
        v1,
    },
};

#[derive(Clone)]
pub(super) struct LeasesService {
    node: Node,
}

impl LeasesService {
    pub(super) fn new(node: Node) -> Self {
        Self { node }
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
            return Err(unexpected_outcome());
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
            return Err(unexpected_outcome());
        };
        let removed = count_to_proto(removed);
        Ok(Response::new(v1::RevokeLeaseResponse {
            header: Some(header.to_proto()),
            existed,
            removed,
        }))
    }

    async fn get_lease(&self, request: Request<v1::GetLeaseRequest>) -> Result<Response<v1::GetLeaseResponse>, Status> {
        lists::serve(&self.node, request).await
    }

    async fn list_leases(
        &self,
        request: Request<v1::ListLeasesRequest>,
    ) -> Result<Response<v1::ListLeasesResponse>, Status> {
        lists::serve(&self.node, request).await
    }

    async fn renew(&self, request: Request<v1::RenewRequest>) -> Result<Response<raw::RenewResponse>, Status> {
        let deadline = deadline(request.metadata());
        let renew = request::renew(request.into_inner()).map_err(invalid_write)?;
        let result = keep_alive::renew(&self.node, renew, deadline).await;
        result
            .map(Response::new)
            .map_err(|error| error_status(error, CallKind::Write))
    }

    type KeepAliveStream = BatchedStream<raw::RenewResponse>;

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
