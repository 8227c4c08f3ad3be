//! Ids and counters, each with its own type so that they can't be confused.

use std::{
    fmt,
    num::{NonZeroU32, NonZeroU64},
};

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

macro_rules! u64_newtype {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl $name {
            /// Converts to `i64`, because the API has no unsigned 64-bit fields. Values never exceed `i64::MAX`:
            /// parsing rejects larger values, and no counter grows that large.
            pub fn as_i64(self) -> i64 {
                i64::try_from(self.0).unwrap_or(i64::MAX)
            }
        }
    };
}

u64_newtype! {
    /// A node's id in the cluster. It isn't reused after the node has been removed.
    NodeId
}
u64_newtype! {
    /// A Raft term.
    Term
}
u64_newtype! {
    /// A position in the Raft log, starting at 0.
    LogIndex
}
u64_newtype! {
    /// A position in the registry's history. Each command that changes something increments the revision by one, and so
    /// does each lease expiry. An empty registry is at revision 0, and a new cluster at revision 1.
    Revision
}
u64_newtype! {
    /// A lease's id. The state machine assigns ids in sequence and never reuses them. Each cluster starts the sequence
    /// at a random point. Callers may choose ids starting at [`LeaseId::FIRST_CALLER_CHOSEN`].
    LeaseId
}
u64_newtype! {
    /// A number that increases each time an instance restarts. It is used to reject writes from the instance's previous
    /// processes. 0 means unset.
    Incarnation
}

impl Revision {
    /// Converts a revision from its signed API representation. Negative values become 0.
    pub fn from_i64(revision: i64) -> Self {
        Self(revision.try_into().unwrap_or(0))
    }

    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl LeaseId {
    /// The smallest id that a caller may choose. The state machine assigns the ids below it.
    pub const FIRST_CALLER_CHOSEN: Self = Self(roster_api::etcd::CHOSEN_LEASE_BIT.cast_unsigned());

    /// Returns true if the id is in the range for caller-chosen ids, which extends to `i64::MAX`.
    pub fn is_caller_chosen(self) -> bool {
        self >= Self::FIRST_CALLER_CHOSEN && i64::try_from(self.0).is_ok()
    }
}

/// The id of a cluster: a random nonzero number, generated when the cluster is created and printed as 16 hex digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(NonZeroU64);

impl ClusterId {
    /// Returns `None` for 0, which means "no cluster".
    pub fn new(id: u64) -> Option<Self> {
        NonZeroU64::new(id).map(Self)
    }

    /// Parses a cluster id from 16 hex digits.
    pub fn parse(text: &str) -> Option<Self> {
        let well_formed = text.len() == 16 && text.bytes().all(|b| b.is_ascii_hexdigit());
        Self::new(u64::from_str_radix(text, 16).ok().filter(|_| well_formed)?)
    }

    /// Returns the id for a cluster restored from a backup of this cluster. The new id keeps the upper 32 bits, and
    /// uses `random` to change the lower 32 bits.
    #[must_use]
    pub fn descendant(self, random: NonZeroU32) -> Self {
        Self::new(self.0.get() ^ u64::from(random.get())).unwrap_or(Self(NonZeroU64::MAX))
    }

    /// Returns the number of lease ids that a new cluster skips, so that it doesn't assign the ids of another cluster.
    /// The ids stay well below 2^53, so clients can still hold them in a double.
    pub fn lease_id_offset(self) -> u64 {
        self.0.get() % (1 << 52)
    }

    pub fn as_u64(self) -> u64 {
        self.0.get()
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Identifies a call and all of its retries.
///
/// Holds the first 16 bytes of a hash of the client's `request_id`, so all ids have the same size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub [u8; 16]);

impl RequestId {
    pub fn from_text(text: &str) -> Self {
        Self::from_hash(Sha256::new_with_prefix(text))
    }

    /// Derives a scoped id by hashing this id together with `scope`. Each part of the scope must be free of zero bytes.
    #[must_use]
    pub fn scoped_to(self, scope: &[&str]) -> Self {
        let add = |hash: Sha256, part: &&str| hash.chain_update([0]).chain_update(part);
        Self::from_hash(scope.iter().fold(Sha256::new_with_prefix(self.0), add))
    }

    fn from_hash(hash: Sha256) -> Self {
        Self(*hash.finalize().first_chunk().expect("the hash has 32 bytes"))
    }

    /// Derives an id (16 hex digits) for the instance at `index` in this request. The result is deterministic, so a
    /// retry registers the same instance.
    pub fn derive_instance_id(&self, index: usize) -> String {
        let index = (index as u64).to_le_bytes();
        let hash = Sha256::new().chain_update(self.0).chain_update(index).finalize();
        hex::encode(&hash[..8])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_id_round_trips_through_text() {
        let id = ClusterId::new(0xab_cdef).unwrap();
        assert_eq!(ClusterId::parse(&id.to_string()), Some(id));
    }

    #[test]
    fn cluster_id_rejects_malformed_text() {
        for text in [
            "",
            "0",
            "0000000000000000",
            "00000000000000g1",
            "+000000000000001",
            "00000000000000001",
        ] {
            assert_eq!(ClusterId::parse(text), None, "{text:?}");
        }
    }
}
