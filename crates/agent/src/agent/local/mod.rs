//! The services that the agent keeps registered. They are either registered by Consul clients or defined in the agent's
//! configuration file.

mod address;
mod alias;
mod capacity;
mod check;
mod claim;
mod cutoff;
mod dialers;
mod files;
mod host;
mod initial;
mod node;
mod reconcile;
mod store;
mod takeover;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    hash::{BuildHasher as _, RandomState},
    io,
    net::IpAddr,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use futures_util::future::join_all;
use parking_lot::Mutex;
use roster_client::new_incarnation;
use serde::de::IgnoredAny;
use tokio::{
    sync::{Mutex as AsyncMutex, MutexGuard},
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use self::{
    capacity::{Capacity, Reservation},
    host::{Registrant, start_checks},
    initial::{Origin, SavedState, data_dir_error, load_hosts},
    store::Store,
};
pub(super) use self::{
    check::Check,
    dialers::Dialers,
    host::{Host, LocalService},
    store::FILE,
};
pub(super) use super::consul_model::CheckStatus;
use super::{
    backend::{Access, Backend},
    config::Config,
    consul_model::{CheckKind, CheckSpec, Entry, Identity, Inheritance, Registration, ServiceFiles},
    error::{Error, Result, StartError},
};
use crate::{
    model::{Instance, InstanceKey, Namespace},
    throttle::Throttle,
    wire::{Reason, instance::key_to_proto, text::truncate, v1},
};

/// The maximum time that a registration waits for its first probe results. Waiting lets a healthy service be listed as
/// soon as it is registered.
const FIRST_PROBE_TIMEOUT: Duration = Duration::from_millis(500);
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const LOCK_STRIPES: usize = 64;

/// Determines whether registering a service again keeps the checks that the new registration doesn't list.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ExistingChecks {
    Keep,
    Replace,
}

/// The reason for a deregistration.
#[derive(Clone, Copy)]
enum Removal<'a> {
    /// The caller with this token has asked for it.
    By(Option<&'a str>),
    /// `DeregisterCriticalServiceAfter` has passed.
    CriticalTooLong,
}

pub(super) struct LocalState {
    backend: Arc<Backend>,
    identity: Arc<Identity>,
    namespace: Namespace,
    has_own_node: bool,
    detects_address: bool,
    /// True if the agent keeps a record of its node, provided that its token allows it.
    lists_node: bool,
    /// True once the agent knows that its token allows it.
    renews_node: AtomicBool,
    /// Is cancelled once the agent has tried to write that record, or has no need to.
    first_listing: CancellationToken,
    hosts: Mutex<BTreeMap<String, Host>>,
    origin: Option<Origin>,
    capacity: Capacity,
    dialers: Dialers,
    store: Option<Store>,
    /// Striped locks, indexed by a hash of the host and the service id. A service's lock serializes both local changes
    /// to the service and writes to its record in the registry.
    locks: [AsyncMutex<()>; LOCK_STRIPES],
    hasher: RandomState,
}

impl LocalState {
    /// Fails if [`Self::open`] would, unless another agent is using the directory. Changes nothing, and returns the same
    /// keys.
    pub(super) fn check(
        config: &Config,
        files: ServiceFiles,
        inheritance: Inheritance,
    ) -> Result<Vec<InstanceKey>, StartError> {
        let saved = config.data_dir.as_deref().map(Store::inspect).transpose();
        let saved = saved.map_err(|error| data_dir_error(config, error))?;
        Ok(load_hosts(config, saved, files, inheritance)?.1)
    }

    /// Returns true if the data directory was last used by a release whose agents were open by default.
    pub(super) fn was_open_by_default(config: &Config) -> bool {
        let saved = config
            .data_dir
            .as_deref()
            .map(store::read::<Option<SavedState<IgnoredAny>>>);
        matches!(saved, Some(Ok(Some(state))) if !state.follows_cluster_by_default)
    }

    /// Returns the address that the agent has last detected.
    pub(super) fn saved_address(config: &Config) -> Option<IpAddr> {
        let saved = store::read::<Option<SavedState<IgnoredAny>>>(config.data_dir.as_deref()?);
        saved.ok()??.address.parse().ok()
    }

    /// Loads the saved services. Also returns the keys of the instances that this start adds to them.
    pub(super) fn open(
        config: &Config,
        files: ServiceFiles,
        inheritance: Inheritance,
        backend: Arc<Backend>,
        dialers: Dialers,
    ) -> Result<(Self, Vec<InstanceKey>), StartError> {
        let opened = config.data_dir.as_deref().map(Store::open).transpose();
        let (store, saved) = opened.map_err(|error| data_dir_error(config, error))?.unzip();
        let (hosts, added) = load_hosts(config, saved, files, inheritance)?;
        let state = Self {
            backend,
            identity: Arc::clone(&config.identity),
            has_own_node: config.has_own_node,
            detects_address: config.detected_address.is_some(),
            lists_node: config.has_own_node
                && config
                    .import
                    .0
                    .covers_service(Some(&config.namespace), &node::nodes_service()),
            renews_node: AtomicBool::new(false),
            first_listing: CancellationToken::new(),
            origin: Origin::of(config),
            namespace: config.namespace.clone(),
            hosts: Mutex::new(hosts),
            capacity: Capacity::default(),
            dialers,
            store,
            locks: std::array::from_fn(|_| AsyncMutex::default()),
            hasher: RandomState::new(),
        };
        Ok((state, added))
    }

    /// Starts the probes of the loaded services, and saves them.
    pub(super) async fn start(&self) {
        for (name, host) in self.hosts.lock().iter() {
            self.dialers
                .start_probes(name, host.all_checks().map(|(_, check)| check));
        }
        // Ignore a failure, which `save` has already logged. Reads and renewals don't use the disk, so the agent can
        // still run.
        let _ = self.save().await;
    }

    /// Reads or changes the registrations of a host.
    pub(super) fn with_host<T>(&self, name: &str, use_host: impl FnOnce(&mut Host) -> T) -> T {
        let mut hosts = self.hosts.lock();
        let host = hosts.entry(name.into()).or_default();
        let result = use_host(host);
        if host.is_empty() {
            hosts.remove(name);
        }
        result
    }

    /// Reads the registrations of a host, which are `None` if it has none.
    pub(super) fn read_host<T>(&self, name: &str, read: impl FnOnce(Option<&Host>) -> T) -> T {
        read(self.hosts.lock().get(name))
    }

    /// Returns the number of services, and the status of each check.
    pub(super) fn census(&self) -> (usize, Vec<CheckStatus>) {
        let hosts = self.hosts.lock();
        let statuses = hosts
            .values()
            .flat_map(Host::all_checks)
            .map(|(_, check)| check.status().0);
        (hosts.values().map(|host| host.services.len()).sum(), statuses.collect())
    }

    /// Registers a service, replacing any service with the same id. If the write fails, restores the previous service.
    pub(super) async fn register(
        &self,
        host: &str,
        registration: Registration,
        existing: ExistingChecks,
        access: &Access,
    ) -> Result<()> {
        let Registration {
            definition,
            mut checks,
            has_default_address,
        } = registration;
        let validity = definition.validate(&self.namespace, &self.identity.node_of(host));
        validity.map_err(|reason| Error::Invalid(format!("invalid service: {}", reason.trim_start_matches(": "))))?;
        let key = definition.key(&self.namespace, host);
        self.backend.import().require_instance(&key)?;
        let id = definition.id.clone();
        let old = self.with_host(host, |host| host.services.get(&id).cloned());
        let reservation = self.reserve(usize::from(old.is_none()), checks.len())?;
        if let Ok(snapshot) = self.backend.loaded_snapshot()
            && let Some(copy) = snapshot.consul_entry(&key).filter(|entry| entry.is_imported())
        {
            takeover::inherit_statuses(copy, &mut checks);
        }
        let new_checks = start_checks(checks, old.as_ref());
        self.dialers.start_probes(host, new_checks.values());
        // A check without a result keeps its initial status.
        let _ = timeout(
            FIRST_PROBE_TIMEOUT,
            join_all(new_checks.values().map(Check::wait_for_result)),
        )
        .await;

        let _guard = self.lock(host, &id).await?;
        let snapshot = self.backend.sync().await?;
        // A cutoff only covers the registration if the token was still valid at this revision.
        self.backend.confirm_token(access).await?;
        let (registered, old) = self.with_host(host, |host| {
            if let Some(check_id) = new_checks.keys().find(|check_id| host.is_check_id_taken(check_id, &id)) {
                let check_id = truncate(check_id);
                return Err(Error::Invalid(format!(
                    "CheckID: {check_id:?} is already in use: choose another, or deregister that check or its service"
                )));
            }
            host.checks_from_files.retain(|id| !new_checks.contains_key(id));
            let old = host.services.get(&id);
            let kept = old
                .filter(|_| existing == ExistingChecks::Keep)
                .map(|old| old.checks.clone());
            let checks = kept.into_iter().flatten().chain(new_checks).collect();
            let record = snapshot.instance(&key).map(Arc::as_ref);
            let mut service = LocalService::new(definition, checks, old, choose_incarnation(old, record));
            service.has_default_address = has_default_address;
            service.registrant = access.token_name().map(|token| Registrant {
                token: token.into(),
                revision: snapshot.revision.as_i64(),
            });
            if let Some(copy) = snapshot
                .consul_entry(&key)
                .filter(|it| old.is_none() && it.is_imported())
            {
                service.maintenance = takeover::maintenance(copy);
            }
            service.cluster_id.get_or_insert_with(|| snapshot.cluster_id.clone());
            if record.is_none() {
                // The record doesn't exist yet, so the first write builds it from the definition anyway. Clear the
                // pending rewrite now, because clearing it after that write would require saving the state to disk
                // again.
                service.pending_rewrites = 0;
            }
            Ok((service.checks.clone(), host.services.insert(id.clone(), service)))
        })?;
        drop(reservation);
        if let Err(error) = self.save_and_reconcile(host, &id).await {
            self.with_host(host, |host| host.undo_registration(&id, old, &registered));
            self.save().await?;
            return Err(error);
        }
        match old.map(|old| (old.definition.key(&self.namespace, host), old.incarnation)) {
            // The id was reused under another service name, so remove the record with the old name.
            Some((old_key, incarnation)) if old_key != key => {
                self.remove_record(&old_key, incarnation, Removal::By(access.token_name()))
                    .await
            }
            _ => Ok(()),
        }
    }

    async fn save_and_reconcile(&self, host: &str, id: &str) -> Result<()> {
        self.save().await?;
        let result = self.reconcile_locked(host, id).await;
        let Some(incarnation) = result.as_ref().err().and_then(Error::next_incarnation) else {
            return result;
        };
        self.set_incarnation(host, id, incarnation).await?;
        self.reconcile_locked(host, id).await
    }

    async fn set_incarnation(&self, host: &str, id: &str, incarnation: i64) -> Result<()> {
        // Another agent may choose the same incarnation, so rewrite the record even if its incarnation already matches.
        self.edit(host, id, |service| {
            service.incarnation = incarnation;
            service.request_rewrite();
        })?;
        Ok(self.save().await?)
    }

    /// Deregisters a service. Fails if the cluster is unavailable, but the agent still stops renewing the service's
    /// lease, so the record expires.
    pub(super) async fn deregister(&self, host: &str, id: &str, access: &Access) -> Result<()> {
        let _guard = self.lock(host, id).await?;
        self.deregister_locked(host, id, Removal::By(access.token_name())).await
    }

    /// Turns maintenance mode on or off for one service, or for all services on the host if `id` is `None`.
    pub(super) async fn set_maintenance(&self, host: &str, id: Option<&str>, reason: Option<String>) -> Result<()> {
        let affected = self.with_host(host, |host| host.set_maintenance(id, reason));
        let affected = affected.ok_or_else(|| unknown_id_error("service", id.unwrap_or_default()))?;
        self.save().await?;
        self.reconcile_all(host, affected).await
    }

    /// Adds a check to a service, or to all services of the host. Replaces any existing check with the same id.
    pub(super) async fn add_check(&self, host: &str, service_id: Option<&str>, spec: CheckSpec) -> Result<()> {
        let reservation = self.reserve(0, 1)?;
        let id = spec.id.clone();
        let old = self.with_host(host, |host| host.find_check(&id));
        let check = Check::start(spec, old.as_ref().map(|(check, _)| check));
        self.dialers.start_probes(host, [&check]);
        let _ = timeout(FIRST_PROBE_TIMEOUT, check.wait_for_result()).await;
        let affected = self.with_host(host, |host| {
            if let Some(service_id) = service_id.filter(|service_id| !host.services.contains_key(*service_id)) {
                return Err(unknown_id_error("service", service_id));
            }
            host.remove_check(&id);
            let service = service_id.and_then(|service_id| host.services.get_mut(service_id));
            service
                .map_or(&mut host.checks, |service| &mut service.checks)
                .insert(id.clone(), check);
            Ok(host.find_check(&id).map(|(_, affected)| affected).unwrap_or_default())
        })?;
        drop(reservation);
        self.save().await?;
        self.reconcile_all(host, affected).await
    }

    pub(super) async fn remove_check(&self, host: &str, id: &str) -> Result<()> {
        let affected = self.with_host(host, |host| host.remove_check(id));
        let affected = affected.ok_or_else(|| unknown_id_error("check", id))?;
        self.save().await?;
        self.reconcile_all(host, affected).await
    }

    /// Sets the status of a TTL check.
    pub(super) async fn update_check(&self, host: &str, id: &str, status: CheckStatus, output: String) -> Result<()> {
        let found = self.with_host(host, |host| host.find_check(id));
        let (check, affected) = found.ok_or_else(|| unknown_id_error("check", id))?;
        if !matches!(check.spec.kind, CheckKind::Ttl(_)) {
            return Err(Error::Invalid(format!("check {id:?} is not a TTL check")));
        }
        if check.update(status, output) {
            self.save().await?;
        }
        self.reconcile_all(host, affected).await
    }

    async fn deregister_locked(&self, host: &str, id: &str, removal: Removal<'_>) -> Result<()> {
        let service = self.with_host(host, |host| host.services.remove(id));
        let service = service.ok_or_else(|| unknown_id_error("service", id))?;
        let saved = self.save().await;
        let key = service.definition.key(&self.namespace, host);
        self.remove_record(&key, service.incarnation, removal).await?;
        Ok(saved?)
    }

    async fn remove_record(&self, key: &InstanceKey, incarnation: i64, removal: Removal<'_>) -> Result<()> {
        let is_of_duplicate = |entry: Entry<'_>| self.identity.is_from_duplicate(entry) && !entry.is_expired();
        if (self.backend.loaded_snapshot())
            .is_ok_and(|snapshot| snapshot.consul_entry(key).is_some_and(is_of_duplicate))
        {
            return Ok(());
        }
        let (author, failure) = match removal {
            Removal::By(author) => (author, ""),
            Removal::CriticalTooLong => (None, "a check was critical for too long"),
        };
        let request = v1::DeregisterRequest {
            key: Some(key_to_proto(key)),
            incarnation,
            failure: failure.into(),
            overdue: !failure.is_empty(),
            ..Default::default()
        };
        match self.backend.deregister(author, request).await {
            // The record belongs to a later registration.
            Err(error) if error.reason() == Some(Reason::Fenced) => Ok(()),
            result => result,
        }
    }

    async fn forget(&self, host: &str, id: &str) -> Result<()> {
        tracing::info!(
            target: "roster::agent::local",
            host,
            id,
            "no longer managing a service: it was deregistered, or replaced through another agent"
        );
        self.with_host(host, |host| host.services.remove(id));
        Ok(self.save().await?)
    }

    fn edit(&self, host: &str, id: &str, change: impl FnOnce(&mut LocalService)) -> Result<()> {
        let edited = self.with_host(host, |host| host.services.get_mut(id).map(change));
        edited.ok_or_else(|| unknown_id_error("service", id))
    }

    async fn lock(&self, host: &str, id: &str) -> Result<MutexGuard<'_, ()>> {
        let [hash, ..] = self.hasher.hash_one((host, id)).to_le_bytes();
        let guard = timeout(LOCK_TIMEOUT, self.locks[usize::from(hash) % LOCK_STRIPES].lock()).await;
        guard.map_err(|_| Error::Busy)
    }

    fn reserve(&self, services: usize, checks: usize) -> Result<Reservation<'_>> {
        self.capacity.reserve(self.hosts.lock().values(), services, checks)
    }

    async fn save(&self) -> io::Result<()> {
        let Some(store) = &self.store else { return Ok(()) };
        let encode = || {
            serde_json::to_vec(&SavedState {
                name: self.identity.node().name.clone(),
                follows_cluster_by_default: true,
                origin: self.origin.clone(),
                address: if self.detects_address {
                    self.identity.node().address.clone()
                } else {
                    String::new()
                },
                hosts: &*self.hosts.lock(),
            })
        };
        static ERRORS: Throttle = Throttle::new(Duration::from_secs(30));
        let result = store.save(encode).await;
        if let Some(error) = result.as_ref().err().filter(|_| ERRORS.allow()) {
            tracing::error!(
                target: "roster::agent::local",
                %error,
                "cannot save the registrations: new ones fail until --data-dir is writable"
            );
        }
        result
    }
}

/// Returns the incarnation for a registration. Reuses the current incarnation if the agent already owns the record.
/// Otherwise, chooses a higher incarnation than the record's, to fence the previous owner.
fn choose_incarnation(old: Option<&LocalService>, record: Option<&Instance>) -> i64 {
    match (old, record) {
        (Some(old), Some(record)) if old.lease_if_owner(record).is_some() => old.incarnation,
        (_, Some(record)) => new_incarnation().max(record.spec.incarnation.as_i64().saturating_add(1)),
        (_, None) => new_incarnation(),
    }
}

/// Returns the error for an unknown id. The message has the same prefix as Consul's error, because clients match on
/// that prefix.
pub(super) fn unknown_id_error(kind: &str, id: &str) -> Error {
    Error::NotFound(format!(
        "Unknown {kind} ID {:?}: it is not registered with this agent",
        truncate(id)
    ))
}
