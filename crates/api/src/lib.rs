//! The gRPC API of Roster: its messages, stubs, errors and limits. The server and the client library share this crate.

#![deny(missing_docs)]

#[doc(hidden)]
pub mod address_check;
pub mod datacenter;
pub mod error;
#[doc(hidden)]
pub mod etcd;
mod filters;
pub mod input;
pub mod limits;
pub mod raw;
#[doc(hidden)]
pub mod resolver;
#[doc(hidden)]
pub mod route;
pub mod time;
#[cfg(feature = "tls")]
pub mod tls;
#[cfg(feature = "tls")]
mod tls_refusal;
pub mod transport;

/// The gRPC metadata key for the expected cluster id. A node accepts the call only if it belongs to the expected
/// cluster, or to a cluster of the same lineage, such as one restored from the expected cluster's backup.
pub const CLUSTER_ID_KEY: &str = "roster-cluster-id";

/// The gRPC metadata key for the number of milliseconds since the caller of `Watch` received its resume position. With
/// it, a node sends a reset if the cluster's disks have since been rolled back to before that position.
pub const POSITION_AGE_KEY: &str = "roster-position-age-ms";

/// The gRPC metadata key that marks renewals as background work, with the value `true`. A node holds such renewals
/// briefly, so that many of them share a log entry.
pub const BACKGROUND_KEY: &str = "roster-background";

/// The gRPC metadata key in which an agent names the token of its own caller. See [`v1::Author`].
pub const ON_BEHALF_OF_KEY: &str = "roster-on-behalf-of";
/// Metadata that makes `List` return, under the same key, a revision after which no instance has changed.
#[doc(hidden)]
pub const LAST_CHANGE_KEY: &str = "roster-last-change";

/// Returns true if two cluster ids are equal, or belong to clusters that are related through restored backups. If so, a
/// lease id refers to the same lease in both clusters.
#[must_use]
pub fn is_same_lineage(cluster_id: &str, other: &str) -> bool {
    const INHERITED_DIGITS: usize = 8;
    cluster_id
        .bytes()
        .take(INHERITED_DIGITS)
        .eq(other.bytes().take(INHERITED_DIGITS))
}

/// The messages and client stubs of `proto/roster/v1`.
///
/// The generated code is committed, so that users don't need a Protobuf compiler. `scripts/fix` updates it.
#[allow(missing_docs, unreachable_pub, reason = "generated; documented in proto/")]
#[allow(
    clippy::all,
    clippy::pedantic,
    clippy::unwrap_used,
    clippy::allow_attributes_without_reason,
    reason = "generated"
)]
pub mod v1 {
    include!("../generated/roster.v1.rs");
}

/// Converts the name of a token to a request that revokes it.
impl<T: AsRef<str> + ?Sized> From<&T> for v1::RevokeTokenRequest {
    fn from(name: &T) -> Self {
        Self {
            name: name.as_ref().into(),
            ..Self::default()
        }
    }
}
