//! Recognizes and converts the commands of release 9021821.
//!
//! Update, Deregister and RevokeLease have the same encoding in format 1. The other three commands always have a field
//! 2, which has another type in format 1. No command is therefore valid in both encodings with different meanings.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;

use crate::wire::{
    DecodeError,
    command::WriteRequest,
    decode_strict,
    internal::{self, log_record::Payload},
    time::duration_to_proto,
    v1::{self, batch_register_request, register_request},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Encoding {
    /// Only release 9021821 writes these bytes.
    Old,
    /// Release 9021821 can't have written these bytes.
    Current,
    Common,
}

/// An old command. Exactly one field is set.
#[derive(Message)]
struct Command {
    #[prost(message, optional, tag = "1")]
    register: Option<Register>,
    #[prost(message, optional, tag = "2")]
    batch_register: Option<BatchRegister>,
    #[prost(message, optional, tag = "5")]
    grant_lease: Option<GrantLease>,
}

#[derive(Message)]
struct Register {
    #[prost(message, optional, tag = "1")]
    instance: Option<v1::Instance>,
    #[prost(message, optional, tag = "2")]
    hold: Option<Hold>,
    #[prost(int64, optional, tag = "3")]
    expected_mod_revision: Option<i64>,
}

#[derive(Message)]
struct BatchRegister {
    #[prost(message, repeated, tag = "1")]
    instances: Vec<v1::Instance>,
    #[prost(message, optional, tag = "2")]
    hold: Option<Hold>,
}

#[derive(Message)]
struct GrantLease {
    #[prost(int64, tag = "1")]
    lease_id: i64,
    #[prost(uint64, optional, tag = "2")]
    ttl_ms: Option<u64>,
}

#[derive(Message)]
struct Hold {
    #[prost(oneof = "LeaseMode", tags = "1, 2, 3")]
    mode: Option<LeaseMode>,
}

#[derive(prost::Oneof)]
enum LeaseMode {
    #[prost(uint64, tag = "1")]
    OwnTtlMs(u64),
    #[prost(int64, tag = "2")]
    LeaseId(i64),
    #[prost(bool, tag = "3")]
    Permanent(bool),
}

pub(super) fn encoding_of_entry(bytes: Bytes) -> Encoding {
    let Ok(record) = decode_strict::<internal::LogRecord>(bytes) else {
        return Encoding::Current;
    };
    let Some(Payload::Entry(entry)) = record.payload else {
        return Encoding::Common;
    };
    let mut encodings = entry.commands.iter().map(|command| encoding_of_command(command));
    encodings
        .find(|encoding| *encoding != Encoding::Common)
        .unwrap_or(Encoding::Common)
}

fn encoding_of_command(bytes: &[u8]) -> Encoding {
    if decode_old(bytes).is_some() {
        return Encoding::Old;
    }
    match decode_strict(bytes) {
        Ok(internal::Command {
            request: Some(WriteRequest::Update(_) | WriteRequest::Deregister(_) | WriteRequest::RevokeLease(_)),
            request_id,
            request_checksum: _,
            author: None,
        }) if request_id.is_empty() => Encoding::Common,
        _ => Encoding::Current,
    }
}

/// Encodes a log entry in format 1. The result depends only on the entry, so it is the same on all nodes.
pub(super) fn convert_entry(bytes: Bytes) -> Result<Bytes, DecodeError> {
    let mut record: internal::LogRecord = decode_strict(bytes)?;
    if let Some(Payload::Entry(entry)) = &mut record.payload {
        for command in &mut entry.commands {
            if let Some(request) = decode_old(command) {
                let mut converted = Vec::new();
                request.encode(&mut converted);
                *command = converted.into();
            }
        }
    }
    Ok(record.encode_to_vec().into())
}

/// Returns the equivalent request if `bytes` is a command whose encoding has changed.
fn decode_old(bytes: &[u8]) -> Option<WriteRequest> {
    let command: Command = decode_strict(bytes).ok()?;
    match (command.register, command.batch_register, command.grant_lease) {
        (Some(register), None, None) => register.into_request().map(WriteRequest::Register),
        (None, Some(batch), None) => batch.into_request().map(WriteRequest::BatchRegister),
        (None, None, Some(GrantLease { lease_id, ttl_ms })) => Some(WriteRequest::GrantLease(v1::GrantLeaseRequest {
            lease_id,
            ttl: Some(ttl(ttl_ms?)),
            request_id: String::new(),
        })),
        _ => None,
    }
}

impl Register {
    fn into_request(self) -> Option<v1::RegisterRequest> {
        let hold = match self.hold?.mode? {
            LeaseMode::OwnTtlMs(ms) => register_request::Hold::OwnLease(v1::OwnLease { ttl: Some(ttl(ms)) }),
            LeaseMode::LeaseId(id) => register_request::Hold::LeaseId(id),
            LeaseMode::Permanent(permanent) => register_request::Hold::Permanent(permanent),
        };
        Some(v1::RegisterRequest {
            instance: self.instance,
            hold: Some(hold),
            expected_mod_revision: self.expected_mod_revision,
            request_id: String::new(),
        })
    }
}

impl BatchRegister {
    fn into_request(self) -> Option<v1::BatchRegisterRequest> {
        let hold = match self.hold?.mode? {
            LeaseMode::OwnTtlMs(_) => return None,
            LeaseMode::LeaseId(id) => batch_register_request::Hold::LeaseId(id),
            LeaseMode::Permanent(permanent) => batch_register_request::Hold::Permanent(permanent),
        };
        Some(v1::BatchRegisterRequest {
            instances: self.instances,
            hold: Some(hold),
            request_id: String::new(),
        })
    }
}

fn ttl(ms: u64) -> prost_types::Duration {
    duration_to_proto(Duration::from_millis(ms))
}
