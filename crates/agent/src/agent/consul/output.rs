//! Renders records and local services in the JSON format that Consul's API uses.

use std::{collections::BTreeMap, time::Duration};

use serde_json::{Value as Json, json};

use super::{input::WEIGHT_FACTOR, params::DATACENTER};
use crate::{
    agent::local::{Check, CheckKind, CheckStatus, LocalService, ServiceDefinition},
    health_check::{Probe, REASON_KEY},
    model::{Instance, Status, Text},
};

/// Returns the Consul service id and node name of a record. Instances registered through Consul's API have ids of the
/// form `ID:HOST`. For any other id, such as `10.0.0.7:8080`, the node is named after the address that clients see.
/// Changing that address then moves the instance to another node, instead of changing the address of an existing node.
pub(super) fn id_and_node(instance: &Instance) -> (&str, &str) {
    let id = instance.key().id.as_str();
    let parts = id.rsplit_once(':').filter(|(_, host)| host.parse::<u16>().is_err());
    parts.unwrap_or((id, instance.spec.host()))
}

pub(super) fn node(name: &str, address: &str) -> Json {
    json!({
        "ID": "", "Node": name, "Address": address, "Datacenter": DATACENTER, "TaggedAddresses": {}, "Meta": {},
        "CreateIndex": 1, "ModifyIndex": 1,
    })
}

fn weights(weight: u32) -> Json {
    json!({ "Passing": (weight / WEIGHT_FACTOR).max(1), "Warning": 1 })
}

fn tags(instance: &Instance) -> Vec<&str> {
    instance.spec.tags.iter().map(Text::as_str).collect()
}

fn metadata(instance: &Instance) -> BTreeMap<&str, &str> {
    let entries = instance.spec.metadata.iter().filter(|(key, _)| key != REASON_KEY);
    entries.map(|(key, value)| (key.as_str(), value.as_str())).collect()
}

fn port(instance: &Instance) -> u16 {
    instance.spec.ports.first().map_or(0, |port| port.number)
}

/// Formats an instance as an entry in a `/v1/health/service` response.
pub(super) fn health_entry(instance: &Instance, mut checks: Vec<Json>) -> Json {
    let ((id, name), host) = (id_and_node(instance), instance.spec.host());
    checks.insert(0, node_check(name));
    json!({
        "Node": node(name, host),
        "Service": {
            "ID": id, "Service": instance.key().service.as_str(), "Tags": tags(instance), "Address": host,
            "Meta": metadata(instance), "Port": port(instance), "Weights": weights(instance.spec.weight),
            "EnableTagOverride": false, "CreateIndex": instance.create_revision, "ModifyIndex": instance.mod_revision,
        },
        "Checks": checks,
    })
}

/// Formats an instance as an entry in a `/v1/catalog/service` response.
pub(super) fn catalog_entry(instance: &Instance) -> Json {
    let ((id, name), host) = (id_and_node(instance), instance.spec.host());
    json!({
        "ID": "", "Node": name, "Address": host, "Datacenter": DATACENTER, "TaggedAddresses": {}, "NodeMeta": {},
        "ServiceKind": "", "ServiceID": id, "ServiceName": instance.key().service.as_str(),
        "ServiceTags": tags(instance), "ServiceAddress": host, "ServiceMeta": metadata(instance),
        "ServicePort": port(instance), "ServiceWeights": weights(instance.spec.weight),
        "ServiceEnableTagOverride": false,
        "CreateIndex": instance.create_revision, "ModifyIndex": instance.mod_revision,
    })
}

/// Returns the `serfHealth` check that Consul reports for each live node. It always passes, because the services of a
/// dead host expire.
pub(super) fn node_check(node: &str) -> Json {
    json!({
        "Node": node, "CheckID": "serfHealth", "Name": "Serf Health Status", "Status": CheckStatus::Passing,
        "Notes": "", "Output": "", "ServiceID": "", "ServiceName": "", "ServiceTags": [],
        "CreateIndex": 1, "ModifyIndex": 1,
    })
}

/// Returns a single Consul check that summarizes an instance's health.
pub(super) fn service_check(instance: &Instance) -> Json {
    let ((id, node), spec) = (id_and_node(instance), &instance.spec);
    let (check_id, name) = match instance.status() {
        Status::Draining => (format!("_service_maintenance:{id}"), "Service Maintenance Mode".into()),
        _ => (format!("service:{id}"), format!("Service '{}' check", spec.key.service)),
    };
    let (status, reason) = match instance.status() {
        _ if instance.is_serving() => (CheckStatus::Passing, ""),
        Status::Up => (CheckStatus::Critical, "the weight is 0"),
        status => (
            CheckStatus::Critical,
            spec.metadata.get(REASON_KEY).map_or(status.name(), Text::as_str),
        ),
    };
    json!({
        "Node": node, "CheckID": check_id, "Name": name, "Status": status, "Notes": "", "Output": reason,
        "ServiceID": id, "ServiceName": spec.key.service.as_str(), "ServiceTags": tags(instance),
        "CreateIndex": instance.create_revision, "ModifyIndex": instance.mod_revision,
    })
}

/// Formats a local service as an entry in a `/v1/agent/services` response.
pub(super) fn local_service(service: &ServiceDefinition) -> Json {
    json!({
        "ID": service.id, "Service": service.name, "Tags": service.tags, "Meta": service.metadata,
        "Port": service.port.unwrap_or(0), "Address": service.address, "Weights": weights(service.weight.unwrap_or(0)),
        "EnableTagOverride": false, "Datacenter": DATACENTER,
    })
}

/// Returns a check's id and its JSON entry in the `/v1/agent/checks` response.
pub(super) fn local_check(node: &str, service: Option<&LocalService>, check: &Check) -> (String, Json) {
    let (status, output) = check.status();
    let kind = match &check.spec.kind {
        CheckKind::Ttl(_) => "ttl",
        CheckKind::Probe(check) => match check.probe {
            Probe::Tcp { .. } => "tcp",
            Probe::Http { .. } => "http",
            Probe::Grpc { .. } => "grpc",
            Probe::Exec { .. } => "script",
        },
    };
    let fields = json!({
        "CheckID": check.spec.id, "Name": check.spec.name, "Status": status, "Notes": check.spec.notes,
        "Output": output, "Type": kind,
    });
    (check.spec.id.clone(), with_owner(fields, node, service))
}

/// Returns the check id and the `/v1/agent/checks` entry for a service or host that is in maintenance mode.
pub(super) fn maintenance_check(node: &str, service: Option<&LocalService>, reason: &str) -> (String, Json) {
    let (id, name) = match service {
        Some(service) => (
            format!("_service_maintenance:{}", service.definition.id),
            "Service Maintenance Mode",
        ),
        None => ("_node_maintenance".into(), "Node Maintenance Mode"),
    };
    let fields = json!({
        "CheckID": id, "Name": name, "Status": CheckStatus::Critical, "Notes": reason, "Output": "",
        "Type": "maintenance",
    });
    (id, with_owner(fields, node, service))
}

fn with_owner(mut check: Json, node: &str, service: Option<&LocalService>) -> Json {
    let service = service.map(|service| &service.definition);
    check["Node"] = node.into();
    check["ServiceID"] = service.map_or("", |service| &service.id).into();
    check["ServiceName"] = service.map_or("", |service| &service.name).into();
    check["ServiceTags"] = service.map_or(&[][..], |service| &service.tags).into();
    check
}

#[derive(Default)]
pub(super) struct JsonResponse {
    pub(super) body: String,
    /// The `X-Consul-Index` value and the age of the view, if the response was served from the agent's view.
    pub(super) index: Option<(u64, Duration)>,
}

impl From<Json> for JsonResponse {
    fn from(json: Json) -> Self {
        Self {
            body: json.to_string(),
            index: None,
        }
    }
}
