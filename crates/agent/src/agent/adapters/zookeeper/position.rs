//! The state of the tree that one connection sees. It only moves on after the connection's watches have fired.
//!
//! Between requests, it only follows the changes at and below the watched paths. No others affect their events.

use std::sync::Arc;

use super::{
    path,
    reply::{ErrorCode, Event, Written},
    store::{NodeStore, StoredChange},
    stored::StoredNodes,
    tree::{Tree, mounts_below},
    watches::{Changes, Watches, out_of_memory},
    wire::{Action, Operation},
};
use crate::{
    agent::{
        backend::{Reader, Received, Snapshot, Topic, Transition},
        error::{Error, Result},
        limits::memory::{Reservation, reserve_watch},
        shared::context::Context,
    },
    model::LeaseId,
};

pub(super) struct Position<'a> {
    context: &'a Context,
    nodes: Option<&'a NodeStore>,
    session: LeaseId,
    pub(super) snapshot: Arc<Snapshot>,
    /// Without `--keys`, these are the parents of instances that this connection has created.
    pub(super) stored: Arc<StoredNodes>,
    own_parents: Vec<Reservation>,
    pub(super) watches: Watches,
}

impl<'a> Position<'a> {
    pub(super) fn new(context: &'a Context, nodes: Option<&'a NodeStore>, session: LeaseId) -> Result<Self> {
        Ok(Self {
            context,
            nodes,
            session,
            snapshot: context.backend.snapshot()?,
            stored: Arc::default(),
            own_parents: Vec::new(),
            watches: Watches::new(Changes {
                instances: context.backend.feeds().zookeeper.reader(),
                stored: nodes.map(NodeStore::reader),
            }),
        })
    }

    pub(super) fn tree_and_watches(&mut self) -> (Tree<'_>, &mut Watches) {
        let tree = Tree {
            mounts: &self.context.config.mounts,
            snapshot: &self.snapshot,
            stored: &self.stored,
            session: Some(self.session),
        };
        (tree, &mut self.watches)
    }

    /// Returns the revision up to which all events have fired.
    pub(super) fn zxid(&self) -> i64 {
        let of_instances = self.snapshot.revision.as_i64();
        match self.nodes {
            Some(_) => of_instances.min(self.stored.revision),
            None => of_instances,
        }
    }

    /// Waits for a change, and fires its events. Cancel-safe.
    pub(super) async fn advance(&mut self) -> Result<()> {
        self.watches.changes.unsubscribe(Topic::ALL);
        let Changes { instances, stored } = &mut self.watches.changes;
        let next_stored = async { Some(stored.as_mut()?.receive().await) };
        tokio::select! {
            change = instances.receive() => self.follow_instances(change.into()),
            Some(change) = next_stored => self.follow_stored(change)?,
        }
        Ok(())
    }

    /// Moves to the agent's current state. Watches may be added to that until the next call of [`Self::advance`].
    pub(super) async fn catch_up(&mut self) -> Result<()> {
        self.watches.changes.subscribe(Topic::ALL);
        let (snapshot, stored) = (self.context.backend.snapshot()?, self.nodes.map(NodeStore::nodes));
        while let Some(change) = self.watches.changes.stored.as_mut().and_then(Reader::try_receive) {
            self.follow_stored(change)?;
        }
        while let Some(change) = self.watches.changes.instances.try_receive() {
            self.follow_instances(change.into());
            if !self.watches.is_empty() {
                // Yield, so that a long backlog doesn't delay the session's renewals, which run on this task.
                tokio::task::yield_now().await;
            }
        }
        // States without events for this connection aren't queued.
        if snapshot.sequence >= self.snapshot.sequence {
            self.snapshot = snapshot;
        }
        if let Some(stored) = stored.filter(|stored| stored.sequence >= self.stored.sequence) {
            self.stored = stored;
        }
        Ok(())
    }

    fn follow_instances(&mut self, Transition { older, newer }: Transition) {
        self.snapshot = newer;
        if !self.watches.is_empty() {
            let (tree, watches) = self.tree_and_watches();
            watches.fire_for_instances(tree, &older);
        }
    }

    /// Fails if events were missed. The client then reconnects, and restores its watches.
    fn follow_stored(&mut self, change: Received<StoredChange>) -> Result<()> {
        let Received::Item(Some(next)) = change else {
            let store = self.nodes.filter(|_| self.watches.is_empty()).ok_or(Error::Outdated)?;
            self.stored = store.nodes();
            return Ok(());
        };
        if next.sequence > self.stored.sequence {
            self.stored = next;
            let (tree, watches) = self.tree_and_watches();
            watches.fire_for_stored(tree);
        }
        Ok(())
    }

    /// Returns true if the operation creates or deletes a parent of instances, which the agent can't store.
    pub(super) fn is_for_own_parent(&self, operation: &Operation) -> bool {
        let has_action = match operation.action {
            Action::Create { mode, .. } => !mode.is_sequential,
            Action::Delete { .. } => true,
            _ => false,
        };
        let mut mounts = mounts_below(&self.context.config.mounts, &operation.path);
        self.nodes.is_none() && has_action && mounts.next().is_some()
    }

    /// Creates or deletes such a parent for this connection alone.
    pub(super) fn write_own_parent(&mut self, Operation { path, action }: &Operation) -> Result<Written, ErrorCode> {
        let (tree, _) = self.tree_and_watches();
        let (existed, is_empty) = (tree.exists(path), tree.unsorted_children(path).next().is_none());
        let (revision, stored) = (self.zxid().max(1), Arc::make_mut(&mut self.stored));
        let event = if matches!(action, Action::Delete { .. }) {
            is_empty.then_some(()).ok_or(ErrorCode::NotEmpty)?;
            stored.remove(path);
            Event::Deleted
        } else if existed {
            return Err(ErrorCode::NodeExists);
        } else {
            self.own_parents
                .push(reserve_watch(path, self.own_parents.len()).ok_or_else(out_of_memory)?);
            for path in path::self_and_ancestors(path) {
                if stored.get(path).is_none() {
                    stored.insert(path, revision);
                }
            }
            Event::Created
        };
        let (tree, watches) = self.tree_and_watches();
        if tree.exists(path) != existed {
            watches.fire(event, path);
        }
        match action {
            // The client must not believe that it owns the node, or that its data is stored.
            Action::Create { data, mode, .. }
                if mode.is_ephemeral || data.as_ref().is_some_and(|it| !it.is_empty()) =>
            {
                Err(ErrorCode::NodeExists)
            }
            _ => Ok(Written {
                path: path.clone(),
                stat: tree.node(path).unwrap_or_default().stat,
            }),
        }
    }
}
