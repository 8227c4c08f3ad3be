//! The gRPC API of Roster: its messages, stubs, errors and limits. The server and the client library share this crate.

#![deny(missing_docs)]

pub mod error;
pub mod limits;
pub mod raw;
pub mod time;
pub mod transport;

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
