//! Finds the value from which a watched key starts: the current one, a node's stale one, or the cached one.

use std::sync::Arc;

use prost::Message as _;
use roster_api::etcd::rpc::{KeyValue, RangeRequest, RangeResponse};

use super::{Entry, Keys, WatchKeyError};
use crate::{
    Client, ClockInstant, Error,
    age::current_at,
    cache_file::{CacheFile, CacheFormat},
    first_read::{NotCurrent, Reading, read_first},
    key_client::{KeyClient, requests::range_request},
};

pub(super) struct FirstValue {
    pub(super) entry: Option<Arc<Entry>>,
    pub(super) current_at: Option<ClockInstant>,
    /// The reason why the value isn't current.
    pub(super) error: Option<Error>,
}

impl FirstValue {
    pub(super) async fn read(keys: &Keys, key: &[u8]) -> Result<Self, Error> {
        match Self::from_cluster(keys, key).await {
            Ok(value) => Ok(value),
            Err(NotCurrent { error, stale }) => match stale {
                Some(stale) => Ok(stale.instead_of_current(key, error, "a node's stale")),
                None => Err(error),
            },
        }
    }

    pub(super) async fn read_cached(keys: &Keys, key: &[u8], cache: &ValueCache) -> Result<Self, WatchKeyError> {
        let cached = cache.load().await?;
        let NotCurrent { error, stale } = match Self::from_cluster(keys, key).await {
            Ok(value) => {
                cache.save(value.entry.clone()).await?;
                return Ok(value);
            }
            Err(not_current) => not_current,
        };
        let cache_age = cache.age().await;
        match (stale, cached.filter(|_| !error.is_permanent())) {
            (Some(stale), cached) if cached.is_none() || stale.is_younger_than(cache_age) => {
                Ok(stale.instead_of_current(key, error, "a node's stale"))
            }
            (_, Some(entry)) => Ok(Self::new(entry, None).instead_of_current(key, error, "the cached")),
            (_, None) => Err(error.into()),
        }
    }

    fn new(entry: Option<Arc<Entry>>, current_at: Option<ClockInstant>) -> Self {
        Self {
            entry,
            current_at,
            error: None,
        }
    }

    fn instead_of_current(self, key: &[u8], error: Error, origin: &str) -> Self {
        tracing::warn!(key = %key.escape_ascii(), %error, "cluster is unavailable, using {origin} value");
        Self {
            error: Some(error),
            ..self
        }
    }

    async fn from_cluster(keys: &Keys, key: &[u8]) -> Result<Self, NotCurrent<Self>> {
        let sent_at = keys.client.now();
        let current = async { Ok(Self::new(keys.get(key).await?.map(Arc::new), Some(sent_at))) };
        read_first(&keys.client, current, |node| Self::read_stale(node, key.to_vec())).await
    }

    async fn read_stale(node: Client, key: Vec<u8>) -> Option<Self> {
        // etcd's header has no age, but the age of an earlier state of the node also bounds that of the value.
        let sent_at = node.now();
        let earlier = node.local_header().await.ok()?;
        let request = RangeRequest {
            serializable: true,
            ..range_request(&key.as_slice())
        };
        let mut read = KeyClient::new(&node).range(request).await.ok()?;
        // Behind a proxy, the two calls may reach different nodes.
        let later = read.header.unwrap_or_default();
        let is_later = format!("{:016x}", later.cluster_id) == earlier.cluster_id && later.revision >= earlier.revision;
        let current_at = current_at(Some(&earlier), sent_at).filter(|_| is_later);
        Some(Self::new(read.kvs.pop().map(Entry::new).map(Arc::new), current_at))
    }
}

impl Reading for FirstValue {
    fn current_at(&self) -> Option<ClockInstant> {
        self.current_at
    }

    fn is_empty(&self) -> bool {
        self.entry.is_none()
    }
}

pub(super) type ValueCache = CacheFile<ValueFormat>;

/// The file has a `RangeRequest` for the key and a `RangeResponse`, each with its length.
#[derive(Clone)]
pub(super) struct ValueFormat {
    pub(super) key: Vec<u8>,
}

impl CacheFormat for ValueFormat {
    type Value = Option<Arc<Entry>>;

    const MAGIC: &[u8] = b"roster key 1\n";

    fn encode(&self, entry: &Self::Value) -> Vec<u8> {
        let kv = entry.as_deref().map(|entry| KeyValue {
            key: entry.key.clone(),
            value: entry.value.clone().into(),
            mod_revision: entry.revision,
            ..Default::default()
        });
        let response = RangeResponse {
            kvs: Vec::from_iter(kv),
            ..Default::default()
        };
        let request = range_request(&self.key.as_slice()).encode_length_delimited_to_vec();
        [request, response.encode_length_delimited_to_vec()].concat()
    }

    fn decode(&self, mut contents: &[u8]) -> Option<Self::Value> {
        let request = RangeRequest::decode_length_delimited(&mut contents).ok()?;
        let mut response = RangeResponse::decode_length_delimited(&mut contents).ok()?;
        (request.key == self.key).then(|| response.kvs.pop().map(Entry::new).map(Arc::new))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_value_of_the_same_key_is_decoded() {
        let [format, other] = ["a", "b"].map(|key| ValueFormat { key: key.into() });
        let entry = Entry {
            key: "a".into(),
            value: "1".into(),
            revision: 7,
        };
        for value in [None, Some(Arc::new(entry))] {
            let whole = format.encode(&value);
            assert_eq!(format.decode(&whole), Some(value));
            assert_eq!(other.decode(&whole), None);
            assert!((0..whole.len()).all(|length| format.decode(&whole[..length]).is_none()));
        }
    }
}
