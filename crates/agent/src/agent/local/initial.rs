//! Combines the saved registrations with those of the files, when the agent starts.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use roster_api::input::address::is_wildcard;
use roster_client::new_incarnation;
use serde::{Deserialize, Serialize};

use super::{
    host::{Host, LocalService, start_checks},
    store::FILE,
};
use crate::{
    agent::{
        config::Config,
        consul_model::{Inheritance, Registration, ServiceFiles},
        error::StartError,
    },
    model::InstanceKey,
};

/// The contents of the store.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct SavedState<Hosts> {
    /// The agent's name. The agent's own host is stored in `hosts` under this name.
    pub(super) name: String,
    /// False in the files of 0.4.0 and earlier.
    #[serde(default)]
    pub(super) follows_cluster_by_default: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) origin: Option<Origin>,
    /// The address of the agent's node, if it was detected.
    #[serde(default)]
    pub(super) address: String,
    pub(super) hosts: Hosts,
}

/// The cluster and the namespace of the registrations in a default directory, which nobody has chosen for them.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Origin {
    endpoints: Vec<String>,
    namespace: String,
}

impl Origin {
    pub(super) fn of(config: &Config) -> Option<Self> {
        Some(Self {
            endpoints: config.default_dir_endpoints.clone()?,
            namespace: config.namespace.to_string(),
        })
    }

    fn matches(&self, other: &Self) -> bool {
        self.namespace == other.namespace && self.endpoints.iter().any(|it| other.endpoints.contains(it))
    }
}

type Hosts = BTreeMap<String, Host>;

/// Also returns the keys of the instances that weren't saved. Only those may stop a start for lack of a grant, because
/// nobody can deregister a saved one while the agent is down.
pub(super) fn load_hosts(
    config: &Config,
    saved: Option<SavedState<Hosts>>,
    files: ServiceFiles,
    inheritance: Inheritance,
) -> Result<(Hosts, Vec<InstanceKey>), StartError> {
    let keys = |hosts: &Hosts| {
        let services = hosts
            .iter()
            .flat_map(|(name, host)| host.services.values().map(move |it| (name, it)));
        BTreeSet::from_iter(services.map(|(name, it)| it.definition.key(&config.namespace, name)))
    };
    let saved = saved.unwrap_or_default();
    let old = keys(&saved.hosts);
    if let Some((origin, own)) = saved.origin.as_ref().zip(Origin::of(config))
        && !old.is_empty()
        && !origin.matches(&own)
    {
        let reason = format!(
            "it contains registrations for the namespace {} at {}: to register them here, pass this directory as \
             --data-dir, and otherwise another one",
            origin.namespace,
            origin.endpoints.join(",")
        );
        return Err(data_dir_error(config, io::Error::other(reason)));
    }
    let hosts = initial_hosts(config, saved, files, inheritance)?;
    let added = keys(&hosts).difference(&old).cloned().collect();
    Ok((hosts, added))
}

pub(super) fn data_dir_error(config: &Config, error: io::Error) -> StartError {
    let path = config.data_dir.clone().unwrap_or_default();
    StartError::DataDir { path, error }
}

/// Services that came from a configuration file are replaced with the services that the file defines now.
fn initial_hosts(
    config: &Config,
    saved: SavedState<Hosts>,
    files: ServiceFiles,
    inheritance: Inheritance,
) -> Result<BTreeMap<String, Host>, StartError> {
    let SavedState { name, mut hosts, .. } = saved;
    // The agent's name is part of each instance id. After a rename, existing drains and fencing would no longer
    // apply to its instances.
    if name != config.name && hosts.remove(&name).is_some_and(|own| !own.is_empty()) {
        let reason = format!(
            "it contains registrations from an agent named {name:?}: start with --name {name}, or remove {FILE} \
                 and register the services again"
        );
        return Err(data_dir_error(config, io::Error::other(reason)));
    }
    // 0.4.0 has saved services at addresses that a node now refuses.
    for (name, host) in &mut hosts {
        for service in host
            .services
            .values_mut()
            .filter(|it| is_wildcard(&it.definition.address))
        {
            service
                .definition
                .address
                .clone_from(&config.identity.node_of(name).address);
            service.has_default_address = true;
            service.request_rewrite();
        }
    }
    // The records of obsolete services expire.
    let own = hosts.entry(config.name.clone()).or_default();
    own.follow_files(files);
    own.inherit(inheritance);
    let script = hosts
        .values()
        .flat_map(Host::all_checks)
        .find(|(_, check)| check.spec.kind.is_script());
    if let Some((_, check)) = script.filter(|_| !config.enable_script_checks) {
        let reason = format!(
            "it contains the script check {:?}: start with --enable-script-checks, and deregister it first",
            check.spec.id
        );
        return Err(data_dir_error(config, io::Error::other(reason)));
    }
    let mut configured = BTreeMap::new();
    for Registration { definition, checks, .. } in &config.services {
        let invalid = |reason| StartError::InvalidService(format!("invalid service {:?}: {reason}", definition.id));
        definition
            .validate_plain(&config.namespace, &config.name)
            .map_err(invalid)?;
        let old = hosts
            .get(&config.name)
            .and_then(|host| host.services.get(&definition.id));
        let incarnation = old.map_or_else(new_incarnation, |old| old.incarnation);
        let mut service = LocalService::new(definition.clone(), start_checks(checks.clone(), old), old, incarnation);
        service.is_configured = true;
        if configured.insert(definition.id.clone(), service).is_some() {
            return Err(invalid("it is listed twice: give each one an `id`".into()));
        }
    }
    for host in hosts.values_mut() {
        host.services.retain(|_, service| !service.is_configured);
    }
    hosts
        .entry(config.name.clone())
        .or_default()
        .services
        .extend(configured);
    check_imported(config, &hosts)?;
    Ok(hosts)
}

/// Fails if the view wouldn't show one of the services, because the agent couldn't keep it registered.
fn check_imported(config: &Config, hosts: &BTreeMap<String, Host>) -> Result<(), StartError> {
    for (name, host) in hosts {
        for (id, service) in &host.services {
            if let Err(error) = config
                .import
                .require_instance(&service.definition.key(&config.namespace, name))
            {
                let origin = if service.is_configured {
                    "--config"
                } else {
                    "--data-dir"
                };
                return Err(StartError::InvalidService(format!(
                    "the service {id:?} in {origin} is {error}"
                )));
            }
        }
    }
    Ok(())
}
