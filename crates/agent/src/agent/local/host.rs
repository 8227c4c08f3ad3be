//! The services and checks of one host, and the records that are derived from them.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Not,
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use super::{
    check::Check,
    claim::{Claim, Duplicate},
};
use crate::{
    agent::consul_model::{Annotation, CheckSpec, CheckState, Entry, Node, ServiceDefinition},
    health_check::{Health, REASON_KEY, apply_health},
    model::{Instance, LeaseId, Namespace, Status, Ttl, annotations::LINGER},
    wire::{instance::spec_to_proto, v1},
};

/// The TTL of each service's lease.
pub(super) const TTL: Ttl = Ttl::DEFAULT;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::agent) struct LocalService {
    pub(in crate::agent) definition: ServiceDefinition,
    pub(in crate::agent) checks: BTreeMap<String, Check>,
    /// True if the caller gave no address, so that the agent has filled it in.
    #[serde(default)]
    pub(in crate::agent) has_default_address: bool,
    /// The reason why the service is in maintenance mode, or `None` if maintenance mode is off.
    pub(in crate::agent) maintenance: Option<String>,
    pub(super) incarnation: i64,
    /// True if the service is from the configuration file.
    pub(super) is_configured: bool,
    /// True if the service is from `--consul-config-dir`, and no client has registered it since.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(super) is_from_file: bool,
    /// Nonzero if the next write must rebuild the record from the definition, which discards an operator's edits. This
    /// is a counter and not a flag, so that a rewrite requested while a write is in flight isn't lost.
    pub(super) pending_rewrites: u64,
    /// The cluster that has the service's record, or `None` if the service hasn't been compared with any yet.
    #[serde(default)]
    pub(super) cluster_id: Option<String>,
    /// The token of the latest registration, if it had one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) registrant: Option<Registrant>,
}

/// The token that registered a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Registrant {
    pub(super) token: String,
    /// The registry's revision at the registration. It tells the token from a later one with the same name.
    pub(super) revision: i64,
}

/// Starts the checks in `specs`. Those that `old` already has keep their status.
pub(super) fn start_checks(specs: Vec<CheckSpec>, old: Option<&LocalService>) -> BTreeMap<String, Check> {
    let start = |spec: CheckSpec| {
        let running = old.and_then(|old| old.checks.get(&spec.id));
        (spec.id.clone(), Check::start(spec, running))
    };
    specs.into_iter().map(start).collect()
}

impl LocalService {
    /// Creates a service. `old` is the registration being replaced, if any. The new service inherits state from `old`,
    /// such as the maintenance mode.
    pub(super) fn new(
        definition: ServiceDefinition,
        checks: BTreeMap<String, Check>,
        old: Option<&Self>,
        incarnation: i64,
    ) -> Self {
        let is_unchanged = |old: &&Self| old.definition == definition;
        Self {
            pending_rewrites: old.filter(is_unchanged).map_or(1, |old| old.pending_rewrites),
            definition,
            checks,
            has_default_address: false,
            maintenance: old.and_then(|old| old.maintenance.clone()),
            incarnation,
            is_configured: old.is_some_and(|old| old.is_configured),
            is_from_file: false,
            cluster_id: old.and_then(|old| old.cluster_id.clone()),
            registrant: None,
        }
    }

    /// Returns the service's own checks, including its maintenance mode.
    pub(in crate::agent) fn check_states(&self) -> impl Iterator<Item = CheckState<'_>> {
        let reason = self.maintenance.iter();
        let maintenance = reason.map(|reason| CheckState::maintenance(Some(&self.definition.id), reason));
        maintenance.chain(self.checks.values().map(|check| check.to_state(false)))
    }

    pub(super) fn token_name(&self) -> Option<&str> {
        Some(&self.registrant.as_ref()?.token)
    }

    pub(super) fn request_rewrite(&mut self) {
        self.pending_rewrites += 1;
    }

    /// Returns the lease of `record` if this service wrote the record.
    pub(in crate::agent) fn lease_if_owner(&self, record: &Instance) -> Option<LeaseId> {
        let (lease_id, ttl) = record.lease?;
        let is_own = record.spec.incarnation.as_i64() == self.incarnation && ttl == TTL && !lease_id.is_caller_chosen();
        is_own.then_some(lease_id)
    }
}

/// The write that brings the record of a service up to date.
#[derive(Debug, PartialEq)]
pub(super) enum Action {
    Register(Box<v1::Instance>),
    /// A check has been critical for too long.
    Deregister,
    /// The service has been registered again elsewhere.
    Forget,
    /// The service needs a higher incarnation than this one.
    Exceed(i64),
}

/// The place to which a host's records are written.
pub(super) struct Destination<'a> {
    pub(super) namespace: &'a Namespace,
    pub(super) node: &'a Node,
    /// True if the records stay listed when the agent dies.
    pub(super) lingers: bool,
    /// Set if another agent with the same name has written the record.
    pub(super) duplicate: Option<Duplicate>,
}

/// The registrations of one caller: the agent's own host, or a remote address.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::agent) struct Host {
    pub(in crate::agent) services: BTreeMap<String, LocalService>,
    /// The checks that apply to all services of the host.
    pub(in crate::agent) checks: BTreeMap<String, Check>,
    /// The reason why the whole host is in maintenance mode, or `None` if it isn't.
    pub(in crate::agent) maintenance: Option<String>,
    /// The ids of the checks from `--consul-config-dir`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) checks_from_files: BTreeSet<String>,
    /// The kind and id of all that was taken from `--consul-data-dir`, so that it is only taken once.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) inherited: BTreeSet<String>,
}

impl Host {
    pub(super) fn is_empty(&self) -> bool {
        self.services.is_empty() && self.checks.is_empty() && self.maintenance.is_none() && self.inherited.is_empty()
    }

    /// Returns a copy that has only some of the services.
    pub(in crate::agent) fn with_services(&self, is_selected: impl Fn(&LocalService) -> bool) -> Self {
        let selected = self.services.iter().filter(|(_, service)| is_selected(service));
        Self {
            services: selected.map(|(id, service)| (id.clone(), service.clone())).collect(),
            checks: self.checks.clone(),
            maintenance: self.maintenance.clone(),
            ..Self::default()
        }
    }

    /// Enables maintenance mode if `reason` is set, and disables it otherwise. Applies to the service `id`, or to the
    /// whole host if `id` is `None`. Returns the ids of the affected services.
    pub(super) fn set_maintenance(&mut self, id: Option<&str>, reason: Option<String>) -> Option<Vec<String>> {
        let maintenance = match id {
            Some(id) => &mut self.services.get_mut(id)?.maintenance,
            None => &mut self.maintenance,
        };
        let has_ended = maintenance.is_some() && reason.is_none();
        *maintenance = reason;
        let affected = self
            .services
            .iter_mut()
            .filter(|(own, _)| id.is_none_or(|id| id == *own));
        let ids = affected.map(|(id, service)| {
            // A passing check never clears DRAINING, so ending maintenance must rewrite the record.
            if has_ended {
                service.request_rewrite();
            }
            id.clone()
        });
        Some(ids.collect())
    }

    /// Requests a rewrite of the records that were written to another cluster. Without it, a record from a backup would
    /// look like an operator's edit, and be kept. Returns true if any service has changed.
    pub(super) fn move_to_cluster(&mut self, cluster_id: &str) -> bool {
        let mut has_changed = false;
        for service in self.services.values_mut() {
            let mut checks = service.checks.values().chain(self.checks.values());
            // A rewrite before the first probe would take a healthy instance out of service.
            if service.cluster_id.as_deref() == Some(cluster_id) || checks.any(Check::is_pending) {
                continue;
            }
            if service.cluster_id.replace(cluster_id.into()).is_some() {
                service.request_rewrite();
            }
            has_changed = true;
        }
        has_changed
    }

    /// Returns all checks, each with its service.
    pub(in crate::agent) fn all_checks(&self) -> impl Iterator<Item = (Option<&LocalService>, &Check)> {
        let services = self.services.values();
        let of_services = services.flat_map(|service| service.checks.values().map(move |check| (Some(service), check)));
        self.checks.values().map(|check| (None, check)).chain(of_services)
    }

    /// Returns the host's own checks, including its maintenance mode.
    pub(in crate::agent) fn check_states(&self) -> impl Iterator<Item = CheckState<'_>> {
        let maintenance = self
            .maintenance
            .iter()
            .map(|reason| CheckState::maintenance(None, reason));
        maintenance.chain(self.checks.values().map(|check| check.to_state(true)))
    }

    /// Returns all checks that apply to a service.
    pub(in crate::agent) fn states_for<'a>(
        &'a self,
        service: &'a LocalService,
    ) -> impl Iterator<Item = CheckState<'a>> {
        self.check_states().chain(service.check_states())
    }

    /// Returns true if the annotation has the current node, token and checks. A new output alone isn't worth a write.
    fn is_described_by(&self, annotation: &Annotation, service: &LocalService, node: &Node) -> bool {
        let stored = annotation.checks.iter().map(|check| check.borrowed().without_output());
        annotation.node == *node
            && annotation.token.as_deref() == service.token_name()
            && stored.eq(self.states_for(service).map(CheckState::without_output))
    }

    /// Returns a check, and the ids of the services that it applies to.
    pub(super) fn find_check(&self, id: &str) -> Option<(Check, Vec<String>)> {
        let (service, check) = self.all_checks().find(|(_, check)| check.spec.id == id)?;
        let all = || self.services.keys().cloned().collect();
        Some((
            check.clone(),
            service.map_or_else(all, |service| vec![service.definition.id.clone()]),
        ))
    }

    /// Returns true if a check with this `id` belongs to the host or to another service. Always returns false if the
    /// service `service_id` already owns a check with this `id`.
    pub(super) fn is_check_id_taken(&self, id: &str, service_id: &str) -> bool {
        let is_own = (self.services.get(service_id)).is_some_and(|service| service.checks.contains_key(id));
        !is_own && self.all_checks().any(|(_, check)| check.spec.id == id)
    }

    /// Rolls back a failed registration: removes the service, and restores its previous version (`old`) if there was
    /// one. `registered` is a copy of the service's checks from just after the registration was applied locally. If
    /// other calls have changed the checks since then, the rollback preserves those changes.
    pub(super) fn undo_registration(
        &mut self,
        id: &str,
        old: Option<LocalService>,
        registered: &BTreeMap<String, Check>,
    ) {
        let Some(mut old) = old else {
            self.services.remove(id);
            return;
        };
        if let Some(failed) = self.services.remove(id) {
            let is_removed = |id: &String| registered.contains_key(id) && !failed.checks.contains_key(id);
            old.checks.retain(|id, _| !is_removed(id));
            let is_added =
                |(id, check): &(String, Check)| registered.get(id).is_none_or(|it| !Arc::ptr_eq(&it.spec, &check.spec));
            old.checks.extend(failed.checks.into_iter().filter(is_added));
            // Keep the current maintenance mode, which may have changed in the meantime. The failed write may still
            // have been applied, so rewrite the record if the definitions differ.
            old.maintenance = failed.maintenance;
            old.pending_rewrites = old.pending_rewrites.max(failed.pending_rewrites);
            if failed.definition != old.definition {
                old.request_rewrite();
            }
        }
        self.services.insert(id.into(), old);
    }

    /// Removes a check, and returns the ids of the services that it applied to.
    pub(super) fn remove_check(&mut self, id: &str) -> Option<Vec<String>> {
        let (_, affected) = self.find_check(id)?;
        self.checks.remove(id);
        self.checks_from_files.remove(id);
        self.services
            .values_mut()
            .for_each(|service| drop(service.checks.remove(id)));
        Some(affected)
    }

    /// Returns the action needed to reconcile a local service with its `entry` in the registry, if any.
    pub(super) fn plan(
        &self,
        service: &LocalService,
        to: &Destination<'_>,
        entry: Option<Entry<'_>>,
    ) -> Option<Action> {
        let record = entry.map(|entry| entry.instance);
        match entry.map_or(Claim::Holds, |entry| service.claim(entry, to.duplicate)) {
            Claim::Holds => {}
            Claim::Exceeds(incarnation) => return Some(Action::Exceed(incarnation)),
            Claim::Shares | Claim::Waits => return None,
            Claim::Lost => return Some(Action::Forget),
        }
        if service.checks.values().any(Check::is_due_for_deregistration) {
            return Some(Action::Deregister);
        }
        let checks = || service.checks.values().chain(self.checks.values());
        let health = checks()
            .find_map(Check::failure_reason)
            .map_or(Health::Up, Health::Down);
        let is_draining = service.maintenance.is_some() || self.maintenance.is_some();
        let own = record.filter(|record| service.lease_if_owner(record).is_some() && service.pending_rewrites == 0);
        let stored = own.and(entry).and_then(|entry| entry.annotation);
        let lingers = own.is_some_and(|record| record.spec.annotations.get(LINGER).is_some());
        let is_described = stored.is_some_and(|it| lingers == to.lingers && self.is_described_by(it, service, to.node));
        let is_serving_copy = entry.is_some_and(|it| it.is_imported() && it.instance.is_serving());
        let current = match own {
            // A restarted agent must not take an instance out of service before the instance has been probed.
            Some(_) if checks().any(Check::is_pending) && !is_draining => return None,
            None if is_serving_copy && health != Health::Up && checks().any(Check::is_pending) => return None,
            // Fast path: most services are healthy and need no write, so skip the conversion to protobuf.
            Some(record) if health == Health::Up && !is_draining && is_healthy(record) && is_described => return None,
            own => own.map(|record| spec_to_proto(&record.spec)),
        };
        let (new_record, new_annotation) = service.definition.to_record(to.namespace, to.node);
        let mut wanted = current.clone().unwrap_or(v1::Instance {
            incarnation: service.incarnation,
            ..new_record
        });
        if is_draining {
            wanted.set_status(v1::instance::Status::Draining);
        }
        apply_health(&health, &mut wanted);
        if current.as_ref() == Some(&wanted) && is_described {
            return None;
        }
        let is_required = service.definition.requires_annotation(to.namespace, &to.node.name);
        wanted.annotations.remove(LINGER);
        wanted
            .annotations
            .extend(to.lingers.then(|| (LINGER.into(), String::new())));
        let mut annotation = stored.cloned().unwrap_or(new_annotation);
        annotation.node = to.node.clone();
        annotation.token = service.token_name().map(String::from);
        annotation.checks = self.states_for(service).map(|check| check.to_static()).collect();
        annotation.write_within_limit(&mut wanted, is_required);
        (current.as_ref() != Some(&wanted)).then(|| Action::Register(Box::new(wanted)))
    }
}

fn is_healthy(record: &Instance) -> bool {
    record.spec.status == Status::Up && record.spec.metadata.get(REASON_KEY).is_none()
}
