//! Writes a draft to the cluster. Each write fails if its record has changed since the draft has read it.

use std::slice;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::draft::Draft;
use crate::{
    agent::{
        backend::WRITE_CONCURRENCY,
        error::{Error, Result},
    },
    model::{InstanceKey, LeaseMode},
};

impl Draft<'_> {
    pub(super) async fn commit(&self, is_transaction: bool) -> Result<()> {
        self.check_complete()?;
        if is_transaction && self.edited.len() > 1 {
            return Err(Error::Invalid(format!(
                "a transaction can add, change or remove one instance, and this one would change {}: use one for each \
                 instance, or a pipeline without a transaction",
                self.edited.len()
            )));
        }
        for (lease_id, ttl) in &self.grants {
            self.context.backend.grant(*lease_id, *ttl).await?;
        }
        let Some(first) = self.edited.first().or(self.records.changes.keys().next()) else {
            return Ok(());
        };
        if let Err(error) = self.write(first).await {
            if error.is_not_applied() {
                self.revoke_unused_leases().await;
            }
            return Err(error);
        }
        let write_other = |key: InstanceKey| async move {
            match self.write(&key).await {
                // The transaction has taken effect, so it must not run again. The other writer has set a new expiry.
                Err(error) if is_transaction && !self.edited.is_empty() && error.is_conflict() => Ok(()),
                result => result,
            }
        };
        let others = Vec::from_iter(self.records.changes.keys().filter(|key| *key != first).cloned());
        stream::iter(others)
            .map(Ok)
            .try_for_each_concurrent(WRITE_CONCURRENCY, write_other)
            .await
    }

    async fn write(&self, key: &InstanceKey) -> Result<()> {
        let (backend, base) = (&self.context.backend, &self.records.base);
        let Some(record) = self.records.get(key) else {
            return backend
                .remove(base.instance(key).map(slice::from_ref).unwrap_or_default())
                .await;
        };
        let lease = match record.lease {
            None => LeaseMode::Permanent,
            Some((lease_id, _)) if lease_id.is_caller_chosen() => LeaseMode::Shared { lease_id },
            Some((_, ttl)) => LeaseMode::Dedicated { ttl },
        };
        backend.put_mounted(base, &record.spec, lease).await
    }

    /// Revokes the leases that this draft has granted. No other writer knows them while no record has them.
    async fn revoke_unused_leases(&self) {
        for &lease_id in &self.new_leases {
            if let Err(error) = self.context.backend.revoke(lease_id).await {
                tracing::debug!(target: "roster::agent::redis::hash", %lease_id, %error, "cannot revoke an unused lease");
            }
        }
    }
}
