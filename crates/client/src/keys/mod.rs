//! Stored keys, and the configuration values, locks and elections that are made of them.

mod first_value;
mod lock;
mod watched;

use std::str::Utf8Error;

use roster_api::etcd::rpc::{
    DeleteRangeRequest, KeyValue, PutRequest, TxnRequest, TxnResponse, request_op::Request, response_op::Response,
};

pub use self::{
    lock::{Leader, Lock, LockRequest},
    watched::{WatchKeyError, WatchedKey},
};
use crate::{
    Client, Error, ErrorKind,
    key_client::{
        KeyClient, Pages,
        candidate::KEY_GONE,
        requests::{Prefix, compare_create_revision, compare_mod_revision, key_only_request, operation, range_request},
    },
};

/// A node returns fewer if the values are large.
const PAGE_KEYS: usize = 1_000;

/// The failure of a write or of a lock.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KeyError {
    /// The cluster has rejected the call, or is unavailable. [`Error::outcome`] says whether a write may have happened.
    #[error(transparent)]
    Call(#[from] Error),
    /// The key doesn't have the revision of [`Condition::revision`]. Nothing was written.
    #[error("the key has changed; read it again before retrying")]
    Changed,
    /// The lock, or the place in its queue, is gone for this reason. Nothing was written.
    #[error("the lock is lost: {0}")]
    LockLost(String),
    /// The name of a lock is empty.
    #[error("the name of a lock must not be empty")]
    EmptyName,
}

/// A key and its value.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry {
    /// The key.
    pub key: Vec<u8>,
    /// The value.
    pub value: Vec<u8>,
    /// The revision of the last change.
    pub revision: i64,
}

impl Entry {
    fn new(kv: KeyValue) -> Self {
        Self {
            key: kv.key,
            value: kv.value.to_vec(),
            revision: kv.mod_revision,
        }
    }

    /// Returns the value as text.
    pub fn text(&self) -> Result<&str, Utf8Error> {
        str::from_utf8(&self.value)
    }
}

/// The conditions of a write, which the cluster checks atomically with it.
#[derive(Clone, Debug, Default)]
pub struct Condition {
    revision: Option<i64>,
    /// The key and the fencing token of a lock.
    lock: Option<(String, i64)>,
}

impl Condition {
    /// Requires that the key was last changed at this revision. With 0, it must not exist.
    #[must_use]
    pub fn revision(self, revision: i64) -> Self {
        Self {
            revision: Some(revision),
            ..self
        }
    }
}

/// Reads and writes stored keys. Reads are linearizable, and a write is applied at most once.
///
/// Keys are those of the local cluster, and belong to no namespace.
#[derive(Clone, Debug)]
pub struct Keys {
    client: Client,
}

impl Client {
    /// Returns the stored keys.
    #[must_use]
    pub fn keys(&self) -> Keys {
        Keys { client: self.clone() }
    }
}

impl Keys {
    /// Reads a key.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Entry>, Error> {
        let mut response = self.calls().range(range_request(&key.as_ref())).await?;
        Ok(response.kvs.pop().map(Entry::new))
    }

    /// Reads all keys that start with `prefix`, in order and at one revision.
    pub async fn list(&self, prefix: impl AsRef<[u8]>) -> Result<Vec<Entry>, Error> {
        let mut pages = Pages::at_one_revision(self.calls(), range_request(&Prefix(prefix.as_ref().into())));
        let mut entries = Vec::new();
        while let Some(page) = pages.next(PAGE_KEYS).await? {
            entries.extend(page.kvs.into_iter().map(Entry::new));
        }
        Ok(entries)
    }

    /// Sets a key, and returns its new revision.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl Into<Vec<u8>>) -> Result<i64, KeyError> {
        self.put_if(key, value, Condition::default()).await
    }

    /// Like [`Keys::put`], but fails unless `condition` holds.
    pub async fn put_if(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Vec<u8>>,
        condition: Condition,
    ) -> Result<i64, KeyError> {
        let key = key.as_ref();
        let put = PutRequest {
            key: key.into(),
            value: value.into(),
            ..Default::default()
        };
        let response = self.write(key, Request::RequestPut(put), condition).await?;
        Ok(response.header.ok_or_else(|| self.incomplete())?.revision)
    }

    /// Deletes a key. Returns true if it existed.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<bool, KeyError> {
        self.delete_if(key, Condition::default()).await
    }

    /// Like [`Keys::delete`], but fails unless `condition` holds.
    pub async fn delete_if(&self, key: impl AsRef<[u8]>, condition: Condition) -> Result<bool, KeyError> {
        let key = key.as_ref();
        let delete = DeleteRangeRequest {
            key: key.into(),
            ..Default::default()
        };
        let mut response = self.write(key, Request::RequestDeleteRange(delete), condition).await?;
        match response.responses.pop().and_then(|op| op.response) {
            Some(Response::ResponseDeleteRange(result)) => Ok(result.deleted > 0),
            _ => Err(self.incomplete().into()),
        }
    }

    async fn write(&self, key: &[u8], write: Request, condition: Condition) -> Result<TxnResponse, KeyError> {
        let mut txn = TxnRequest {
            compare: Vec::from_iter(condition.revision.map(|revision| compare_mod_revision(key, revision))),
            success: vec![operation(write)],
            ..Default::default()
        };
        if let Some((lock_key, token)) = &condition.lock {
            txn.compare.push(compare_create_revision(lock_key.as_bytes(), *token));
            txn.failure
                .push(operation(Request::RequestRange(key_only_request(lock_key.as_bytes()))));
        }
        let mut response = self.calls().txn_deduplicated(txn).await?;
        if response.succeeded {
            return Ok(response);
        }
        let current_token = match response.responses.pop().and_then(|op| op.response) {
            Some(Response::ResponseRange(read)) => read.kvs.first().map(|kv| kv.create_revision),
            _ => None,
        };
        if current_token == condition.lock.map(|(_, token)| token) {
            Err(KeyError::Changed)
        } else {
            Err(KeyError::LockLost(KEY_GONE.into()))
        }
    }

    fn calls(&self) -> KeyClient<'_> {
        KeyClient::new(&self.client)
    }

    fn incomplete(&self) -> Error {
        self.client
            .nodes
            .current()
            .error(ErrorKind::Incomplete("the result of the write"))
    }
}
