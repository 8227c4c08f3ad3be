//! Alias checks, which take their status from another service or node.

use std::collections::BTreeMap;

use super::{check::Check, host::Host};
use crate::{
    agent::{
        backend::Snapshot,
        consul_model::{ALIAS_KIND, CheckKind, CheckState, CheckStatus},
    },
    model::Namespace,
};

/// The aliases of other nodes, by node name, each with the id of its target.
pub(super) type RemoteAliases = BTreeMap<String, Vec<(Check, Option<String>)>>;

/// Updates the aliases whose target is on their own host, and adds the others to `remote`.
pub(super) fn update_local(name: &str, host: &Host, remote: &mut RemoteAliases) {
    for (_, check) in host.all_checks() {
        let CheckKind::Alias { node, service_id } = &check.spec.kind else {
            continue;
        };
        if let Some(node) = node.as_ref().filter(|node| !node.eq_ignore_ascii_case(name)) {
            let aliases = remote.entry(node.to_ascii_lowercase()).or_default();
            aliases.push((check.clone(), service_id.clone()));
            continue;
        }
        let mut targets: Option<Vec<_>> = match service_id {
            Some(id) => host.services.get(id).map(|service| host.states_for(service).collect()),
            None => Some(host.check_states().collect()),
        };
        if let Some(targets) = &mut targets {
            // An alias that counted itself, directly or through another alias of the node, would never recover.
            targets.retain(|it| it.id != check.spec.id && !(it.is_node_check && it.kind == ALIAS_KIND));
        }
        follow(check, targets.as_deref());
    }
}

pub(super) fn update_remote(snapshot: &Snapshot, namespace: &Namespace, remote: RemoteAliases) {
    for (node, aliases) in remote {
        let entries = snapshot.on_node(namespace, &node);
        let entries: BTreeMap<_, _> = entries.map(|it| ((!it.is_node()).then_some(it.id()), it)).collect();
        for (check, service_id) in aliases {
            let entry = match service_id.as_deref() {
                None => entries.values().next(),
                id => entries.get(&id),
            };
            let mut targets = entry.map(|entry| entry.checks());
            if let Some(targets) = &mut targets {
                targets.retain(|target| target.is_node_check || service_id.is_some());
            }
            follow(&check, targets.as_deref());
        }
    }
}

/// Gives `alias` the worst status of `targets`, which is `None` if their service or node doesn't exist.
fn follow(alias: &Check, targets: Option<&[CheckState<'_>]>) {
    let Some(targets) = targets else {
        alias.update(
            CheckStatus::Critical,
            "the aliased service or node is not registered".into(),
        );
        return;
    };
    let failing = targets.iter().filter(|check| check.status != CheckStatus::Passing);
    match failing.max_by_key(|check| check.status) {
        Some(worst) => alias.update(worst.status, format!("the aliased check {:?} is failing", worst.name)),
        None => alias.update(CheckStatus::Passing, String::new()),
    };
}
