//! Calls the KV and Lease services on behalf of a caller, so that their checks and limits apply.

use tonic::{Code, Request, Status};

use crate::{
    model::KeyRange,
    service::{caller::Caller, etcd::EtcdApi},
    wire::etcd::{
        Compare, DeleteRangeRequest, KeyValue, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
        TxnResponse,
        kv_server::Kv as _,
        lease_server::Lease as _,
        range_request::{SortOrder, SortTarget},
        request_op::Request as Operation,
        response_op::Response as OpResponse,
    },
};

/// The TTL of the lease that etcd grants for a request without one.
const DEFAULT_TTL_SECONDS: i64 = 60;

pub(super) struct LocalClient {
    api: EtcdApi,
    caller: Caller,
}

impl LocalClient {
    pub(super) fn new<T>(api: &EtcdApi, request: &Request<T>) -> Self {
        Self {
            api: api.clone(),
            caller: Caller::of(request),
        }
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.extensions_mut().insert(self.caller.clone());
        request
    }

    /// Returns `lease`, or a new lease if it is 0.
    pub(super) async fn lease_or_default(&self, lease: i64) -> Result<i64, Status> {
        if lease != 0 {
            return Ok(lease);
        }
        let request = self.request(LeaseGrantRequest {
            ttl: DEFAULT_TTL_SECONDS,
            id: 0,
        });
        Ok(self.api.lease_grant(request).await?.into_inner().id)
    }

    pub(super) async fn txn(
        &self,
        condition: Option<Compare>,
        operations: Vec<Operation>,
    ) -> Result<TxnResponse, Status> {
        let request = self.request(TxnRequest {
            compare: Vec::from_iter(condition),
            success: operations
                .into_iter()
                .map(|it| RequestOp { request: Some(it) })
                .collect(),
            ..Default::default()
        });
        match self.api.txn(request).await {
            Ok(response) => Ok(response.into_inner()),
            // In these services, etcd reports a missing lease without its usual code.
            Err(status) if status.code() == Code::NotFound => Err(Status::unknown(status.message())),
            Err(status) => Err(status),
        }
    }
}

pub(super) fn put(key: Vec<u8>, value: Vec<u8>, lease: i64) -> Operation {
    Operation::RequestPut(PutRequest {
        key,
        value,
        lease,
        ..Default::default()
    })
}

pub(super) fn delete(key: Vec<u8>) -> Operation {
    Operation::RequestDeleteRange(DeleteRangeRequest {
        key,
        ..Default::default()
    })
}

pub(super) fn read_oldest(range: KeyRange) -> Operation {
    Operation::RequestRange(RangeRequest {
        key: range.start,
        range_end: range.end,
        sort_target: SortTarget::Create.into(),
        sort_order: SortOrder::Ascend.into(),
        limit: 1,
        ..Default::default()
    })
}

/// Removes the last response of a transaction, and returns the key that it has read.
pub(super) fn pop_key(response: &mut TxnResponse) -> Option<KeyValue> {
    match response.responses.pop()?.response? {
        OpResponse::ResponseRange(mut range) => range.kvs.pop(),
        _ => None,
    }
}
