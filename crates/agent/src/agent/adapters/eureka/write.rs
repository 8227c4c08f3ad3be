//! Registers, renews, changes and cancels instances. All state is in the records, so any agent can serve any request.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use roster_client::new_incarnation;

use super::{
    instance_info::{InstanceInfo, InstanceStatus, Name},
    record,
};
use crate::{
    agent::{
        backend::{Access, Snapshot},
        error::{Error, Result},
        shared::context::Context,
    },
    model::{Instance, LeaseMode, annotations::IMPORTED},
    mount::requests,
    wire::{instance::spec_to_proto, v1},
};

/// The time limit of a renewal. Clients wait for 5 s or more.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(4);

/// A change that an operator or the instance itself requests.
pub(super) enum Edit {
    SetOverride(InstanceStatus),
    /// Removes the override, and sets this status.
    RemoveOverride(InstanceStatus),
    Metadata(BTreeMap<String, String>),
}

/// Writes the instance that has a name.
pub(super) struct Writer<'a> {
    pub(super) context: &'a Context,
    pub(super) access: &'a Access,
    pub(super) name: Name,
}

impl Writer<'_> {
    pub(super) async fn register(&self, info: &InstanceInfo) -> Result<()> {
        let attempt = |snapshot: Arc<Snapshot>| async move {
            let existing = self.find(&snapshot).ok().map(|(_, existing)| existing);
            self.write_as_owner(&snapshot, &info.clone().registered_over(existing))
                .await
        };
        self.context.backend.retry_on_conflict(attempt).await
    }

    /// Handles a heartbeat. `NotFound` tells the client to register again.
    pub(super) async fn renew(&self, last_dirty_ms: Option<i64>) -> Result<()> {
        let attempt = |snapshot| self.try_renew(snapshot, last_dirty_ms);
        match attempt(self.context.backend.snapshot()?).await {
            // The view may not yet show a registration through another agent.
            Err(Error::NotFound(_) | Error::Call(_)) => self.context.backend.retry_on_conflict(attempt).await,
            result => result,
        }
    }

    async fn try_renew(&self, snapshot: Arc<Snapshot>, last_dirty_ms: Option<i64>) -> Result<()> {
        let (current, info) = self.find(&snapshot).map_err(|_| not_found())?;
        self.access.require_write(current.key())?;
        if info.status == InstanceStatus::Unknown {
            return Err(not_found());
        }
        match current.lease_id().filter(|_| !is_imported(current)) {
            Some(lease_id) => match self.context.backend.renew(lease_id, RENEWAL_TIMEOUT).await {
                Ok(Some(_)) => {}
                Ok(None) => return Err(not_found()),
                Err(_) => {
                    let advice = "check the agent's token, and that it can reach a cluster with a quorum";
                    return Err(Error::Failed(format!("cannot renew the lease: {advice}")));
                }
            },
            None => self.write_as_owner(&snapshot, &info).await?,
        }
        if last_dirty_ms > Some(info.last_dirty_ms) {
            return Err(not_found());
        }
        Ok(())
    }

    pub(super) async fn cancel(&self) -> Result<()> {
        let attempt = |snapshot: Arc<Snapshot>| async move {
            let (current, _) = self.find(&snapshot)?;
            self.context
                .backend
                .remove(self.access, std::slice::from_ref(current))
                .await
        };
        self.context.backend.retry_on_conflict(attempt).await
    }

    /// Applies an edit. As in Eureka, this also renews the lease.
    pub(super) async fn edit(&self, edit: &Edit, last_dirty_ms: Option<i64>) -> Result<()> {
        let attempt = |snapshot: Arc<Snapshot>| async move {
            let (current, mut info) = self.find(&snapshot)?;
            if matches!(edit, Edit::SetOverride(InstanceStatus::Up))
                && (current.marks.drained || current.spec.weight == 0)
            {
                let reason = "an operator has drained the instance in Roster, or set its weight to 0";
                return Err(Error::Forbidden(format!("cannot set the status UP: {reason}")));
            }
            edit.apply(&mut info, last_dirty_ms);
            let lease = current
                .lease
                .map_or(LeaseMode::Permanent, |(_, ttl)| LeaseMode::Dedicated { ttl });
            let request = requests::register(self.to_record(&info, Some(current))?, lease, Some(current));
            self.write(request).await
        };
        self.context.backend.retry_on_conflict(attempt).await
    }

    /// Returns the instance, if it was registered through Eureka's API.
    fn find<'s>(&self, snapshot: &'s Snapshot) -> Result<(&'s Arc<Instance>, InstanceInfo)> {
        let current = record::find(snapshot, &self.context.config.namespace, &self.name).ok_or_else(not_found)?;
        let Some(info) = record::registered(&current.spec) else {
            let advice = "use `roster drain`, `roster update` or `roster deregister`";
            return Err(Error::Forbidden(format!(
                "{} was registered through another protocol: {advice}",
                current.key()
            )));
        };
        Ok((current, info))
    }

    /// Writes the instance with its own TTL. Fences an import or another protocol that has written the same key.
    async fn write_as_owner(&self, snapshot: &Snapshot, info: &InstanceInfo) -> Result<()> {
        let current = snapshot
            .instance(&record::key(&self.context.config.namespace, &self.name))
            .map(Arc::as_ref);
        let lease = LeaseMode::Dedicated {
            ttl: info.ttl().map_err(Error::Invalid)?,
        };
        let mut record = self.to_record(info, current.filter(|_| self.find(snapshot).is_ok()))?;
        if record.incarnation == 0 {
            record.incarnation = new_incarnation();
        }
        self.write(requests::register(record, lease, current)).await
    }

    /// Sends a request, and raises its incarnation if that is fenced. Its expected revision protects newer records.
    async fn write(&self, mut request: v1::RegisterRequest) -> Result<()> {
        let result = self.context.backend.register_for(self.access, request.clone()).await;
        let Some(incarnation) = result.as_ref().err().and_then(Error::next_incarnation) else {
            return result;
        };
        request.instance.get_or_insert_default().incarnation = incarnation;
        self.context.backend.register_for(self.access, request).await
    }

    /// Returns the new record, which keeps the fields of `current` that Eureka doesn't have.
    fn to_record(&self, info: &InstanceInfo, current: Option<&Instance>) -> Result<v1::Instance> {
        let record = record::to_record(&self.context.config.namespace, info).map_err(Error::Invalid)?;
        let kept = current.map(|it| spec_to_proto(&it.spec)).unwrap_or_default();
        Ok(v1::Instance {
            weight: kept.weight,
            region: kept.region,
            version: if record.version.is_empty() {
                kept.version
            } else {
                record.version.clone()
            },
            tags: kept.tags,
            incarnation: kept.incarnation,
            ..record
        })
    }
}

impl Edit {
    fn apply(&self, info: &mut InstanceInfo, last_dirty_ms: Option<i64>) {
        match self {
            Self::SetOverride(status) if info.status != *status => {
                info.overridden_status = Some(*status);
                info.status = *status;
            }
            Self::RemoveOverride(status) if info.overridden_status.is_some() => {
                info.overridden_status = None;
                info.status = *status;
            }
            Self::SetOverride(_) | Self::RemoveOverride(_) => return,
            Self::Metadata(entries) => info.metadata.extend(entries.clone()),
        }
        info.last_dirty_ms = info.last_dirty_ms.max(last_dirty_ms.unwrap_or(i64::MIN));
    }
}

/// Returns true for a copy from `roster import` that its program hasn't taken over yet.
fn is_imported(record: &Instance) -> bool {
    record.spec.incarnation.0 == 0 || record.spec.annotations.get(IMPORTED).is_some()
}

fn not_found() -> Error {
    Error::NotFound("the instance is not registered".into())
}
