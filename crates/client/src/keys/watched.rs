//! A key whose value is kept up to date in the background.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use roster_api::etcd::rpc::event::EventType;
use tokio::{sync::watch, time::sleep};
use tokio_util::task::AbortOnDropHandle;

use super::{Entry, Keys};
use crate::{
    Error,
    key_client::{
        requests::{range_request, revision_of},
        watch::{KeyWatch, Update, WatchEnded},
    },
    lock,
};

const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// A configuration value. It keeps its last state through any outage, and its watch ends with its last clone.
#[derive(Clone, Debug)]
pub struct WatchedKey {
    entry: watch::Receiver<Option<Arc<Entry>>>,
    follower: Arc<Follower>,
    _task: Arc<AbortOnDropHandle<()>>,
}

impl Keys {
    /// Reads a key, which needn't exist, and starts following it.
    pub async fn watch(&self, key: impl AsRef<[u8]>) -> Result<WatchedKey, Error> {
        let follower = Arc::new(Follower {
            entry: watch::Sender::new(self.get(key.as_ref()).await?.map(Arc::new)),
            keys: self.clone(),
            key: key.as_ref().into(),
            error: Mutex::default(),
        });
        Ok(WatchedKey {
            entry: follower.entry.subscribe(),
            _task: Arc::new(AbortOnDropHandle::new(tokio::spawn(Arc::clone(&follower).run()))),
            follower,
        })
    }
}

impl WatchedKey {
    /// Returns the entry, or `None` if the key doesn't exist. Does no I/O.
    #[must_use]
    pub fn get(&self) -> Option<Arc<Entry>> {
        self.entry.borrow().clone()
    }

    /// Waits for a change that this method hasn't returned yet. Of several quick changes, it may only return the last.
    pub async fn changed(&mut self) -> Option<Arc<Entry>> {
        self.entry.changed().await.expect("this value holds the sender");
        self.entry.borrow_and_update().clone()
    }

    /// Returns the latest error while no node serves the watch.
    #[must_use]
    pub fn error(&self) -> Option<Error> {
        lock(&self.follower.error).clone()
    }
}

#[derive(Debug)]
struct Follower {
    keys: Keys,
    key: Vec<u8>,
    entry: watch::Sender<Option<Arc<Entry>>>,
    error: Mutex<Option<Error>>,
}

impl Follower {
    /// Reads the key again after any interruption, which covers compactions and replaced clusters.
    async fn run(self: Arc<Self>) {
        let mut backoff = self.keys.client.backoff(BACKOFF_MAX);
        loop {
            if let Err(error) = self.follow().await {
                let last = lock(&self.error).replace(error.clone());
                if last.is_none_or(|last| last.code() != error.code()) {
                    tracing::warn!(key = %self.key.escape_ascii(), %error, "cannot follow a key, keeping its last value");
                }
            }
            sleep(backoff.next_delay()).await;
        }
    }

    async fn follow(&self) -> Result<(), Error> {
        let key = self.key.as_slice();
        let mut watch = KeyWatch::open(&self.keys.client, &key, 0, false).await?;
        let mut read = self.keys.calls().range(range_request(&key)).await?;
        self.publish(read.kvs.pop().map(Entry::new));
        *lock(&self.error) = None;
        loop {
            let last_event = match watch.next().await {
                Ok(Update::Events(mut events)) => events.pop().unwrap_or_default(),
                Ok(Update::Interrupted(error)) | Err(WatchEnded::Call(error)) => return Err(error),
                Ok(Update::Compacted(_) | Update::Resumed(_)) | Err(WatchEnded::Other(_)) => return Ok(()),
            };
            let exists = last_event.r#type() == EventType::Put;
            if let Some(kv) = last_event.kv.filter(|kv| kv.mod_revision > revision_of(&read)) {
                self.publish(exists.then(|| Entry::new(kv)));
            }
        }
    }

    fn publish(&self, entry: Option<Entry>) {
        if self.entry.borrow().as_deref() != entry.as_ref() {
            self.entry.send_replace(entry.map(Arc::new));
        }
    }
}
