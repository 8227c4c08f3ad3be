//! The agent's copy of the registry, from which all adapters serve reads.
//!
//! A single watch keeps the copy current. The copy never reverts to an older revision: on startup, the agent performs a
//! linearizable read and serves nothing until the copy has reached that read's revision, and an interrupted watch
//! resumes where it stopped. If the cluster loses its quorum, the last known state remains readable.

use std::{convert::Infallible, mem::take, sync::Arc, time::Duration};

use roster_client::{Client, WatchEvent};
use tokio::{
    sync::{broadcast, watch},
    time::{Instant, sleep, timeout},
};

use super::{
    snapshot::{Change, Snapshot},
    subscription::Subscription,
};
use crate::{
    agent::{
        error::{Error, Result},
        import::Import,
    },
    model::Text,
    throttle::Throttle,
};

/// The maximum time that a write waits for the view to catch up. This is long enough for the watch to fail over once.
pub(in crate::agent) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(8);
/// If its view is older than this, the agent warns, and reports that it isn't ready.
const VIEW_MAX_AGE: Duration = Duration::from_secs(10);
/// If its view is older than this, the agent assumes that it is cut off. The holders of locks rely on it (ADR 47).
const CUT_OFF_AGE: Duration = Duration::from_secs(6);
/// The time that a call still gets then, because the view alone may be at fault.
const CUT_OFF_TIMEOUT: Duration = Duration::from_secs(1);
const WARNING_INTERVAL: Duration = Duration::from_secs(30);
/// While its node's mirror is stale, a view looks for a better node at this interval.
const MIRROR_SEARCH_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// The number of snapshots that are buffered for cursors. A cursor that lags by more than this number skips to the
/// newest snapshot.
const CURSOR_BACKLOG: usize = 256;

/// The current snapshot, and the task that updates it.
pub(in crate::agent) struct View {
    subscription: Subscription,
    /// A snapshot without instances, which determines the indexes.
    empty: Snapshot,
    /// `None` until the agent has loaded the registry.
    current: watch::Sender<Option<Arc<Snapshot>>>,
    changes: broadcast::Sender<Arc<Snapshot>>,
    warnings: Throttle,
}

impl View {
    pub(in crate::agent) fn new(client: Client, import: Import, empty: Snapshot) -> Self {
        Self::of(
            Subscription {
                client,
                import,
                remote: None,
                remote_max_age: Duration::MAX,
            },
            empty,
        )
    }

    /// Returns a view of a remote datacenter, for Consul's API and DNS.
    pub(in crate::agent) fn of_mirror(client: Client, import: Import, name: Text, max_age: Duration) -> Self {
        Self::of(
            Subscription {
                client,
                import,
                remote: Some(name),
                remote_max_age: max_age,
            },
            Snapshot::default(),
        )
    }

    fn of(subscription: Subscription, empty: Snapshot) -> Self {
        Self {
            subscription,
            empty,
            current: watch::Sender::new(None),
            changes: broadcast::Sender::new(CURSOR_BACKLOG),
            warnings: Throttle::new(WARNING_INTERVAL),
        }
    }

    pub(in crate::agent) fn import(&self) -> &Import {
        &self.subscription.import
    }

    /// Returns the last known state.
    pub(in crate::agent) fn snapshot(&self) -> Result<Arc<Snapshot>> {
        self.current.borrow().clone().ok_or(Error::NotLoaded)
    }

    /// Fails unless the view is loaded and recent.
    pub(in crate::agent) fn ensure_recent(&self) -> Result<()> {
        let is_recent = self.snapshot()?.age().is_some_and(|age| age <= VIEW_MAX_AGE);
        if is_recent { Ok(()) } else { Err(Error::Outdated) }
    }

    /// Awaits a call to the cluster, but gives up early if the agent is cut off. Neither timeouts nor HTTP/2 pings tell
    /// that soon enough behind a proxy, which still accepts connections and may answer the pings itself.
    pub(in crate::agent) async fn unless_cut_off<T>(&self, call: impl Future<Output = T>) -> Result<T> {
        let time_left = || CUT_OFF_AGE.checked_sub(self.snapshot().ok()?.age()?);
        let cut_off = async {
            sleep(CUT_OFF_TIMEOUT).await;
            while let Some(time) = time_left().filter(|time| !time.is_zero()) {
                sleep(time).await;
            }
        };
        tokio::select! {
            biased;
            result = call => Ok(result),
            () = cut_off => Err(Error::CutOff),
        }
    }

    /// Returns a state that includes every write that was acknowledged before this call. Fails without a quorum.
    pub(in crate::agent) async fn sync(&self) -> Result<Arc<Snapshot>> {
        let header = self.subscription.read_header().await?;
        self.wait_for_revision(&header.cluster_id, header.revision).await
    }

    /// Waits until the view includes a revision.
    pub(in crate::agent) async fn wait_for_revision(&self, cluster_id: &str, revision: i64) -> Result<Arc<Snapshot>> {
        let has_reached = |view: &Snapshot| view.cluster_id == cluster_id && view.revision.as_i64() >= revision;
        let result = timeout(CATCH_UP_TIMEOUT, self.wait_for(has_reached)).await;
        result.map_err(|_| Error::Behind)
    }

    pub(in crate::agent) async fn wait_until_loaded(&self) -> Arc<Snapshot> {
        self.wait_for(|_| true).await
    }

    async fn wait_for(&self, condition: impl Fn(&Snapshot) -> bool) -> Arc<Snapshot> {
        let mut current = self.current.subscribe();
        let result = current.wait_for(|view| view.as_deref().is_some_and(&condition)).await;
        (result.ok().and_then(|view| view.clone())).expect("`self` holds the sender, and the condition excludes `None`")
    }

    /// Returns a cursor at the last known state.
    pub(in crate::agent) fn cursor(&self) -> Result<Cursor> {
        // Subscribe first, so that no later snapshot is missed.
        let changes = self.changes.subscribe();
        let snapshot = self.snapshot()?;
        Ok(Cursor { snapshot, changes })
    }

    /// Keeps the view current.
    pub(in crate::agent) async fn run(&self) -> Infallible {
        loop {
            let Err(error) = self.follow().await;
            self.warn_if_outdated(&error);
            sleep(RETRY_DELAY).await;
        }
    }

    async fn follow(&self) -> Result<Infallible, roster_client::Error> {
        let client = self.subscription.watch_client();
        loop {
            self.follow_with(&client).await?;
        }
    }

    /// Returns once `client` has moved to a node with a more recent mirror.
    async fn follow_with(&self, client: &Client) -> Result<(), roster_client::Error> {
        let mut watcher = self.subscription.watch(client, self.snapshot().ok().as_deref());
        let mut next = self.snapshot().as_deref().unwrap_or(&self.empty).clone();
        let mut search_at = Instant::now() + self.subscription.stale_mirror_age();
        let mut changes = Vec::new();
        loop {
            let event = watcher.next_with(|index, received| {
                if index == 0 {
                    changes.clear();
                }
                changes.extend(take(received).into_iter().filter_map(Change::from_proto));
            });
            match event.await? {
                WatchEvent::Step(step) => next.apply_step(&step, take(&mut changes)),
                WatchEvent::Progress(message) => {
                    next.record_progress(&message);
                    if self.subscription.is_from_stale_mirror(&message) && Instant::now() >= search_at {
                        if self.subscription.find_current_mirror(client).await {
                            return Ok(());
                        }
                        search_at = Instant::now() + MIRROR_SEARCH_INTERVAL;
                    }
                }
                WatchEvent::Interrupted(error) => self.warn_if_outdated(&error),
                WatchEvent::Resumed(node) => {
                    let datacenter = self.subscription.remote.as_deref();
                    tracing::info!(target: "roster::agent::view", %node, datacenter, "watch resumed");
                }
            }
            // The age is only known once the watch has caught up with a read from the same cluster.
            let now = Instant::now();
            if let Some(age) = watcher.age() {
                next.current_at = now.checked_sub(age);
                if let Some(old) = self.snapshot().ok().filter(|old| old.cluster_id != next.cluster_id)
                    && self.subscription.remote.is_none()
                {
                    next.rolled_back_leases = next.changed_leases(&old);
                }
                self.publish(Arc::new(next.clone()));
            }
        }
    }

    fn publish(&self, snapshot: Arc<Snapshot>) {
        self.current.send_modify(|current| {
            if let Some(current) = current
                .as_ref()
                .filter(|current| current.cluster_id != snapshot.cluster_id)
            {
                tracing::warn!(
                    target: "roster::agent::view",
                    datacenter = self.subscription.remote.as_deref(),
                    old = current.cluster_id,
                    new = snapshot.cluster_id,
                    "the cluster has been replaced"
                );
            }
            if current
                .as_ref()
                .is_none_or(|current| current.sequence != snapshot.sequence)
            {
                // Sending fails only if no `Cursor` is subscribed to the channel.
                let _ = self.changes.send(Arc::clone(&snapshot));
            }
            *current = Some(snapshot);
        });
    }

    fn warn_if_outdated(&self, error: &roster_client::Error) {
        let age = self.snapshot().ok().and_then(|snapshot| snapshot.age());
        if age.is_none_or(|age| age > VIEW_MAX_AGE) && self.warnings.allow() {
            let age_s = age.map(|age| age.as_secs());
            if let Some(datacenter) = self.subscription.remote.as_deref() {
                // The nodes raise an alarm for this.
                return tracing::info!(target: "roster::agent::view", datacenter, age_s, %error, "cannot watch a mirror");
            }
            tracing::warn!(
                target: "roster::agent::view",
                age_s,
                %error,
                "cannot watch the cluster, so local data is stale"
            );
        }
    }
}

/// Yields the view's snapshots in order. Skips snapshots if the reader falls behind.
pub(in crate::agent) struct Cursor {
    pub(in crate::agent) snapshot: Arc<Snapshot>,
    changes: broadcast::Receiver<Arc<Snapshot>>,
}

impl Cursor {
    /// Waits for a change, moves to the new snapshot and returns the previous one. Cancel-safe.
    pub(in crate::agent) async fn advance(&mut self) -> Arc<Snapshot> {
        loop {
            match self.changes.recv().await {
                Ok(next) if next.sequence > self.snapshot.sequence => {
                    return std::mem::replace(&mut self.snapshot, next);
                }
                Ok(_) => {}
                Err(broadcast::error::RecvError::Lagged(_)) => self.skip_backlog(),
                Err(broadcast::error::RecvError::Closed) => return std::future::pending().await,
            }
        }
    }

    /// Like [`Cursor::advance`], but returns `None` if the cursor has seen all changes.
    pub(in crate::agent) fn try_advance(&mut self) -> Option<Arc<Snapshot>> {
        loop {
            match self.changes.try_recv() {
                Ok(next) if next.sequence > self.snapshot.sequence => {
                    return Some(std::mem::replace(&mut self.snapshot, next));
                }
                Ok(_) => {}
                Err(broadcast::error::TryRecvError::Lagged(_)) => self.skip_backlog(),
                Err(_) => return None,
            }
        }
    }

    /// Discards all buffered snapshots except the newest. If the cursor resumed at the oldest snapshot, it would
    /// immediately lag and skip again. Skipping is expensive, because the reader must then compute its own diff: only
    /// diffs between consecutive snapshots are shared among readers.
    fn skip_backlog(&mut self) {
        while self.changes.len() > 1 {
            drop(self.changes.try_recv());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lagging_cursor_skips_to_the_newest_snapshot() {
        let (sender, changes) = broadcast::channel(4);
        let mut cursor = Cursor {
            snapshot: Arc::default(),
            changes,
        };
        let mut snapshot = Snapshot::default();
        for _ in 0..10 {
            snapshot.sequence += 1;
            sender.send(Arc::new(snapshot.clone())).unwrap();
        }
        assert_eq!(cursor.try_advance().unwrap().sequence, 0);
        assert_eq!(cursor.snapshot.sequence, 10);
    }
}
