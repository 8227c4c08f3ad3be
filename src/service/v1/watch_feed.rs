//! Opens a watch on the node's own state or on a mirror.

use std::time::Duration;

use tokio::time::Instant;

use crate::{
    model::{Revision, Selector},
    node::{Freshness, Node, NodeError, Source},
    service::shared::{
        sources::source_header,
        watches::{Result, api_error, ensure_recent},
    },
    watch::{ResetReason, Start, Watch},
    wire::{request::WatchStart, v1},
};

/// The part of a running watch that belongs to one cluster. A watch gets a new one when it changes datacenters.
pub(super) struct Feed {
    pub(super) source: Source,
    pub(super) watch: Watch,
    /// The reason for the first snapshot, if the hub doesn't know it.
    pub(super) reset: Option<ResetReason>,
    /// The header of the last message, reused to avoid allocations.
    pub(super) header: v1::Header,
    /// The last time the watcher had no unread changes.
    synced_at: Instant,
    /// The age of the source's state at `synced_at`.
    age_at_sync: Option<Duration>,
}

impl Feed {
    /// Fails if the local state is older than `max_age` and can't be refreshed.
    pub(super) async fn open(
        node: &Node,
        source: Source,
        selector: Selector,
        start: WatchStart,
        max_age: Option<Duration>,
        deadline: Instant,
    ) -> Result<Self> {
        ensure_recent(node, max_age.filter(|_| source.mirror().is_none()), deadline).await?;
        // Read the age before opening the watch, so that the watch's initial state is no older than the recorded age.
        let (synced_at, age_at_sync, mut reset) = (Instant::now(), source.age(node), None);
        let watch = if let Source::Mirror(mirror) = &source {
            let current = mirror.hub.view().state.revision();
            let start = match start {
                WatchStart::Snapshot => Start::Snapshot,
                WatchStart::Now => Start::Now,
                WatchStart::After(position) if position.cluster_id != mirror.cluster_id => Start::OtherCluster,
                WatchStart::After(position) if position.revision > current => return Err(api_error(NodeError::Behind)),
                WatchStart::After(position) if position.revision == current => Start::After(current),
                // The position may lie within a step that this mirror has received coalesced.
                WatchStart::After(_) => {
                    reset = Some(ResetReason::Compacted);
                    Start::Snapshot
                }
            };
            node.open_watch(&mirror.hub, selector, start)
        } else {
            node.watch(selector, start, deadline).await
        };
        Ok(Self {
            watch: watch.map_err(api_error)?,
            header: source_header(node, &source, Revision(0), Freshness::Stale(None)),
            source,
            reset,
            synced_at,
            age_at_sync,
        })
    }

    /// Returns an upper bound on the age of the watcher's view.
    pub(super) fn age(&mut self, node: &Node, now: Instant) -> Option<Duration> {
        // Read the age of the state before checking for unread changes. A concurrent write can then only cause the age
        // to be overestimated, which is safe.
        let age = self.source.age(node);
        if self.watch.is_up_to_date() {
            (self.synced_at, self.age_at_sync) = (now, age);
        }
        self.age_at_sync.map(|age| age + (now - self.synced_at))
    }
}
