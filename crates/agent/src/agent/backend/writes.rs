//! Writes records and leases. A write returns once it is visible in the agent's view.

use std::{borrow::Cow, sync::Arc, time::Duration};

use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use roster_api::time::duration_to_proto;
use roster_client::{Client, new_incarnation};
use sha2::{Digest as _, Sha256};

use super::{
    Access, Backend,
    renewal::{Renewal, renew},
};
use crate::{
    agent::{
        copy::snapshot::Snapshot,
        error::{Error, Result},
        limits::budgets::CONCURRENT_WRITES,
    },
    model::{Instance, InstanceSpec, LeaseId, LeaseMode, Ttl},
    mount::requests,
    wire::{Reason, instance::key_from_proto, v1},
};

/// The maximum number of attempts for a write that keeps conflicting with other writes.
const ATTEMPTS_MAX: usize = 8;
/// The number of concurrent writes for one request.
pub(in crate::agent) const WRITE_CONCURRENCY: usize = 32;

impl Backend {
    /// Runs `attempt` on an up-to-date snapshot. Retries if the attempt fails because a record or a lease has changed
    /// since the snapshot was taken.
    pub(in crate::agent) async fn retry_on_conflict<T, F>(&self, attempt: impl Fn(Arc<Snapshot>) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        self.retry_on_conflict_from(self.view.sync().await?, attempt).await
    }

    /// Like [`Self::retry_on_conflict`], for a caller that already has an up-to-date snapshot.
    pub(in crate::agent) async fn retry_on_conflict_from<T, F>(
        &self,
        mut snapshot: Arc<Snapshot>,
        attempt: impl Fn(Arc<Snapshot>) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        for _ in 1..ATTEMPTS_MAX {
            match attempt(snapshot).await {
                Err(error) if error.is_conflict() => snapshot = self.view.sync().await?,
                result => return result,
            }
        }
        attempt(snapshot).await
    }

    /// Returns a client whose writes name the token `author` in the history, next to the agent's (docs/design/keys.md).
    fn client_for(&self, author: Option<&str>) -> Cow<'_, Client> {
        author.map_or(Cow::Borrowed(&self.client), |name| {
            Cow::Owned(self.client.on_behalf_of(name))
        })
    }

    /// Writes a record. Fails if the stored record has changed since `snapshot`.
    pub(in crate::agent) async fn put(
        &self,
        access: &Access,
        snapshot: &Snapshot,
        spec: &InstanceSpec,
        lease: LeaseMode,
    ) -> Result<()> {
        let current = snapshot.instance(&spec.key).map(Arc::as_ref);
        let put = |incarnation| self.register_for(access, requests::put(spec, lease, current, incarnation));
        let result = put(new_incarnation()).await;
        let result = match result.as_ref().err().and_then(Error::next_incarnation) {
            Some(incarnation) if current.is_none() => put(incarnation).await,
            _ => result,
        };
        result.map_err(fenced_to_conflict)
    }

    /// Sends a registration on behalf of a client.
    pub(in crate::agent) async fn register_for(&self, access: &Access, request: v1::RegisterRequest) -> Result<()> {
        let key = key_from_proto(request.instance.as_ref().and_then(|instance| instance.key.clone()));
        access.require_write(&key.map_err(|errors| Error::Invalid(errors.to_string()))?)?;
        self.register(access.token_name(), request).await
    }

    pub(in crate::agent) async fn register(&self, author: Option<&str>, request: v1::RegisterRequest) -> Result<()> {
        if let Ok(key) = key_from_proto(request.instance.as_ref().and_then(|instance| instance.key.clone())) {
            self.view.import().require_instance(&key)?;
        }
        let response = self.client_for(author).register(request).await?;
        let written = response.instance.unwrap_or_default();
        // Wait for the record's own revision. If the write changed nothing, the header's revision may be later.
        let revision = written.mod_revision;
        self.wait_until_visible(response.header.map(|header| v1::Header { revision, ..header }))
            .await
    }

    /// Removes records. Each removal fails if its record has changed since it was read.
    pub(in crate::agent) async fn remove(&self, access: &Access, records: &[Arc<Instance>]) -> Result<()> {
        records.iter().try_for_each(|it| access.require_write(it.key()))?;
        write_concurrently(records.len(), |index| self.remove_one(access, &records[index])).await
    }

    /// Like [`Self::remove`], without the memory for concurrent calls.
    pub(in crate::agent) async fn remove_one(&self, access: &Access, record: &Instance) -> Result<()> {
        self.send_removal(access, record, requests::delete(record)).await
    }

    /// Like [`Self::remove_one`], for a record whose heartbeat is overdue. The history shows an expiry.
    pub(in crate::agent) async fn remove_overdue(&self, access: &Access, record: &Instance) -> Result<()> {
        let request = v1::DeregisterRequest {
            failure: "its heartbeat was overdue".into(),
            overdue: true,
            ..requests::delete(record)
        };
        self.send_removal(access, record, request).await
    }

    async fn send_removal(&self, access: &Access, record: &Instance, request: v1::DeregisterRequest) -> Result<()> {
        access.require_write(record.key())?;
        let result = self.deregister(access.token_name(), request).await;
        result.map_err(fenced_to_conflict)
    }

    pub(in crate::agent) async fn deregister(
        &self,
        author: Option<&str>,
        request: v1::DeregisterRequest,
    ) -> Result<()> {
        let header = self.client_for(author).deregister(request).await?.header;
        self.wait_until_visible(header).await
    }

    /// Grants a lease, or renews it if it exists.
    pub(in crate::agent) async fn grant(&self, lease_id: LeaseId, ttl: Ttl) -> Result<()> {
        let request = v1::GrantLeaseRequest {
            lease_id: lease_id.as_i64(),
            ttl: Some(duration_to_proto(ttl.as_duration())),
            request_id: String::new(),
        };
        Ok(self.client.grant_lease(request).await.map(drop)?)
    }

    pub(in crate::agent) async fn revoke(&self, lease_id: LeaseId) -> Result<()> {
        self.revoke_for(None, lease_id).await.map(drop)
    }

    /// Returns a revision at which the lease is gone.
    pub(in crate::agent) async fn revoke_for(&self, author: Option<&str>, lease_id: LeaseId) -> Result<i64> {
        let header = self.client_for(author).revoke_lease(lease_id.as_i64()).await?.header;
        let revision = header.as_ref().map_or(0, |header| header.revision);
        tokio::select! {
            biased;
            result = self.wait_until_visible(header) => result.map(|()| revision),
            // If the lease had no instances, the watch doesn't report the revision before its next progress message.
            Ok(_) = self.view.sync() => Ok(revision),
        }
    }

    /// Renews a lease. Returns `None` if it has ended.
    pub(in crate::agent) async fn renew(&self, lease_id: LeaseId, timeout: Duration) -> Result<Option<Renewal>> {
        let result = renew(&self.client.with_timeout(timeout), lease_id).await;
        result.inspect_err(|error| tracing::debug!(target: "roster::agent::backend", %error, "renewal failed"))
    }

    async fn wait_until_visible(&self, header: Option<v1::Header>) -> Result<()> {
        let header = header.unwrap_or_default();
        self.view
            .wait_for_revision(&header.cluster_id, header.revision)
            .await
            .map(drop)
    }
}

/// Calls `write` with each index below `count`, and stops at the first error. Requests take turns for
/// [`CONCURRENT_WRITES`]. The first write doesn't wait, so large requests can't delay those for one record.
pub(in crate::agent) async fn write_concurrently<F>(count: usize, write: impl Fn(usize) -> F) -> Result<()>
where
    F: Future<Output = Result<()>>,
{
    let admit = |index: usize| async move { Ok((index, CONCURRENT_WRITES.acquire(None, index.min(1)).await)) };
    let run = |(index, share)| write(index).inspect(move |_| drop(share));
    stream::iter(0..count)
        .then(admit)
        .try_for_each_concurrent(WRITE_CONCURRENCY, run)
        .await
}

/// Converts `FENCED` to a conflict, so that the write is retried. A write through a mount reuses the incarnation of the
/// record that it read, so being fenced means that the record has changed.
fn fenced_to_conflict(error: Error) -> Error {
    match error.reason() {
        Some(Reason::Fenced) => Error::Conflict,
        _ => error,
    }
}

/// Derives the id of a shared lease from a name. All agents must derive the same id, so the algorithm must never
/// change.
pub(in crate::agent) fn lease_id_for(name: &[u8]) -> LeaseId {
    let digest = Sha256::digest(name);
    let bits = u64::from_be_bytes(*digest.first_chunk().expect("the digest has 32 bytes"));
    LeaseId(LeaseId::FIRST_CALLER_CHOSEN.0 | bits >> 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_lease_ids_never_change() {
        // The SHA-256 of "abc" starts with ba7816bf8f01cfea.
        assert_eq!(lease_id_for(b"abc"), LeaseId(0x6e9e_05af_e3c0_73fa));
    }
}
