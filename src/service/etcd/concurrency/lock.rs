//! etcd's Lock service. A lock is an election whose candidates have no values.

use tonic::{Request, Response};

use super::{
    candidate::campaign,
    generated::{CampaignRequest, LockRequest, LockResponse, UnlockRequest, UnlockResponse, lock_server::Lock},
    local_client::{LocalClient, delete},
};
use crate::service::{call::RpcResult, etcd::EtcdApi};

#[tonic::async_trait]
impl Lock for EtcdApi {
    async fn lock(&self, request: Request<LockRequest>) -> RpcResult<LockResponse> {
        let request = request.map(|LockRequest { name, lease }| CampaignRequest {
            name,
            lease,
            value: Vec::new(),
        });
        campaign(self, request, |header, kv| LockResponse { header, key: kv.key }).await
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> RpcResult<UnlockResponse> {
        let client = LocalClient::new(self, &request);
        let header = client.txn(None, vec![delete(request.into_inner().key)]).await?.header;
        Ok(Response::new(UnlockResponse { header }))
    }
}
