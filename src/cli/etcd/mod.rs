//! Calls etcd's API on the nodes, with the failover of the client library. Keys have no other API.

mod watch;

use roster_api::error::{ApiError, Reason, WriteOutcome};
use roster_client::{Client, Error};
use tonic::{Code, Request, Response, Status, transport::Channel};

pub(super) use self::watch::{KeyWatch, Update};
use crate::{
    model::{KeyRange, LeaseId},
    mount::etcd::lease_to_etcd,
    wire::{
        etcd::{
            Compare, RangeRequest, RangeResponse, RequestOp,
            compare::{CompareResult, CompareTarget},
            kv_client::KvClient,
            request_op,
        },
        etcd_errors,
    },
};

pub(super) const NO_NAMESPACE: &str =
    "keys and locks have no namespace: remove --namespace, and use a prefix such as prod/";
/// The size limit for a response. It is above the largest one that a node sends.
const DECODE_MAX_BYTES: usize = 64 << 20;
/// etcd's errors after which a write hasn't been applied, with the equivalent reasons.
const DEFINITE_ERRORS: [(&str, Reason); 4] = [
    (etcd_errors::SERVER_STOPPED, Reason::ShuttingDown),
    (etcd_errors::NO_LEADER, Reason::NoLeader),
    (etcd_errors::TOO_MANY_REQUESTS, Reason::Overloaded),
    (etcd_errors::LEASE_NOT_FOUND, Reason::LeaseNotFound),
];
/// The starts of etcd's other errors, with advice.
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

/// Returns a linearizable read of keys and their values.
pub(super) fn range_request(keys: &KeyRange) -> RangeRequest {
    RangeRequest {
        key: keys.start.clone(),
        range_end: keys.end.clone(),
        ..Default::default()
    }
}

/// Returns a linearizable read of one key without its value.
pub(super) fn key_only_request(key: &[u8]) -> RangeRequest {
    RangeRequest {
        keys_only: true,
        ..range_request(&one_key(key))
    }
}

/// Returns a comparison that holds if `key` was created at `revision`. For a missing key, that revision is 0.
pub(super) fn created_at(key: &[u8], revision: i64) -> Compare {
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

/// Converts the id of a lease in Roster's API to its id in etcd's.
pub(super) fn etcd_lease_id(id: i64) -> i64 {
    lease_to_etcd(LeaseId(id.unsigned_abs()))
}

pub(super) fn revision_of(response: &RangeResponse) -> i64 {
    response.header.as_ref().map_or(0, |header| header.revision)
}

pub(super) async fn range(client: &Client, request: RangeRequest) -> Result<RangeResponse, Error> {
    idempotent(
        client,
        request,
        |mut kv, request| async move { kv.range(request).await },
    )
    .await
}

/// Makes a call that is safe to repeat.
pub(super) async fn idempotent<Q: Clone, R, F: Future<Output = Result<Response<R>, Status>>>(
    client: &Client,
    message: Q,
    send: impl Fn(KvClient<Channel>, Request<Q>) -> F,
) -> Result<R, Error> {
    let call = client.call_idempotent(message, |channel, request| {
        mark_definite_errors(send(kv_stub(channel), request))
    });
    Ok(call.await?.0)
}

/// Sends a write of `key`, which is applied at most once.
pub(super) async fn write<Q: Clone, R, F: Future<Output = Result<Response<R>, Status>>>(
    client: &Client,
    key: &[u8],
    message: Q,
    send: impl Fn(KvClient<Channel>, Request<Q>) -> F,
) -> Result<R, Error> {
    // The write can't be retried after a timeout, so first let a read find a node that responds and has a quorum.
    let probe = range(client, key_only_request(key)).await;
    probe.map_err(|error| error.with_outcome(WriteOutcome::NotApplied))?;
    let call = client.call_once(message, |channel, request| {
        mark_definite_errors(send(kv_stub(channel), request))
    });
    call.await.map_err(|error| match error.code() {
        // These are the codes of rejections.
        Code::ResourceExhausted | Code::FailedPrecondition | Code::Aborted => {
            error.with_outcome(WriteOutcome::NotApplied)
        }
        _ => error,
    })
}

/// Returns the advice for an error of etcd's API, if there is any.
pub(super) fn advice(message: &str) -> Option<&'static str> {
    let found = ADVICE.iter().find(|(start, _)| message.starts_with(start));
    found.map(|(_, advice)| *advice)
}

fn kv_stub(channel: Channel) -> KvClient<Channel> {
    KvClient::new(channel).max_decoding_message_size(DECODE_MAX_BYTES)
}

/// Adds Roster's reason to an error of etcd that has one, so that the client library knows whether it may retry.
async fn mark_definite_errors<R>(call: impl Future<Output = Result<R, Status>>) -> Result<R, Status> {
    call.await.map_err(|status| {
        let Some(&(text, reason)) = DEFINITE_ERRORS.iter().find(|(known, _)| status.message() == *known) else {
            return status;
        };
        let mut error = ApiError::new(reason, text.trim_start_matches(etcd_errors::PREFIX));
        error.outcome = Some(WriteOutcome::NotApplied);
        error.into_status()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_ends_after_last_byte_that_can_grow() {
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
