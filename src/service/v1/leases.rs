//! The `roster.v1.Leases` service.

use tonic::{Request, Response, Status, Streaming};

use super::keep_alive;
use crate::{
    model::{LeaseInfo, Role},
    node::{Node, RenewalPace},
    registry::{Outcome, Rejection, State},
    service::{
        call::{RpcResult, deadline},
        caller::Caller,
        shared::{
            paging::{dispatch_page_request, serve_page},
            stream_body::PlaceholderStream,
            writes::{unexpected_outcome, write},
        },
        status::{invalid_write_error, not_found, read_error},
    },
    wire::{
        command::WriteRequest,
        instance::key_to_proto,
        lease::{WAIT_FOR_COMMIT_KEY, count_to_proto, lease_to_proto},
        raw, request,
        server_stubs::leases_server::Leases,
        time::duration_to_proto,
        v1,
    },
};

// The method names used when a request for a page of results is forwarded to another node.
const GET_LEASE_METHOD: &str = "GetLease";
const LIST_LEASES_METHOD: &str = "ListLeases";

pub(in crate::service) struct LeasesService;

impl LeasesService {
    /// Serves a page request from another node. Returns `None` if `method` isn't a paged read of this service.
    pub(in crate::service) async fn serve_forwarded_page(
        &self,
        node: &Node,
        method: &str,
        request: &[u8],
    ) -> Option<Result<Vec<u8>, Status>> {
        Some(match method {
            GET_LEASE_METHOD => dispatch_page_request(node, request, |request| self.get_lease(request)).await,
            LIST_LEASES_METHOD => dispatch_page_request(node, request, |request| self.list_leases(request)).await,
            _ => return None,
        })
    }
}

/// Needs the current state, because the one that a list has pinned has no keys.
fn with_key_count(state: &State, lease: &LeaseInfo) -> v1::Lease {
    v1::Lease {
        keys: count_to_proto(state.keys().count_of_lease(lease.lease_id)),
        ..lease_to_proto(lease)
    }
}

#[tonic::async_trait]
impl Leases for LeasesService {
    async fn grant_lease(&self, request: Request<v1::GrantLeaseRequest>) -> RpcResult<v1::GrantLeaseResponse> {
        let caller = Caller::of(&request);
        let (header, outcome) = write(request.map(|request| caller.lease_grant_request(request))).await?;
        let Outcome::Granted(lease) = outcome else {
            return Err(unexpected_outcome());
        };
        Ok(Response::new(v1::GrantLeaseResponse {
            header: Some(header),
            lease: Some(lease_to_proto(&lease)),
            renew_after: Some(duration_to_proto(lease.ttl.renew_after())),
        }))
    }

    async fn revoke_lease(&self, request: Request<v1::RevokeLeaseRequest>) -> RpcResult<v1::RevokeLeaseResponse> {
        let (header, outcome) = write(request.map(WriteRequest::RevokeLease)).await?;
        let Outcome::Revoked { existed, removed } = outcome else {
            return Err(unexpected_outcome());
        };
        Ok(Response::new(v1::RevokeLeaseResponse {
            header: Some(header),
            existed,
            removed: count_to_proto(removed),
        }))
    }

    async fn get_lease(&self, request: Request<v1::GetLeaseRequest>) -> RpcResult<v1::GetLeaseResponse> {
        let (lease_id, page) = request::get_lease(request.get_ref()).map_err(read_error)?;
        let caller = Caller::of(&request);
        let node = caller.authorize_any(Role::Read)?;
        let missing = caller
            .authorize_leases(Role::Read, [&lease_id], deadline(request.metadata()))
            .await;
        if !missing.map_err(|error| error.into_status(read_error))?.is_empty() {
            return Err(not_found(Rejection::LeaseNotFound(lease_id), node.revision()));
        }
        let response = serve_page(node, GET_LEASE_METHOD, &request, page, |header, page| async move {
            let Some(lease) = page.state.lease(lease_id) else {
                return Err(not_found(Rejection::LeaseNotFound(lease_id), page.state.revision()));
            };
            let keys = page.state.lease_instances(lease_id, page.after());
            let (instances, next_page_token) = page.fill(keys.map(|key| (key.clone(), key_to_proto(key))));
            Ok(v1::GetLeaseResponse {
                header: Some(header),
                lease: Some(with_key_count(&node.state(), &lease)),
                instances,
                next_page_token,
            })
        })
        .await?;
        caller.authorize_lease_page(lease_id, &response.get_ref().instances)?;
        Ok(response)
    }

    async fn list_leases(&self, request: Request<v1::ListLeasesRequest>) -> RpcResult<v1::ListLeasesResponse> {
        let page = request::list_leases(request.get_ref()).map_err(read_error)?;
        let only_late = request.get_ref().late;
        let caller = Caller::of(&request);
        let limits = caller.limits();
        let node = caller.authorize_namespace(Role::Read, None)?;
        serve_page(node, LIST_LEASES_METHOD, &request, page, |header, page| async move {
            // The extra lease reveals whether there is another page.
            let (state, after, count) = (page.state.clone(), page.after().copied(), page.size() + 1);
            let collect = move || -> Vec<_> {
                let leases = state.leases(after).filter(|lease| !only_late || lease.is_late());
                leases.take(count).collect()
            };
            let leases = if only_late {
                limits.queues.scan(collect).await?
            } else {
                collect()
            };
            let current = node.state();
            let (leases, next_page_token) = page.fill(
                leases
                    .iter()
                    .map(|lease| (lease.lease_id, with_key_count(&current, lease))),
            );
            Ok(v1::ListLeasesResponse {
                header: Some(header),
                leases,
                next_page_token,
            })
        })
        .await
    }

    async fn renew(&self, request: Request<v1::RenewRequest>) -> RpcResult<raw::RenewResponse> {
        let (caller, deadline) = (Caller::of(&request), deadline(request.metadata()));
        let mut pace = keep_alive::pace(request.metadata()).map_err(invalid_write_error)?;
        if request.metadata().contains_key(WAIT_FOR_COMMIT_KEY) {
            pace = RenewalPace::WaitUntil(deadline);
        }
        let renew = request::renew(request.into_inner()).map_err(invalid_write_error)?;
        keep_alive::renew(&caller, renew, deadline, pace)
            .await
            .map(Response::new)
    }

    type KeepAliveStream = PlaceholderStream<raw::RenewResponse>;

    async fn keep_alive(&self, request: Request<Streaming<v1::RenewRequest>>) -> RpcResult<Self::KeepAliveStream> {
        let caller = Caller::of(&request);
        let pace = keep_alive::pace(request.metadata()).map_err(invalid_write_error)?;
        Ok(keep_alive::stream(caller, request.into_inner(), pace)?)
    }
}
