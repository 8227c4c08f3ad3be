//! A copy in etcd is the key that a mount gives the instance. All copies share one lease, whose id marks them.

use futures_util::stream;
use tonic::{Code, Request, Response};

use super::Etcd;
use crate::{
    cli::{
        failure::Failure,
        import::source::copy_host::{COPY_TTL, CopyHost, ImportId},
    },
    key_client::requests::operation,
    model::Instance,
    mount::{Adapter, Mounts},
    wire::etcd::{
        Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, PutRequest,
        TxnRequest, compare::CompareTarget, kv_client::KvClient, lease_client::LeaseClient,
        request_op::Request as Operation,
    },
};

/// The upper half of the lease's id, which is "RSTR" in ASCII.
const LEASE_MARK: i64 = 0x5253_5452 << 32;
const VERB: &str = "write to";

pub(super) fn import_of_lease(lease: i64) -> Option<ImportId> {
    u32::try_from(lease ^ LEASE_MARK).ok().map(ImportId)
}

fn lease_of(id: ImportId) -> i64 {
    LEASE_MARK | i64::from(id.0)
}

impl Etcd {
    /// Writes `key` if it is a copy of the import `owner`, or without an owner if it doesn't exist.
    async fn write_if(&self, key: &str, owner: Option<ImportId>, write: Operation) -> Result<bool, Failure> {
        let compare = Compare {
            key: key.into(),
            target: if owner.is_some() {
                CompareTarget::Lease
            } else {
                CompareTarget::Create
            }
            .into(),
            lease: owner.map_or(0, lease_of),
            ..Default::default()
        };
        let txn = TxnRequest {
            compare: vec![compare],
            success: vec![operation(write)],
            ..Default::default()
        };
        let send = |channel, request| async move { KvClient::new(channel).txn(request).await };
        Ok(self.call_to(VERB, txn, send).await?.succeeded)
    }
}

#[tonic::async_trait]
impl CopyHost for Etcd {
    fn render(&self, _id: ImportId, instance: &Instance, node_mounts: &Mounts) -> Vec<(String, String)> {
        let mounts = node_mounts.configured(Adapter::Etcd);
        let entries = mounts.filter_map(|mount| Some((mount.path_of(&instance.spec)?, mount.value_of(instance))));
        entries.filter(|(key, _)| self.keys.contains(key.as_bytes())).collect()
    }

    async fn check_permission(&self, id: ImportId) -> Result<(), Failure> {
        // No copy has this key, but etcd checks the permissions before the comparison.
        self.remove_copy(id, &format!("{}\0", String::from_utf8_lossy(&self.keys.start)))
            .await
    }

    async fn put_copy(&self, id: ImportId, name: &str, content: &str) -> Result<bool, Failure> {
        let put = Operation::RequestPut(PutRequest {
            key: name.into(),
            value: content.into(),
            lease: lease_of(id),
            ..Default::default()
        });
        Ok(self.write_if(name, None, put.clone()).await? || self.write_if(name, Some(id), put).await?)
    }

    async fn remove_copy(&self, id: ImportId, name: &str) -> Result<(), Failure> {
        let delete = DeleteRangeRequest {
            key: name.into(),
            ..Default::default()
        };
        self.write_if(name, Some(id), Operation::RequestDeleteRange(delete))
            .await
            .map(drop)
    }

    async fn renew_copies(&self, id: ImportId, _names: Vec<String>) -> Result<(), Failure> {
        let id = lease_of(id);
        let renew = |channel, request: Request<LeaseKeepAliveRequest>| async move {
            let responses = LeaseClient::new(channel)
                .lease_keep_alive(request.map(|it| stream::iter([it])))
                .await?;
            responses.into_inner().message().await.map(Response::new)
        };
        if self
            .call_to(VERB, LeaseKeepAliveRequest { id }, renew)
            .await?
            .is_some_and(|lease| lease.ttl > 0)
        {
            return Ok(());
        }
        let grant = |channel, request| async move {
            match LeaseClient::new(channel).lease_grant(request).await {
                Err(status) if status.code() != Code::FailedPrecondition => Err(status),
                _ => Ok(Response::new(())),
            }
        };
        let ttl = COPY_TTL.as_secs().cast_signed();
        self.call_to(VERB, LeaseGrantRequest { ttl, id }, grant).await
    }

    async fn clean_up(&self, id: ImportId) -> Result<(), Failure> {
        let revoke = |channel, request| async move {
            match LeaseClient::new(channel).lease_revoke(request).await {
                Err(status) if status.code() != Code::NotFound => Err(status),
                _ => Ok(Response::new(())),
            }
        };
        self.call_to(VERB, LeaseRevokeRequest { id: lease_of(id) }, revoke)
            .await
    }
}
