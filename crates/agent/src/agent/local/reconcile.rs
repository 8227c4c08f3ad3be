//! Compares each local service with its record in the agent's view of the registry, and writes the record if they
//! differ.
//!
//! Lease ids are also read from the view, so a restarted agent can take over its existing records without rewriting
//! them. Expiry needs no special handling: an expired record is missing from the view, so the service is registered
//! again.

use std::{collections::BTreeSet, convert::Infallible, mem, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use roster_client::Client;
use tokio::time::{Instant, sleep, sleep_until};

use super::{
    Check, Host, LocalService, LocalState, alias,
    claim::Claim,
    host::{Action, Destination, TTL},
};
use crate::{
    agent::{
        backend::{Snapshot, WRITE_CONCURRENCY},
        consul_model::Entry,
        error::{Error, Result},
    },
    health_check::REASON_KEY,
    model::{InstanceKey, LeaseId, LeaseMode},
    mount::requests,
    throttle::Throttle,
    wire::{Reason, v1::renew_result::Outcome},
};

const RECONCILE_INTERVAL: Duration = Duration::from_millis(100);
/// The interval between lease renewals. It is a fifth of the TTL, which leaves 12 s to restart the agent before the
/// leases expire.
const RENEW_INTERVAL: Duration = Duration::from_secs(3);
/// Half of the TTL, which leaves time to try another node.
const RENEW_TIMEOUT_MAX: Duration = Duration::from_millis(7_500);
/// The number of concurrent calls into which a batch of renewals is split after a permission error. Two rounds of
/// splitting are enough to isolate a denied lease, even with the maximum number of services.
const RENEWAL_SPLIT_FACTOR: usize = 128;
const RETRY_DELAY: Duration = Duration::from_millis(250);
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

impl LocalState {
    /// Keeps the cluster's instance records in sync with this agent's local services.
    pub(in crate::agent) async fn run(&self) -> Infallible {
        self.backend.wait_until_loaded().await;
        // A missing record suggests that the agent was down for longer than the TTL, so don't trust the saved statuses
        // of that service's checks.
        let expired = self.filter_map_services(|snapshot, _, _, service, key| {
            snapshot
                .consul_entry(key)
                .is_none_or(Entry::is_expired)
                .then(|| service.checks.values().cloned().collect::<Vec<_>>())
        });
        expired.iter().flatten().for_each(Check::discard_saved_status);
        // A single record may be missing simply because its service is new. Host-level checks therefore keep their
        // saved status as long as at least one of the host's services is registered.
        let registered = self.filter_map_services(|snapshot, name, _, _, key| {
            snapshot
                .consul_entry(key)
                .filter(|it| !it.is_expired())
                .map(|_| name.to_owned())
        });
        let registered = BTreeSet::from_iter(registered);
        for (name, host) in self.hosts.lock().iter() {
            if !host.services.is_empty() && !registered.contains(name) {
                host.checks.values().for_each(Check::discard_saved_status);
            }
        }
        self.continue_from_copies();
        tokio::select! {
            never = self.keep_node_listed() => never,
            never = self.reconcile_periodically() => never,
            never = self.apply_cutoffs_periodically() => never,
        }
    }

    pub(in crate::agent) async fn renew_leases(&self, client: &Client) -> Infallible {
        self.backend.wait_until_loaded().await;
        let (warnings, duplicate_warnings) = (Throttle::new(WARNING_INTERVAL), Throttle::new(WARNING_INTERVAL));
        loop {
            let mut lease_ids = self.filter_map_services(|snapshot, _, _, service, key| {
                let entry = snapshot.consul_entry(key)?;
                let lease_id = match service.claim(entry, self.duplicate_behind(snapshot, entry)) {
                    Claim::Shares => entry.instance.lease_id(),
                    Claim::Waits => {
                        report_waiting(entry, &duplicate_warnings);
                        None
                    }
                    Claim::Holds | Claim::Exceeds(_) | Claim::Lost => service.lease_if_owner(entry.instance),
                };
                lease_id.map(LeaseId::as_i64)
            });
            lease_ids.extend(self.node_lease().map(LeaseId::as_i64));
            // A slow node also delays the view. With a pause after a slow call, a new lease would miss its first renewal.
            let next_at = Instant::now() + RENEW_INTERVAL;
            let client = client.with_timeout(client.extend_timeout(RENEW_INTERVAL).min(RENEW_TIMEOUT_MAX));
            let error = match renew(&client, lease_ids, &warnings).await {
                Ok(is_confirmed) => (!is_confirmed).then(|| "no quorum has confirmed the renewals".into()),
                Err(error) => Some(error.to_string()),
            };
            if let Some(error) = error.as_ref().filter(|_| warnings.allow()) {
                tracing::warn!(target: "roster::agent::local::reconcile", error, "cannot renew leases");
            }
            sleep_until(if error.is_some() {
                Instant::now() + RETRY_DELAY
            } else {
                next_at
            })
            .await;
        }
    }

    async fn reconcile_periodically(&self) -> Infallible {
        let warnings = &Throttle::new(WARNING_INTERVAL);
        loop {
            self.move_to_current_cluster().await;
            self.update_aliases();
            let outdated = self.filter_map_services(|snapshot, name, host, service, key| {
                self.plan_service(snapshot, name, host, service, key)?;
                Some((name.to_owned(), service.definition.id.clone()))
            });
            let update = |(host, id): (String, String)| async move {
                if let Err(error) = self.reconcile(&host, &id).await {
                    if warnings.allow() {
                        tracing::warn!(
                            target: "roster::agent::local::reconcile",
                            host,
                            id,
                            %error,
                            "cannot update an instance"
                        );
                    }
                    sleep(RETRY_DELAY).await;
                }
            };
            stream::iter(outdated)
                .for_each_concurrent(WRITE_CONCURRENCY, update)
                .await;
            sleep(RECONCILE_INTERVAL).await;
        }
    }

    fn update_aliases(&self) {
        let mut remote = alias::RemoteAliases::new();
        for (name, host) in self.hosts.lock().iter() {
            alias::update_local(name, host, &mut remote);
        }
        if let Ok(snapshot) = self.backend.loaded_snapshot() {
            alias::update_remote(&snapshot, &self.namespace, remote);
        }
    }

    async fn move_to_current_cluster(&self) {
        let snapshot = self.backend.wait_until_loaded().await;
        let mut has_changed = false;
        for host in self.hosts.lock().values_mut() {
            has_changed |= host.move_to_cluster(&snapshot.cluster_id);
        }
        if has_changed {
            // `save` logs its own errors. After a failure, a restart only repeats the rewrites.
            let _ = self.save().await;
        }
    }

    /// Calls `visit` for each local service, and collects the `Some` results. `visit` receives a snapshot of the view,
    /// the host's name, the host, the service and the service's instance key.
    pub(super) fn filter_map_services<T>(
        &self,
        visit: impl Fn(&Snapshot, &str, &Host, &LocalService, &InstanceKey) -> Option<T>,
    ) -> Vec<T> {
        let Ok(snapshot) = self.backend.loaded_snapshot() else {
            return Vec::new();
        };
        let mut results = Vec::new();
        for (name, host) in self.hosts.lock().iter() {
            results.extend(host.services.values().filter_map(|service| {
                visit(
                    &snapshot,
                    name,
                    host,
                    service,
                    &service.definition.key(&self.namespace, name),
                )
            }));
        }
        results
    }

    pub(super) async fn reconcile_all(&self, host: &str, ids: Vec<String>) -> Result<()> {
        let update = |id: String| async move { self.reconcile(host, &id).await };
        stream::iter(ids)
            .map(Ok)
            .try_for_each_concurrent(WRITE_CONCURRENCY, update)
            .await
    }

    /// Writes the record of a service if it is outdated.
    async fn reconcile(&self, host: &str, id: &str) -> Result<()> {
        if self.plan(&*self.backend.loaded_snapshot()?, host, id).is_none() {
            return Ok(());
        }
        let _guard = self.lock(host, id).await?;
        match self.reconcile_locked(host, id).await {
            Err(error) if let Some(next) = error.next_incarnation() => {
                let own = self.read_host(host, |host| Some(host?.services.get(id)?.incarnation));
                // An operator's removal fences the service's own incarnation. A higher one is that of a duplicate, or of an
                // earlier start. A remote caller, however, may have moved to another agent and left from there.
                if host != self.identity.node().name || own.is_none_or(|own| next - 1 <= own) {
                    return self.forget(host, id).await;
                }
                self.set_incarnation(host, id, next).await?;
                self.reconcile_locked(host, id).await
            }
            // An operator's edits can make a record so large that the check's failure reason no longer fits. Rebuild
            // the record from the service definition.
            Err(error) if error.reason() == Some(Reason::InvalidField) => {
                self.edit(host, id, LocalService::request_rewrite)?;
                self.reconcile_locked(host, id).await
            }
            result => result,
        }
    }

    fn plan(&self, snapshot: &Snapshot, name: &str, id: &str) -> Option<(InstanceKey, Action)> {
        self.with_host(name, |host| {
            let service = host.services.get(id)?;
            let key = service.definition.key(&self.namespace, name);
            let action = self.plan_service(snapshot, name, host, service, &key)?;
            Some((key, action))
        })
    }

    fn plan_service(
        &self,
        snapshot: &Snapshot,
        name: &str,
        host: &Host,
        service: &LocalService,
        key: &InstanceKey,
    ) -> Option<Action> {
        let entry = snapshot.consul_entry(key);
        let destination = Destination {
            namespace: &self.namespace,
            node: &self.identity.node_of(name),
            lingers: name == self.identity.node().name,
            duplicate: entry.and_then(|entry| self.duplicate_behind(snapshot, entry)),
        };
        host.plan(service, &destination, entry)
    }

    /// Plans and performs the action that brings a service's record up to date. The caller must hold the service's
    /// lock.
    pub(super) async fn reconcile_locked(&self, host: &str, id: &str) -> Result<()> {
        let attempt = |snapshot: Arc<Snapshot>| async move {
            let rewrites = self.with_host(host, |host| {
                host.services.get(id).map_or(0, |service| service.pending_rewrites)
            });
            match self.plan(&snapshot, host, id) {
                Some((key, Action::Register(record))) => {
                    let current = snapshot.instance(&key).map(Arc::as_ref);
                    if snapshot.consul_entry(&key).is_none_or(Entry::is_expired)
                        && self.apply_cutoff_locked(host, id).await?
                    {
                        return Ok(());
                    }
                    let (status, reason) = (record.status().as_str_name(), record.metadata.get(REASON_KEY).cloned());
                    let request = requests::register(*record, LeaseMode::Dedicated { ttl: TTL }, current);
                    // `save` logs its own errors. Ignore them here, because a failed save must not keep an unhealthy
                    // instance in service.
                    if reason.is_some() {
                        // Save the critical status, so that a restart can't make an expired TTL check pass again.
                        let _ = self.save().await;
                    }
                    let author = self.read_host(host, |host| Some(host?.services.get(id)?.token_name()?.to_owned()));
                    self.backend.register(author.as_deref(), request).await?;
                    tracing::info!(target: "roster::agent::local::reconcile", %key, status, reason, "instance written");
                    if rewrites > 0 {
                        self.edit(host, id, |service| service.pending_rewrites -= rewrites)?;
                        let _ = self.save().await;
                    }
                    Ok(())
                }
                Some((key, Action::Deregister)) => {
                    tracing::info!(
                        target: "roster::agent::local::reconcile",
                        %key,
                        "deregistering a service: a check has been critical for too long"
                    );
                    self.deregister_locked(host, id, super::Removal::CriticalTooLong).await
                }
                Some((_, Action::Forget)) => self.forget(host, id).await,
                Some((_, Action::Exceed(incarnation))) => {
                    self.set_incarnation(host, id, incarnation.saturating_add(1)).await?;
                    // Plan again, on a newer snapshot.
                    Err(Error::Conflict)
                }
                None => Ok(()),
            }
        };
        self.backend.retry_on_conflict(attempt).await
    }
}

fn report_waiting(entry: Entry<'_>, warnings: &Throttle) {
    if warnings.allow() {
        tracing::warn!(
            target: "roster::agent::local::reconcile",
            key = %entry.instance.key(),
            other_host = entry.node().address,
            "not listing a service until its id is free: if another agent has this agent's name, pass --name"
        );
    }
}

/// Renews leases. Returns false if any renewal is unconfirmed.
///
/// A service's owner can move its record to a lease that the agent isn't allowed to renew. One such lease fails the
/// whole call. The agent then retries with smaller batches until it has isolated the denied leases, and skips them.
async fn renew(client: &Client, mut lease_ids: Vec<i64>, warnings: &Throttle) -> Result<bool, roster_client::Error> {
    lease_ids.sort_unstable();
    lease_ids.dedup();
    let mut groups = Vec::from_iter((!lease_ids.is_empty()).then_some(lease_ids));
    let (mut is_confirmed, mut denial, mut any_allowed) = (true, None, false);
    while !groups.is_empty() {
        let call = |group: Vec<i64>| async move { (client.renew(group.clone()).await, group) };
        let mut results = stream::iter(mem::take(&mut groups))
            .map(call)
            .buffer_unordered(RENEWAL_SPLIT_FACTOR);
        while let Some((result, group)) = results.next().await {
            match result {
                Ok(response) => {
                    is_confirmed &= response.results.iter().all(|it| it.outcome() != Outcome::Unconfirmed);
                    any_allowed = true;
                }
                Err(error) if error.reason() == Some(Reason::NotAllowed) => {
                    denial = Some(error);
                    if group.len() > 1 {
                        groups.extend(group.chunks(group.len().div_ceil(RENEWAL_SPLIT_FACTOR)).map(Vec::from));
                    }
                }
                Err(error) => return Err(error),
            }
        }
    }
    match denial {
        Some(error) if !any_allowed => return Err(error),
        Some(error) if warnings.allow() => {
            tracing::warn!(target: "roster::agent::local::reconcile", %error, "cannot renew some leases");
        }
        _ => {}
    }
    Ok(is_confirmed)
}
