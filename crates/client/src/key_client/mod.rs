//! The client for stored keys, which [`crate::Keys`], the agent and the command line share. It calls the nodes' etcd
//! API, because stored keys have no other gRPC API. It is not a part of this crate's stable interface.
//!
//! A write's method determines what happens if its response is lost:
//!
//! - `…_idempotent` sends it again, so it must be safe to repeat.
//! - `…_deduplicated` sends it again with the same request id, so that it is applied at most once.
//! - `…_once` reports that the outcome is unknown.

pub mod candidate;
pub mod change;
mod liveness;
mod pages;
pub mod requests;
pub mod watch;

use roster_api::{
    error::WriteOutcome,
    etcd::{
        errors::mark_definite_errors,
        rpc::{
            DeleteRangeRequest, DeleteRangeResponse, LeaseGrantRequest, LeaseGrantResponse, LeaseTimeToLiveRequest,
            LeaseTimeToLiveResponse, RangeRequest, RangeResponse, StatusRequest, StatusResponse, TxnRequest,
            TxnResponse, kv_client::KvClient, lease_client::LeaseClient, maintenance_client::MaintenanceClient,
        },
    },
};
use tonic::{Code, Request, Response, Status, transport::Channel};

pub use self::pages::Pages;
use self::requests::key_only_request;
use crate::{Client, Error};

/// The size limit for decoding a response. It exceeds the size of any response that a node sends.
const DECODE_MAX_BYTES: usize = 64 << 20;

/// The stored keys, as far as the token of a client can access them.
#[derive(Clone, Copy)]
pub struct KeyClient<'a> {
    client: &'a Client,
}

impl<'a> KeyClient<'a> {
    pub fn new(client: &'a Client) -> Self {
        Self { client }
    }

    pub async fn range(self, request: RangeRequest) -> Result<RangeResponse, Error> {
        let send = |channel, request| async move { kv_stub(channel).range(request).await };
        self.call_idempotent(request, send).await
    }

    pub async fn txn_idempotent(self, request: TxnRequest) -> Result<TxnResponse, Error> {
        let send = |channel, request| async move { kv_stub(channel).txn(request).await };
        self.call_idempotent(request, send).await
    }

    pub async fn txn_deduplicated(self, mut txn: TxnRequest) -> Result<TxnResponse, Error> {
        txn.request_id = crate::request_id();
        let send = |channel, request| mark_definite_errors(async move { kv_stub(channel).txn(request).await });
        self.client.call_deduplicated(txn, send).await
    }

    /// Runs a transaction that writes to `key`.
    pub async fn txn_once(self, key: &[u8], txn: TxnRequest) -> Result<TxnResponse, Error> {
        let send = |channel, request| async move { kv_stub(channel).txn(request).await };
        self.call_once(key, txn, send).await
    }

    pub async fn delete_idempotent(self, request: DeleteRangeRequest) -> Result<DeleteRangeResponse, Error> {
        let send = |channel, request| async move { kv_stub(channel).delete_range(request).await };
        self.call_idempotent(request, send).await
    }

    pub async fn delete_once(self, request: DeleteRangeRequest) -> Result<DeleteRangeResponse, Error> {
        let key = request.key.clone();
        let send = |channel, request| async move { kv_stub(channel).delete_range(request).await };
        self.call_once(&key, request, send).await
    }

    /// Grants a lease. If the request has no id, a retry may leave an unused lease behind.
    pub async fn grant(self, request: LeaseGrantRequest) -> Result<LeaseGrantResponse, Error> {
        let send = |channel, request| async move { LeaseClient::new(channel).lease_grant(request).await };
        self.call_idempotent(request, send).await
    }

    pub async fn status(self, request: StatusRequest) -> Result<StatusResponse, Error> {
        let send = |channel, request| async move { MaintenanceClient::new(channel).status(request).await };
        self.call_idempotent(request, send).await
    }

    pub async fn time_to_live(self, request: LeaseTimeToLiveRequest) -> Result<LeaseTimeToLiveResponse, Error> {
        let send = |channel, request| async move { LeaseClient::new(channel).lease_time_to_live(request).await };
        self.call_idempotent(request, send).await
    }

    /// Makes a call that is safe to repeat.
    async fn call_idempotent<Q: Clone, R, F: Future<Output = Result<Response<R>, Status>>>(
        self,
        message: Q,
        send: impl Fn(Channel, Request<Q>) -> F,
    ) -> Result<R, Error> {
        let send = |channel, request| mark_definite_errors(send(channel, request));
        Ok(self.client.call_idempotent(message, send).await?.0)
    }

    /// Sends a request that writes to `key`. The write is applied at most once.
    async fn call_once<Q: Clone, R, F: Future<Output = Result<Response<R>, Status>>>(
        self,
        key: &[u8],
        message: Q,
        send: impl Fn(Channel, Request<Q>) -> F,
    ) -> Result<R, Error> {
        // The write can't be retried after a timeout, so send a read first to find a responsive node that has a quorum.
        // If the read is denied, send the write anyway, so that the error names the role that the caller needs.
        if let Err(error) = self.range(key_only_request(key)).await
            && error.code() != Code::PermissionDenied
        {
            return Err(error.with_outcome(WriteOutcome::NotApplied));
        }
        let call = self
            .client
            .call_once(message, |channel, request| mark_definite_errors(send(channel, request)));
        call.await.map_err(|error| match error.code() {
            // These codes mean that the write was rejected.
            Code::ResourceExhausted | Code::FailedPrecondition | Code::Aborted => {
                error.with_outcome(WriteOutcome::NotApplied)
            }
            _ => error,
        })
    }
}

fn kv_stub(channel: Channel) -> KvClient<Channel> {
    KvClient::new(channel).max_decoding_message_size(DECODE_MAX_BYTES)
}
