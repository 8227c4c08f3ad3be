//! Computes a digest of those instance fields that must be identical on all nodes.

use roster_core::{model::Instance, wire::instance::instance_to_proto};
use sha2::{Digest as _, Sha256};

/// Returns the first eight bytes (big-endian) of the SHA-256 of the instance's protobuf encoding, with wall-clock times
/// removed and metadata sorted. Never returns 0, which is reserved for "no digest".
#[must_use]
pub fn digest(instance: &Instance) -> u64 {
    use prost::Message as _;
    let mut message = instance_to_proto(instance);
    (message.registered_at, message.updated_at) = (None, None);
    // Protobuf maps have no defined order, so hash the model's sorted metadata instead.
    message.metadata.clear();
    let mut hash = Sha256::new_with_prefix(message.encode_to_vec());
    for (name, value) in instance.spec.metadata.iter() {
        [name, value].into_iter().for_each(|text| hash_text(&mut hash, text));
    }
    truncated_hash(hash)
}

/// Hashes a string with a length prefix, so that the boundaries between strings are unambiguous.
pub(super) fn hash_text(hash: &mut Sha256, text: &str) {
    hash.update((text.len() as u64).to_be_bytes());
    hash.update(text);
}

/// Returns the first eight bytes (big-endian) of the hash; never 0.
pub(super) fn truncated_hash(hash: Sha256) -> u64 {
    let bytes = hash.finalize();
    let first = bytes
        .iter()
        .take(8)
        .fold(0, |value, byte| value << 8 | u64::from(*byte));
    first.max(1)
}
