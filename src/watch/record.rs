//! A published change. The history and the queues share it.

use std::{
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
};

use super::hub::View;
use crate::{
    model::{Instance, InstanceKey, Revision},
    registry::Change,
};

/// The estimated encoded size of a record's numbers, times and lease, with their tags.
const FIXED_BYTES: usize = 64;
/// The encoded size of a string's tag and length.
const TEXT_OVERHEAD_BYTES: usize = 3;

/// A published change, and its sizes.
#[derive(Debug)]
pub(super) struct Record {
    pub(super) change: Change,
    /// The previous state, if the change came from an installed snapshot. The revisions in between are unknown.
    pub(super) since: Option<Arc<View>>,
    /// The hash of the key. Changes with different hashes belong to different instances.
    pub(super) key_hash: u32,
    /// The size in a queue if the change is delivered as a put. 32 bits suffice, and there are many records.
    put_bytes: u32,
    /// The size in a queue if the change is delivered as a removal.
    remove_bytes: u32,
    /// The size in the history.
    history_bytes: u32,
}

impl Record {
    pub(super) fn new(change: Change, since: Option<Arc<View>>) -> Self {
        let put_bytes = change.after.as_deref().map_or(0, instance_bytes);
        let before_bytes = change.before.as_deref().map_or(0, instance_bytes);
        let remove_bytes = FIXED_BYTES + key_bytes(change.key());
        let mut hasher = DefaultHasher::new();
        change.key().hash(&mut hasher);
        Self {
            since,
            key_hash: high_half(hasher.finish()),
            put_bytes: to_u32(put_bytes),
            remove_bytes: to_u32(remove_bytes),
            history_bytes: to_u32(remove_bytes + put_bytes + before_bytes),
            change,
        }
    }

    pub(super) fn revision(&self) -> Revision {
        self.change.revision
    }

    pub(super) fn key(&self) -> &InstanceKey {
        self.change.key()
    }

    /// Returns the revision through which a watcher has received everything if this is its next change.
    pub(super) fn base(&self) -> Revision {
        self.since.as_ref().map_or_else(
            || Revision(self.revision().0.saturating_sub(1)),
            |older| older.state.revision(),
        )
    }

    pub(super) fn queue_bytes(&self, put: bool) -> usize {
        to_usize(if put { self.put_bytes } else { self.remove_bytes })
    }

    /// Returns the size in the history, including the replaced record, which often only the history keeps in memory.
    pub(super) fn history_bytes(&self) -> usize {
        to_usize(self.history_bytes)
    }
}

fn high_half(hash: u64) -> u32 {
    u32::try_from(hash >> 32).expect("the upper half has 32 bits")
}

/// Narrows a record's size to `u32`. The message size limit ensures that it fits.
fn to_u32(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

fn to_usize(bytes: u32) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// Returns the encoded size of an instance, or an estimate if it hasn't been encoded yet.
fn instance_bytes(instance: &Instance) -> usize {
    match instance.encoded.get() {
        Some(encoded) => encoded.len(),
        None => instance.spec.encoded_bytes() + FIXED_BYTES,
    }
}

fn key_bytes(key: &InstanceKey) -> usize {
    key.namespace.as_str().len() + key.service.as_str().len() + key.id.as_str().len() + 3 * TEXT_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::watch::sample;

    #[test]
    fn encoded_instance_counts_with_exact_size() {
        let change = sample::put(7, "web", "a", "z1");
        let encoded = bytes::Bytes::from_static(&[0; 1234]);
        change.after.as_ref().unwrap().encoded.set(encoded).unwrap();
        assert_eq!(Record::new(change, None).queue_bytes(true), 1234);
    }

    #[test]
    fn size_is_estimated_before_encoding() {
        let mut spec = sample::spec("web", "a", "z1");
        let lean = instance_bytes(&sample::instance(spec.clone(), 1));
        spec.metadata = [("key", "v".repeat(1000))].into_iter().collect();
        let fat = instance_bytes(&sample::instance(spec, 1));
        assert!((fat - lean).abs_diff(1003) < 16, "{lean} {fat}");
    }

    #[test]
    fn removal_is_small_in_queue_but_not_in_history() {
        let mut spec = sample::spec("web", "a", "z1");
        spec.metadata = [("key", "v".repeat(1000))].into_iter().collect();
        let removal = Change {
            revision: Revision(8),
            before: Some(Arc::new(sample::instance(spec, 1))),
            after: None,
            reason: None,
        };
        let record = Record::new(removal, None);
        assert!(record.queue_bytes(false) < 200);
        assert!(record.history_bytes() > 1000);
        assert_eq!(record.base(), Revision(7));
    }
}
