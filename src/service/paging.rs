//! Pagination: all pages of a list are read at one revision.
//!
//! The first page is as fresh as the caller requires. If there are more pages, the node pins the state and returns a
//! page token that refers to the pin. Later pages come from the pinned state, regardless of later writes. A node that
//! receives a page token of another node forwards the request to that node, which never forwards it again. If the state
//! is no longer pinned, the call fails with `PAGE_EXPIRED`, and the client has to restart the list.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use prost::Message;
use tokio::time::Instant;
use tonic::Status;

use super::{
    call::{Freshness, header, read},
    status::{CallKind, error_status, invalid_read},
};
use crate::{
    blocking,
    model::{Instance, InstanceKey, NodeId, Selector, limits::MESSAGE_MAX_BYTES},
    node::{Node, NodeError},
    peer::PeerError,
    registry::State,
    wire::{
        ApiError, FieldErrors, Path,
        header::Header,
        instance::encoded,
        internal::ForwardPageRequest,
        page_token::{Cursor, PageToken},
        request::{Consistency, PageRequest},
    },
};

/// The space that a page reserves for everything except its elements: header, token and position.
const ENVELOPE_MAX_BYTES: usize = 8 << 10;
/// The maximum encoded size of all elements of a page.
pub(super) const PAGE_MAX_BYTES: usize = MESSAGE_MAX_BYTES - ENVELOPE_MAX_BYTES;
/// The maximum size of the tag and the length that precede an encoded element.
const FIELD_OVERHEAD_BYTES: usize = 6;
/// The largest registry, in instances, that is scanned on a runtime thread. A filtered scan of a larger one could block
/// the thread for too long.
const INLINE_SCAN_MAX: usize = 20_000;

/// An error reading a page locally.
#[derive(Debug)]
pub(super) enum PageError {
    /// Another node has pinned the list's state.
    PinnedBy(NodeId),
    Failed(Status),
}

impl From<Status> for PageError {
    fn from(status: Status) -> Self {
        Self::Failed(status)
    }
}

impl From<FieldErrors> for PageError {
    fn from(errors: FieldErrors) -> Self {
        Self::Failed(invalid_read(errors))
    }
}

/// A page that is being read, and the state that it is read from.
pub(super) struct Page<'a, C> {
    node: &'a Node,
    request: PageRequest<C>,
    pub(super) state: State,
    freshness: Freshness,
}

impl<'a, C: Cursor> Page<'a, C> {
    /// Reads the current state for a first page, or looks up the pinned state for a later one.
    pub(super) async fn open(node: &'a Node, request: PageRequest<C>, deadline: Instant) -> Result<Self, PageError> {
        let (freshness, state) = match (&request.token, request.read.consistency) {
            (None, _) => {
                let read = read(node, request.read, deadline).await?;
                (Freshness::from_read(&read), read.state)
            }
            // Later pages inherit the first page's consistency. The age of a pinned state isn't tracked.
            (Some(token), Consistency::Linearizable) => (Freshness::Linearizable, pinned_state(node, token)?),
            (Some(token), Consistency::Stale { .. }) => (Freshness::Stale(None), pinned_state(node, token)?),
        };
        Ok(Self {
            node,
            request,
            state,
            freshness,
        })
    }

    /// Returns the maximum number of elements.
    pub(super) fn size(&self) -> usize {
        self.request.size
    }

    /// Returns the key of the previous page's last element.
    pub(super) fn after(&self) -> Option<&C> {
        self.request.token.as_ref().map(|token| &token.after)
    }

    pub(super) fn header(&self) -> Header<'a> {
        header(self.node, self.state.revision(), self.freshness)
    }

    /// Takes as many messages as fit into the page, and returns them with the next page's token.
    pub(super) fn fill<M: Message>(&self, elements: impl Iterator<Item = (C, M)>) -> (Vec<M>, String) {
        let page = fill(elements, self.size(), PAGE_MAX_BYTES, |(_, message)| {
            message.encoded_len()
        });
        let (mut keys, messages): (Vec<C>, Vec<M>) = page.elements.into_iter().unzip();
        (messages, self.next_token(keys.pop().filter(|_| page.more)))
    }

    /// Pins the state and returns the token of the page after `last`. Without `last`, the list is complete: unpins the
    /// state and returns an empty token.
    pub(super) fn next_token(&self, last: Option<C>) -> String {
        let pin_id = self.request.token.as_ref().map(|token| token.pin_id);
        let Some(after) = last else {
            if let Some(pin_id) = pin_id {
                self.node.pins().unpin(pin_id);
            }
            return String::new();
        };
        let token = PageToken {
            cluster_id: self.node.cluster_id(),
            node_id: self.node.node_id(),
            pin_id: pin_id.unwrap_or_else(|| self.node.pins().pin(self.state.clone())),
            revision: self.state.revision(),
            request_hash: self.request.request_hash,
            after,
        };
        token.encode()
    }
}

fn pinned_state<C>(node: &Node, token: &PageToken<C>) -> Result<State, PageError> {
    if token.cluster_id != node.cluster_id() {
        return Err(FieldErrors::one(&Path::Root.field("page_token"), "belongs to another cluster").into());
    }
    if token.node_id != node.node_id() {
        return Err(PageError::PinnedBy(token.node_id));
    }
    // Pin ids are reused after a restart. Comparing revisions detects a token from the previous process.
    let state = node
        .pins()
        .get(token.pin_id)
        .filter(|state| state.revision() == token.revision);
    state.ok_or_else(|| page_expired().into())
}

/// Requests a page from the node that has pinned its state. If that fails, the client has to restart the list.
pub(super) async fn forward_page<R: Message + Default>(
    node: &Node,
    to: NodeId,
    request: ForwardPageRequest,
    deadline: Instant,
) -> Result<R, Status> {
    let timeout: Duration = deadline.saturating_duration_since(Instant::now());
    match node.peers().forward_page(to, request, timeout).await {
        Ok(reply) => R::decode(Bytes::from(reply.response)).map_err(|_| page_expired()),
        // Pass API errors on to the client. Any other error means that the other node is unavailable.
        Err(PeerError::Remote(status)) if ApiError::from_status(&status).is_some() => Err(status),
        Err(_) => Err(page_expired()),
    }
}

/// Returns the error for a list that can't be continued.
pub(super) fn page_expired() -> Status {
    error_status(NodeError::PageExpired, CallKind::Read)
}

/// The elements of one page.
#[derive(Debug)]
pub(super) struct FilledPage<T> {
    pub(super) elements: Vec<T>,
    /// Whether the list has more elements.
    pub(super) more: bool,
}

/// Takes elements until `count` or `max_bytes` is reached. Always takes the first element, even if it is too large, so
/// that the list makes progress.
pub(super) fn fill<T>(
    elements: impl Iterator<Item = T>,
    count: usize,
    max_bytes: usize,
    encoded_len: impl Fn(&T) -> usize,
) -> FilledPage<T> {
    let (mut page, mut bytes) = (Vec::new(), 0);
    for element in elements {
        bytes += encoded_len(&element) + FIELD_OVERHEAD_BYTES;
        if !page.is_empty() && (page.len() >= count || bytes > max_bytes) {
            return FilledPage {
                elements: page,
                more: true,
            };
        }
        page.push(element);
    }
    FilledPage {
        elements: page,
        more: false,
    }
}

/// Returns a page of the instances that match `selector`.
pub(super) async fn fill_instances(
    state: &State,
    selector: &Arc<Selector>,
    after: Option<InstanceKey>,
    count: usize,
    max_bytes: usize,
) -> Result<FilledPage<Arc<Instance>>, Status> {
    let has_filter = selector.serving || !selector.matches.is_empty();
    if !has_filter || state.instance_count() <= INLINE_SCAN_MAX {
        return Ok(select(state, selector, after.as_ref(), count, max_bytes));
    }
    let (state, selector) = (state.clone(), selector.clone());
    blocking::run(move || select(&state, &selector, after.as_ref(), count, max_bytes))
        .await
        .map_err(|_| error_status(NodeError::ShuttingDown, CallKind::Read))
}

fn select(
    state: &State,
    selector: &Selector,
    after: Option<&InstanceKey>,
    count: usize,
    max_bytes: usize,
) -> FilledPage<Arc<Instance>> {
    fill(state.select(selector, after).cloned(), count, max_bytes, |record| {
        encoded(record).len()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill_page(lengths: &[usize], count: usize) -> (usize, bool) {
        let page = fill(lengths.iter(), count, 100, |length| **length);
        (page.elements.len(), page.more)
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
