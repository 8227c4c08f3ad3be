//! Opens a watch on the node's own state or on a mirror.

use std::{future, pin::Pin, sync::Arc, time::Duration};

use roster_api::is_same_lineage;
use tokio::time::Instant;
use tokio_util::sync::WaitForCancellationFutureOwned;

use crate::{
    model::{Position, Revision, Selector},
    node::{CALL_TIMEOUT, Freshness, Mirror, Node, NodeError, Source},
    registry::State,
    service::shared::{
        sources::{Wanted, source_header},
        watches::{Result, api_error, ensure_recent},
    },
    watch::{Delivery, ResetReason, Start, Watch},
    wire::{request::WatchStart, v1},
};

/// A mirror on a healthy link is younger than this, so its cluster is known to be the live one.
const CONFIRMED_MAX_AGE: Duration = Duration::from_secs(2);

/// The part of a running watch that belongs to one cluster. A watch gets a new one when it changes datacenters.
pub(super) struct Feed {
    pub(super) source: Source,
    pub(super) watch: Watch,
    pub(super) retirement: Retirement,
    /// The reason for the first snapshot, if the hub doesn't know it.
    pub(super) reset: Option<ResetReason>,
    /// The header of the last message, reused to avoid allocations.
    pub(super) header: v1::Header,
    /// The last time the watcher had no unread changes.
    synced_at: Instant,
    /// The age of the source's state at `synced_at`.
    age_at_sync: Option<Duration>,
    /// False until a resumed watch has first been up to date. Until then, its view may be older than [`Self::age`] says.
    pub(super) has_caught_up: bool,
}

/// The end of the mirror that a feed reads.
pub(super) struct Retirement(Option<Pin<Box<WaitForCancellationFutureOwned>>>);

impl Retirement {
    /// Completes once, when another mirror has replaced the feed's. Cancel-safe.
    pub(super) async fn wait(&mut self) {
        match &mut self.0 {
            Some(retired) => retired.await,
            None => future::pending().await,
        }
        self.0 = None;
    }
}

impl Feed {
    /// Fails if the local state is older than `max_age` and can't be refreshed.
    pub(super) async fn open(
        node: &Node,
        source: Source,
        selector: Selector,
        start: WatchStart,
        position_age: Option<Duration>,
        max_age: Option<Duration>,
        deadline: Instant,
    ) -> Result<Self> {
        ensure_recent(node, max_age.filter(|_| source.mirror().is_none()), deadline).await?;
        // Read the age before opening the watch, so that the watch's initial state is no older than the recorded age.
        let (synced_at, age_at_sync, mut reset) = (Instant::now(), source.age(node), None);
        let watch = if is_rolled_back(node, &source, start, position_age, deadline).await? {
            node.open_watch(source.hub(node), selector, Start::OtherCluster)
        } else if let Source::Mirror(mirror) = &source {
            let current = mirror.hub.view().state.revision();
            let start = match start {
                WatchStart::Snapshot => Start::Snapshot,
                WatchStart::Now => Start::Now,
                WatchStart::After(position) if has_missed_restore(node, mirror, position) => {
                    return Err(api_error(NodeError::Behind));
                }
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
            retirement: Retirement(source.mirror().map(|it| Box::pin(it.retired.clone().cancelled_owned()))),
            header: source_header(node, &source, Revision(0), Freshness::Stale(None)),
            source,
            reset,
            synced_at,
            age_at_sync,
            has_caught_up: !matches!(start, WatchStart::After(_)),
        })
    }

    /// Returns the feed that must replace this one, and its snapshot. `unsent` is the revision that the watcher is
    /// about to be sent. Sources are chosen by their latest state, and an older one may have no serving instance.
    pub(super) async fn successor(
        &self,
        node: &Node,
        wanted: &Wanted,
        unsent: Option<Revision>,
        max_age: Option<Duration>,
    ) -> Result<Option<(Self, State)>> {
        let deadline = Instant::now() + CALL_TIMEOUT;
        let mut next: Option<(Self, State)> = None;
        while Instant::now() < deadline {
            let source = wanted.choose_again(node, max_age).await?;
            let (feed, unsent) = next
                .as_ref()
                .map_or((self, unsent), |(feed, state)| (feed, Some(state.revision())));
            let is_overtaken = |revision| {
                !feed.watch.is_up_to_date() && wanted.depends_on_changes_after(&source.hub(node).view().state, revision)
            };
            if feed.reads(node, &source) && !unsent.is_some_and(is_overtaken) {
                break;
            }
            let selector = Selector::clone(&wanted.selector);
            let mut feed = Self::open(node, source, selector, WatchStart::Snapshot, None, max_age, deadline).await?;
            let Some(Delivery::Snapshot { state, .. }) = feed.watch.try_next() else {
                return Err(api_error(NodeError::Behind));
            };
            next = Some((feed, *state));
        }
        Ok(next)
    }

    pub(super) fn reads(&self, node: &Node, source: &Source) -> bool {
        Arc::ptr_eq(self.source.hub(node), source.hub(node))
    }

    /// Returns an upper bound on the age of the watcher's view.
    pub(super) fn age(&mut self, node: &Node, now: Instant) -> Option<Duration> {
        // Read the age of the state before checking for unread changes. A concurrent write can then only cause the age
        // to be overestimated, which is safe.
        let age = self.source.age(node);
        if self.watch.is_up_to_date() {
            (self.synced_at, self.age_at_sync, self.has_caught_up) = (now, age, true);
        }
        self.age_at_sync.map(|age| age + (now - self.synced_at))
    }
}

/// Returns true if the watch resumes from a position that the source's cluster has lost.
async fn is_rolled_back(
    node: &Node,
    source: &Source,
    start: WatchStart,
    position_age: Option<Duration>,
    deadline: Instant,
) -> Result<bool> {
    let (WatchStart::After(position), Some(age)) = (start, position_age) else {
        return Ok(false);
    };
    match source.mirror() {
        Some(mirror) => Ok(mirror.has_lost(position, age)),
        None => node.has_lost(position, age, deadline).await.map_err(api_error),
    }
}

/// Returns true if the position seems to be from a cluster that has replaced the mirrored one.
fn has_missed_restore(node: &Node, mirror: &Mirror, position: Position) -> bool {
    mirror.age() > CONFIRMED_MAX_AGE
        && position.cluster_id != node.cluster_id()
        && position.revision > mirror.hub.view().state.revision()
        && is_same_lineage(&position.cluster_id.to_string(), &mirror.cluster_id.to_string())
}
