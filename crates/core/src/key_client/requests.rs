//! Builds the parts of requests, and reads the revision of a response.

use crate::{
    model::KeyRange,
    wire::etcd::{
        Compare, PutRequest, RangeRequest, RangeResponse, RequestOp,
        compare::{CompareResult, CompareTarget},
        request_op,
    },
};

pub fn one_key(key: &[u8]) -> KeyRange {
    KeyRange::new(key, &[])
}

/// Builds a linearizable Range request for keys and their values.
pub fn range_request(keys: &KeyRange) -> RangeRequest {
    RangeRequest {
        key: keys.start.clone(),
        range_end: keys.end.clone(),
        ..Default::default()
    }
}

/// Builds a linearizable, keys-only Range request for one key.
pub fn key_only_request(key: &[u8]) -> RangeRequest {
    RangeRequest {
        keys_only: true,
        ..range_request(&one_key(key))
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
pub fn compare_mod_revision(key: &str, mod_revision: i64) -> Compare {
    Compare {
        key: key.into(),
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
