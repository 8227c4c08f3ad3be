//! Identifies the process behind a record, whatever the record's id (docs/design/leases.md).

use std::collections::BTreeSet;

use serde::Deserialize;

use super::{InstanceSpec, Text, annotations::DUBBO_URL, canonical_host};

/// The metadata in which the record of a Dubbo application lists the port of each protocol.
const DUBBO_ENDPOINTS: &str = "dubbo.endpoints";

/// It decides what a drain covers, so it is part of log format 5.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Process {
    /// In its [canonical](canonical_host) form.
    pub host: Text,
    /// The record's first port.
    pub port: u16,
    /// The record's service, or for the provider of a Dubbo interface, the service of its application.
    pub application: Text,
    /// The ports of a Dubbo application's protocols.
    pub other_ports: Vec<u16>,
}

#[derive(Deserialize)]
struct DubboEndpoint {
    port: u16,
}

impl Process {
    /// Returns `None` for a record that nobody can call.
    pub fn of(spec: &InstanceSpec) -> Option<Self> {
        let port = spec.ports.first().filter(|_| !spec.host().is_empty())?.number;
        let is_interface = spec.annotations.get(DUBBO_URL).is_some();
        let application = spec.metadata.get("application").filter(|_| is_interface).cloned();
        let endpoints = spec
            .metadata
            .get(DUBBO_ENDPOINTS)
            .and_then(|json| serde_json::from_str(json).ok());
        let endpoints: Vec<DubboEndpoint> = endpoints.unwrap_or_default();
        Some(Self {
            host: canonical_host(spec.host()).as_ref().into(),
            port,
            application: application.unwrap_or_else(|| spec.key.service.as_str().into()),
            other_ports: endpoints.iter().map(|it| it.port).collect(),
        })
    }

    /// Returns true if the record's first port is this process's.
    pub fn serves(&self, spec: &InstanceSpec) -> bool {
        spec.ports.first().is_some_and(|port| port.number == self.port) && self.is_on_host_of(spec)
    }

    pub fn is_on_host_of(&self, spec: &InstanceSpec) -> bool {
        canonical_host(spec.host()) == self.host.as_str()
    }

    /// Keeps the records of this process: those of its application, on any port of the application's protocols.
    pub fn retain_own<K>(&self, records: &mut Vec<(K, Self)>) {
        records.retain(|(_, it)| (&it.host, &it.application) == (&self.host, &self.application));
        // Only the record of the application knows the ports of all protocols.
        let linked = records
            .iter()
            .filter(|(_, it)| it.ports().any(|port| port == self.port));
        let ports = BTreeSet::from_iter(linked.flat_map(|(_, it)| it.ports()));
        records.retain(|(_, it)| ports.contains(&it.port));
    }

    fn ports(&self) -> impl Iterator<Item = u16> {
        self.other_ports.iter().copied().chain([self.port])
    }
}
