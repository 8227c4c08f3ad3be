//! A key whose value is kept up to date in the background.

use std::{
    io,
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

use roster_api::etcd::rpc::{RangeResponse, event::EventType};
use tokio::{sync::watch, time::sleep};
use tokio_util::task::AbortOnDropHandle;

use super::{
    Entry, Keys,
    first_value::{FirstValue, ValueCache, ValueFormat},
};
use crate::{
    ClockInstant, Error,
    cache_file::CacheError,
    key_client::{
        requests::{key_only_request, range_request, revision_of},
        watch::{KeyWatch, Update, WatchEnded},
    },
    lock,
};

const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// The interval between the linearizable reads that bound the age.
const AGE_INTERVAL: Duration = Duration::from_secs(2);

/// The reason why a [`WatchedKey`] with a cache file didn't start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WatchKeyError {
    /// The cluster rejected the request, or neither a node nor the cache file has the key's state.
    #[error(transparent)]
    Call(#[from] Error),
    /// The cache file can't be read or written, or has other contents.
    #[error("cannot use the cache file {}: {source}", path.display())]
    Cache {
        /// The path of the file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

impl From<CacheError> for WatchKeyError {
    fn from(CacheError { path, source }: CacheError) -> Self {
        Self::Cache { path, source }
    }
}

/// A configuration value. It keeps its last state through any outage, and its watch ends with its last clone.
#[derive(Clone, Debug)]
pub struct WatchedKey {
    entry: watch::Receiver<Option<Arc<Entry>>>,
    follower: Arc<Follower>,
    _task: Arc<AbortOnDropHandle<()>>,
}

impl Keys {
    /// Reads a key, which needn't exist, and starts following it. If no quorum responds within half of the client's
    /// timeout, the first value comes from a single node, and [`WatchedKey::age`] says how old it is.
    pub async fn watch(&self, key: impl AsRef<[u8]>) -> Result<WatchedKey, Error> {
        let first = FirstValue::read(self, key.as_ref()).await?;
        Ok(WatchedKey::start(self, key.as_ref(), first, None))
    }

    /// Like [`Keys::watch`], but keeps the value in a file, and starts from that file if the cluster is unavailable.
    /// Each key needs a file of its own. Only its owner can read the file, but it isn't encrypted.
    pub async fn watch_with_cache(
        &self,
        key: impl AsRef<[u8]>,
        cache_file: impl Into<PathBuf>,
    ) -> Result<WatchedKey, WatchKeyError> {
        let key = key.as_ref();
        let cache = ValueCache::new(cache_file.into(), ValueFormat { key: key.into() });
        let first = FirstValue::read_cached(self, key, &cache).await?;
        Ok(WatchedKey::start(self, key, first, Some(cache)))
    }
}

impl WatchedKey {
    fn start(keys: &Keys, key: &[u8], first: FirstValue, cache: Option<ValueCache>) -> Self {
        let is_saved = first.error.is_none();
        let follower = Arc::new(Follower {
            keys: keys.clone(),
            key: key.into(),
            entry: watch::Sender::new(first.entry),
            status: Mutex::new(Status {
                revision: 0,
                current_at: first.current_at,
                error: first.error,
            }),
        });
        let (entry, mut changes) = (follower.entry.subscribe(), follower.entry.subscribe());
        let task = {
            let follower = Arc::clone(&follower);
            async move {
                let Some(cache) = cache else {
                    return follower.run().await;
                };
                // A node's stale value isn't in the file yet, and may turn out to be current.
                if !is_saved && first.current_at.is_some() {
                    changes.mark_changed();
                }
                tokio::join!(follower.run(), cache.follow(changes));
            }
        };
        Self {
            entry,
            follower,
            _task: Arc::new(AbortOnDropHandle::new(tokio::spawn(task))),
        }
    }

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

    /// Returns an upper bound on the age of the entry: it reflects every write that was acknowledged longer ago. With a
    /// healthy cluster, the bound stays below 3 s, and changes arrive within milliseconds.
    ///
    /// Returns `None` for a value from the cache file, or from a node that has had no quorum since its start.
    #[must_use]
    pub fn age(&self) -> Option<Duration> {
        lock(&self.follower.status).current_at.map(ClockInstant::elapsed)
    }

    /// Returns the latest error while no node serves the watch.
    #[must_use]
    pub fn error(&self) -> Option<Error> {
        lock(&self.follower.status).error.clone()
    }
}

#[derive(Debug)]
struct Follower {
    keys: Keys,
    key: Vec<u8>,
    entry: watch::Sender<Option<Arc<Entry>>>,
    status: Mutex<Status>,
}

#[derive(Debug)]
struct Status {
    /// The entry reflects all changes up to this revision.
    revision: i64,
    current_at: Option<ClockInstant>,
    error: Option<Error>,
}

impl Follower {
    /// Reads the key again after any interruption, which covers compactions and replaced clusters.
    async fn run(&self) {
        let mut backoff = self.keys.client.backoff(BACKOFF_MAX);
        loop {
            if let Err(error) = self.follow().await {
                let last = lock(&self.status).error.replace(error.clone());
                if last.is_none_or(|last| last.code() != error.code()) {
                    tracing::warn!(key = %self.key.escape_ascii(), %error, "cannot follow a key, keeping its last value");
                }
            }
            sleep(backoff.next_delay()).await;
        }
    }

    async fn follow(&self) -> Result<(), Error> {
        let key = self.key.as_slice();
        let watch = KeyWatch::open(&self.keys.client, &key, 0, false).await?;
        let sent_at = self.keys.client.now();
        let read = self.keys.calls().range(range_request(&key)).await?;
        let (cluster_id, revision) = (cluster_of(&read), revision_of(&read));
        self.publish(into_entry(read));
        *lock(&self.status) = Status {
            revision,
            current_at: Some(sent_at),
            error: None,
        };
        tokio::select! {
            result = self.apply_events(watch) => result,
            () = self.confirm_regularly(cluster_id) => Ok(()),
        }
    }

    async fn apply_events(&self, mut watch: KeyWatch) -> Result<(), Error> {
        loop {
            let last_event = match watch.next().await {
                Ok(Update::Events(mut events)) => events.pop().unwrap_or_default(),
                Ok(Update::Interrupted(error)) | Err(WatchEnded::Call(error)) => return Err(error),
                Ok(Update::Compacted(_) | Update::Resumed(_)) | Err(WatchEnded::Other(_)) => return Ok(()),
            };
            let exists = last_event.r#type() == EventType::Put;
            if let Some(kv) = last_event.kv
                && self.advance_to(kv.mod_revision)
            {
                self.publish(exists.then(|| Entry::new(kv)));
            }
        }
    }

    /// Returns if a read shows another history. A failed read only lets the age grow.
    async fn confirm_regularly(&self, cluster_id: u64) {
        loop {
            sleep(AGE_INTERVAL).await;
            match self.confirm(cluster_id).await {
                Ok(true) => {}
                Ok(false) => return,
                Err(error) => tracing::debug!(%error, "cannot measure the age of a key"),
            }
        }
    }

    /// Makes the entry current with a linearizable read. Returns false if that read is from another history.
    async fn confirm(&self, cluster_id: u64) -> Result<bool, Error> {
        let (sent_at, known) = (self.keys.client.now(), lock(&self.status).revision);
        let mut read = self.keys.calls().range(key_only_request(&self.key)).await?;
        let version = self.entry.borrow().as_ref().map(|entry| entry.revision);
        let has_changed = read.kvs.first().map(|kv| kv.mod_revision) != version;
        if has_changed {
            read = self.keys.calls().range(range_request(&self.key.as_slice())).await?;
        }
        if cluster_of(&read) != cluster_id || revision_of(&read) < known {
            return Ok(false);
        }
        if self.advance_to(revision_of(&read)) && has_changed {
            self.publish(into_entry(read));
        }
        lock(&self.status).current_at = Some(sent_at);
        Ok(true)
    }

    /// Returns false if the entry already reflects `revision`.
    fn advance_to(&self, revision: i64) -> bool {
        let known = &mut lock(&self.status).revision;
        std::mem::replace(known, revision.max(*known)) < revision
    }

    fn publish(&self, entry: Option<Entry>) {
        if self.entry.borrow().as_deref() != entry.as_ref() {
            self.entry.send_replace(entry.map(Arc::new));
        }
    }
}

fn cluster_of(read: &RangeResponse) -> u64 {
    read.header.as_ref().map_or(0, |header| header.cluster_id)
}

fn into_entry(mut read: RangeResponse) -> Option<Entry> {
    read.kvs.pop().map(Entry::new)
}
