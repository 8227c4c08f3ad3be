//! etcd's Lock and Election services (docs/design/keys.md).
//!
//! A candidate for `NAME` is the key `NAME/LEASE`, and the oldest candidate wins. `roster lock` and Go's `concurrency`
//! package follow the same rule, so all of them exclude each other. All writes go through the KV service.

mod candidate;
mod election;
mod local_client;
mod lock;
mod queue;

#[allow(missing_docs, unreachable_pub, reason = "generated")]
#[allow(
    clippy::all,
    clippy::pedantic,
    clippy::allow_attributes_without_reason,
    reason = "generated"
)]
mod generated {
    include!(concat!(env!("OUT_DIR"), "/etcd/v3lockpb.rs"));
    include!(concat!(env!("OUT_DIR"), "/etcd/v3electionpb.rs"));
}

pub(super) use self::generated::{election_server::ElectionServer, lock_server::LockServer};
