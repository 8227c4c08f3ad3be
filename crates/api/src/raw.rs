//! Variants of the hot-path responses that carry records, headers and positions as pre-encoded bytes.
//!
//! Each record is encoded only once and then sent to all readers. On the wire, a `bytes` field is indistinguishable
//! from an embedded message, so receivers can decode each type as the message with the same name in `roster.v1`. A test
//! verifies that the field numbers match `proto/roster/v1`.

use bytes::{Buf, BufMut, Bytes};
use prost::{
    DecodeError, Message,
    encoding::{DecodeContext, WireType},
};
use tonic_types::pb::Status;

use crate::v1;

/// A `roster.v1.RegisterResponse`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RegisterResponse {
    /// The encoded response header.
    #[prost(bytes = "bytes", tag = "1")]
    pub header: Bytes,
    /// The encoded record.
    #[prost(bytes = "bytes", tag = "2")]
    pub instance: Bytes,
    /// The outcome of the Register call.
    #[prost(enumeration = "v1::register_response::Outcome", tag = "3")]
    pub outcome: i32,
    /// The recommended time between renewals.
    #[prost(message, optional, tag = "4")]
    pub renew_after: Option<prost_types::Duration>,
}

/// A `roster.v1.UpdateResponse`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct UpdateResponse {
    /// The encoded response header.
    #[prost(bytes = "bytes", tag = "1")]
    pub header: Bytes,
    /// The encoded record.
    #[prost(bytes = "bytes", tag = "2")]
    pub instance: Bytes,
    /// True if the update changed anything.
    #[prost(bool, tag = "3")]
    pub changed: bool,
}

/// A `roster.v1.GetResponse`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct GetResponse {
    /// The encoded response header.
    #[prost(bytes = "bytes", tag = "1")]
    pub header: Bytes,
    /// The encoded record.
    #[prost(bytes = "bytes", tag = "2")]
    pub instance: Bytes,
}

/// A `roster.v1.ListResponse`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ListResponse {
    /// The encoded response header.
    #[prost(bytes = "bytes", tag = "1")]
    pub header: Bytes,
    /// The encoded records.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub instances: Vec<Bytes>,
    /// The token of the next page.
    #[prost(string, tag = "3")]
    pub next_page_token: String,
    /// The encoded position (cluster id and revision) at which the list was read. It is the same on every page.
    #[prost(bytes = "bytes", tag = "4")]
    pub position: Bytes,
    /// The datacenter, if the selector names one.
    #[prost(string, tag = "5")]
    pub datacenter: String,
    /// True if the list only has the services that the caller may read.
    #[prost(bool, tag = "6")]
    pub restricted: bool,
}

/// A `roster.v1.WatchResponse`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct WatchResponse {
    /// The id of the watch within its stream.
    #[prost(int64, tag = "1")]
    pub watch_id: i64,
    /// The encoded response header.
    #[prost(bytes = "bytes", tag = "2")]
    pub header: Bytes,
    /// The type of the message.
    #[prost(enumeration = "v1::watch_response::Kind", tag = "3")]
    pub kind: i32,
    /// The changes, each an encoded `roster.v1.Change`.
    #[prost(bytes = "bytes", repeated, tag = "4")]
    pub changes: Vec<Bytes>,
    /// The encoded position from which the watch can resume after this message.
    #[prost(bytes = "bytes", tag = "5")]
    pub position: Bytes,
    /// True if more messages follow that must be applied atomically with this one.
    #[prost(bool, tag = "6")]
    pub more: bool,
    /// The reason why the watch was reset with a snapshot.
    #[prost(message, optional, tag = "7")]
    pub reset: Option<v1::Reset>,
    /// The reason why the watch terminated.
    #[prost(message, optional, tag = "8")]
    pub status: Option<Status>,
    /// The datacenter, if the selector names one.
    #[prost(string, tag = "9")]
    pub datacenter: String,
}

/// A `roster.v1.WatchResponse` that is split into per-watcher fields and pre-encoded shared fields. Encoding
/// concatenates the two parts, which Protobuf decoders merge into one message. Decoding puts all fields in
/// `per_watcher`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SharedWatchResponse {
    /// The fields that are encoded separately for each watcher.
    pub per_watcher: WatchResponse,
    /// The fields that are the same for many watchers, encoded once.
    pub shared: Bytes,
}

impl Message for SharedWatchResponse {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        self.per_watcher.encode_raw(buf);
        buf.put_slice(&self.shared);
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        ctx: DecodeContext,
    ) -> Result<(), DecodeError> {
        self.per_watcher.merge_field(tag, wire_type, buf, ctx)
    }

    fn encoded_len(&self) -> usize {
        self.per_watcher.encoded_len() + self.shared.len()
    }

    fn clear(&mut self) {
        self.per_watcher.clear();
        self.shared.clear();
    }
}

/// A `roster.v1.RenewResponse`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RenewResponse {
    /// The encoded response header.
    #[prost(bytes = "bytes", tag = "1")]
    pub header: Bytes,
    /// The sequence number of the request.
    #[prost(int64, tag = "2")]
    pub seq: i64,
    /// The renewal results, in the same order as the lease ids in the request.
    #[prost(message, repeated, tag = "3")]
    pub results: Vec<v1::RenewResult>,
    /// The recommended time until the next renewal.
    #[prost(message, optional, tag = "4")]
    pub renew_after: Option<prost_types::Duration>,
}
