//! Stored keys and key ranges. Clients use stored keys for configuration, locks, elections and queues.

use std::sync::Arc;

use bytes::Bytes;

use super::{LeaseId, Revision, Text};

/// The estimated memory overhead of a stored key, excluding its name and value. This constant is part of the log
/// format, because the overhead counts towards `max_total_key_bytes`.
const KEY_OVERHEAD_BYTES: usize = 256;

/// A stored key-value pair. Unlike a key in a mount, it doesn't represent an instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredKey {
    pub key: Arc<[u8]>,
    pub value: Bytes,
    /// The shared lease that the key is attached to. The key is deleted when the lease expires or is revoked.
    pub lease_id: Option<LeaseId>,
    pub create_revision: Revision,
    pub mod_revision: Revision,
    /// The number of puts since the key was created, including the first.
    pub version: u64,
    /// `None` if all attributes have their defaults.
    pub attributes: Option<Box<KeyAttributes>>,
}

/// The data that Consul's API stores beside a value (docs/design/keys.md).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyAttributes {
    pub flags: u64,
    /// The number of times that the key has been locked.
    pub lock_index: u64,
    /// Only a key with a lease has a holder.
    pub holder: Option<LockHolder>,
}

/// The session that has locked a key. The session's lease is the key's lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockHolder {
    pub session: Text,
    /// The length of the key's lock delay, which starts when the lease ends.
    pub delay_ms: u32,
    /// If true, the end of the lease unlocks the key instead of deleting it.
    pub keeps_key: bool,
}

impl KeyAttributes {
    /// Returns the attributes in the form that a [`StoredKey`] has.
    pub fn into_stored(self) -> Option<Box<Self>> {
        (self != Self::default()).then(|| Box::new(self))
    }

    #[must_use]
    pub fn unlocked(&self) -> Self {
        Self { holder: None, ..*self }
    }
}

impl StoredKey {
    pub fn holder(&self) -> Option<&LockHolder> {
        self.attributes.as_ref()?.holder.as_ref()
    }

    /// Returns the size that counts towards `max_total_key_bytes`.
    pub fn size_bytes(&self) -> u64 {
        Self::size_of(&self.key, self.value.len()) as u64
    }

    pub fn size_of(key: &[u8], value_bytes: usize) -> usize {
        KEY_OVERHEAD_BYTES + key.len() + value_bytes
    }
}

/// The keys from `start` up to but excluding `end`. As in etcd, an empty `end` selects only the key `start`, and an
/// `end` of [`KeyRange::UNBOUNDED`] selects all keys from `start` on.
///
/// The methods that relate a range to mounts are defined in `mount::etcd`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRange {
    pub start: Vec<u8>,
    pub end: Vec<u8>,
}

impl KeyRange {
    pub const UNBOUNDED: &[u8] = &[0];

    pub fn new(start: &[u8], end: &[u8]) -> Self {
        let (start, end) = (start.into(), end.into());
        Self { start, end }
    }

    /// Returns the range of all keys that start with `prefix`.
    pub fn with_prefix(prefix: &[u8]) -> Self {
        let (start, end) = roster_api::etcd::prefix_range(prefix);
        Self { start, end }
    }

    pub fn is_single_key(&self) -> bool {
        self.end.is_empty()
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        match self.end.as_slice() {
            [] => key == self.start,
            end => key >= self.start.as_slice() && (end == Self::UNBOUNDED || key < end),
        }
    }
}
