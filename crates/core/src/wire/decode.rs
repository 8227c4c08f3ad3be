//! Decodes log entries, snapshots and peer messages.

use bytes::Buf;
use prost::Message;

use super::{FieldErrors, Path, field::Validator, v1};
use crate::model::{InstanceKey, Ttl};

/// An error that occurred while decoding data from disk or from another node.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    #[error("not a protobuf message: {0}")]
    Protobuf(#[from] prost::DecodeError),
    /// The message contains fields that this release doesn't know.
    #[error("written by a Roster version newer than {}", env!("CARGO_PKG_VERSION"))]
    NewerVersion,
    #[error("invalid message: {0}")]
    Fields(#[from] FieldErrors),
    /// The data is truncated or can't be read.
    #[error("read failed: {0}")]
    Io(#[from] std::io::Error),
    /// The length prefix of an item exceeds the limit.
    #[error("invalid length prefix {claimed}: at most {limit} bytes are allowed")]
    ItemTooLong { claimed: u64, limit: usize },
    #[error(transparent)]
    InvalidSnapshot(#[from] crate::registry::InvalidSnapshot),
}

/// Decodes a message that affects the replicated state, and fails if it has unknown fields. prost silently drops such
/// fields, which would make this node diverge from nodes that understand them.
pub fn decode_strict<M: Message + Default>(bytes: impl Buf) -> Result<M, DecodeError> {
    let length = bytes.remaining();
    let message = M::decode(bytes)?;
    // If prost dropped unknown fields, the re-encoded message is shorter than the input.
    if message.encoded_len() == length {
        Ok(message)
    } else {
        Err(DecodeError::NewerVersion)
    }
}

/// Returns the error for an unset `oneof` or message field.
pub(super) fn missing_field(field: &str) -> DecodeError {
    invalid_field(field, "is missing or has an unknown type")
}

pub(super) fn invalid_field(field: &str, description: impl std::fmt::Display) -> DecodeError {
    FieldErrors::single(&Path::Root.field(field), description).into()
}

pub(super) fn decode_ttl(field: &str, ms: u64) -> Result<Ttl, DecodeError> {
    Ttl::from_long_ms(ms).map_err(|error| invalid_field(field, error))
}

pub(super) fn decode_key(field: &str, key: Option<v1::InstanceKey>) -> Result<InstanceKey, FieldErrors> {
    Validator::run(|validator| validator.key(&Path::Root.field(field), key))
}
