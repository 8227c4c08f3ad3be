//! The agent's copy of the registry, from which all adapters serve reads.
//!
//! A single watch keeps the copy current. The copy never reverts to an older revision: it is *loaded* once it has reached
//! the revision of a linearizable read, and an interrupted watch resumes where it stopped. If the cluster loses its
//! quorum, the last known state remains readable. An agent that starts without a quorum serves a node's stale state
//! until the copy is loaded.

use std::{convert::Infallible, mem::take, sync::Arc, time::Duration};

use roster_client::{Client, WatchEvent};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::{
    shared_read::SharedRead,
    snapshot::{Change, Snapshot},
    stale_start,
    subscription::{Latest, Subscription},
    topics::{Feeds, Transition},
};
use crate::{
    agent::{
        error::{Error, Result},
        import::Import,
    },
    model::{InstanceKey, Revision, Text},
    throttle::Throttle,
    wire::v1::reset::Reason,
};

/// The maximum time that a write waits for the view to catch up. This is long enough for the watch to fail over once.
pub(in crate::agent) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(8);
/// If its view is older than this, the agent warns, and reports that it isn't ready.
const VIEW_MAX_AGE: Duration = Duration::from_secs(10);
/// If its view is older than this, the agent assumes that it is cut off. The holders of locks rely on it
/// (docs/design/agent.md).
const CUT_OFF_AGE: Duration = Duration::from_secs(6);
/// The time that a call still gets then, because the view alone may be at fault.
const CUT_OFF_TIMEOUT: Duration = Duration::from_secs(1);
const WARNING_INTERVAL: Duration = Duration::from_secs(30);
/// While its node's mirror is stale, a view looks for a better node at this interval.
const MIRROR_SEARCH_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// A step with more changes wakes all readers, because finding its topics would delay the view.
const TRACKED_CHANGES_MAX: usize = 4_096;

/// The relation of a new snapshot to the published one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum History {
    Continued,
    /// The cluster may have been replaced or rolled back, so its revision may be lower.
    Restarted,
}

/// The current snapshot, and the task that updates it.
pub(in crate::agent) struct View {
    subscription: Subscription,
    /// A snapshot without instances, which determines the indexes.
    empty: Snapshot,
    /// `None` until the agent has loaded the registry, or a node's stale state.
    current: watch::Sender<Option<Arc<Snapshot>>>,
    /// A change is in the feeds before `current` shows it.
    pub(in crate::agent) feeds: Feeds,
    /// The time at which a view last moved to another history. Those of mirrors share it with the local one.
    replaced_at: watch::Sender<Option<Instant>>,
    latest: SharedRead<Latest>,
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
            watch::Sender::new(None),
        )
    }

    /// Returns a view of a remote datacenter, for Consul's API and DNS.
    pub(in crate::agent) fn for_mirror(&self, client: Client, import: Import, name: Text, max_age: Duration) -> Self {
        Self::of(
            Subscription {
                client,
                import,
                remote: Some(name),
                remote_max_age: max_age,
            },
            Snapshot::default(),
            self.replaced_at.clone(),
        )
    }

    fn of(subscription: Subscription, empty: Snapshot, replaced_at: watch::Sender<Option<Instant>>) -> Self {
        Self {
            subscription,
            empty,
            current: watch::Sender::new(None),
            feeds: Feeds::new(),
            replaced_at,
            latest: SharedRead::default(),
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

    /// Like [`Self::snapshot`], for a caller that derives writes from the state.
    pub(in crate::agent) fn loaded_snapshot(&self) -> Result<Arc<Snapshot>> {
        let snapshot = self.snapshot().ok().filter(|snapshot| !snapshot.is_provisional);
        snapshot.ok_or(Error::NotLoaded)
    }

    /// Returns the time at which this cluster or a mirrored one was last found to be replaced, restored or rolled back.
    /// It changes after the view shows the new state.
    pub(in crate::agent) fn replacements(&self) -> watch::Receiver<Option<Instant>> {
        self.replaced_at.subscribe()
    }

    /// Fails unless the view is loaded and recent.
    pub(in crate::agent) fn ensure_recent(&self) -> Result<()> {
        let is_recent = self.loaded_snapshot()?.age().is_some_and(|age| age <= VIEW_MAX_AGE);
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
        let latest = self.latest.run(Box::pin(self.subscription.read_latest())).await?;
        self.wait_for_revision(&latest.cluster_id, latest.changed_at).await?;
        // The later revisions have changed no instance, so there is no need to wait for the next progress message.
        self.current.send_if_modified(|current| {
            let unchanged = latest.changed_at..latest.revision;
            let behind = current
                .as_mut()
                .filter(|it| it.cluster_id == latest.cluster_id && unchanged.contains(&it.revision.as_i64()));
            behind
                .map(|it| *it = Arc::new(it.at_revision(Revision::from_i64(latest.revision))))
                .is_some()
        });
        self.wait_for_revision(&latest.cluster_id, latest.revision).await
    }

    /// Waits until the view includes a revision.
    pub(in crate::agent) async fn wait_for_revision(&self, cluster_id: &str, revision: i64) -> Result<Arc<Snapshot>> {
        let has_reached = |view: &Snapshot| view.cluster_id == cluster_id && view.revision.as_i64() >= revision;
        let result = timeout(CATCH_UP_TIMEOUT, self.wait_for(has_reached)).await;
        result.map_err(|_| Error::Behind)
    }

    /// Waits for a state that a quorum has confirmed.
    pub(in crate::agent) async fn wait_until_loaded(&self) -> Arc<Snapshot> {
        self.wait_for(|_| true).await
    }

    async fn wait_for(&self, condition: impl Fn(&Snapshot) -> bool) -> Arc<Snapshot> {
        let mut current = self.current.subscribe();
        let is_met = |view: &Snapshot| !view.is_provisional && condition(view);
        let result = current.wait_for(|view| view.as_deref().is_some_and(is_met)).await;
        (result.ok().and_then(|view| view.clone())).expect("`self` holds the sender, and the condition excludes `None`")
    }

    /// Keeps the view current.
    pub(in crate::agent) async fn run(&self) -> Infallible {
        let stale = async {
            tokio::select! {
                biased;
                _ = self.wait_until_loaded() => None,
                snapshot = stale_start::read(&self.subscription, &self.empty) => Some(snapshot),
            }
        };
        tokio::select! {
            biased;
            never = self.keep_following() => match never {},
            Some(snapshot) = stale, if self.subscription.remote.is_none() => {
                self.publish(Arc::new(snapshot), None, History::Restarted);
            }
        }
        self.keep_following().await
    }

    async fn keep_following(&self) -> Infallible {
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
        // The instances that have changed since the last published snapshot, or `None` if any may have.
        let mut changed = Some(Vec::new());
        let mut history = History::Restarted;
        loop {
            let event = watcher.next_with(|index, received| {
                if index == 0 {
                    changes.clear();
                }
                changes.extend(take(received).into_iter().filter_map(Change::from_proto));
            });
            match event.await? {
                WatchEvent::Step(step) => {
                    if step.reset == Some(Reason::OtherCluster) {
                        history = History::Restarted;
                    }
                    changed.take_if(|keys| step.snapshot || keys.len() + changes.len() > TRACKED_CHANGES_MAX);
                    if let Some(keys) = &mut changed {
                        keys.extend(changes.iter().map(Change::key).cloned());
                    }
                    next.apply_step(&step, take(&mut changes));
                }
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
                (next.current_at, next.is_provisional) = (now.checked_sub(age), false);
                if let Some(old) = self.snapshot().ok().filter(|old| old.cluster_id != next.cluster_id)
                    && self.subscription.remote.is_none()
                {
                    next.rolled_back_leases = next.changed_leases(&old);
                }
                self.publish(Arc::new(next.clone()), changed.replace(Vec::new()).as_deref(), history);
                history = History::Continued;
            }
        }
    }

    fn publish(&self, mut snapshot: Arc<Snapshot>, changed: Option<&[InstanceKey]>, history: History) {
        let is_replaced = self.snapshot().is_ok_and(|old| {
            old.cluster_id != snapshot.cluster_id || (history == History::Restarted && old.revision > snapshot.revision)
        });
        let older = self.snapshot().ok().filter(|older| older.sequence != snapshot.sequence);
        let deliver = older.map(|older| {
            self.feeds.prepare(
                Transition {
                    older,
                    newer: Arc::clone(&snapshot),
                },
                changed,
            )
        });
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
            if let Some(deliver) = deliver {
                deliver();
            }
            if history == History::Continued
                && let Some(current) = current.as_ref().filter(|it| it.revision > snapshot.revision)
            {
                // `sync` has got ahead of the progress messages, or of the node that has reset the watch.
                Arc::make_mut(&mut snapshot).revision = current.revision;
            }
            *current = Some(snapshot);
        });
        if is_replaced {
            self.replaced_at.send_replace(Some(Instant::now()));
        }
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

#[cfg(test)]
mod tests {
    use roster_client::Options;

    use super::*;

    /// Returns the revision of a view that `sync` has moved from 5 to 9, after its watch has loaded revision 7.
    fn revision_after_reset(history: History) -> Revision {
        let client = Client::new("127.0.0.1:1".parse().unwrap(), Options::default());
        let view = View::new(client, Import::ALL, Snapshot::default());
        let mut watched = Snapshot::default();
        watched.apply([], Revision(5));
        view.publish(Arc::new(watched.at_revision(Revision(9))), None, History::Restarted);
        watched.apply([], Revision(7));
        view.publish(Arc::new(watched), None, history);
        assert_eq!(view.replacements().borrow().is_some(), history == History::Restarted);
        view.snapshot().unwrap().revision
    }

    #[tokio::test]
    async fn reset_by_a_lagging_node_keeps_the_revision() {
        assert_eq!(revision_after_reset(History::Continued), Revision(9));
    }

    #[tokio::test]
    async fn reset_after_a_rollback_lowers_the_revision() {
        assert_eq!(revision_after_reset(History::Restarted), Revision(7));
    }
}
