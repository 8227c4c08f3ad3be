//! Renders records and local services in the JSON format that Consul's API uses.

use std::{borrow::Cow, time::Duration};

use serde::{Serialize, Serializer};
use serde_json::{Value as Json, json};

use super::{input::WEIGHT_FACTOR, params::DATACENTER};
use crate::{
    agent::local::{Check, CheckKind, CheckStatus, LocalService, ServiceDefinition},
    health_check::{Probe, REASON_KEY},
    model::{Instance, Revision, Status, Text},
};

/// The index of an object that never changes.
const FIRST_INDEX: Indexes = Indexes {
    create_index: Revision(1),
    modify_index: Revision(1),
};

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Node<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    node: &'a str,
    address: &'a str,
    datacenter: &'a str,
    tagged_addresses: EmptyObject,
    meta: EmptyObject,
    #[serde(flatten)]
    indexes: Indexes,
}

/// An entry in a `/v1/health/service` response.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct HealthEntry<'a> {
    node: Node<'a>,
    service: Service<'a>,
    checks: Vec<CheckEntry<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Service<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    service: &'a str,
    tags: Vec<&'a str>,
    address: &'a str,
    #[serde(serialize_with = "metadata")]
    meta: &'a Instance,
    port: u16,
    weights: Weights,
    enable_tag_override: bool,
    #[serde(flatten)]
    indexes: Indexes,
}

/// An entry in a `/v1/catalog/service` response.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct CatalogEntry<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    node: &'a str,
    address: &'a str,
    datacenter: &'a str,
    tagged_addresses: EmptyObject,
    node_meta: EmptyObject,
    service_kind: &'a str,
    #[serde(rename = "ServiceID")]
    service_id: &'a str,
    service_name: &'a str,
    service_tags: Vec<&'a str>,
    service_address: &'a str,
    #[serde(serialize_with = "metadata")]
    service_meta: &'a Instance,
    service_port: u16,
    service_weights: Weights,
    service_enable_tag_override: bool,
    #[serde(flatten)]
    indexes: Indexes,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct CheckEntry<'a> {
    pub(super) node: &'a str,
    #[serde(rename = "CheckID")]
    pub(super) check_id: Cow<'a, str>,
    name: Cow<'a, str>,
    pub(super) status: CheckStatus,
    notes: &'a str,
    output: Cow<'a, str>,
    #[serde(rename = "ServiceID")]
    service_id: &'a str,
    service_name: &'a str,
    service_tags: Vec<&'a str>,
    /// Only set for the checks that this agent runs.
    #[serde(skip_serializing_if = "str::is_empty")]
    r#type: &'a str,
    #[serde(flatten)]
    indexes: Option<Indexes>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Indexes {
    create_index: Revision,
    modify_index: Revision,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Weights {
    passing: u32,
    warning: u32,
}

#[derive(Serialize)]
struct EmptyObject {}

/// Returns the Consul service id and node name of a record. Instances registered through Consul's API have ids of the
/// form `ID:HOST`. For any other id, such as `10.0.0.7:8080`, the node is named after the address that clients see.
/// Changing that address then moves the instance to another node, instead of changing the address of an existing node.
pub(super) fn id_and_node(instance: &Instance) -> (&str, &str) {
    let id = instance.key().id.as_str();
    let parts = id.rsplit_once(':').filter(|(_, host)| host.parse::<u16>().is_err());
    parts.unwrap_or((id, instance.spec.host()))
}

pub(super) fn node<'a>(name: &'a str, address: &'a str) -> Node<'a> {
    Node {
        id: "",
        node: name,
        address,
        datacenter: DATACENTER,
        tagged_addresses: EmptyObject {},
        meta: EmptyObject {},
        indexes: FIRST_INDEX,
    }
}

fn weights(weight: u32) -> Weights {
    Weights {
        passing: (weight / WEIGHT_FACTOR).max(1),
        warning: 1,
    }
}

fn tags(instance: &Instance) -> Vec<&str> {
    instance.spec.tags.iter().map(Text::as_str).collect()
}

fn metadata<S: Serializer>(instance: &Instance, serializer: S) -> Result<S::Ok, S::Error> {
    let entries = instance.spec.metadata.iter().filter(|(key, _)| key != REASON_KEY);
    serializer.collect_map(entries.map(|(key, value)| (key.as_str(), value.as_str())))
}

fn indexes(instance: &Instance) -> Indexes {
    Indexes {
        create_index: instance.create_revision,
        modify_index: instance.mod_revision,
    }
}

fn port(instance: &Instance) -> u16 {
    instance.spec.ports.first().map_or(0, |port| port.number)
}

pub(super) fn health_entry<'a>(instance: &'a Instance, mut checks: Vec<CheckEntry<'a>>) -> HealthEntry<'a> {
    let ((id, name), host) = (id_and_node(instance), instance.spec.host());
    checks.insert(0, node_check(name));
    HealthEntry {
        node: node(name, host),
        service: Service {
            id,
            service: instance.key().service.as_str(),
            tags: tags(instance),
            address: host,
            meta: instance,
            port: port(instance),
            weights: weights(instance.spec.weight),
            enable_tag_override: false,
            indexes: indexes(instance),
        },
        checks,
    }
}

pub(super) fn catalog_entry(instance: &Instance) -> CatalogEntry<'_> {
    let ((id, name), host) = (id_and_node(instance), instance.spec.host());
    CatalogEntry {
        id: "",
        node: name,
        address: host,
        datacenter: DATACENTER,
        tagged_addresses: EmptyObject {},
        node_meta: EmptyObject {},
        service_kind: "",
        service_id: id,
        service_name: instance.key().service.as_str(),
        service_tags: tags(instance),
        service_address: host,
        service_meta: instance,
        service_port: port(instance),
        service_weights: weights(instance.spec.weight),
        service_enable_tag_override: false,
        indexes: indexes(instance),
    }
}

/// Returns the `serfHealth` check that Consul reports for each live node. It always passes, because the services of a
/// dead host expire.
pub(super) fn node_check(node: &str) -> CheckEntry<'_> {
    CheckEntry {
        node,
        check_id: "serfHealth".into(),
        name: "Serf Health Status".into(),
        status: CheckStatus::Passing,
        indexes: Some(FIRST_INDEX),
        ..CheckEntry::default()
    }
}

/// Returns a single Consul check that summarizes an instance's health.
pub(super) fn service_check(instance: &Instance) -> CheckEntry<'_> {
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
    CheckEntry {
        node,
        check_id: check_id.into(),
        name: name.into(),
        status,
        output: reason.into(),
        service_id: id,
        service_name: spec.key.service.as_str(),
        service_tags: tags(instance),
        indexes: Some(indexes(instance)),
        ..CheckEntry::default()
    }
}

/// Formats a local service as an entry in a `/v1/agent/services` response.
pub(super) fn local_service(service: &ServiceDefinition) -> Json {
    json!({
        "ID": service.id, "Service": service.name, "Tags": service.tags, "Meta": service.metadata,
        "Port": service.port.unwrap_or(0), "Address": service.address, "Weights": weights(service.weight.unwrap_or(0)),
        "EnableTagOverride": false, "Datacenter": DATACENTER,
    })
}

/// Describes a check that this agent runs.
pub(super) fn local_check<'a>(node: &'a str, service: Option<&'a LocalService>, check: &'a Check) -> CheckEntry<'a> {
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
    CheckEntry {
        check_id: check.spec.id.as_str().into(),
        name: check.spec.name.as_str().into(),
        status,
        notes: &check.spec.notes,
        output: output.into(),
        r#type: kind,
        ..owned_check(node, service)
    }
}

/// Describes the maintenance mode of a service or a host as a check.
pub(super) fn maintenance_check<'a>(
    node: &'a str,
    service: Option<&'a LocalService>,
    reason: &'a str,
) -> CheckEntry<'a> {
    let (id, name) = match service.map(|service| &service.definition.id) {
        Some(id) => (format!("_service_maintenance:{id}"), "Service Maintenance Mode"),
        None => ("_node_maintenance".into(), "Node Maintenance Mode"),
    };
    CheckEntry {
        check_id: id.into(),
        name: name.into(),
        status: CheckStatus::Critical,
        notes: reason,
        r#type: "maintenance",
        ..owned_check(node, service)
    }
}

/// Returns a check that only names its node and its service.
fn owned_check<'a>(node: &'a str, service: Option<&'a LocalService>) -> CheckEntry<'a> {
    let service = service.map(|service| &service.definition);
    let tags = service.into_iter().flat_map(|service| &service.tags);
    CheckEntry {
        node,
        service_id: service.map_or("", |service| &service.id),
        service_name: service.map_or("", |service| &service.name),
        service_tags: tags.map(String::as_str).collect(),
        ..CheckEntry::default()
    }
}

#[derive(Default)]
pub(super) struct JsonResponse {
    pub(super) body: Vec<u8>,
    /// The `X-Consul-Index` value and the age of the view, if the response was served from the agent's view.
    pub(super) index: Option<(u64, Duration)>,
}

impl From<Json> for JsonResponse {
    fn from(json: Json) -> Self {
        Self {
            body: json.to_string().into(),
            index: None,
        }
    }
}
