//! Builds the parts of requests, and reads the revision of a response.

use roster_api::etcd::{
    prefix_range,
    rpc::{
        Compare, PutRequest, RangeRequest, RangeResponse, RequestOp, WatchCreateRequest,
        compare::{CompareResult, CompareTarget},
        request_op,
    },
};

/// A single key, or a range of keys.
pub trait KeySpan {
    /// Returns the `key` and the `range_end` for a request.
    fn bounds(&self) -> (Vec<u8>, Vec<u8>);
}

impl KeySpan for &[u8] {
    fn bounds(&self) -> (Vec<u8>, Vec<u8>) {
        (self.to_vec(), Vec::new())
    }
}

#[derive(Debug)]
pub(crate) struct Prefix(pub(crate) Vec<u8>);

impl KeySpan for Prefix {
    fn bounds(&self) -> (Vec<u8>, Vec<u8>) {
        prefix_range(&self.0)
    }
}

/// Builds a linearizable Range request for keys and their values.
pub fn range_request(keys: &impl KeySpan) -> RangeRequest {
    let (key, range_end) = keys.bounds();
    RangeRequest {
        key,
        range_end,
        skip_presets: true,
        ..Default::default()
    }
}

pub(super) fn watch_request(keys: &impl KeySpan, start_revision: i64) -> WatchCreateRequest {
    let (key, range_end) = keys.bounds();
    WatchCreateRequest {
        key,
        range_end,
        start_revision,
        ..Default::default()
    }
}

/// Builds a linearizable, keys-only Range request for one key.
pub fn key_only_request(key: &[u8]) -> RangeRequest {
    RangeRequest {
        keys_only: true,
        ..range_request(&key)
    }
}

/// Returns a comparison that holds if `key` was created at `revision`. The create revision of a missing key is 0.
pub fn compare_create_revision(key: &[u8], revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        key: key.into(),
        create_revision: revision,
        ..Default::default()
    }
}

pub fn operation(request: request_op::Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

/// Returns a comparison that holds if `key` last changed at `revision`, or is missing and `revision` is 0.
pub fn compare_mod_revision(key: &(impl AsRef<[u8]> + ?Sized), mod_revision: i64) -> Compare {
    Compare {
        key: key.as_ref().into(),
        target: CompareTarget::Mod.into(),
        mod_revision,
        ..Default::default()
    }
}

pub fn put_operation(key: &str, value: impl Into<Vec<u8>>, lease: i64) -> RequestOp {
    let put = PutRequest {
        key: key.into(),
        value: value.into(),
        lease,
        ..Default::default()
    };
    operation(request_op::Request::RequestPut(put))
}

pub fn revision_of(response: &RangeResponse) -> i64 {
    response.header.as_ref().map_or(0, |header| header.revision)
}
