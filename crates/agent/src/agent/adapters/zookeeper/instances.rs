//! Writes the instances at the paths of a mount.

use std::{sync::Arc, time::Duration};

use super::{
    other_data,
    reply::{ErrorCode, RequestResult, Written},
    store::NodeStore,
    tree::leaf,
    version,
    wire::check_version,
};
use crate::{
    agent::{
        backend::{Access, Backend, Snapshot},
        error::{Error, Result},
    },
    model::{Grant, Instance, InstanceSpec, LeaseId, LeaseMode, Role, ServicePattern, annotations::STORED_NODE},
    mount::{Mount, annotate, etcd::lease_from_etcd},
    throttle::Throttle,
};

/// Marks a copy that `roster import` has made, and that its program takes over with `create`.
const IMPORTED_ANNOTATION: &str = "zookeeper.imported";

#[derive(Clone, Copy)]
pub(super) struct MountedNode<'a> {
    pub(super) backend: &'a Backend,
    pub(super) access: &'a Access,
    pub(super) mount: &'a Mount,
    pub(super) path: &'a str,
    pub(super) session: LeaseId,
    /// True if the agent stores data that describes no instance.
    pub(super) takes_any_data: bool,
}

fn lease_mode(lease_id: Option<LeaseId>) -> LeaseMode {
    lease_id.map_or(LeaseMode::Permanent, |lease_id| LeaseMode::Shared { lease_id })
}

impl MountedNode<'_> {
    pub(super) fn parse(self, data: Option<&[u8]>) -> Result<InstanceSpec> {
        self.mount
            .parse_record(self.path, data.unwrap_or_default())
            .map_err(Error::Invalid)
    }

    /// Fails unless the agent may write the service at this path. Readers take any node there for an instance.
    pub(super) async fn authorize(self) -> Result<()> {
        let selector = self.mount.selector_below(self.path);
        let covers = |pattern: &ServicePattern| selector.iter().all(|selector| pattern.covers_selector(selector));
        let grants = self.backend.own_grants().await?;
        let may_write = |grant: &Grant| match grant {
            Grant::Services(role, pattern) => *role == Role::Write && covers(pattern),
            Grant::Keys(..) | Grant::Backups => false,
            Grant::Admin => true,
        };
        if grants.iter().any(may_write) {
            return Ok(());
        }
        Err(Error::Forbidden(format!(
            "the agent's token may not write the service at {}",
            self.path
        )))
    }

    fn visible(self, snapshot: &Snapshot) -> Option<&Instance> {
        let mut seen = snapshot.paths.seen_by(Some(self.session));
        seen.find_map(|paths| paths.visible(self.mount, self.path))
            .map(Arc::as_ref)
    }

    async fn put(self, snapshot: &Snapshot, spec: &InstanceSpec, lease_id: Option<LeaseId>) -> RequestResult<Written> {
        self.backend
            .put(self.access, snapshot, spec, lease_mode(lease_id))
            .await?;
        // Another client may already have deleted the node.
        let node = self
            .backend
            .snapshot()?
            .instance(&spec.key)
            .map(|record| leaf(self.mount, record));
        Ok(Ok(Written {
            path: self.path.into(),
            stat: node.unwrap_or_default().stat,
        }))
    }

    /// `latest` must include all writes that were acknowledged before the client's request.
    pub(super) async fn create(
        self,
        latest: Arc<Snapshot>,
        spec: &InstanceSpec,
        lease_id: Option<LeaseId>,
    ) -> RequestResult<Written> {
        let attempt = |snapshot: Arc<Snapshot>| async move {
            match self.visible(&snapshot) {
                Some(current) if current.spec.annotations.get(IMPORTED_ANNOTATION).is_none() => {
                    Ok(Err(ErrorCode::NodeExists))
                }
                _ => self.put(&snapshot, spec, lease_id).await,
            }
        };
        self.backend.retry_on_conflict_from(latest, attempt).await
    }

    pub(super) async fn set_data(self, data: Option<&[u8]>, expected: Option<i32>) -> RequestResult<Written> {
        let attempt = |snapshot: Arc<Snapshot>| async move {
            let Some(current) = self.visible(&snapshot) else {
                return Ok(Err(ErrorCode::NoNode));
            };
            if let Err(code) = check_version(expected, version::of(current)) {
                return Ok(Err(code));
            }
            let mut spec = match self.parse(data) {
                Err(reason)
                    if self.takes_any_data
                        && let Some(spec) = other_data::keep(self.mount, &current.spec, data.unwrap_or_default()) =>
                {
                    log_plain_node(&reason);
                    spec
                }
                result => result?,
            };
            if *current.key() != spec.key {
                let (path, key) = (self.path, current.key());
                return Err(Error::Invalid(format!(
                    "{path} belongs to instance {key}, but the new data describes another instance"
                )));
            }
            version::set(&mut spec, version::of(current).wrapping_add(1));
            self.put(&snapshot, &spec, current.lease_id()).await
        };
        self.backend.retry_on_conflict(attempt).await
    }

    pub(super) async fn delete(self, expected: Option<i32>) -> RequestResult<Written> {
        let attempt = |snapshot: Arc<Snapshot>| async move {
            let (records, _) = self.records(&snapshot);
            match self
                .visible(&snapshot)
                .map(|current| check_version(expected, version::of(current)))
            {
                _ if records.is_empty() => Ok(Err(ErrorCode::NoNode)),
                Some(Err(code)) => Ok(Err(code)),
                _ => self
                    .backend
                    .remove(self.access, &records)
                    .await
                    .map(|()| Ok(Written::default())),
            }
        };
        self.backend.retry_on_conflict(attempt).await
    }

    /// Returns the records at this path that stand for themselves, and those that follow a stored node.
    fn records(self, snapshot: &Snapshot) -> (Vec<Arc<Instance>>, Vec<Arc<Instance>>) {
        let records = snapshot.entry(self.mount, self.path).all().to_vec().into_iter();
        records.partition(|record| {
            record
                .spec
                .annotations
                .get(STORED_NODE)
                .is_none_or(|path| path != self.path)
        })
    }

    /// Registers an instance for the stored node at this path if its data fits the mount, and otherwise removes it.
    pub(super) async fn follow_stored_node(self, store: &NodeStore) -> Result<()> {
        let attempt = |snapshot: Arc<Snapshot>| async move {
            let nodes = store.sync().await?;
            let node = nodes.get(self.path);
            let (_, mut outdated) = self.records(&snapshot);
            if let Some(node) = node
                && let Ok(mut spec) = self.parse(Some(&node.data))
            {
                annotate(&mut spec, STORED_NODE, self.path);
                outdated.retain(|record| *record.key() != spec.key);
                self.backend
                    .put(self.access, &snapshot, &spec, lease_mode(lease_from_etcd(node.lease)))
                    .await?;
            }
            self.backend.remove(self.access, &outdated).await?;
            // A later writer of the node may have looked for the instance too early.
            let latest = store.sync().await?.get(self.path).map(|node| node.data_revision);
            if latest == node.map(|node| node.data_revision) {
                Ok(())
            } else {
                Err(Error::Conflict)
            }
        };
        self.backend.retry_on_conflict(attempt).await
    }
}

pub(super) fn log_plain_node(reason: &Error) {
    static LOG: Throttle = Throttle::new(Duration::from_secs(10));
    if LOG.allow() {
        tracing::warn!(target: "roster::agent::zookeeper", %reason, "a ZooKeeper node in a mount is stored, but is no instance");
    }
}
