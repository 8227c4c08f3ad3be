//! The writes of agents to ZooKeeper's stored nodes, which arrive as an addition to a transaction.

use tokio::time::Instant;
use tonic::Status;

use super::{AuthorizedCall, error};
use crate::{
    model::{KeyRange, zookeeper::KEYS},
    registry::Outcome,
    service::shared::writes::unexpected_outcome,
    wire::{
        command::WriteRequest,
        etcd::{RequestOp, TxnRequest, TxnResponse},
        internal::ZookeeperTxn,
    },
};

impl AuthorizedCall {
    pub(super) async fn write_zookeeper(
        &self,
        mut request: TxnRequest,
        deadline: Instant,
    ) -> Result<TxnResponse, Status> {
        let txn = ZookeeperTxn {
            request: request.zookeeper.take(),
            owner: self.caller.lease_owner().map(|owner| owner.0),
            request_id: std::mem::take(&mut request.request_id),
        };
        request.success.retain(|operation| *operation != RequestOp::default());
        if request != TxnRequest::default() {
            return Err(Status::invalid_argument("zookeeper only goes with a request_id"));
        }
        if KeyRange::with_prefix(KEYS.as_bytes()).overlaps_mount(self.node.mounts()) {
            return Err(Status::invalid_argument(format!("a mount of the node overlaps {KEYS}")));
        }
        let result = self.write(WriteRequest::Zookeeper(txn), deadline).await?;
        let (revision, Outcome::Zookeeper { changed, results }) = result.map_err(error::from_node)? else {
            return Err(unexpected_outcome());
        };
        Ok(TxnResponse {
            header: self.header(revision),
            succeeded: changed,
            responses: Vec::new(),
            zookeeper: results,
        })
    }
}
