//! The state of the tree that one connection sees. It only moves on after the connection's watches have fired.
//!
//! Between requests, it only follows the changes at and below the watched paths. No others affect their events.

use std::sync::Arc;

use super::{
    store::{NodeStore, StoredChange},
    stored::StoredNodes,
    tree::Tree,
    watches::{Changes, Watches},
};
use crate::{
    agent::{
        backend::{Reader, Received, Snapshot, Topic, Transition},
        error::{Error, Result},
        shared::context::Context,
    },
    model::LeaseId,
};

pub(super) struct Position<'a> {
    context: &'a Context,
    nodes: Option<&'a NodeStore>,
    session: LeaseId,
    pub(super) snapshot: Arc<Snapshot>,
    /// Empty without `--keys`.
    pub(super) stored: Arc<StoredNodes>,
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
            stores_nodes: self.nodes.is_some(),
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

    /// Waits for a change, and fires its events. Those of all queued revisions of stored nodes fire with them, because a
    /// packet for each couldn't keep up with a pipeline. Cancel-safe.
    pub(super) async fn advance(&mut self) -> Result<()> {
        self.watches.changes.unsubscribe(Topic::ALL);
        let Changes { instances, stored } = &mut self.watches.changes;
        let next_stored = async { Some(stored.as_mut()?.receive().await) };
        tokio::select! {
            change = instances.receive() => self.follow_instances(change.into()),
            Some(change) = next_stored => self.follow_stored(change)?,
        }
        self.follow_queued_stored()
    }

    fn follow_queued_stored(&mut self) -> Result<()> {
        while let Some(change) = self.watches.changes.stored.as_mut().and_then(Reader::try_receive) {
            self.follow_stored(change)?;
        }
        Ok(())
    }

    /// Moves to the agent's current state. Watches may be added to that until the next call of [`Self::advance`].
    pub(super) async fn catch_up(&mut self) -> Result<()> {
        self.watches.changes.subscribe(Topic::ALL);
        let (snapshot, stored) = (self.context.backend.snapshot()?, self.nodes.map(NodeStore::nodes));
        self.follow_queued_stored()?;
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
}
