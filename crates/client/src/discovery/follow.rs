//! The task that keeps a discovery's list up to date, and decides when to leave a node.
//!
//! A hung node sends nothing, and a cut-off node reports a growing age. But so do all nodes of a cluster with slow
//! disks or links. Both limits therefore follow the client's [patience](crate::patience).

use std::{sync::Arc, time::Duration};

use roster_api::{
    error::{ApiError, Reason},
    time::duration_from_proto,
    v1::{self, watch_request::Start},
};
use tokio::time::{Instant, sleep};

use super::{
    list::{Origin, SharedList},
    listed::Listed,
};
use crate::{
    Client, ClockInstant, Error, ErrorKind, View, WatchEvent, Watcher,
    patience::{Event, LATE_AFTER, Patience, PatienceTracker},
};

/// The maximum backoff after an error that the watcher doesn't retry, such as a revoked token.
const BACKOFF_MAX: Duration = Duration::from_secs(2);

pub(super) struct Follower {
    client: Client,
    selector: v1::Selector,
    list: Arc<SharedList>,
    empty_grace: Duration,
    /// The end of the grace period, while the view is empty and the list isn't.
    keep_until: Option<ClockInstant>,
    /// The patience for the age of a remote datacenter, whose outage must not slow down the client's other waits.
    remote_patience: Option<PatienceTracker>,
}

impl Follower {
    pub(super) fn new(client: Client, selector: v1::Selector, list: Arc<SharedList>, empty_grace: Duration) -> Self {
        Self {
            remote_patience: selector.datacenter().map(|_| PatienceTracker::default()),
            client,
            selector,
            list,
            empty_grace,
            keep_until: None,
        }
    }

    /// Follows the list from `listed`, or from a list of its own. Never returns: an operator can correct even a
    /// permanent error, such as a missing grant.
    pub(super) async fn run(mut self, listed: Option<Listed>) {
        let mut backoff = self.client.backoff(BACKOFF_MAX);
        let mut result = match listed {
            Some(listed) => Ok(listed),
            None => self.read_list().await,
        };
        loop {
            let error = match result {
                Ok(listed) => self.watch(listed).await,
                Err(error) => Some(error),
            };
            if let Some(error) = error {
                if self.list.error().is_none_or(|last| last.reason() != error.reason()) {
                    tracing::warn!(%error, "cannot follow the instances, keeping the last list");
                }
                self.list.set_error(Some(error));
                sleep(backoff.next_delay()).await;
            }
            result = self.read_list().await;
        }
    }

    async fn read_list(&mut self) -> Result<Listed, Error> {
        let listed = Listed::read(&self.client, &self.selector).await?;
        self.publish(&listed.view, true, listed.origin.clone());
        Ok(listed)
    }

    /// Applies the changes after `listed`, until the watch fails permanently. Returns `None` if a node belongs to
    /// another cluster, because only a new linearizable list shows which cluster is the current one. With a
    /// datacenter in the selector, the node makes that choice.
    async fn watch(&mut self, listed: Listed) -> Option<Error> {
        let request = v1::WatchRequest {
            selector: Some(self.selector.clone()),
            start: listed.view.position().cloned().map(Start::After),
            progress_interval: None,
            max_age: None,
        };
        let mut watcher = Watcher::new(self.client.clone(), request)
            .on_shared_stream()
            .with_message_timeout(Patience::MIN.timeout())
            .with_view(listed.view);
        let mut listed_at = listed.origin.current_at;
        let (mut on_node_since, mut limit) = (Instant::now(), self.patience().age_limit());
        loop {
            let (message, is_changed) = match watcher.next().await {
                Ok(WatchEvent::Step(mut step)) => {
                    if step.reset == Some(v1::reset::Reason::OtherCluster) {
                        self.selector.datacenter()?;
                        listed_at = None;
                    }
                    (step.messages.pop().unwrap_or_default(), true)
                }
                Ok(WatchEvent::Progress(message)) => (message, false),
                Ok(WatchEvent::Resumed(_)) => {
                    (on_node_since, limit) = (Instant::now(), self.patience().age_limit());
                    continue;
                }
                Ok(WatchEvent::Interrupted(error)) => {
                    self.list.set_error(Some(error));
                    continue;
                }
                Err(error) => return Some(error),
            };
            let origin = Origin {
                datacenter: message.datacenter,
                current_at: watcher.current_at().max(listed_at),
            };
            self.publish(watcher.view(), is_changed, origin);

            let age = message.header.map_or(Duration::ZERO, |header| node_age(&header));
            // The growing age of a node that is cut off raises the patience, but must not raise its own limit.
            if age <= LATE_AFTER {
                limit = self.patience().age_limit();
            }
            if age <= limit {
                self.record(Event::of_response(age > LATE_AFTER));
                self.list.set_error(None);
            } else if on_node_since.elapsed() < limit / 2 {
                // Without a quorum all nodes are old, and the watch would move without a pause.
                self.record(Event::Late);
            } else {
                self.record(Event::Timeout);
                let detail = ApiError::new(Reason::TooStale, "the node has lost contact with the quorum");
                self.list
                    .set_error(Some(watcher.leave_node(ErrorKind::Api(Box::new(detail)))));
            }
        }
    }

    fn patience(&self) -> Patience {
        match &self.remote_patience {
            Some(tracker) => tracker.patience(Instant::now()),
            None => self.client.nodes.patience(),
        }
    }

    fn record(&mut self, event: Event) {
        match &mut self.remote_patience {
            Some(tracker) => tracker.record(event, Instant::now()),
            None => self.client.nodes.record(event),
        }
    }

    /// Shows `view` to the readers, unless it has just become empty.
    fn publish(&mut self, view: &View, is_changed: bool, origin: Origin) {
        if view.is_empty() && !self.list.instances().is_empty() {
            let now = self.client.now();
            if !self.keep_until.get_or_insert(now.after(self.empty_grace)).has_passed() {
                return;
            }
        }
        if self.keep_until.take().is_some() || is_changed {
            // The old age must never stand for the list of another datacenter.
            if self.list.origin().datacenter != origin.datacenter {
                self.list.set_origin(Origin {
                    current_at: None,
                    ..origin.clone()
                });
            }
            self.list.replace(view.instances().cloned().collect());
        }
        self.list.set_origin(origin);
    }
}

/// Returns the age of the state from which a node sent a message.
fn node_age(header: &v1::Header) -> Duration {
    let unknown = if header.stale { Duration::MAX } else { Duration::ZERO };
    header.age.and_then(duration_from_proto).unwrap_or(unknown)
}
