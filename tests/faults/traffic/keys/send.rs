//! Sends a transaction once, records it, and classifies etcd's errors.

use std::time::Duration;

use rand::Rng as _;
use roster_core::wire::etcd::{self, kv_client::KvClient, request_op::Request, response_op::Response};
use tonic::{Status, transport::Channel};

use super::{
    super::{
        classify::{DEADLINE, GIVEN_UP, classify_write},
        send::{GRACE_PERIOD, INVALID_REVISION, into_message, with_timeout},
        session::Session,
    },
    wire,
};
use crate::{
    history::{
        CallResult, Event,
        keys::{KeyCall, KeyCallResult, KeyRejection, Purpose, Txn, TxnReply},
    },
    recorder::Recorder,
};

/// The errors after which etcd's clients may assume that a write had no effect.
const DEFINITE_ERRORS: [&str; 4] = [
    "etcdserver: no leader",
    "etcdserver: server stopped",
    "etcdserver: too many requests",
    "etcdserver: mvcc: database space exceeded",
];

/// A call in flight, which is recorded on drop.
struct PendingCall {
    recorder: Recorder,
    call: KeyCall,
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        self.call.ended = self.recorder.now();
        self.recorder.record(Event::KeyCall(self.call.clone()));
    }
}

/// Sends a transaction to the session's current node. After a failure, the session usually switches to another node.
pub(super) async fn call(session: &mut Session, txn: Txn, purpose: Option<Purpose>) -> KeyCallResult {
    let ((node, channel), timeout) = (session.node(), session.random_timeout());
    let (is_write, with_previous) = (txn.without_reads().is_some(), session.rng.random_bool(0.5));
    let (request, sent) = (wire::txn_to_wire(&txn, with_previous), session.recorder.now());
    let mut pending = PendingCall {
        recorder: session.recorder.clone(),
        call: KeyCall {
            client: session.client_id,
            node,
            sent,
            ended: sent,
            txn,
            with_previous,
            purpose,
            answer: KeyCallResult::Unknown(GIVEN_UP.to_owned()),
        },
    };
    let answer = match await_response(timeout, call_rpc(channel, request, timeout)).await {
        Ok((revision, reply)) => KeyCallResult::Done { revision, reply },
        Err(status) => match (status.message(), classify(&status)) {
            ("etcdserver: requested lease not found", _) => KeyCallResult::Rejected(KeyRejection::LeaseNotFound),
            ("etcdserver: key not found", _) => KeyCallResult::Rejected(KeyRejection::KeyNotFound),
            (_, CallResult::Unknown { reason }) if is_write => KeyCallResult::Unknown(reason),
            (message, _) => KeyCallResult::Failed(message.to_owned()),
        },
    };
    pending.call.answer = answer.clone();
    drop(pending);
    let has_failed = matches!(answer, KeyCallResult::Failed(_) | KeyCallResult::Unknown(_));
    session.finish_attempt(has_failed).await;
    answer
}

/// Waits for a response until shortly after the request's timeout.
pub(super) async fn await_response<T>(
    timeout: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let result = tokio::time::timeout(timeout + GRACE_PERIOD, call).await;
    result.unwrap_or_else(|_elapsed| Err(Status::deadline_exceeded(DEADLINE)))
}

/// Classifies the error from a write sent through etcd's API.
pub(super) fn classify(status: &Status) -> CallResult {
    if DEFINITE_ERRORS.contains(&status.message()) {
        let reason = status.message().to_owned();
        return CallResult::Failed { reason };
    }
    classify_write(status)
}

/// Returns the revision in a response's header.
pub(super) fn revision_of(header: Option<etcd::ResponseHeader>) -> i64 {
    header.map_or(INVALID_REVISION, |header| header.revision)
}

/// Sends `txn` as a Range, Put or DeleteRange RPC if it consists of a single unconditional operation, and as a Txn RPC
/// otherwise.
async fn call_rpc(channel: Channel, txn: etcd::TxnRequest, timeout: Duration) -> Result<(i64, TxnReply), Status> {
    let mut kv = KvClient::new(channel);
    let single = match (&txn.compare[..], &txn.success[..]) {
        ([], [operation]) => operation.request.clone(),
        _ => None,
    };
    let (header, response) = match single {
        Some(Request::RequestRange(range)) => {
            let response = into_message(kv.range(with_timeout(range, timeout))).await?;
            (response.header, Response::ResponseRange(response))
        }
        Some(Request::RequestPut(put)) => {
            let response = into_message(kv.put(with_timeout(put, timeout))).await?;
            (response.header, Response::ResponsePut(response))
        }
        Some(Request::RequestDeleteRange(delete)) => {
            let response = into_message(kv.delete_range(with_timeout(delete, timeout))).await?;
            (response.header, Response::ResponseDeleteRange(response))
        }
        _ => {
            let response = into_message(kv.txn(with_timeout(txn, timeout))).await?;
            let responses = response.responses.into_iter().filter_map(|it| it.response);
            let reply = wire::reply_from_wire(response.succeeded, responses);
            return Ok((revision_of(response.header), reply));
        }
    };
    Ok((revision_of(header), wire::reply_from_wire(true, [response])))
}
