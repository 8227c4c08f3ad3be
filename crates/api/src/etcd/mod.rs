//! etcd's API, through which the nodes serve stored keys. It is not a part of this crate's stable interface.

pub mod errors;

/// The messages and client stubs of `proto/etcd/rpc.proto`.
#[allow(
    clippy::all,
    clippy::pedantic,
    clippy::unwrap_used,
    clippy::allow_attributes_without_reason,
    reason = "generated"
)]
pub mod rpc {
    include!("../../generated/etcdserverpb.rs");
}

/// The lowest lease id that a caller may choose. Flipping this bit converts between Roster's ids and etcd's.
pub const CHOSEN_LEASE_BIT: i64 = 1 << 62;

/// Returns the `key` and the `range_end` that select all keys that start with `prefix`.
#[must_use]
pub fn prefix_range(prefix: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let end = match prefix.iter().rposition(|byte| *byte < u8::MAX) {
        Some(last) => [&prefix[..last], &[prefix[last] + 1]].concat(),
        None => vec![0],
    };
    // No key is empty, so the smallest possible key is a single zero byte.
    (if prefix.is_empty() { vec![0] } else { prefix.into() }, end)
}
