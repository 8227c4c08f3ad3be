//! The reads that return their results in [pages](super::paging).

use std::sync::Arc;

use prost::Message;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::{
    call::{CALL_MAX, deadline},
    paging::{PAGE_MAX_BYTES, PageError, fill, fill_instances, fill_page, forward_page, open_page, page_expired},
    status::no_lease,
};
use crate::{
    model::LeaseId,
    node::Node,
    wire::{
        instance::{encoded, key_to_proto},
        internal::{ForwardPageRequest, ForwardPageResponse},
        lease::{count_to_proto, lease_to_proto},
        member::encoded_position,
        page_token::After,
        raw, request, v1,
    },
};

/// A request for a page. [`serve_forwarded`] must list each implementation.
pub(super) trait PagedRead: Message + Default {
    /// The name of the method in the API.
    const METHOD: &str;
    type Response: Message + Default;

    /// Reads the page on this node.
    fn read(&self, node: &Node, deadline: Instant) -> impl Future<Output = Result<Self::Response, PageError>> + Send;
}

/// Answers a client's request, from this node or from the one that has pinned the list's state.
pub(super) async fn serve<R: PagedRead>(node: &Node, request: Request<R>) -> Result<Response<R::Response>, Status> {
    let deadline = deadline(request.metadata());
    match request.get_ref().read(node, deadline).await {
        Ok(page) => Ok(Response::new(page)),
        Err(PageError::Failed(status)) => Err(status),
        Err(PageError::PinnedBy(other)) => {
            let request = ForwardPageRequest {
                method: R::METHOD.into(),
                request: request.get_ref().encode_to_vec(),
            };
            forward_page(node, other, request, deadline).await.map(Response::new)
        }
    }
}

/// Answers a request that another node has forwarded. It is never forwarded again.
pub(super) async fn serve_forwarded(node: Node, request: ForwardPageRequest) -> Result<ForwardPageResponse, Status> {
    async fn read<R: PagedRead>(node: &Node, request: &[u8]) -> Result<ForwardPageResponse, Status> {
        let request = R::decode(request).map_err(|_malformed| page_expired())?;
        match request.read(node, Instant::now() + CALL_MAX).await {
            Ok(page) => Ok(ForwardPageResponse {
                response: page.encode_to_vec(),
            }),
            Err(PageError::Failed(status)) => Err(status),
            Err(PageError::PinnedBy(_)) => Err(page_expired()),
        }
    }
    let ForwardPageRequest { method, request } = request;
    match method.as_str() {
        v1::ListRequest::METHOD => read::<v1::ListRequest>(&node, &request).await,
        v1::ListServicesRequest::METHOD => read::<v1::ListServicesRequest>(&node, &request).await,
        v1::ListNamespacesRequest::METHOD => read::<v1::ListNamespacesRequest>(&node, &request).await,
        v1::GetLeaseRequest::METHOD => read::<v1::GetLeaseRequest>(&node, &request).await,
        v1::ListLeasesRequest::METHOD => read::<v1::ListLeasesRequest>(&node, &request).await,
        // A newer release added the method, so this node can't have issued the page token.
        _ => Err(page_expired()),
    }
}

impl PagedRead for v1::ListRequest {
    const METHOD: &str = "List";
    type Response = raw::ListResponse;

    async fn read(&self, node: &Node, deadline: Instant) -> Result<Self::Response, PageError> {
        let list = request::list(self.clone())?;
        let version = open_page(node, &list.page, list.read, deadline).await?;
        let after = match &version.after {
            Some(After::Instance(key)) => Some(key.clone()),
            _ => None,
        };
        let selector = Arc::new(list.selector);
        let filled = fill_instances(&version.state, &selector, after, list.page.size, PAGE_MAX_BYTES).await?;
        let last = filled.last(|record| After::Instance(record.key().clone()));
        let revision = version.state.revision();
        Ok(raw::ListResponse {
            header: version.header(node).encoded(),
            instances: filled.elements.iter().map(|record| encoded(record)).collect(),
            next_page_token: version.next_token(node, &list.page, last),
            position: encoded_position(node.position(revision)),
        })
    }
}

impl PagedRead for v1::ListServicesRequest {
    const METHOD: &str = "ListServices";
    type Response = v1::ListServicesResponse;

    async fn read(&self, node: &Node, deadline: Instant) -> Result<Self::Response, PageError> {
        let list = request::list_services(self)?;
        let version = open_page(node, &list.page, list.read, deadline).await?;
        let after = match &version.after {
            Some(After::Service(namespace, service)) => Some((namespace.clone(), service.clone())),
            _ => None,
        };
        let services = version.state.services(list.namespace.as_ref(), after.as_ref());
        let services = services.map(|summary| v1::ServiceSummary {
            namespace: summary.namespace.as_str().into(),
            service: summary.service.as_str().into(),
            starting: count_to_proto(summary.starting),
            up: count_to_proto(summary.up),
            draining: count_to_proto(summary.draining),
            down: count_to_proto(summary.down),
            mod_revision: summary.mod_revision.as_i64(),
        });
        let filled = fill_page(services, list.page.size);
        let last = filled.elements.last().filter(|_| filled.more);
        let last = last.and_then(|summary| service_after(&summary.namespace, &summary.service));
        Ok(v1::ListServicesResponse {
            header: Some(version.header(node).to_proto()),
            next_page_token: version.next_token(node, &list.page, last),
            services: filled.elements,
        })
    }
}

impl PagedRead for v1::ListNamespacesRequest {
    const METHOD: &str = "ListNamespaces";
    type Response = v1::ListNamespacesResponse;

    async fn read(&self, node: &Node, deadline: Instant) -> Result<Self::Response, PageError> {
        let list = request::list_namespaces(self)?;
        let version = open_page(node, &list.page, list.read, deadline).await?;
        let after = match &version.after {
            Some(After::Namespace(namespace)) => Some(namespace.clone()),
            _ => None,
        };
        let namespaces = version
            .state
            .namespaces(after.as_ref())
            .map(|summary| v1::NamespaceSummary {
                namespace: summary.namespace.as_str().into(),
                services: count_to_proto(summary.services),
                instances: count_to_proto(summary.instances),
            });
        let filled = fill_page(namespaces, list.page.size);
        let last = filled.elements.last().filter(|_| filled.more);
        let last = last
            .and_then(|summary| summary.namespace.parse().ok())
            .map(After::Namespace);
        Ok(v1::ListNamespacesResponse {
            header: Some(version.header(node).to_proto()),
            next_page_token: version.next_token(node, &list.page, last),
            namespaces: filled.elements,
        })
    }
}

impl PagedRead for v1::GetLeaseRequest {
    const METHOD: &str = "GetLease";
    type Response = v1::GetLeaseResponse;

    async fn read(&self, node: &Node, deadline: Instant) -> Result<Self::Response, PageError> {
        let get = request::get_lease(self)?;
        let version = open_page(node, &get.page, get.read, deadline).await?;
        let Some(lease) = version.state.lease(get.lease_id) else {
            return Err(no_lease(get.lease_id, version.state.revision()).into());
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
            header: Some(version.header(node).to_proto()),
            lease: Some(lease_to_proto(&lease)),
            next_page_token: version.next_token(node, &get.page, last),
            instances: filled.elements.into_iter().map(key_to_proto).collect(),
        })
    }
}

impl PagedRead for v1::ListLeasesRequest {
    const METHOD: &str = "ListLeases";
    type Response = v1::ListLeasesResponse;

    async fn read(&self, node: &Node, deadline: Instant) -> Result<Self::Response, PageError> {
        let list = request::list_leases(self)?;
        let version = open_page(node, &list.page, list.read, deadline).await?;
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
            header: Some(version.header(node).to_proto()),
            next_page_token: version.next_token(node, &list.page, last),
            leases: filled.elements,
        })
    }
}

fn service_after(namespace: &str, service: &str) -> Option<After> {
    Some(After::Service(namespace.parse().ok()?, service.parse().ok()?))
}
