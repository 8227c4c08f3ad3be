//! Encodes ZooKeeper's responses and events.

use std::{fmt::Display, time::Duration};

use bytes::BufMut as _;

use crate::{
    agent::error::Error,
    model::zookeeper::{Event, Stat},
    throttle::Throttle,
};

/// The result of a request. A temporary outer error closes the connection, which is how ZooKeeper reports an unknown
/// outcome.
pub(super) type RequestResult<T> = Result<Result<T, ErrorCode>, Error>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ErrorCode {
    /// The operation of a `multi` is undone, because a later one has failed.
    RolledBack = 0,
    /// The operation of a `multi` hasn't run, because an earlier one has failed.
    RuntimeInconsistency = -2,
    Unimplemented = -6,
    BadArguments = -8,
    NoNode = -101,
    NoAuth = -102,
    BadVersion = -103,
    NoChildrenForEphemerals = -108,
    NodeExists = -110,
    NotEmpty = -111,
    InvalidAcl = -114,
    AuthFailed = -115,
    NoWatcher = -121,
}

/// Logs which limit a request exceeds, because clients may ignore the error, and never see a text.
pub(super) fn limit_exceeded(limit: impl Display) -> ErrorCode {
    static LOG: Throttle = Throttle::with_burst(Duration::from_secs(10), 5);
    if let Some(omitted) = LOG.admit() {
        let omitted_before = (omitted > 0).then_some(omitted);
        tracing::warn!(target: "roster::agent::zookeeper", omitted_before, "a ZooKeeper request exceeds a limit: {limit}");
    }
    ErrorCode::BadArguments
}

/// A node right after an operation.
#[derive(Debug, Default)]
pub(super) struct Written {
    pub(super) path: String,
    pub(super) stat: Stat,
}

/// Builds the body of a message.
#[derive(Debug, Default)]
pub(super) struct Writer(Vec<u8>);

impl Writer {
    pub(super) fn int(mut self, number: i32) -> Self {
        self.0.put_i32(number);
        self
    }

    pub(super) fn long(mut self, number: i64) -> Self {
        self.0.put_i64(number);
        self
    }

    pub(super) fn length(self, length: usize) -> Self {
        self.int(length.try_into().unwrap_or(i32::MAX))
    }

    pub(super) fn bytes(self, bytes: impl AsRef<[u8]>) -> Self {
        self.length(bytes.as_ref().len()).append(bytes.as_ref())
    }

    fn append(mut self, bytes: &[u8]) -> Self {
        self.0.extend(bytes);
        self
    }

    pub(super) fn strings<'a>(self, strings: impl ExactSizeIterator<Item = &'a str>) -> Self {
        let writer = self.length(strings.len());
        strings.fold(writer, Self::bytes)
    }

    pub(super) fn stat(self, stat: &Stat) -> Self {
        let writer = self.long(stat.created_zxid).long(stat.modified_zxid);
        let writer = writer
            .long(stat.created_at_ms.cast_signed())
            .long(stat.modified_at_ms.cast_signed());
        let writer = writer
            .int(stat.version)
            .int(stat.children_version)
            .int(stat.acl_version);
        writer
            .long(stat.ephemeral_owner)
            .int(stat.data_length)
            .int(stat.child_count)
            .long(stat.children_zxid)
    }

    pub(super) fn nullable_bytes(self, bytes: Option<&[u8]>) -> Self {
        match bytes {
            Some(bytes) => self.bytes(bytes),
            None => self.int(-1),
        }
    }

    /// Appends the result of one operation of a `multi`.
    pub(super) fn multi_result(self, operation_code: i32, result: Result<Self, ErrorCode>) -> Self {
        match result {
            Ok(body) => self.multi_header(operation_code, false, 0).append(&body.0),
            Err(code) => self.multi_failure(code),
        }
    }

    pub(super) fn multi_failure(self, code: ErrorCode) -> Self {
        self.multi_header(-1, false, code as i32).int(code as i32)
    }

    pub(super) fn end_multi(self) -> Self {
        self.multi_header(-1, true, -1)
    }

    fn multi_header(self, operation_code: i32, is_end: bool, error_code: i32) -> Self {
        self.int(operation_code).append(&[is_end.into()]).int(error_code)
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.0.len()
    }

    fn into_frame(self) -> Vec<u8> {
        Self::default().bytes(self.0).0
    }
}

/// Encodes the response to a [`super::wire::Connect`]. A timeout of 0 means that the session has expired.
pub(super) fn encode_connect_response(
    timeout_ms: i32,
    session_id: i64,
    password: &[u8],
    has_read_only_flag: bool,
) -> Vec<u8> {
    let protocol_version = 0;
    let is_read_only = has_read_only_flag.then_some(0);
    let writer = Writer::default().int(protocol_version).int(timeout_ms).long(session_id);
    writer.bytes(password).append(is_read_only.as_slice()).into_frame()
}

pub(super) fn encode_response(xid: i32, zxid: i64, result: Result<Writer, ErrorCode>) -> Vec<u8> {
    let (code, body) = result.map_or_else(|code| (code as i32, Writer::default()), |body| (0, body));
    Writer::default()
        .int(xid)
        .long(zxid)
        .int(code)
        .append(&body.0)
        .into_frame()
}

pub(super) fn encode_event(event: Event, path: &str, zxid: i64) -> Vec<u8> {
    let (notification_xid, state_connected) = (-1, 3);
    let body = Writer::default().int(event as i32).int(state_connected).bytes(path);
    encode_response(notification_xid, zxid, Ok(body))
}
