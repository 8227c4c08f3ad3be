//! Writes a draft to the cluster. Each write fails if its record has changed since the draft has read it.

use std::{mem, sync::Arc};

use super::draft::Draft;
use crate::{
    agent::{
        backend::write_concurrently,
        error::{Error, Result},
    },
    model::{Instance, LeaseMode},
};

enum Write {
    Put(Arc<Instance>),
    Remove(Arc<Instance>),
    Expire(Arc<Instance>),
}

impl Draft<'_> {
    pub(super) async fn commit(&mut self, is_transaction: bool) -> Result<()> {
        self.check_complete()?;
        // The backend would refuse a write only after the earlier ones have taken effect.
        for key in self.records.changes.keys() {
            self.records.access.require_write(key)?;
        }
        if is_transaction && self.edited.len() > 1 {
            return Err(Error::Invalid(format!(
                "a transaction can add, change or remove one instance, and this one would change {}: use one for each \
                 instance, or a pipeline without a transaction",
                self.edited.len()
            )));
        }
        let is_final = is_transaction && !self.edited.is_empty();
        let writes = self.take_writes();
        for (lease_id, ttl) in &self.grants {
            self.context.backend.grant(*lease_id, *ttl).await?;
        }
        let Some((first, others)) = writes.split_first() else {
            return Ok(());
        };
        if let Err(error) = self.write(first).await {
            if error.is_not_applied() {
                self.revoke_unused_leases().await;
            }
            return Err(error);
        }
        let draft = &*self;
        let write_other = |index: usize| async move {
            match draft.write(&others[index]).await {
                // The transaction has taken effect, so it must not run again. The other writer has set a new expiry.
                Err(error) if is_final && error.is_conflict() => Ok(()),
                result => result,
            }
        };
        write_concurrently(others.len(), write_other).await
    }

    /// Returns the changes, edits first. They take less memory in this form, in which many connections may be waiting.
    fn take_writes(&mut self) -> Vec<Write> {
        let (edited, changes) = (mem::take(&mut self.edited), mem::take(&mut self.records.changes));
        let overdue = mem::take(&mut self.overdue);
        let mut writes = Vec::with_capacity(changes.len());
        let (edits, others): (Vec<_>, Vec<_>) = changes.into_iter().partition(|(key, _)| edited.contains(key));
        writes.extend(edits.into_iter().chain(others).filter_map(|(key, record)| {
            let removal = if overdue.contains(&key) {
                Write::Expire
            } else {
                Write::Remove
            };
            record
                .map(Write::Put)
                .or_else(|| self.records.base.instance(&key).cloned().map(removal))
        }));
        writes
    }

    async fn write(&self, write: &Write) -> Result<()> {
        let (backend, access, base) = (&self.context.backend, &self.records.access, &self.records.base);
        let record = match write {
            Write::Put(record) => record,
            Write::Remove(record) => return backend.remove_one(access, record).await,
            Write::Expire(record) => return backend.remove_overdue(access, record).await,
        };
        let lease = match record.lease {
            None => LeaseMode::Permanent,
            Some((lease_id, _)) if lease_id.is_caller_chosen() => LeaseMode::Shared { lease_id },
            Some((_, ttl)) => LeaseMode::Dedicated { ttl },
        };
        backend.put(access, base, &record.spec, lease).await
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
