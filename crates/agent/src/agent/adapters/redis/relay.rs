//! Carries the messages of PUBLISH to the subscribers of all agents. Each message is a write to one stored key, which
//! an agent watches once it has had a subscriber. If the agent's token has no grant on that key, messages only reach
//! the subscribers of this agent.

use std::{collections::BTreeMap, convert::Infallible, sync::Arc, time::Duration};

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
            denial::Denial,
            keys::{Update, put_operation},
        },
        error::{Error, Result},
    },
    model::KeyRange,
    throttle::Throttle,
    wire::etcd::TxnRequest,
};

const KEY: &str = "/redis/message";
/// A subscriber that falls behind by more messages is disconnected.
const BACKLOG: usize = 1_024;
const RETRY_DELAY: Duration = Duration::from_secs(1);
const WARNING_INTERVAL: Duration = Duration::from_secs(3_600);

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
    write_denial: Mutex<Option<Denial>>,
    warnings: Throttle,
}

impl Default for Relay {
    fn default() -> Self {
        Self {
            messages: Feed::new(BACKLOG),
            status: watch::Sender::new(Status::Starting),
            wanted: Notify::new(),
            counts: Mutex::default(),
            write_denial: Mutex::default(),
            warnings: Throttle::new(WARNING_INTERVAL),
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
        let is_stored = self.store(backend, &message).await?;
        // Without a watch, a stored message wouldn't come back.
        if !is_stored || *self.status.borrow() == Status::NotAllowed {
            self.deliver(message);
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

    /// Writes the message to the key. Returns false if the token may not.
    async fn store(&self, backend: &Backend, message: &Message) -> Result<bool> {
        let was_denied = match &*self.write_denial.lock() {
            Some(denial) if denial.holds(backend) => return Ok(false),
            Some(denial) => denial.is_for_current_token(backend),
            None => false,
        };
        let request = TxnRequest {
            success: vec![put_operation(KEY, json!(message).to_string(), 0)],
            ..Default::default()
        };
        let denial = Denial::of_next_call(backend);
        match backend.keys().run_once(request).await {
            Ok(_) => {
                *self.write_denial.lock() = None;
                Ok(true)
            }
            // Messages within the agent don't need the cluster.
            Err(error) if error.is_not_allowed() || was_denied => {
                *self.write_denial.lock() = Some(denial);
                self.log_missing_grant();
                Ok(false)
            }
            Err(error) => Err(error),
        }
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
        self.wanted.notify_one();
        let mut status = self.status.subscribe();
        drop(timeout(limit, status.wait_for(|status| *status != Status::Starting)).await);
        match *self.status.borrow() {
            Status::Starting => Err(Error::Outdated),
            Status::Watching => Ok(()),
            Status::NotAllowed => {
                self.log_missing_grant();
                Ok(())
            }
        }
    }

    pub(in crate::agent) async fn run(&self, backend: &Backend) -> Infallible {
        self.wanted.notified().await;
        loop {
            let denial = Denial::of_next_call(backend);
            let Err(error) = self.follow(backend).await;
            let status = if error.is_not_allowed() || *self.status.borrow() == Status::NotAllowed {
                Status::NotAllowed
            } else {
                Status::Starting
            };
            if self.status.send_replace(status) == Status::Watching {
                self.messages.publish(&None, None);
            }
            sleep(RETRY_DELAY).await;
            while error.is_not_allowed() && denial.holds(backend) {
                sleep(RETRY_DELAY).await;
            }
        }
    }

    async fn follow(&self, backend: &Backend) -> Result<Infallible> {
        let mut watch = backend.keys().watch(&KeyRange::new(KEY.as_bytes(), &[]), 0).await?;
        if self.status.send_replace(Status::Watching) == Status::NotAllowed {
            // The subscribers have missed the messages of other agents.
            self.messages.publish(&None, None);
        }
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

    fn log_missing_grant(&self) {
        if self.warnings.allow() {
            tracing::warn!(
                target: "roster::agent::redis",
                "Redis messages stay within this agent: its token lacks a write grant on the key {KEY}"
            );
        }
    }
}
