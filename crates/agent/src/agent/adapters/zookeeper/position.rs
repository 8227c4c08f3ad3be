//! The state of the tree that one connection sees. It only moves on after the connection's watches have fired.

use std::{future, mem, sync::Arc};

use tokio::sync::broadcast::{Receiver, error::TryRecvError};

use super::{
    path,
    reply::{ErrorCode, Event, Written},
    store::NodeStore,
    stored::StoredNodes,
    tree::{Tree, mounts_below},
    watches::{Watches, out_of_memory},
    wire::{Action, Operation},
};
use crate::{
    agent::{
        backend::{Cursor, Snapshot},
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
    pub(super) cursor: Cursor,
    /// Without `--keys`, these are the parents of instances that this connection has created.
    pub(super) stored: Arc<StoredNodes>,
    stored_changes: Option<Receiver<Arc<StoredNodes>>>,
    own_parents: Vec<Reservation>,
    pub(super) watches: Watches,
}

impl<'a> Position<'a> {
    pub(super) fn new(context: &'a Context, nodes: Option<&'a NodeStore>, session: LeaseId) -> Result<Self> {
        Ok(Self {
            context,
            nodes,
            session,
            cursor: context.backend.cursor()?,
            stored: Arc::default(),
            stored_changes: None,
            own_parents: Vec::new(),
            watches: Watches::default(),
        })
    }

    pub(super) fn tree_and_watches(&mut self) -> (Tree<'_>, &mut Watches) {
        let tree = Tree {
            mounts: &self.context.config.mounts,
            snapshot: &self.cursor.snapshot,
            stored: &self.stored,
            session: Some(self.session),
        };
        (tree, &mut self.watches)
    }

    /// Returns the revision up to which all events have fired.
    pub(super) fn zxid(&self) -> i64 {
        let of_instances = self.cursor.snapshot.revision.as_i64();
        match self.nodes {
            Some(_) => of_instances.min(self.stored.revision),
            None => of_instances,
        }
    }

    /// Waits for a change, and fires its events. Cancel-safe.
    pub(super) async fn advance(&mut self) -> Result<()> {
        if self.watches.is_empty() {
            // An idle receiver would keep old states in memory.
            self.stored_changes = None;
            return future::pending().await;
        }
        let next_stored = async { Some(self.stored_changes.as_mut()?.recv().await) };
        tokio::select! {
            older = self.cursor.advance() => self.fire_instance_events(&older),
            Some(next) = next_stored => self.move_to(next.map_err(|_| Error::Outdated)?)?,
        }
        Ok(())
    }

    /// Moves to the agent's current state.
    pub(super) async fn catch_up(&mut self) -> Result<()> {
        let (backend, store) = (&self.context.backend, self.nodes);
        if self.watches.is_empty() {
            self.cursor = backend.cursor()?;
            if let Some(store) = store {
                (self.stored_changes, self.stored) = (Some(store.subscribe()), store.nodes());
            }
            return Ok(());
        }
        let (snapshot, stored) = (backend.snapshot()?, store.map(NodeStore::nodes));
        while let Some(next) = self.stored_changes.as_mut().map(Receiver::try_recv) {
            match next {
                Err(TryRecvError::Empty) => break,
                next => self.move_to(next.map_err(|_| Error::Outdated)?)?,
            }
        }
        while let Some(older) = self.cursor.try_advance() {
            self.fire_instance_events(&older);
            // Yield, so that a long backlog doesn't delay the session's renewals, which run on this task.
            tokio::task::yield_now().await;
        }
        // States without events aren't queued.
        if snapshot.sequence == self.cursor.snapshot.sequence {
            self.cursor.snapshot = snapshot;
        }
        if let Some(stored) = stored.filter(|stored| stored.sequence == self.stored.sequence) {
            self.stored = stored;
        }
        Ok(())
    }

    fn fire_instance_events(&mut self, older: &Snapshot) {
        let (tree, watches) = self.tree_and_watches();
        watches.fire_for_instances(tree, older);
    }

    /// Fails if events were missed. The client then reconnects, and restores its watches.
    fn move_to(&mut self, next: Arc<StoredNodes>) -> Result<()> {
        if next.sequence <= self.stored.sequence {
            return Ok(());
        }
        if mem::replace(&mut self.stored, next).sequence + 1 != self.stored.sequence {
            return Err(Error::Outdated);
        }
        let (tree, watches) = self.tree_and_watches();
        watches.fire_for_stored(tree);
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
