//! Checks that the agent's own token covers what the agent does by itself.

use crate::{
    agent::{config::Config, consul_model::NODES_SERVICE, error::StartError},
    model::{Grant, InstanceKey, Role, ServicePattern},
    wire::{access::grant_from_proto, v1},
};

/// `instances` are those that this start adds to the saved ones.
pub(super) fn check(
    config: &Config,
    grants: Option<&[v1::Grant]>,
    instances: &[InstanceKey],
) -> Result<(), StartError> {
    let Some(grants) = grants else { return Ok(()) };
    let grants = Vec::from_iter(grants.iter().filter_map(grant_from_proto));
    let allows = |role, covers: &dyn Fn(&ServicePattern) -> bool| {
        grants.iter().any(|grant| match grant {
            Grant::Services(own, pattern) => *own >= role && covers(pattern),
            other => *other == Grant::Admin,
        })
    };
    let imported = &config.import.0;
    if !allows(Role::Read, &|it| it.covers_selector(&imported.selector())) {
        return Err(StartError::Access(format!(
            "the agent's token lacks --read '{imported}', so the agent would never be ready: grant that, or pass a \
             narrower --import"
        )));
    }
    // An import knows a swapped host by the record of its node.
    let is_swap = config.consul_data_dir.is_some();
    let nodes = is_swap.then(|| NODES_SERVICE.parse().expect("the name is valid"));
    let mut services = instances.iter().map(|key| &key.service).chain(&nodes);
    let namespace = &config.namespace;
    match services.find(|service| !allows(Role::Write, &|it| it.covers_service(Some(namespace), service))) {
        Some(service) => Err(StartError::Access(format!(
            "the agent's token lacks --write {namespace}/{service}: grant that, or remove the service from the \
             agent's configuration"
        ))),
        None => Ok(()),
    }
}
