//! The reads that return their results in [pages](super::paging).

use std::sync::Arc;

use prost::Message;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::{
    call::{MAX_CALL_TIMEOUT, deadline},
    paging::{PAGE_MAX_BYTES, Page, PageError, fill_instances, forward_page, page_expired},
    status::lease_not_found,
};
use crate::{
    node::Node,
    wire::{
        instance::{encoded, key_to_proto},
        internal::{ForwardPageRequest, ForwardPageResponse},
        lease::{count_to_proto, lease_to_proto},
        member::encoded_position,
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

/// Serves a client's request, forwarding it if another node has pinned the list's state.
pub(super) async fn serve<R: PagedRead>(node: &Node, request: Request<R>) -> Result<Response<R::Response>, Status> {
    let deadline = deadline(request.metadata());
    match request.get_ref().read(node, deadline).await {
        Ok(page) => Ok(Response::new(page)),
        Err(PageError::Failed(status)) => Err(status),
        Err(PageError::PinnedBy(node_id)) => {
            let request = ForwardPageRequest {
                method: R::METHOD.into(),
                request: request.get_ref().encode_to_vec(),
            };
            forward_page(node, node_id, request, deadline).await.map(Response::new)
        }
    }
}

/// Serves a request that another node has forwarded. It is never forwarded again.
pub(super) async fn serve_forwarded(node: Node, request: ForwardPageRequest) -> Result<ForwardPageResponse, Status> {
    async fn read<R: PagedRead>(node: &Node, request: &[u8]) -> Result<ForwardPageResponse, Status> {
        let request = R::decode(request).map_err(|_| page_expired())?;
        match request.read(node, Instant::now() + MAX_CALL_TIMEOUT).await {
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
        let (selector, request) = request::list(self.clone())?;
        let page = Page::open(node, request, deadline).await?;
        let (selector, after) = (Arc::new(selector), page.after().cloned());
        let records = fill_instances(&page.state, &selector, after, page.size(), PAGE_MAX_BYTES).await?;
        let last = records.elements.last().filter(|_| records.more);
        Ok(raw::ListResponse {
            header: page.header().encoded(),
            instances: records.elements.iter().map(|record| encoded(record)).collect(),
            next_page_token: page.next_token(last.map(|record| record.key().clone())),
            position: encoded_position(node.position(page.state.revision())),
        })
    }
}

impl PagedRead for v1::ListServicesRequest {
    const METHOD: &str = "ListServices";
    type Response = v1::ListServicesResponse;

    async fn read(&self, node: &Node, deadline: Instant) -> Result<Self::Response, PageError> {
        let (namespace, request) = request::list_services(self)?;
        let page = Page::open(node, request, deadline).await?;
        let summaries = page.state.services(namespace.as_ref(), page.after());
        let (services, next_page_token) = page.fill(summaries.map(|summary| {
            let message = v1::ServiceSummary {
                namespace: summary.namespace.to_string(),
                service: summary.service.to_string(),
                starting: count_to_proto(summary.starting),
                up: count_to_proto(summary.up),
                draining: count_to_proto(summary.draining),
                down: count_to_proto(summary.down),
                mod_revision: summary.mod_revision.as_i64(),
            };
            ((summary.namespace, summary.service), message)
        }));
        Ok(v1::ListServicesResponse {
            header: Some(page.header().to_proto()),
            services,
            next_page_token,
        })
    }
}

impl PagedRead for v1::ListNamespacesRequest {
    const METHOD: &str = "ListNamespaces";
    type Response = v1::ListNamespacesResponse;

    async fn read(&self, node: &Node, deadline: Instant) -> Result<Self::Response, PageError> {
        let page = Page::open(node, request::list_namespaces(self)?, deadline).await?;
        let (namespaces, next_page_token) = page.fill(page.state.namespaces(page.after()).map(|summary| {
            let message = v1::NamespaceSummary {
                namespace: summary.namespace.to_string(),
                services: count_to_proto(summary.services),
                instances: count_to_proto(summary.instances),
            };
            (summary.namespace, message)
        }));
        Ok(v1::ListNamespacesResponse {
            header: Some(page.header().to_proto()),
            namespaces,
            next_page_token,
        })
    }
}

impl PagedRead for v1::GetLeaseRequest {
    const METHOD: &str = "GetLease";
    type Response = v1::GetLeaseResponse;

    async fn read(&self, node: &Node, deadline: Instant) -> Result<Self::Response, PageError> {
        let (lease_id, request) = request::get_lease(self)?;
        let page = Page::open(node, request, deadline).await?;
        let Some(lease) = page.state.lease(lease_id) else {
            return Err(lease_not_found(lease_id, page.state.revision()).into());
        };
        let keys = page.state.lease_instances(lease_id, page.after());
        let (instances, next_page_token) = page.fill(keys.map(|key| (key.clone(), key_to_proto(key))));
        Ok(v1::GetLeaseResponse {
            header: Some(page.header().to_proto()),
            lease: Some(lease_to_proto(&lease)),
            instances,
            next_page_token,
        })
    }
}

impl PagedRead for v1::ListLeasesRequest {
    const METHOD: &str = "ListLeases";
    type Response = v1::ListLeasesResponse;

    async fn read(&self, node: &Node, deadline: Instant) -> Result<Self::Response, PageError> {
        let page = Page::open(node, request::list_leases(self)?, deadline).await?;
        let leases = page.state.leases(page.after().copied());
        let (leases, next_page_token) = page.fill(leases.map(|lease| (lease.lease_id, lease_to_proto(&lease))));
        Ok(v1::ListLeasesResponse {
            header: Some(page.header().to_proto()),
            leases,
            next_page_token,
        })
    }
}
