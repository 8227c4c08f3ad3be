//! The services in the agent's configuration file.

use std::{collections::BTreeMap, time::Duration};

use roster_api::input::address::{is_wildcard, normalize_host};
use serde::Deserialize;

use super::consul_model::{CheckKind, CheckSpec, Extras, Registration, ServiceDefinition};
use crate::{
    health_check::{HealthCheck, ProbeSpec},
    wire::{config_file, field::address_violation, text::parse_duration, v1},
};

const CHECK_INTERVAL_DEFAULT: Duration = Duration::from_secs(5);
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// A `[[services]]` table: a service that the agent registers and checks.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct ServiceSettings {
    pub(super) name: String,
    id: Option<String>,
    address: Option<String>,
    port: Option<u16>,
    weight: Option<u32>,
    #[serde(default, deserialize_with = "config_file::list")]
    tags: Vec<String>,
    #[serde(default)]
    metadata: BTreeMap<String, String>,
    pub(super) check: Option<String>,
    #[serde(default, deserialize_with = "config_file::text")]
    pub(super) check_interval: Option<String>,
}

/// Parses the address at which clients reach a local service.
pub(super) fn parse_service_address(text: &str) -> Result<String, &'static str> {
    let host = normalize_host(text);
    address_violation(host).map_or_else(|| Ok(host.to_owned()), Err)
}

impl ServiceSettings {
    pub(super) fn id(&self) -> String {
        self.id.as_ref().unwrap_or(&self.name).clone()
    }

    /// Returns the service's own address, if it has one that others can connect to.
    pub(super) fn address(&self) -> Option<&str> {
        self.address.as_deref().filter(|address| !is_wildcard(address))
    }

    pub(super) fn into_registration(self, default_address: &str) -> Result<Registration, String> {
        let id = self.id();
        let address = parse_service_address(self.address().unwrap_or(default_address));
        let address = address.map_err(|reason| format!("address: {reason}"))?;
        let mut checks = Vec::new();
        if let Some(check) = self.check {
            let ports = Vec::from_iter(self.port.map(|number| v1::Port {
                number: number.into(),
                ..Default::default()
            }));
            let interval = self.check_interval.as_deref().map(parse_duration).transpose()?;
            let probe = check.parse::<ProbeSpec>()?.resolve(&address, &ports);
            let probe = probe.ok_or("the check needs a port")?;
            let check = HealthCheck::new(probe, interval.unwrap_or(CHECK_INTERVAL_DEFAULT), CHECK_TIMEOUT);
            checks.push(CheckSpec::new(format!("service:{id}"), CheckKind::Probe(check)));
        }
        let definition = ServiceDefinition {
            id,
            name: self.name,
            address,
            port: self.port,
            weight: self.weight,
            tags: self.tags,
            metadata: self.metadata,
            extras: Extras::default(),
        };
        Ok(Registration {
            definition,
            checks,
            has_default_address: false,
        })
    }
}
