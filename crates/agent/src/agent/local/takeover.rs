//! Lets a service continue as it would in Consul: from the copy that `roster import` has made, and from the data
//! directory of Consul's agent.

use std::collections::BTreeMap;

use roster_client::new_incarnation;

use super::{Host, LocalService, LocalState};
use crate::agent::consul_model::{CheckKind, CheckSpec, CheckState, Entry, Inheritance};

impl Host {
    /// Adds what hasn't been inherited before. What the host already has takes precedence.
    pub(super) fn inherit(&mut self, inheritance: Inheritance) {
        for new in inheritance.services {
            let id = new.definition.id.clone();
            if self.inherited.insert(format!("service {id}")) {
                tracing::info!(target: "roster::agent::local", id, "taking a service over from Consul");
                self.services.entry(id).or_insert(LocalService {
                    has_default_address: new.has_default_address,
                    ..LocalService::new(new.definition, BTreeMap::new(), None, new_incarnation())
                });
            }
        }
        for (service_id, spec) in inheritance.checks {
            if !self.inherited.insert(format!("check {}", spec.id)) || self.find_check(&spec.id).is_some() {
                continue;
            }
            match service_id.map(|id| self.services.get_mut(&id)) {
                None => drop(self.checks.insert(spec.id.clone(), spec.into())),
                Some(Some(service)) => drop(service.checks.insert(spec.id.clone(), spec.into())),
                Some(None) => {
                    self.inherited.remove(&format!("check {}", spec.id));
                    tracing::warn!(target: "roster::agent::local", id = spec.id, "ignoring a check: unknown service");
                }
            }
        }
        for (service_id, reason) in inheritance.maintenance {
            if self
                .inherited
                .insert(format!("maintenance {}", service_id.as_deref().unwrap_or_default()))
            {
                self.set_maintenance(service_id.as_deref(), Some(reason));
            }
        }
    }
}

impl LocalState {
    /// Gives the TTL checks that the agent has started with the status that they have in the imported copies.
    pub(super) fn continue_from_copies(&self) {
        self.filter_map_services(|snapshot, _, host, service, key| {
            for copy in snapshot
                .consul_entry(key)
                .filter(|it| it.is_imported())?
                .stored_checks()
            {
                let own = service.checks.get(&*copy.id).or(host.checks.get(&*copy.id));
                if let Some(check) = own.filter(|it| matches!(it.spec.kind, CheckKind::Ttl(_))) {
                    check.update(copy.status, String::new());
                }
            }
            Some(())
        });
    }
}

/// Starts each check with the status that it has in the copy.
pub(super) fn inherit_statuses(copy: Entry<'_>, checks: &mut [CheckSpec]) {
    for spec in checks {
        if let Some(check) = copy.stored_checks().find(|check| check.id == spec.id) {
            spec.status = check.status;
        }
    }
}

/// Returns the reason why the copy or its node is in maintenance mode.
pub(super) fn maintenance(copy: Entry<'_>) -> Option<String> {
    let ids = [Some(copy.id()), None].map(|service_id| CheckState::maintenance(service_id, "").id);
    let check = copy.stored_checks().find(|check| ids.contains(&check.id))?;
    Some(check.notes.to_string())
}
