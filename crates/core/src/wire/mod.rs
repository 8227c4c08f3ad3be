//! Converts between model types and the protobuf messages of the API, the peer protocol and the on-disk format.
//!
//! Every encoding round-trips. Decoding accepts any input without a panic, and reports all invalid fields at once.
//! Conversions are stateless and do no I/O: only the registry can tell whether a lease exists.
//!
//! | module | contents |
//! |---|---|
//! | [`request`] | validation of read, watch and renewal requests |
//! | [`field`] | field validation and field paths |
//! | [`field_writer`] | encoding without a generated message type |
//! | `decode` | strict decoding of replicated data, and decode errors |
//! | [`instance`], [`selector`], [`lease`], [`member`], [`time`] | conversions of the model types |
//! | [`codec`], `element_count` | the server's gRPC codecs, and their limit on nested messages |
//! | [`page_token`] | opaque page tokens |
//! | [`command`], [`reply`], `rejection` | validation and encoding of writes; encoding of their outcomes |
//! | [`txn`], `zookeeper`, [`locks`] | validation of transactions; stored keys, and the locks among them |
//! | [`log`], [`snapshot`], [`deltas`] | log entries, snapshots and lists of lease ids |
//! | [`settings`], [`access`] | replicated settings; tokens |
//! | [`json`], [`json_input`] | messages as JSON, and from JSON |
//! | [`text`], [`config_file`] | the values of options and URL parameters; TOML files |
//!
//! [`v1`] (API messages), [`error`] (error details) and [`raw`] (pre-encoded responses) are re-exported from
//! `roster_api`.

pub mod access;
pub mod codec;
pub mod command;
pub mod config_file;
pub mod decode;
pub mod deltas;
mod element_count;
pub mod field;
pub mod field_writer;
pub mod history;
pub mod instance;
pub mod json;
pub mod json_input;
pub mod lease;
pub mod locks;
pub mod log;
pub mod member;
pub mod output_fields;
pub mod page_token;
pub mod past_time;
mod rejection;
pub mod reply;
pub mod request;
pub mod rule;
pub mod selector;
pub mod settings;
pub mod snapshot;
pub mod text;
pub mod time;
pub mod timeline;
pub mod txn;
mod zookeeper;

use std::sync::LazyLock;

use prost_reflect::{DescriptorPool, MessageDescriptor};

pub use decode::{DecodeError, decode_strict};
pub use error::{ApiError, Reason, WriteOutcome};
pub use field::{FieldErrors, Path, Violation};
pub use generated::{etcd, internal, server_stubs, xds};
pub use roster_api::{error, etcd::errors as etcd_errors, raw, v1};

#[allow(missing_docs, unreachable_pub, reason = "generated; documented in proto/")]
#[allow(
    clippy::all,
    clippy::pedantic,
    clippy::unwrap_used,
    clippy::allow_attributes_without_reason,
    reason = "generated"
)]
mod generated {
    /// The API's server stubs. The most frequent responses use the pre-encoded types in [`super::raw`].
    pub mod server_stubs {
        include!(concat!(env!("OUT_DIR"), "/server/roster.v1.rs"));
    }
    /// The messages of the log, the snapshots and the peer protocol.
    pub mod internal {
        include!(concat!(env!("OUT_DIR"), "/internal/roster.internal.v1.rs"));
    }
    /// The messages and the stubs of etcd's API.
    pub mod etcd {
        pub use roster_api::etcd::rpc::*;
        include!(concat!(env!("OUT_DIR"), "/etcdserverpb.rs"));
    }
    /// The generated xDS messages and gRPC stubs.
    pub mod xds {
        include!(concat!(env!("OUT_DIR"), "/envoy.service.discovery.v3.rs"));
    }
}

/// The newest log and snapshot format version that this release supports.
///
/// Increment it when changing any of the following:
/// - the contents, the encoding or the order of log entries and snapshot items, or of messages between peers other than
///   Hello;
/// - a rule or a constant that [`Registry::apply`](crate::registry::Registry::apply) uses, such as the default
///   settings;
/// - the default of a field in a write, such as the TTL, because the log contains requests as they were sent.
///
/// Don't use a new format until the cluster has upgraded to it: reject the writes that need it with
/// [`Reason::FormatNotActive`] until then. See docs/design/storage.md.
pub const FORMAT: u32 = 5;

/// The descriptor set of the public API, for reflection and JSON.
pub const DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/roster_v1.bin"));
/// The descriptor set of the log, the snapshots and the peer protocol, for tests.
pub const INTERNAL_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/roster_internal_v1.bin"));
/// The descriptor set of xDS and etcd's API, for tests.
pub const ADAPTER_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/adapters.bin"));

/// Returns the descriptors of the public API.
pub fn descriptor_pool() -> &'static DescriptorPool {
    static POOL: LazyLock<DescriptorPool> =
        LazyLock::new(|| DescriptorPool::decode(DESCRIPTOR_SET).expect("the build generates a valid descriptor set"));
    &POOL
}

/// Returns the descriptor of a message of the public API.
pub fn message_descriptor<M: prost::Name>() -> MessageDescriptor {
    let descriptor = descriptor_pool().get_message_by_name(&M::full_name());
    descriptor.expect("the API defines the message")
}
