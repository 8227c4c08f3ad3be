//! The command that writes ZooKeeper's stored nodes, and the lookups of those nodes among the keys.

use bytes::Bytes;
use imbl::OrdMap;

use super::Keys;
use crate::model::{
    LeaseId, LeaseOwner, StoredKey, Ttl,
    limits::KEY_MAX_BYTES,
    zookeeper::{
        DATA_KEYS, Implied, Kind, NodeOperation, expand, involved_paths,
        path::{self, ROOT},
        session_key, stored_key,
    },
};

/// An upper bound on the size of the stats that a write stores.
const WRITTEN_STATS_BYTES: usize = 256;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ZookeeperCommand {
    /// Grants a lease that doesn't exist yet, and stores the session's key.
    Open {
        session: ZookeeperSession,
        ttl: Ttl,
        owner: Option<LeaseOwner>,
    },
    Write {
        /// `None` for an agent's own writes.
        session: Option<ZookeeperSession>,
        operations: Vec<NodeOperation>,
        /// If false, each operation succeeds or fails by itself, and has a revision of its own.
        is_atomic: bool,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ZookeeperSession {
    pub lease_id: LeaseId,
    /// The value of the session's key, or empty if a full cluster has had no room for that key.
    pub connection: Bytes,
}

impl ZookeeperCommand {
    pub fn operations(&self) -> &[NodeOperation] {
        match self {
            Self::Open { .. } => &[],
            Self::Write { operations, .. } => operations,
        }
    }

    /// Returns the existing lease to which the command may attach keys.
    pub fn attached_lease(&self) -> Option<LeaseId> {
        let Self::Write {
            session, operations, ..
        } = self
        else {
            return None;
        };
        let session = session.as_ref().filter(|_| operations.iter().any(|it| it.ephemeral));
        session.map(|it| it.lease_id)
    }

    pub(super) fn adds_data(&self) -> bool {
        matches!(self, Self::Open { .. }) || self.operations().iter().any(may_add_data)
    }

    /// Estimates the bytes that the command adds to `keys`, or to an empty state. Deletions don't count.
    pub fn added_bytes(&self, keys: Option<&Keys>) -> usize {
        if let Self::Open { session, .. } = self {
            return StoredKey::size_of(session_key(session.lease_id).as_bytes(), session.connection.len());
        }
        let adding = self.operations().iter().filter(|it| may_add_data(it));
        adding.map(|operation| added_by(operation, keys)).sum()
    }
}

fn may_add_data(operation: &NodeOperation) -> bool {
    match operation.kind() {
        Kind::Check | Kind::Delete => false,
        Kind::Create => operation.node() == Implied::Nothing,
        Kind::SetData | Kind::SetAcl | Kind::StoreDirectory => true,
    }
}

fn added_by(operation: &NodeOperation, keys: Option<&Keys>) -> usize {
    let is_numbered = |path: &str| operation.sequential && path == operation.path;
    let data_length = |path: &str| {
        let (_, data) = keys.filter(|_| !is_numbered(path))?.of_node(DATA_KEYS, path)?;
        Some(data.len())
    };
    let is_new = |path: &&str| is_numbered(path) || (*path != ROOT && data_length(path).is_none());
    let new_nodes = involved_paths(operation).filter(is_new);
    let node_bytes = |path: &str| 2 * StoredKey::size_of(DATA_KEYS.as_bytes(), path.len()) + WRITTEN_STATS_BYTES;
    let data_bytes = operation
        .data()
        .len()
        .saturating_sub(data_length(&operation.path).unwrap_or(0));
    new_nodes.map(node_bytes).sum::<usize>() + data_bytes
}

impl Keys {
    /// Returns the key of a node's data or stats, and its plain value.
    pub(super) fn of_node(&self, prefix: &str, path: &str) -> Option<(&StoredKey, &[u8])> {
        let key = format!("{prefix}{path}");
        let stored = self.get(stored_key(&key).as_bytes())?.as_ref();
        if !path::is_valid(path) {
            return None;
        }
        if key.len() <= KEY_MAX_BYTES {
            return Some((stored, &stored.value[..]));
        }
        Some((stored, expand(&stored.key, &stored.value)?.1))
    }
}

/// The number of stored children of each node that has any. It is derived from the keys, so no snapshot has it.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ChildCounts(OrdMap<String, usize>);

impl ChildCounts {
    pub(super) fn of(&self, path: &str) -> usize {
        self.0.get(path).copied().unwrap_or(0)
    }

    pub(super) fn apply(&mut self, before: Option<&StoredKey>, after: Option<&StoredKey>) {
        let (old, new) = (before.and_then(parent_of), after.and_then(parent_of));
        if old == new {
            return;
        }
        if let Some(parent) = old {
            match self.of(&parent) {
                0 | 1 => self.0.remove(&parent),
                count => self.0.insert(parent, count - 1),
            };
        }
        if let Some(parent) = new {
            *self.0.entry(parent).or_default() += 1;
        }
    }
}

/// Returns the parent of the node whose data the key holds.
fn parent_of(stored: &StoredKey) -> Option<String> {
    let short = stored.key.strip_prefix(DATA_KEYS.as_bytes())?;
    let whole = expand(&stored.key, &stored.value);
    let path = match &whole {
        Some((key, _)) => key.strip_prefix(DATA_KEYS)?,
        None => str::from_utf8(short).ok()?,
    };
    (path != ROOT && path::is_valid(path)).then(|| path::split(path).0.into())
}
