//! Answers the requests that change no node.

use std::sync::Arc;

use super::{
    authorize::Permissions,
    position::Position,
    reply::{ErrorCode, RequestResult, Writer},
    tree::Tree,
    watches::out_of_memory,
    wire::{OPEN_ACL, Query, Read, RestoredWatch, WatchKind},
};
use crate::{
    agent::{backend::Access, error::Error, limits::memory::reserve_or_truncate, shared::context::scan},
    model::{LeaseId, zookeeper::path},
};

const MULTI_RESPONSE_MAX_BYTES: usize = 16 << 20;

impl Position<'_> {
    pub(super) fn read(&mut self, access: &Access, Read { path, query }: &Read) -> Result<Writer, ErrorCode> {
        let (writer, (tree, watches)) = (Writer::default(), self.tree_and_watches());
        let node = || tree.node(path).ok_or(ErrorCode::NoNode);
        let mut watch_if = |is_wanted: bool, kind| if is_wanted { watches.add(kind, path) } else { Ok(()) };
        Ok(match *query {
            Query::Exists { watch } => {
                watch_if(watch, WatchKind::Data)?;
                writer.stat(&node()?.stat)
            }
            Query::Data { watch } => {
                let node = node()?;
                watch_if(watch, WatchKind::Data)?;
                writer.nullable_bytes(node.data.as_deref()).stat(&node.stat)
            }
            Query::Children { watch, with_stat } => {
                let node = tree.parent_node(path).ok_or(ErrorCode::NoNode)?;
                watch_if(watch, WatchKind::Children)?;
                let writer = writer.strings(
                    Permissions {
                        mounts: tree.mounts,
                        access,
                    }
                    .children(tree, path)
                    .into_iter(),
                );
                if with_stat { writer.stat(&node.stat) } else { writer }
            }
            Query::Acl => {
                let (permissions, scheme, id) = OPEN_ACL;
                writer
                    .length(1)
                    .int(permissions)
                    .bytes(scheme)
                    .bytes(id)
                    .stat(&node()?.stat)
            }
            Query::AddWatch(kind) => watches.add(kind, path).map(|()| writer.int(0))?,
            Query::RemoveWatches(kinds) if watches.remove(kinds, path) => writer,
            Query::CheckWatches(kinds) if kinds.iter().any(|kind| watches.has(*kind, path)) => writer,
            Query::RemoveWatches(_) | Query::CheckWatches(_) => return Err(ErrorCode::NoWatcher),
        })
    }

    pub(super) async fn read_all(&mut self, access: &Access, reads: &[(i32, Read)]) -> RequestResult<Writer> {
        let mut writer = Writer::default();
        for (code, read) in reads {
            writer = writer.multi_result(*code, self.read(access, read));
            if writer.size_bytes() > MULTI_RESPONSE_MAX_BYTES {
                return Err(Error::TooLarge(format!(
                    "the response exceeds {MULTI_RESPONSE_MAX_BYTES} bytes"
                )));
            }
            tokio::task::yield_now().await;
        }
        Ok(Ok(writer.end_multi()))
    }

    pub(super) async fn restore_watches(
        &mut self,
        zxid: i64,
        mut restored: Vec<RestoredWatch>,
    ) -> Result<Writer, ErrorCode> {
        let (tree, watches) = self.tree_and_watches();
        let reservation = reserve_or_truncate(&mut restored);
        for watch in restored {
            watches.restore(tree, zxid, watch)?;
            // Yield, because a request can contain thousands of watches, and restoring each watch may require listing
            // many children.
            tokio::task::yield_now().await;
        }
        reservation.map(|_| Writer::default()).ok_or_else(out_of_memory)
    }

    pub(super) async fn count_descendants(&mut self, access: Access, path: String) -> RequestResult<Writer> {
        self.scan(move |tree| {
            let permissions = Permissions {
                mounts: tree.mounts,
                access: &access,
            };
            tree.node(&path).ok_or(ErrorCode::NoNode)?;
            let visible = tree.descendants(&path).filter(|path| permissions.shows(path));
            Ok(Writer::default().length(visible.count()))
        })
        .await
    }

    pub(super) async fn list_ephemerals(&mut self, prefix: String, owner: LeaseId) -> RequestResult<Writer> {
        self.scan(move |tree| {
            let is_owned = |path: &String| {
                tree.node(path)
                    .is_some_and(|node| node.stat.ephemeral_owner == owner.as_i64())
            };
            let paths = tree
                .descendants(path::split(&prefix).0)
                .filter(|path| path.starts_with(&prefix));
            let paths = Vec::from_iter(paths.filter(is_owned));
            Ok(Writer::default().strings(paths.iter().map(String::as_str)))
        })
        .await
    }

    async fn scan(
        &mut self,
        work: impl FnOnce(Tree<'_>) -> Result<Writer, ErrorCode> + Send + 'static,
    ) -> RequestResult<Writer> {
        let (tree, _) = self.tree_and_watches();
        let (mounts, session) = (tree.mounts.clone(), tree.session);
        let stores_nodes = tree.stores_nodes;
        let (snapshot, stored) = (Arc::clone(&self.snapshot), Arc::clone(&self.stored));
        scan(move || {
            work(Tree {
                mounts: &mounts,
                snapshot: &snapshot,
                stored: &stored,
                stores_nodes,
                session,
            })
        })
        .await
    }
}
