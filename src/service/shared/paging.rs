//! Pagination: all pages of a list are read at one revision.
//!
//! The first page is as fresh as the caller requires. If there are more pages, the node pins (retains) that version of
//! the state and returns a page token that refers to the pin. Later pages come from the pinned state, regardless of
//! later writes. A node that receives another node's page token forwards the request to the issuer (one hop at most).
//! If the state is no longer pinned, the call fails with `PAGE_EXPIRED`, and the client has to restart the list.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use crate::{
    model::{Instance, InstanceKey, SecretHash, Selector, limits::MESSAGE_MAX_BYTES},
    node::{Freshness, Node, NodeError, Source},
    peer::PeerError,
    registry::State,
    service::{
        call::{RpcResult, ServeLocally, deadline},
        caller::Caller,
        limits::Limits,
        shared::{
            reads::read,
            sources::{Wanted, source_header},
        },
        status::read_error,
    },
    wire::{
        ApiError, FieldErrors, Path,
        instance::encoded,
        internal::ForwardPageRequest,
        page_token::{Cursor, PageToken},
        request::{Consistency, PageRequest},
        v1,
    },
};

/// The space reserved in a page response for the header, the page token and the watch position.
const ENVELOPE_MAX_BYTES: usize = 8 << 10;
/// The maximum encoded size of all elements of a page.
pub(in crate::service) const PAGE_MAX_BYTES: usize = MESSAGE_MAX_BYTES - ENVELOPE_MAX_BYTES;
/// The maximum size of the tag and the length that precede an encoded element.
const FIELD_OVERHEAD_BYTES: usize = 6;
/// The maximum [cost](Selector::cost) of a filtered scan that runs inline. More expensive scans are queued, and run
/// outside the async threads.
const INLINE_SCAN_MAX_COST: usize = 10_000;

/// The size limits for a small page. Requests for pages that exceed either limit wait in a queue, so that building
/// those pages doesn't delay renewals.
const SMALL_PAGE_MAX_INSTANCES: usize = 256;
pub(in crate::service) const SMALL_PAGE_MAX_BYTES: usize = 64 << 10;

/// Serves one page of a list. Calls `respond` with the current state for the first page, and with the pinned state for
/// later pages. If another node issued the page token, forwards the call to that node, where
/// [`dispatch_page_request`] passes it to the handler for `method`.
pub(in crate::service) fn serve_page<'a, C, R: Message + Default, F: Future<Output = Result<R, Status>>>(
    node: &'a Node,
    method: &str,
    call: &Request<impl Message>,
    request: PageRequest<C>,
    respond: impl FnOnce(v1::Header, Page<'a, C>) -> F,
) -> impl Future<Output = RpcResult<R>> {
    serve_page_from(node, None, method, call, request, respond)
}

/// Like [`serve_page`], for a list that may name a datacenter.
pub(in crate::service) async fn serve_page_from<'a, C, R: Message + Default, F: Future<Output = Result<R, Status>>>(
    node: &'a Node,
    wanted: Option<&Wanted>,
    method: &str,
    call: &Request<impl Message>,
    request: PageRequest<C>,
    respond: impl FnOnce(v1::Header, Page<'a, C>) -> F,
) -> RpcResult<R> {
    let deadline = deadline(call.metadata());
    let (source, header, state) = match &request.token {
        None if let Some(wanted) = wanted => Box::pin(wanted.read(node, request.read, deadline)).await?,
        None => {
            let (header, state) = read(node, request.read, deadline).await?;
            (Source::Local, header, state)
        }
        Some(token) if token.cluster_id != node.cluster_id() => {
            let errors = FieldErrors::single(&Path::Root.field("page_token"), "belongs to another cluster");
            return Err(read_error(errors));
        }
        Some(token) if token.node_id == node.node_id() => {
            let mirrors = wanted.into_iter().flat_map(|_| node.datacenters().mirrors());
            let mut sources = mirrors.map(Source::Mirror).chain([Source::Local]);
            let pinned = sources.find_map(|source| Some((source.pins(node).get(token.pin_id)?, source)));
            let (state, source) = pinned.ok_or_else(page_expired)?;
            // Check the revision, because the client may have tampered with the page token.
            if state.revision() != token.revision {
                return Err(page_expired());
            }
            // The token's request hash ensures that the first page was read with the same consistency as this request.
            // The age of a pinned state isn't tracked, so the age is reported as unknown.
            let freshness = match request.read.consistency {
                Consistency::Linearizable => Freshness::Linearizable,
                Consistency::Stale { .. } => Freshness::Stale(None),
            };
            let header = source_header(node, &source, state.revision(), freshness);
            (source, header, state)
        }
        Some(_) if call.extensions().get::<ServeLocally>().is_some() => return Err(page_expired()),
        // The node that issued the page token relies on this node to authorize the call. If this node has missed the
        // revocation of the caller's auth token, forwarding could reveal data that was written after the revocation.
        Some(_) if !Caller::of(call).has_recent_rules() => return Err(page_expired()),
        Some(token) => {
            let forward = ForwardPageRequest {
                method: method.into(),
                request: call.get_ref().encode_to_vec(),
            };
            let timeout = deadline.saturating_duration_since(Instant::now());
            // The box keeps the future of each first page small.
            return match Box::pin(node.peers().forward_page(token.node_id, forward, timeout)).await {
                Ok(reply) => R::decode(Bytes::from(reply.response))
                    .map(Response::new)
                    .map_err(|_| page_expired()),
                // Pass API errors on to the client. After any other error, the pinned state is unreachable, so the
                // client has to restart the list.
                Err(PeerError::Remote(status)) if ApiError::from_status(&status).is_some() => Err(status),
                Err(_) => Err(page_expired()),
            };
        }
    };
    let owner = Caller::of(call).token().map(|token| token.secret_hash);
    let page = Page {
        node,
        owner,
        request,
        state,
        source,
    };
    respond(header, page).await.map(Response::new)
}

/// Decodes a request that another node has forwarded, passes it to its handler, and encodes the response.
pub(in crate::service) async fn dispatch_page_request<
    Q: Message + Default,
    R: Message,
    F: Future<Output = RpcResult<R>>,
>(
    node: &Node,
    encoded: &[u8],
    handler: impl FnOnce(Request<Q>) -> F,
) -> Result<Vec<u8>, Status> {
    let mut request = Request::new(Q::decode(encoded).map_err(|_| page_expired())?);
    request.extensions_mut().insert(ServeLocally);
    request.extensions_mut().insert(Caller::forwarded(node.clone()));
    Ok(handler(request).await?.get_ref().encode_to_vec())
}

/// A page request and the state that it is served from.
pub(in crate::service) struct Page<'a, C> {
    node: &'a Node,
    owner: Option<SecretHash>,
    request: PageRequest<C>,
    pub(in crate::service) state: State,
    pub(in crate::service) source: Source,
}

impl<C: Cursor> Page<'_, C> {
    /// Returns the maximum number of elements on the page.
    pub(in crate::service) fn size(&self) -> usize {
        self.request.size
    }

    /// Returns the key of the previous page's last element.
    pub(in crate::service) fn after(&self) -> Option<&C> {
        self.request.token.as_ref().map(|token| &token.after)
    }

    /// Collects as many elements as fit into the page, and returns them with the token for the next page.
    pub(in crate::service) fn fill<M: Message>(&self, elements: impl Iterator<Item = (C, M)>) -> (Vec<M>, String) {
        let page = fill(elements, self.size(), PAGE_MAX_BYTES, |(_, message)| {
            message.encoded_len()
        });
        let (mut keys, messages): (Vec<C>, Vec<M>) = page.elements.into_iter().unzip();
        (messages, self.next_token(keys.pop().filter(|_| page.has_more)))
    }

    /// Pins the state and returns a token for the page after `last`. If `last` is `None`, the list is complete, so this
    /// unpins the state and returns an empty token.
    pub(in crate::service) fn next_token(&self, last: Option<C>) -> String {
        let pin_id = self.request.token.as_ref().map(|token| token.pin_id);
        let Some(after) = last else {
            if let Some(pin_id) = pin_id {
                self.source.pins(self.node).unpin(pin_id);
            }
            return String::new();
        };
        let token = PageToken {
            cluster_id: self.node.cluster_id(),
            node_id: self.node.node_id(),
            pin_id: pin_id.unwrap_or_else(|| self.source.pins(self.node).pin(self.state.clone(), self.owner)),
            revision: self.state.revision(),
            request_hash: self.request.request_hash,
            after,
        };
        token.encode()
    }
}

pub(in crate::service) fn page_expired() -> Status {
    read_error(NodeError::PageExpired)
}

#[derive(Debug)]
pub(in crate::service) struct PageContents<T> {
    pub(in crate::service) elements: Vec<T>,
    /// True if the list has more elements.
    pub(in crate::service) has_more: bool,
}

/// Collects elements until `count` or `max_bytes` is reached. The first element is always included, even if it is too
/// large, so that pagination makes progress.
pub(in crate::service) fn fill<T>(
    candidates: impl Iterator<Item = T>,
    count: usize,
    max_bytes: usize,
    encoded_len: impl Fn(&T) -> usize,
) -> PageContents<T> {
    let (mut elements, mut bytes) = (Vec::new(), 0);
    for element in candidates {
        bytes += encoded_len(&element) + FIELD_OVERHEAD_BYTES;
        if !elements.is_empty() && (elements.len() >= count || bytes > max_bytes) {
            return PageContents {
                elements,
                has_more: true,
            };
        }
        elements.push(element);
    }
    PageContents {
        elements,
        has_more: false,
    }
}

/// Returns a page of the instances that match `selector`.
pub(in crate::service) async fn collect_instance_page(
    limits: &'static Limits,
    state: &State,
    selector: &Arc<Selector>,
    after: Option<InstanceKey>,
    count: usize,
    max_bytes: usize,
) -> Result<PageContents<Arc<Instance>>, NodeError> {
    let scan = move |state: &State, selector: &Selector, count, max_bytes| {
        let records = state.select(selector, after.as_ref()).cloned();
        fill(records, count, max_bytes, |record| encoded(record).len())
    };
    let has_filter = selector.serving || !selector.matches.is_empty();
    if !has_filter || is_cheap_to_filter(state, selector) {
        let (small_count, small_bytes) = (count.min(SMALL_PAGE_MAX_INSTANCES), max_bytes.min(SMALL_PAGE_MAX_BYTES));
        let page = scan(state, selector, small_count, small_bytes);
        if !page.has_more || page.elements.len() == count {
            return Ok(page);
        }
        let _turn = Box::pin(limits.admit_large_page()).await;
        return Ok(scan(state, selector, count, max_bytes));
    }
    let (state, selector) = (state.clone(), selector.clone());
    let page = Box::pin(limits.queues.scan(move || scan(&state, &selector, count, max_bytes))).await;
    page.map_err(|_| NodeError::ShuttingDown)
}

pub(super) fn is_cheap_to_filter(state: &State, selector: &Selector) -> bool {
    let limit = INLINE_SCAN_MAX_COST / selector.cost();
    let scope = || Selector::new(selector.namespace.clone(), selector.scope.clone());
    state.instance_count() <= limit || state.select(&scope(), None).nth(limit).is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill_page(lengths: &[usize], count: usize) -> (usize, bool) {
        let page = fill(lengths.iter(), count, 100, |length| **length);
        (page.elements.len(), page.has_more)
    }

    #[test]
    fn page_is_limited_by_count_and_size() {
        assert_eq!(fill_page(&[1; 10], 3), (3, true));
        assert_eq!(fill_page(&[1; 3], 3), (3, false));
        assert_eq!(
            fill_page(&[44; 10], 9),
            (2, true),
            "two elements of 44 bytes and their tags take 100 bytes"
        );
        assert_eq!(fill_page(&[45; 10], 9), (1, true));
        assert_eq!(fill_page(&[], 9), (0, false));
    }

    #[test]
    fn page_has_at_least_one_element() {
        assert_eq!(fill_page(&[1_000, 1], 9), (1, true));
        assert_eq!(fill_page(&[1_000], 9), (1, false));
    }
}
