//! Lets a registration continue from the copy of its service that `roster import` has made, as it would in Consul.

use crate::agent::consul_model::{CheckSpec, CheckState, Entry};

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
