//! Carries the messages of PUBLISH to the subscribers of all agents. Each message is a write to one stored key, which
//! an agent watches once it has had a subscriber. If the agent's token has no grant on that key, publishing and
//! subscribing fail.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::{
    sync::{Notify, watch},
    task::yield_now,
    time::{sleep, timeout},
};

use super::glob::matches_glob;
use crate::{
    agent::{
        backend::{
            Backend, Feed, Reader, Topic,
            keys::{Update, put_operation},
        },
        error::{Error, Result},
    },
    model::KeyRange,
    wire::etcd::TxnRequest,
};

const KEY: &str = "/redis/message";
/// A subscriber that falls behind by more messages is disconnected.
const BACKLOG: usize = 1_024;
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
pub(super) struct Message {
    pub(super) channel: String,
    pub(super) text: String,
    /// The revision of the registry that the publisher has seen. A subscriber that reacts must not read an older one.
    revision: i64,
}

/// Yields `None` if messages were lost.
pub(super) type Inbox = Reader<Option<Arc<Message>>>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Status {
    Starting,
    Watching,
    NotAllowed,
}

pub(in crate::agent) struct Relay {
    messages: Feed<Option<Arc<Message>>>,
    status: watch::Sender<Status>,
    wanted: Notify,
    /// The number of this agent's subscribers to each channel, and to each pattern.
    counts: Mutex<BTreeMap<(Topic, String), usize>>,
    /// True if a subscription has begun before the watch.
    has_early_subscribers: AtomicBool,
}

impl Default for Relay {
    fn default() -> Self {
        Self {
            messages: Feed::new(BACKLOG),
            status: watch::Sender::new(Status::Starting),
            wanted: Notify::new(),
            counts: Mutex::default(),
            has_early_subscribers: AtomicBool::new(false),
        }
    }
}

impl Relay {
    /// Sends a message. Returns the number of its receivers on this agent.
    pub(super) async fn publish(&self, backend: &Backend, channel: &str, text: &str) -> Result<usize> {
        let message = Message {
            channel: channel.into(),
            text: text.into(),
            revision: backend.snapshot()?.changed_at.as_i64(),
        };
        let request = TxnRequest {
            success: vec![put_operation(KEY, json!(message).to_string(), 0)],
            ..Default::default()
        };
        match backend.keys().run_once(request).await {
            Err(error) if error.is_not_allowed() => return Err(missing_grant()),
            result => drop(result?),
        }
        let (counts, exact) = (self.counts.lock(), Topic::channel(channel));
        let of_topic = |topic| {
            counts
                .range((topic, String::new())..)
                .take_while(move |(key, _)| key.0 == topic)
        };
        let candidates = Topic::of_message(channel).flat_map(of_topic);
        let matching = candidates.filter(|((topic, name), _)| *topic == exact || matches_glob(name, channel));
        Ok(matching.map(|(_, count)| count).sum())
    }

    pub(super) fn count_subscriber(&self, is_pattern: bool, name: &str, change: isize) {
        let topic = if is_pattern {
            Topic::pattern(name)
        } else {
            Topic::channel(name)
        };
        let (key, mut counts) = ((topic, name.to_owned()), self.counts.lock());
        let count = counts.remove(&key).unwrap_or(0).saturating_add_signed(change);
        counts.extend((count > 0).then_some((key, count)));
    }

    pub(super) fn inbox(&self) -> Inbox {
        self.messages.reader()
    }

    /// Waits until inboxes get all later messages.
    pub(super) async fn start(&self, limit: Duration) -> Result<()> {
        // The token may have gained the grant.
        self.status.send_modify(|status| {
            if *status == Status::NotAllowed {
                *status = Status::Starting;
            }
        });
        self.wanted.notify_one();
        let mut status = self.status.subscribe();
        let settled = timeout(limit, status.wait_for(|status| *status != Status::Starting)).await;
        match settled {
            Ok(Ok(status)) if *status == Status::Watching => Ok(()),
            Ok(Ok(_)) => Err(missing_grant()),
            _ => Err(Error::Outdated),
        }
    }

    /// Notes a subscription that goes ahead although [`Self::start`] has timed out. It may miss messages, so the
    /// subscribers are disconnected once the cluster responds.
    pub(super) fn admit_early_subscriber(&self) {
        self.has_early_subscribers.store(true, Ordering::Relaxed);
    }

    pub(in crate::agent) async fn run(&self, backend: &Backend) -> Infallible {
        self.wanted.notified().await;
        loop {
            let Err(error) = self.follow(backend).await;
            if error.is_not_allowed() {
                self.set_status(Status::NotAllowed);
                // Each rejected call adds a line to a node's audit log, so only a new subscriber causes another.
                self.wanted.notified().await;
            } else {
                self.set_status(Status::Starting);
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Changes the status, and disconnects the subscribers if they may have missed messages.
    fn set_status(&self, status: Status) {
        if status != Status::Starting && self.has_early_subscribers.swap(false, Ordering::Relaxed) {
            self.messages.publish(&None, None);
        }
        if self.status.send_replace(status) == Status::Watching {
            self.messages.publish(&None, None);
        }
    }

    async fn follow(&self, backend: &Backend) -> Result<Infallible> {
        let mut watch = backend.keys().watch(&KeyRange::new(KEY.as_bytes(), &[]), 0).await?;
        self.set_status(Status::Watching);
        loop {
            let events = match watch.next().await? {
                Update::Events(events) => events,
                Update::Interrupted(_) | Update::Resumed(_) => continue,
                Update::Compacted(_) => return Err(Error::Outdated),
            };
            for key in events.into_iter().filter_map(|event| event.kv) {
                let Ok(message) = serde_json::from_slice::<Message>(&key.value) else {
                    continue;
                };
                let cluster_id = backend.snapshot()?.cluster_id.clone();
                backend
                    .wait_for_revision(&cluster_id, message.revision.min(key.mod_revision))
                    .await?;
                self.deliver(message);
                yield_now().await;
            }
        }
    }

    fn deliver(&self, message: Message) {
        let topics = Topic::of_message(&message.channel).collect();
        self.messages.publish(&Some(Arc::new(message)), Some(&topics));
    }
}

fn missing_grant() -> Error {
    Error::Forbidden(format!(
        "messages travel through the key {KEY}, on which the agent's token has no grant: give the agent a token from \
         `roster auth token create NAME … --write-keys {KEY}`"
    ))
}
