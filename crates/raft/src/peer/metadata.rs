//! gRPC metadata that identifies a call's cluster, sender and receiver. All calls carry it, except `Bootstrap`, `Join`
//! and the `Hello` calls that probe a node's identity.
//!
//! ```text
//! roster-cluster-id   16 hex digits
//! roster-from         node id, decimal
//! roster-to           node id, decimal
//! roster-address      the sender's peer address; optional
//! ```

use std::time::Duration;

use roster_api::CLUSTER_ID_KEY;
use tonic::{
    Status,
    metadata::{Ascii, MetadataMap, MetadataValue},
};

use crate::{
    model::{ClusterId, NodeId},
    throttle::Throttle,
};

const SENDER_ID_KEY: &str = "roster-from";
const RECIPIENT_ID_KEY: &str = "roster-to";
const SENDER_ADDRESS_KEY: &str = "roster-address";

pub(super) fn insert(metadata: &mut MetadataMap, cluster_id: ClusterId, from: NodeId, to: NodeId) {
    insert_cluster_id(metadata, cluster_id);
    metadata.insert(SENDER_ID_KEY, MetadataValue::from(from.0));
    metadata.insert(RECIPIENT_ID_KEY, MetadataValue::from(to.0));
}

fn insert_cluster_id(metadata: &mut MetadataMap, cluster_id: ClusterId) {
    let cluster_id: MetadataValue<Ascii> = cluster_id.to_string().parse().expect("hex digits are ASCII");
    metadata.insert(CLUSTER_ID_KEY, cluster_id);
}

pub(super) fn insert_sender_address(metadata: &mut MetadataMap, address: &str) {
    if let Ok(address) = address.parse() {
        metadata.insert(SENDER_ADDRESS_KEY, address);
    }
}

pub(super) fn sender_address(metadata: &MetadataMap) -> Option<String> {
    let address: http::uri::Authority = metadata.get(SENDER_ADDRESS_KEY)?.to_str().ok()?.parse().ok()?;
    Some(address.to_string())
}

/// Returns the cluster that a call is addressed to, or the cluster of a node that rejected a call for another one.
pub(super) fn cluster_id(metadata: &MetadataMap) -> Option<ClusterId> {
    ClusterId::parse(metadata.get(CLUSTER_ID_KEY)?.to_str().ok()?)
}

/// Checks that a call is addressed to this cluster and node, and returns its sender. Must run before the message is
/// read.
pub(super) fn check_metadata(metadata: &MetadataMap, cluster_id: ClusterId, node_id: NodeId) -> Result<NodeId, Status> {
    static REJECTIONS: Throttle = Throttle::new(Duration::from_secs(5));
    validated_sender(metadata, cluster_id, node_id).inspect_err(|status| {
        // Log at info level, because rejections are expected while members are being replaced or moved.
        if REJECTIONS.allow() {
            tracing::info!(target: "audit", reason = status.message(), "peer call rejected");
        }
    })
}

fn validated_sender(metadata: &MetadataMap, cluster_id: ClusterId, node_id: NodeId) -> Result<NodeId, Status> {
    let text = |key: &'static str| {
        let value = metadata.get(key).and_then(|value| value.to_str().ok());
        value.ok_or_else(|| Status::failed_precondition(format!("missing metadata {key}")))
    };
    let node = |key: &'static str| {
        let id = text(key)?.parse().map(NodeId);
        id.map_err(|_| Status::failed_precondition(format!("invalid metadata {key}: expected a node id")))
    };
    if ClusterId::parse(text(CLUSTER_ID_KEY)?) != Some(cluster_id) {
        let message = format!("wrong cluster: this node belongs to cluster {cluster_id}");
        let mut status = Status::failed_precondition(message);
        insert_cluster_id(status.metadata_mut(), cluster_id);
        return Err(status);
    }
    let to = node(RECIPIENT_ID_KEY)?;
    if to != node_id {
        return Err(Status::failed_precondition(format!(
            "wrong node: this is node {node_id}, but the call is for node {to}"
        )));
    }
    node(SENDER_ID_KEY)
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    fn cluster(id: u64) -> ClusterId {
        ClusterId::new(id).unwrap()
    }

    fn valid_metadata() -> MetadataMap {
        let mut metadata = MetadataMap::new();
        insert(&mut metadata, cluster(7), NodeId(2), NodeId(1));
        metadata
    }

    #[test]
    fn valid_metadata_returns_sender() {
        assert_eq!(
            check_metadata(&valid_metadata(), cluster(7), NodeId(1)).unwrap(),
            NodeId(2)
        );
    }

    #[test]
    fn wrong_or_missing_metadata_is_rejected() {
        let code =
            |metadata: &MetadataMap, id, node| check_metadata(metadata, cluster(id), NodeId(node)).unwrap_err().code();
        assert_eq!(code(&valid_metadata(), 8, 1), Code::FailedPrecondition);
        assert_eq!(code(&valid_metadata(), 7, 3), Code::FailedPrecondition);
        for key in [CLUSTER_ID_KEY, SENDER_ID_KEY, RECIPIENT_ID_KEY] {
            let mut metadata = valid_metadata();
            metadata.remove(key);
            assert_eq!(code(&metadata, 7, 1), Code::FailedPrecondition, "{key}");
            metadata.insert(key, "-1".parse().unwrap());
            assert_eq!(code(&metadata, 7, 1), Code::FailedPrecondition, "{key}");
        }
    }
}
