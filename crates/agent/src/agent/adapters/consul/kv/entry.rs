//! Consul's view of a stored key.
//!
//! Consul has no keys that start with a slash. Those are left to etcd's programs, the mounts and the sessions, and
//! can be neither read nor deleted through Consul's API.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use serde::Serialize;

use crate::{
    agent::error::{Error, Result},
    model::{KeyRange, limits::KEY_MAX_BYTES},
    wire::etcd::{KeyAttributes, KeyValue, LockHolder},
};

/// Consul's default limit on a value.
pub(super) const VALUE_MAX_BYTES: usize = 512 << 10;

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Entry {
    pub(super) value: Bytes,
    pub(super) flags: u64,
    pub(super) lock_index: u64,
    pub(super) lock: Option<Lock>,
    /// The key's lease in etcd's API, or 0. Without a lock, another protocol has set it.
    pub(super) lease: i64,
    pub(super) create_index: i64,
    pub(super) modify_index: i64,
}

/// A session, in the form in which it holds a key.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Lock {
    pub(super) holder: LockHolder,
    /// The id of the session's lease in etcd's API.
    pub(super) lease: i64,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct EntryJson {
    lock_index: u64,
    key: String,
    flags: u64,
    value: Option<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    session: String,
    create_index: i64,
    modify_index: i64,
}

impl Entry {
    /// Returns the name and the entry of a stored key.
    pub(super) fn from_stored(kv: KeyValue) -> (String, Self) {
        let KeyAttributes {
            flags,
            lock_index,
            holder,
        } = kv.attributes.unwrap_or_default();
        let entry = Self {
            value: kv.value,
            flags,
            lock_index,
            lock: holder.map(|holder| Lock {
                holder,
                lease: kv.lease,
            }),
            lease: kv.lease,
            create_index: kv.create_revision,
            modify_index: kv.mod_revision,
        };
        (String::from_utf8_lossy(&kv.key).into_owned(), entry)
    }

    /// Returns the id of the session that holds the key, or an empty string.
    pub(super) fn session(&self) -> &str {
        self.lock.as_ref().map_or("", |lock| &lock.holder.session)
    }

    pub(super) fn to_json(&self, key: String) -> EntryJson {
        EntryJson {
            lock_index: self.lock_index,
            key,
            flags: self.flags,
            value: (!self.value.is_empty()).then(|| BASE64_STANDARD.encode(&self.value)),
            session: self.session().into(),
            create_index: self.create_index,
            modify_index: self.modify_index,
        }
    }
}

pub(super) fn validate_key(key: &str, is_prefix: bool) -> Result<()> {
    if key.is_empty() && !is_prefix {
        Err(Error::Invalid("Missing key name".into()))
    } else if key.starts_with('/') {
        Err(Error::Invalid("invalid key: must not start with a slash".into()))
    } else if key.len() > KEY_MAX_BYTES {
        Err(Error::Invalid(format!(
            "invalid key: has {} bytes; at most {KEY_MAX_BYTES} are allowed",
            key.len()
        )))
    } else {
        Ok(())
    }
}

/// Returns the ranges of a key, or of all of Consul's keys with that prefix.
pub(super) fn ranges(key: &str, is_prefix: bool) -> Vec<KeyRange> {
    match (key, is_prefix) {
        (_, false) => vec![KeyRange::new(key.as_bytes(), b"")],
        ("", true) => vec![KeyRange::new(b"\0", b"/"), KeyRange::new(b"0", KeyRange::UNBOUNDED)],
        (_, true) => vec![KeyRange::with_prefix(key.as_bytes())],
    }
}
