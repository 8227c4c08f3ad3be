//! Calls the nodes' etcd API, using the client library for failover. Stored keys have no other gRPC API.

use roster_api::error::WriteOutcome;
use roster_client::{Client, Error};
use tonic::{Code, Request, Response, Status, transport::Channel};

use super::failure::Failure;
pub(super) use crate::agent::key_watch::{KeyWatch, Update};
use crate::{
    agent::key_watch::WatchEnded,
    model::{KeyRange, LeaseId},
    mount::etcd::lease_to_etcd,
    wire::{
        etcd::{
            Compare, RangeRequest, RangeResponse, RequestOp,
            compare::{CompareResult, CompareTarget},
            kv_client::KvClient,
            request_op,
        },
        etcd_errors::{self, mark_definite_errors},
    },
};

pub(super) const NAMESPACE_FLAG_ERROR: &str =
    "keys and locks have no namespace: remove --namespace, and use a prefix such as prod/";
/// The size limit for decoding a KV response. It exceeds the size of any response that a node sends.
const DECODE_MAX_BYTES: usize = 64 << 20;
/// Advice for other etcd errors, by the prefix of their message.
const ADVICE: [(&str, &str); 3] = [
    (
        etcd_errors::NO_SPACE,
        "delete keys, increase total-key-bytes with `roster cluster settings`, or free up disk space on the nodes",
    ),
    (
        etcd_errors::COMPACTED,
        "`roster kv history KEY` shows where the node's history starts",
    ),
    (
        etcd_errors::TIMED_OUT,
        "`roster cluster status` shows which nodes are down",
    ),
];

pub(super) fn one_key(key: &[u8]) -> KeyRange {
    KeyRange::new(key, &[])
}

/// Builds a linearizable Range request for keys and their values.
pub(super) fn range_request(keys: &KeyRange) -> RangeRequest {
    RangeRequest {
        key: keys.start.clone(),
        range_end: keys.end.clone(),
        ..Default::default()
    }
}

/// Builds a linearizable, keys-only Range request for one key.
pub(super) fn key_only_request(key: &[u8]) -> RangeRequest {
    RangeRequest {
        keys_only: true,
        ..range_request(&one_key(key))
    }
}

impl From<WatchEnded> for Failure {
    fn from(ended: WatchEnded) -> Self {
        match ended {
            WatchEnded::Call(error) => error.into(),
            WatchEnded::Other(reason) => Self::Other(reason),
        }
    }
}

/// Returns a comparison that holds if `key` was created at `revision`. The create revision of a missing key is 0.
pub(super) fn compare_create_revision(key: &[u8], revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        key: key.into(),
        create_revision: revision,
        ..Default::default()
    }
}

pub(super) fn operation(request: request_op::Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

/// Converts a Roster lease id to the corresponding etcd lease id.
pub(super) fn etcd_lease_id(id: i64) -> i64 {
    lease_to_etcd(LeaseId(id.unsigned_abs()))
}

pub(super) fn revision_of(response: &RangeResponse) -> i64 {
    response.header.as_ref().map_or(0, |header| header.revision)
}

pub(super) async fn range(client: &Client, request: RangeRequest) -> Result<RangeResponse, Error> {
    call_idempotent(
        client,
        request,
        |mut kv, request| async move { kv.range(request).await },
    )
    .await
}

/// Makes a call that is safe to repeat.
pub(super) async fn call_idempotent<Q: Clone, R, F: Future<Output = Result<Response<R>, Status>>>(
    client: &Client,
    message: Q,
    send: impl Fn(KvClient<Channel>, Request<Q>) -> F,
) -> Result<R, Error> {
    let call = client.call_idempotent(message, |channel, request| {
        mark_definite_errors(send(kv_stub(channel), request))
    });
    Ok(call.await?.0)
}

/// Sends a request that writes to `key`. The write is applied at most once.
pub(super) async fn write<Q: Clone, R, F: Future<Output = Result<Response<R>, Status>>>(
    client: &Client,
    key: &[u8],
    message: Q,
    send: impl Fn(KvClient<Channel>, Request<Q>) -> F,
) -> Result<R, Error> {
    // The write can't be retried after a timeout, so send a read first to find a responsive node that has a quorum.
    // If the read is denied, send the write anyway, so that the error names the role that the caller needs.
    if let Err(error) = range(client, key_only_request(key)).await
        && error.code() != Code::PermissionDenied
    {
        return Err(error.with_outcome(WriteOutcome::NotApplied));
    }
    let call = client.call_once(message, |channel, request| {
        mark_definite_errors(send(kv_stub(channel), request))
    });
    call.await.map_err(|error| match error.code() {
        // These codes mean that the write was rejected.
        Code::ResourceExhausted | Code::FailedPrecondition | Code::Aborted => {
            error.with_outcome(WriteOutcome::NotApplied)
        }
        _ => error,
    })
}

/// Returns the hint to show for an etcd API error, if any.
pub(super) fn advice(message: &str) -> Option<&'static str> {
    let found = ADVICE.iter().find(|(start, _)| message.starts_with(start));
    found.map(|(_, advice)| *advice)
}

fn kv_stub(channel: Channel) -> KvClient<Channel> {
    KvClient::new(channel).max_decoding_message_size(DECODE_MAX_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_end_increments_last_non_ff_byte() {
        for (prefix, key, range_end) in [
            (&b"a/"[..], &b"a/"[..], &b"a0"[..]),
            (b"a\xff", b"a\xff", b"b"),
            (b"\xff", b"\xff", b"\0"),
            (b"", b"\0", b"\0"),
        ] {
            assert_eq!(KeyRange::with_prefix(prefix), KeyRange::new(key, range_end));
        }
    }
}
