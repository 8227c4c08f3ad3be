//! Pagination: all pages of a list are read at one revision.
//!
//! The first page is as fresh as the caller requires. If there are more pages, the node pins the state and returns a
//! page token that names it. Later pages come from the pinned state, whatever has changed since. A node that receives
//! a page token of another node forwards the request to that node, which never forwards it again. If the state is no
//! longer pinned, the call fails with `PAGE_EXPIRED`, and the client has to start the list again.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use prost::Message;
use tokio::time::Instant;
use tonic::Status;

use super::{
    call::{Freshness, header, read},
    status::{CallKind, bad_read, error_status},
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
        page_token::{After, PageToken},
        request::{Consistency, Page, ReadOptions},
    },
};

/// The space that a page reserves for everything except its elements: header, token and position.
const ENVELOPE_MAX_BYTES: usize = 8 << 10;
/// The maximum encoded size of all elements of a page.
pub(super) const PAGE_MAX_BYTES: usize = MESSAGE_MAX_BYTES - ENVELOPE_MAX_BYTES;
/// The maximum size of the tag and the length that precede an encoded element.
const FIELD_MAX_BYTES: usize = 6;
/// The maximum number of instances that are searched directly on the runtime's threads. A search that skips most of a
/// larger registry would block them for too long.
const SEARCH_IN_PLACE_MAX: usize = 20_000;

/// The reason why this node doesn't return a page.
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
        Self::Failed(bad_read(errors))
    }
}

/// The state of the registry that a page is read from.
#[derive(Clone, Debug)]
pub(super) struct PageState {
    pub(super) state: State,
    freshness: Freshness,
    /// The number of the state's pin, if the state is pinned already.
    pin: Option<u64>,
    /// The last element of the previous page.
    pub(super) after: Option<After>,
}

/// Finds the state that a page is read from.
pub(super) async fn open_page(
    node: &Node,
    page: &Page,
    options: ReadOptions,
    deadline: Instant,
) -> Result<PageState, PageError> {
    let Some(token) = &page.token else {
        let read = read(node, options, deadline).await?;
        let freshness = Freshness::of(&read);
        return Ok(PageState {
            state: read.state,
            freshness,
            pin: None,
            after: None,
        });
    };
    if token.cluster_id != node.cluster_id() {
        let problem = "belongs to another cluster";
        return Err(FieldErrors::one(&Path::Root.field("page_token"), problem).into());
    }
    if token.node_id != node.node_id() {
        return Err(PageError::PinnedBy(token.node_id));
    }
    let state = node
        .pinned(token.pin_id)
        .map_err(|error| error_status(error, CallKind::Read))?;
    // Pin numbers are reused after a restart. Comparing revisions detects a token from the previous process.
    if state.revision() != token.revision {
        return Err(page_expired().into());
    }
    // Later pages inherit the first page's consistency. The age of a pinned state isn't tracked.
    let freshness = match options.consistency {
        Consistency::Linearizable => Freshness::Linearizable,
        Consistency::Stale { .. } => Freshness::Stale(None),
    };
    Ok(PageState {
        state,
        freshness,
        pin: Some(token.pin_id),
        after: Some(token.after.clone()),
    })
}

impl PageState {
    pub(super) fn header<'a>(&self, node: &'a Node) -> Header<'a> {
        header(node, self.state.revision(), self.freshness)
    }

    /// Returns the token of the page after `last`, and pins the state for it. Without `last`, the list is complete:
    /// unpins the state and returns `""`.
    pub(super) fn next_token(&self, node: &Node, page: &Page, last: Option<After>) -> String {
        let Some(after) = last else {
            if let Some(number) = self.pin {
                node.unpin(number);
            }
            return String::new();
        };
        let token = PageToken {
            cluster_id: node.cluster_id(),
            node_id: node.node_id(),
            pin_id: self.pin.unwrap_or_else(|| node.pin(self.state.clone())),
            revision: self.state.revision(),
            request: page.request,
            after,
        };
        token.encode()
    }
}

/// Requests a page from the node that has pinned its state. If that fails, the client has to start the list again.
pub(super) async fn forward_page<R: Message + Default>(
    node: &Node,
    to: NodeId,
    request: ForwardPageRequest,
    deadline: Instant,
) -> Result<R, Status> {
    let timeout: Duration = deadline.saturating_duration_since(Instant::now());
    match node.peers().forward_page(to, request, timeout).await {
        Ok(answer) => R::decode(Bytes::from(answer.response)).map_err(|_garbled| page_expired()),
        // Pass API errors on to the client. Any other error means that the other node is unavailable.
        Err(PeerError::Remote(status)) if ApiError::from_status(&status).is_some() => Err(status),
        Err(_away) => Err(page_expired()),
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

impl<T> FilledPage<T> {
    /// Returns the position after which the next page starts, or `None` if this is the last page.
    pub(super) fn last(&self, after: impl FnOnce(&T) -> After) -> Option<After> {
        self.elements.last().filter(|_| self.more).map(after)
    }
}

/// Takes elements until `count` or `max_bytes` is reached. A page always has at least one element if there is one, so
/// that the list makes progress.
pub(super) fn fill<T>(
    elements: impl Iterator<Item = T>,
    count: usize,
    max_bytes: usize,
    bytes_of: impl Fn(&T) -> usize,
) -> FilledPage<T> {
    let (mut filled, mut bytes) = (Vec::new(), 0);
    for element in elements {
        bytes += bytes_of(&element) + FIELD_MAX_BYTES;
        if !filled.is_empty() && (filled.len() >= count || bytes > max_bytes) {
            return FilledPage {
                elements: filled,
                more: true,
            };
        }
        filled.push(element);
    }
    FilledPage {
        elements: filled,
        more: false,
    }
}

/// Fills a page up to [`PAGE_MAX_BYTES`].
pub(super) fn fill_page<T: Message>(elements: impl Iterator<Item = T>, count: usize) -> FilledPage<T> {
    fill(elements, count, PAGE_MAX_BYTES, Message::encoded_len)
}

/// Returns a page of the instances that match `selector`.
pub(super) async fn fill_instances(
    state: &State,
    selector: &Arc<Selector>,
    after: Option<InstanceKey>,
    count: usize,
    max_bytes: usize,
) -> Result<FilledPage<Arc<Instance>>, Status> {
    let searched = selector.serving || !selector.matches.is_empty();
    if !searched || state.instance_count() <= SEARCH_IN_PLACE_MAX {
        return Ok(select(state, selector, after.as_ref(), count, max_bytes));
    }
    let (state, selector) = (state.clone(), selector.clone());
    blocking::run(move || select(&state, &selector, after.as_ref(), count, max_bytes))
        .await
        .map_err(|_stopped| error_status(NodeError::ShuttingDown, CallKind::Read))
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

    fn filled(lengths: &[usize], count: usize) -> (usize, bool) {
        let filled = fill(lengths.iter(), count, 100, |length| **length);
        (filled.elements.len(), filled.more)
    }

    #[test]
    fn page_is_limited_by_count_and_size() {
        assert_eq!(filled(&[1; 10], 3), (3, true));
        assert_eq!(filled(&[1; 3], 3), (3, false));
        assert_eq!(
            filled(&[44; 10], 9),
            (2, true),
            "two elements of 44 bytes and their tags take 100 bytes"
        );
        assert_eq!(filled(&[45; 10], 9), (1, true));
        assert_eq!(filled(&[], 9), (0, false));
    }

    #[test]
    fn page_has_at_least_one_element() {
        assert_eq!(filled(&[1_000, 1], 9), (1, true));
        assert_eq!(filled(&[1_000], 9), (1, false));
    }
}
