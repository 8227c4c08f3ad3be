//! Decides whether a write concerns an instance or stored nodes, and runs it.

use std::{collections::BTreeSet, slice, time::Duration};

use bytes::Bytes;

use super::{
    commit::{Committer, explain_full},
    instances::{MountedNode, log_plain_node},
    pipeline::MAX_BYTES,
    reply::{ErrorCode, RequestResult, Written},
    session::Session,
    store::NodeStore,
    tree::{is_in_mount, mount_at},
    wire::{Action, Operation},
};
use crate::{
    agent::{
        backend::Access,
        error::{Error, Result},
        shared::context::Context,
    },
    model::{
        InstanceSpec,
        zookeeper::{Kind, NodeOperation, path},
    },
    mount::{Adapter, Mounts, fitting_presets},
    throttle::Throttle,
};

#[derive(Clone, Copy)]
pub(super) struct Writes<'a> {
    pub(super) context: &'a Context,
    pub(super) access: &'a Access,
    pub(super) nodes: Option<&'a NodeStore>,
    pub(super) session: &'a Session,
}

impl<'a> Writes<'a> {
    pub(super) fn committer(self) -> Option<Committer<'a>> {
        Some(Committer {
            context: self.context,
            store: self.nodes?,
            fence: self.session.fence.as_ref(),
            author: self.access.token_name(),
        })
    }

    fn mounted(self, path: &'a str) -> Option<MountedNode<'a>> {
        let mount = mount_at(&self.context.config.mounts, path)?;
        Some(MountedNode {
            backend: &self.context.backend,
            access: self.access,
            mount,
            path,
            session: self.session.lease_id,
            takes_any_data: self.nodes.is_some(),
        })
    }

    pub(super) async fn run(self, operation: &'a Operation) -> RequestResult<Written> {
        let Some(committer) = self.committer() else {
            return self.run_on_instance(operation).await;
        };
        if let Some(node) = self.mounted(&operation.path) {
            match &operation.action {
                Action::Create { data, mode, .. } if mode.fits_instance() => match node.parse(data.as_deref()) {
                    Ok(spec) => return self.create_instance(node, &spec, mode.is_ephemeral).await,
                    Err(error) if data.as_ref().is_some_and(|data| !data.is_empty()) => log_plain_node(&error),
                    Err(_) => {}
                },
                Action::SetData { .. } | Action::Delete { .. }
                    if committer.store.sync().await?.get(node.path).is_none() =>
                {
                    match self.run_on_instance(operation).await? {
                        Err(ErrorCode::NoNode) => {}
                        result => return Ok(result),
                    }
                }
                _ => {}
            }
        } else if let Action::Create { data, .. } = &operation.action {
            let mut mounts = self.context.config.mounts.for_adapter(Adapter::Zookeeper);
            if let Some(mount) = mounts.find(|mount| mount.resembles(&operation.path))
                && let Err(reason) = mount.parse_record(&operation.path, data.as_deref().unwrap_or_default())
            {
                log_plain_node(&Error::Invalid(reason));
            }
        }
        let result = self.run_on_stored(committer, slice::from_ref(operation)).await?;
        Ok(result.map(|mut written| written.remove(0)).map_err(|(_, code)| code))
    }

    async fn run_on_instance(self, Operation { path, action }: &'a Operation) -> RequestResult<Written> {
        match (action, self.mounted(path)) {
            (Action::Rejected(code), _) => Ok(Err(*code)),
            (Action::Create { mode, .. }, _) if !mode.fits_instance() => Ok(Err(ErrorCode::Unimplemented)),
            (Action::Create { data, mode, .. }, Some(node)) => {
                self.create_instance(node, &node.parse(data.as_deref())?, mode.is_ephemeral)
                    .await
            }
            (Action::SetData { data, version }, Some(node)) => {
                node.set_data(data.as_deref(), *version).await.map_err(explain_full)
            }
            (Action::Delete { version }, Some(node)) => node.delete(*version).await,
            (Action::Delete { .. }, None) => Ok(Err(ErrorCode::NoNode)),
            (Action::Check { .. } | Action::SetAcl { .. }, _) => Ok(Err(ErrorCode::Unimplemented)),
            (Action::Create { .. } | Action::SetData { .. }, None) => {
                let reason = self
                    .context
                    .config
                    .mounts
                    .find(Adapter::Zookeeper, path)
                    .err()
                    .unwrap_or_default();
                Err(Error::NotFound(format!(
                    "{reason}; or start the agent with --keys to store any node"
                )))
            }
        }
    }

    async fn create_instance(
        self,
        node: MountedNode<'_>,
        spec: &InstanceSpec,
        is_ephemeral: bool,
    ) -> RequestResult<Written> {
        let latest = self.context.backend.sync().await?;
        if let Some(committer) = self.committer()
            && store_parents(committer, node, latest.revision.as_i64()).await?
        {
            return Ok(Err(ErrorCode::NodeExists));
        }
        let lease_id = is_ephemeral.then_some(self.session.lease_id);
        let result = node.create(latest, spec, lease_id).await.map_err(explain_full)?;
        // A node that has been stored at this path in the meantime takes precedence.
        if let (Ok(_), Some(store)) = (&result, self.nodes)
            && store.sync().await?.get(node.path).is_some()
        {
            drop(node.delete(None).await?);
            return node
                .follow_stored_node(store)
                .await
                .map(|()| Err(ErrorCode::NodeExists));
        }
        Ok(result)
    }

    /// Runs the operations atomically. A failure has the index of its operation.
    pub(super) async fn run_on_stored(
        self,
        committer: Committer<'_>,
        operations: &[Operation],
    ) -> Result<Result<Vec<Written>, (usize, ErrorCode)>> {
        let mounts = &self.context.config.mounts;
        if operations.iter().any(|operation| is_in_mount(mounts, &operation.path)) {
            self.context.backend.sync().await?;
        }
        for Operation { path, action } in operations {
            let path = match action {
                Action::Check { .. } => continue,
                Action::Create { mode, .. } if mode.is_sequential => format!("{path}0"),
                _ => path.clone(),
            };
            if let Some(node) = self.mounted(&path) {
                node.authorize().await?;
            }
        }
        let results = committer.run(operations, true).await?.into_iter().enumerate();
        let result: Result<Vec<_>, _> = results.map(|(index, it)| it.map_err(|code| (index, code))).collect();
        let paths: BTreeSet<&String> = match &result {
            Ok(written) => written.iter().map(|written| &written.path).collect(),
            // This may be the retry of a write whose agent died before it had updated the instance.
            Err(_) => operations.iter().map(|operation| &operation.path).collect(),
        };
        for path in paths {
            let Some(node) = self.mounted(path) else { continue };
            match node.follow_stored_node(committer.store).await {
                Err(error) if !error.is_temporary() => log_plain_node(&error),
                result => result?,
            }
        }
        Ok(result)
    }
}

/// Returns true if the operation is small and only concerns stored nodes.
pub(super) fn fits_batch(mounts: &Mounts, Operation { path, action }: &Operation) -> bool {
    let data = match action {
        Action::Create { mode, .. } if mode.is_sequential && is_in_mount(mounts, &format!("{path}0")) => return false,
        Action::Create { data, .. } | Action::SetData { data, .. } => data.as_ref(),
        Action::Delete { .. } => None,
        Action::SetAcl { .. } | Action::Check { .. } | Action::Rejected(_) => return false,
    };
    // The last condition leaves the warning about such a path to a write that runs alone.
    path.len() + data.map_or(0, Bytes::len) <= MAX_BYTES
        && !is_in_mount(mounts, path)
        && mount_at(mounts, path::split(path).0).is_none()
        && !mounts
            .for_adapter(Adapter::Zookeeper)
            .any(|mount| mount.resembles(path))
}

/// Logs the presets for a node that looks like an instance, but that no mount takes.
pub(super) fn suggest_preset(mounts: &Mounts, Operation { path, action }: &Operation) {
    static LOG: Throttle = Throttle::new(Duration::from_secs(60));
    let Action::Create { data, mode, .. } = action else {
        return;
    };
    if !mode.is_ephemeral || mount_at(mounts, path).is_some() {
        return;
    }
    let presets = fitting_presets(Adapter::Zookeeper, path, data.as_deref().unwrap_or_default());
    if !presets.is_empty() && LOG.allow() {
        tracing::info!(
            target: "roster::agent::zookeeper",
            ?path,
            ?presets,
            "a ZooKeeper node is no instance, but would be with one of these presets in the agent's mounts"
        );
    }
}

/// Stores the parents of an instance, which must outlive it as in ZooKeeper. Returns true if a stored node has its path
/// at `revision` or later.
async fn store_parents(committer: Committer<'_>, node: MountedNode<'_>, revision: i64) -> Result<bool> {
    let path = node.path;
    let (parent, nodes) = (path::split(path).0, committer.store.wait_for_revision(revision).await?);
    committer.fence.map(|fence| fence.check(&nodes)).transpose()?;
    if nodes.get(parent).is_some() {
        return Ok(nodes.get(path).is_some());
    }
    let store = NodeOperation {
        kind: Kind::StoreDirectory.into(),
        path: parent.into(),
        container: node.mount.has_container_parents(),
        ..Default::default()
    };
    committer.commit(vec![store], true).await?;
    Ok(committer.store.nodes().get(path).is_some())
}
