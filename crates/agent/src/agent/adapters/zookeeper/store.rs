//! The agent's copy of the stored nodes, which one watch keeps current.

use std::{convert::Infallible, sync::Arc, time::Duration};

use tokio::{
    sync::{Notify, watch},
    task::coop::consume_budget,
    time::{sleep, timeout},
};

use super::stored::StoredNodes;
use crate::{
    agent::{
        backend::{
            CATCH_UP_TIMEOUT, Feed, Reader, SharedRead, Topic,
            keys::{KeyStore, Update, range_request},
        },
        error::{Error, Result},
    },
    model::{
        KeyRange,
        zookeeper::{KEYS, NodeResult},
    },
    throttle::Throttle,
    wire::{
        Reason,
        etcd::{RequestOp, TxnRequest, ZookeeperRequest},
        etcd_errors::UNKNOWN_OPERATION,
    },
};

/// A connection that falls behind by more revisions is closed.
const BACKLOG: usize = 1_024;
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The interval at which the node is asked for its progress while a request waits for it.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(20);

pub(super) const CLUSTER_TOO_OLD: &str =
    "writes of stored nodes need log format 5: upgrade all nodes, and run `roster cluster settings format-max=auto`";

/// A state that has events, or `None` if events were missed.
pub(super) type StoredChange = Option<Arc<StoredNodes>>;

pub(super) struct NodeStore {
    pub(super) keys: KeyStore,
    /// Has the revision 0 until it is loaded.
    current: watch::Sender<Arc<StoredNodes>>,
    changes: Feed<StoredChange>,
    latest: SharedRead<i64>,
    wants_progress: Arc<Notify>,
}

impl NodeStore {
    pub(super) fn new(keys: KeyStore) -> Self {
        Self {
            keys,
            current: watch::Sender::default(),
            changes: Feed::new(BACKLOG),
            latest: SharedRead::default(),
            wants_progress: Arc::default(),
        }
    }

    pub(super) fn nodes(&self) -> Arc<StoredNodes> {
        self.current.borrow().clone()
    }

    /// Returns a reader for the topics of subtrees. It has a change before [`Self::nodes`] shows it.
    pub(super) fn reader(&self) -> Reader<StoredChange> {
        self.changes.reader()
    }

    /// Returns a state that includes every write that was acknowledged before this call.
    pub(super) async fn sync(&self) -> Result<Arc<StoredNodes>> {
        let read = range_request(&KeyRange::new(KEYS.as_bytes(), &[]));
        let read = async { self.keys.list(vec![read]).await.map(|listing| listing.revision) };
        self.wait_for_revision(self.latest.run(Box::pin(read)).await?).await
    }

    /// Applies a request at most once, and waits until the copy has reached its revision.
    pub(super) async fn write(&self, author: Option<&str>, request: ZookeeperRequest) -> Result<Vec<NodeResult>> {
        let txn = TxnRequest {
            // A node that would ignore `zookeeper` refuses this.
            success: vec![RequestOp::default()],
            zookeeper: Some(request),
            ..Default::default()
        };
        let response = match self.keys.on_behalf_of(author).run_once(txn).await {
            Err(error) if is_too_old(&error) => return Err(Error::Invalid(CLUSTER_TOO_OLD.into())),
            result => result?,
        };
        let revision = response.header.unwrap_or_default().revision;
        if response.succeeded {
            self.wait_for_write(revision).await?;
        } else {
            self.wait_for_revision(revision).await?;
        }
        Ok(response.zookeeper)
    }

    /// Waits for a revision that has changed the keys. Its events come without a request for the node's progress.
    pub(super) async fn wait_for_write(&self, revision: i64) -> Result<Arc<StoredNodes>> {
        let mut current = self.current.subscribe();
        drop(timeout(PROGRESS_INTERVAL, current.wait_for(|nodes| nodes.revision >= revision)).await);
        self.wait_for_revision(revision).await
    }

    pub(super) async fn wait_for_revision(&self, revision: i64) -> Result<Arc<StoredNodes>> {
        let mut current = self.current.subscribe();
        let catch_up = async {
            while self.nodes().revision < revision {
                self.wants_progress.notify_one();
                let reached = current.wait_for(|nodes| nodes.revision >= revision);
                drop(timeout(PROGRESS_INTERVAL, reached).await);
            }
            self.nodes()
        };
        timeout(CATCH_UP_TIMEOUT, catch_up).await.map_err(|_| Error::Behind)
    }

    /// Keeps the copy current. Calls `report_loaded` after each attempt to load it, because an agent that may not read the
    /// keys can still serve its other protocols.
    pub(super) async fn run(&self, report_loaded: impl Fn()) -> Infallible {
        let warnings = Throttle::new(Duration::from_secs(30));
        loop {
            let Err(error) = self.follow(&report_loaded).await;
            report_loaded();
            if !error.is_temporary() && warnings.allow() {
                tracing::warn!(target: "roster::agent::zookeeper", %error, prefix = KEYS, "cannot read ZooKeeper's keys");
            }
            tracing::debug!(target: "roster::agent::zookeeper", %error, "reading ZooKeeper's keys again");
            sleep(RETRY_DELAY).await;
        }
    }

    async fn follow(&self, report_loaded: impl Fn()) -> Result<Infallible> {
        let range = KeyRange::with_prefix(KEYS.as_bytes());
        let (keys, revision) = self.keys.load(&range).await?;
        let mut nodes = tokio::task::spawn_blocking(move || StoredNodes::load(&keys, revision)).await?;
        nodes.sequence = self.nodes().sequence + 2;
        let watch = self.keys.watch(&range, revision + 1).await?;
        let mut watch = watch.with_progress_on_demand(Arc::clone(&self.wants_progress));
        self.publish(&nodes);
        report_loaded();
        loop {
            if nodes.revision != watch.next_revision() - 1 {
                nodes.revision = watch.next_revision() - 1;
                self.publish(&nodes);
            }
            let keys = match watch.next().await? {
                Update::Events(events) => Vec::from_iter(events.into_iter().filter_map(|event| event.kv)),
                Update::Interrupted(_) | Update::Resumed(_) => continue,
                Update::Compacted(_) => return Err(Error::Outdated),
            };
            for keys in keys.chunk_by(|a, b| a.mod_revision == b.mod_revision) {
                nodes.apply(keys);
                self.publish(&nodes);
                consume_budget().await;
            }
        }
    }

    fn publish(&self, nodes: &StoredNodes) {
        let nodes = Arc::new(nodes.clone());
        let steps = nodes.sequence - self.nodes().sequence;
        let find_topics = || nodes.events.iter().flat_map(|(_, path)| Topic::of_path(path)).collect();
        let topics = (steps == 1 && self.changes.has_subscriptions()).then(find_topics);
        self.current.send_modify(|current| {
            if steps > 0 {
                self.changes
                    .publish(&(steps == 1).then(|| Arc::clone(&nodes)), topics.as_ref());
            }
            *current = nodes;
        });
    }
}

fn is_too_old(error: &Error) -> bool {
    error.reason() == Some(Reason::FormatNotActive) || error.to_string().contains(UNKNOWN_OPERATION)
}
