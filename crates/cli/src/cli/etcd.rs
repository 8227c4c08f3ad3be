//! Translates the errors and the lease ids of the nodes' etcd API for the commands.

use roster_client::KeyError;

use super::failure::Failure;
use crate::{
    key_client::watch::WatchEnded,
    model::{KeyRange, LeaseId},
    mount::etcd::lease_to_etcd,
    wire::etcd_errors,
};

pub(super) const NAMESPACE_FLAG_ERROR: &str =
    "keys and locks have no namespace: remove --namespace, and use a prefix such as prod/";
/// Advice for other etcd errors, by the prefix of their message.
const ADVICE: [(&str, &str); 3] = [
    (
        etcd_errors::NO_SPACE,
        "delete keys, increase total-key-bytes with `roster cluster settings`, or free up disk space on the nodes",
    ),
    (
        etcd_errors::COMPACTED,
        "`roster kv history KEY` shows where the node's history starts",
    ),
    (
        etcd_errors::TIMED_OUT,
        "`roster cluster status` shows which nodes are down",
    ),
];

impl From<WatchEnded> for Failure {
    fn from(ended: WatchEnded) -> Self {
        match ended {
            WatchEnded::Call(error) => error.into(),
            WatchEnded::Other(reason) => Self::Other(reason),
        }
    }
}

impl From<KeyError> for Failure {
    fn from(error: KeyError) -> Self {
        match error {
            KeyError::Call(error) => error.into(),
            KeyError::LockLost(reason) => Self::LockLost(reason),
            error => Self::Other(error.to_string()),
        }
    }
}

pub(super) fn one_key(key: &[u8]) -> KeyRange {
    KeyRange::new(key, &[])
}

/// Converts a Roster lease id to the corresponding etcd lease id.
pub(super) fn etcd_lease_id(id: i64) -> i64 {
    lease_to_etcd(LeaseId(id.unsigned_abs()))
}

/// Returns the hint to show for an etcd API error, if any.
pub(super) fn advice(message: &str) -> Option<&'static str> {
    let found = ADVICE.iter().find(|(start, _)| message.starts_with(start));
    found.map(|(_, advice)| *advice)
}

#[cfg(test)]
mod tests {
    use crate::model::KeyRange;

    #[test]
    fn prefix_end_increments_last_non_ff_byte() {
        for (prefix, key, range_end) in [
            (&b"a/"[..], &b"a/"[..], &b"a0"[..]),
            (b"a\xff", b"a\xff", b"b"),
            (b"\xff", b"\xff", b"\0"),
            (b"", b"\0", b"\0"),
        ] {
            assert_eq!(KeyRange::with_prefix(prefix), KeyRange::new(key, range_end));
        }
    }
}
