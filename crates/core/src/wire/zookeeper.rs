//! Validates the writes to ZooKeeper's stored nodes.

use bytes::Bytes;

use super::{
    etcd::ZookeeperRequest,
    field::{Path, Validator},
    internal,
};
use crate::{
    model::{
        LeaseId, LeaseOwner, Ttl,
        limits::{KEY_MAX_BYTES, TXN_ELEMENTS_MAX},
        zookeeper::{Implied, Kind, NodeOperation, size_violation},
    },
    registry::{ZookeeperCommand, ZookeeperSession},
};

/// ZooKeeper's own limit.
const DATA_MAX_BYTES: usize = 1 << 20;

impl Validator {
    pub(super) fn zookeeper(&mut self, txn: internal::ZookeeperTxn) -> Option<ZookeeperCommand> {
        let path = Path::Root.field("zookeeper");
        let ZookeeperRequest {
            session,
            connection,
            ttl_ms,
            operations,
            atomic,
        } = self.required(&path, txn.request)?;
        let lease_id = LeaseId(self.non_negative(&path.field("session"), session)?);
        self.check_max_len(&path.field("connection"), connection.len(), KEY_MAX_BYTES)?;
        let connection = Bytes::copy_from_slice(&connection);
        let session = ZookeeperSession { lease_id, connection };
        if ttl_ms > 0 {
            if !lease_id.is_caller_chosen() || !operations.is_empty() {
                return self.reject(
                    &path.field("ttl_ms"),
                    "needs a session of at least 2^62, and no operations",
                );
            }
            let ttl = self.ok_or_reject(&path.field("ttl_ms"), Ttl::from_ms(ttl_ms))?;
            let owner = txn.owner.map(LeaseOwner);
            return Some(ZookeeperCommand::Open { session, ttl, owner });
        }
        let path = path.field("operations");
        let operations = self.list(&path, operations, TXN_ELEMENTS_MAX, Self::node_operation)?;
        self.enforce_limit(&path, || size_violation(&operations))?;
        Some(ZookeeperCommand::Write {
            session: (lease_id.0 > 0).then_some(session),
            operations,
            is_atomic: atomic,
        })
    }

    fn node_operation(&mut self, path: &Path<'_>, operation: NodeOperation) -> Option<NodeOperation> {
        self.enum_value::<Kind>(&path.field("kind"), operation.kind)?;
        self.enum_value::<Implied>(&path.field("node"), operation.node)?;
        self.enum_value::<Implied>(&path.field("parent"), operation.parent)?;
        self.check_max_len(&path.field("data"), operation.data().len(), DATA_MAX_BYTES)?;
        Some(operation)
    }
}
