//! Sends writes of stored nodes to the cluster, whose state machine has ZooKeeper's rules (docs/design/agent.md).

use super::{
    fence::Fence,
    reply::{ErrorCode, Written},
    store::NodeStore,
    stored::{StoredNodes, sequence_after},
    tree::Tree,
    wire::{Action, Operation, check_version},
};
use crate::{
    agent::{
        backend::Snapshot,
        error::{Error, Result},
        shared::context::Context,
    },
    model::zookeeper::{Code, Kind, NodeOperation, NodeResult, path, size_violation},
    wire::etcd::ZookeeperRequest,
};

/// The target of writes to stored nodes.
#[derive(Clone, Copy)]
pub(super) struct Committer<'a> {
    pub(super) context: &'a Context,
    pub(super) store: &'a NodeStore,
    /// `None` for the agent's own writes.
    pub(super) fence: Option<&'a Fence>,
    /// The name of the caller's token.
    pub(super) author: Option<&'a str>,
}

impl<'a> Committer<'a> {
    pub(super) fn tree(self, snapshot: &'a Snapshot, stored: &'a StoredNodes) -> Tree<'a> {
        Tree {
            mounts: &self.context.config.mounts,
            snapshot,
            stored,
            stores_nodes: true,
            session: self.fence.map(|fence| fence.lease_id),
        }
    }

    /// Returns the results of the first operations, and at least of one. An atomic write has all of them, or ends with
    /// its failure.
    pub(super) async fn run(self, operations: &[Operation], atomic: bool) -> Result<Vec<Result<Written, ErrorCode>>> {
        let (snapshot, before) = (self.context.backend.snapshot()?, self.store.nodes());
        let tree = self.tree(&snapshot, &before);
        let encoded = Vec::from_iter(operations.iter().map(|operation| encode(tree, operation)));
        let results = match self.commit(encoded, atomic).await {
            // A node checks for room before the state machine can find another fault.
            Err(error @ Error::TooLarge(_)) => {
                let stored = self.store.sync().await?;
                let code = operations
                    .first()
                    .and_then(|it| fault_of(self.tree(&snapshot, &stored), it));
                return code.map(|code| vec![Err(code)]).ok_or(error);
            }
            results => results?,
        };
        let (snapshot, after) = (self.context.backend.snapshot()?, self.store.nodes());
        let tree = self.tree(&snapshot, &after);
        let pairs = operations.iter().zip(&results);
        Ok(pairs
            .map(|(operation, result)| decode(tree, &before, operation, result))
            .collect())
    }

    /// Returns once the agent's copy shows the state that the results reflect.
    pub(super) async fn commit(self, operations: Vec<NodeOperation>, atomic: bool) -> Result<Vec<NodeResult>> {
        if let Some(limit) = size_violation(&operations) {
            return Err(Error::TooLarge(limit));
        }
        let expects_results = !operations.is_empty();
        let mut request = ZookeeperRequest {
            operations,
            atomic,
            ..Default::default()
        };
        if let Some(fence) = self.fence {
            request.session = fence.lease_id.as_i64();
            request.connection = fence.prepare_write(self.store).await?;
        }
        let results = self.store.write(self.author, request).await.map_err(explain_full)?;
        if results.is_empty() && expects_results {
            return Err(Error::Failed(
                "the cluster has dropped the results of a retried write".into(),
            ));
        }
        Ok(results)
    }
}

/// Returns the error of a write that would fail even with enough room.
fn fault_of(tree: Tree<'_>, Operation { path, action }: &Operation) -> Option<ErrorCode> {
    match (action, tree.node(path)) {
        (Action::Create { mode, .. }, Some(_)) if !mode.is_sequential => Some(ErrorCode::NodeExists),
        (Action::Create { .. }, _) => tree
            .parent_node(path::split(path).0)
            .is_none()
            .then_some(ErrorCode::NoNode),
        (Action::SetData { .. }, None) => Some(ErrorCode::NoNode),
        (Action::SetData { version, .. }, Some(node)) => check_version(*version, node.stat.version).err(),
        _ => None,
    }
}

/// Adds the knowledge that the cluster lacks: the nodes that this agent's mounts imply.
fn encode(tree: Tree<'_>, Operation { path, action }: &Operation) -> NodeOperation {
    let (kind, data, version) = match action {
        Action::Create { data, .. } => (Kind::Create, data.as_deref(), None),
        Action::Delete { version } => (Kind::Delete, None, *version),
        Action::SetData { data, version } => (Kind::SetData, data.as_deref(), *version),
        Action::SetAcl { version, .. } => (Kind::SetAcl, None, *version),
        Action::Check { version } => (Kind::Check, None, *version),
        // A check of the empty path fails in its place.
        Action::Rejected(_) => return NodeOperation::default(),
    };
    let mut operation = NodeOperation {
        kind: kind.into(),
        path: path.clone(),
        data: data.map(<[u8]>::to_vec),
        version,
        ..Default::default()
    };
    if let Action::Create { mode, .. } = action {
        operation.set_parent(tree.implied(path::split(path).0));
        (operation.ephemeral, operation.container) = (mode.is_ephemeral, mode.is_container);
        operation.sequential = mode.is_sequential;
    }
    if operation.sequential {
        operation.sequence_floor = sequence_floor(tree, path);
    } else {
        operation.set_node(tree.implied(path));
    }
    operation
}

/// Returns a number above those of the imported nodes and of the instances, which the parent hasn't counted.
fn sequence_floor(tree: Tree<'_>, prefix: &str) -> i32 {
    let (parent, start) = path::split(prefix);
    let imported = tree.stored.get(parent).map_or(0, |node| node.sequence_floor);
    let is_numbered = |name: &&str| name.len() == start.len() + path::NUMBER_DIGITS && name.starts_with(start);
    let numbered = tree.implied_children(parent).filter(is_numbered);
    numbered.map(sequence_after).fold(imported, i32::max)
}

fn decode(
    tree: Tree<'_>,
    before: &StoredNodes,
    operation: &Operation,
    result: &NodeResult,
) -> Result<Written, ErrorCode> {
    let path = match &operation.action {
        Action::Rejected(code) => return Err(*code),
        Action::Create { mode, .. } if mode.is_sequential => path::numbered(&operation.path, result.number),
        _ => operation.path.clone(),
    };
    let mut stat = match result.code() {
        Code::Ok => Ok(result.stat.unwrap_or_default()),
        Code::Unimplemented => Err(ErrorCode::Unimplemented),
        Code::BadArguments => Err(ErrorCode::BadArguments),
        Code::NoNode => Err(ErrorCode::NoNode),
        Code::BadVersion => Err(ErrorCode::BadVersion),
        Code::NoChildrenForEphemerals => Err(ErrorCode::NoChildrenForEphemerals),
        Code::NodeExists => Err(ErrorCode::NodeExists),
        Code::NotEmpty => Err(ErrorCode::NotEmpty),
    }?;
    // No key records when a session's end has removed a child.
    stat.children_zxid = stat
        .children_zxid
        .max(before.get(&path).map_or(0, |node| node.stats.pzxid));
    tree.add_implied_children(&path, &mut stat);
    Ok(Written { path, stat })
}

/// Makes a full cluster or lease a definite error. Closing the connection would make clients retry forever.
pub(super) fn explain_full(error: Error) -> Error {
    if error.is_full() {
        return Error::TooLarge(format!(
            "no room within total-key-bytes, the share of the agent's token, or the nodes' disks: {error}"
        ));
    }
    if error.has_too_many_instances() {
        return Error::TooLarge(format!(
            "no room within instances-per-lease, or another limit of `roster cluster settings`: {error}"
        ));
    }
    error
}
