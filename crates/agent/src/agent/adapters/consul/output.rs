//! Renders nodes, services and checks in the JSON format that Consul's API uses.

use std::{borrow::Cow, collections::BTreeMap, time::Duration};

use http::StatusCode;
use serde::{Serialize, Serializer};
use serde_json::{Map, Value as Json, json};

use super::weights::Scale;
use crate::{
    agent::{
        consul_model::{
            Annotation, CheckState, CheckStatus, Entry, Locality, NamedPort, NodeRef, SECURE_KEY, ServiceDefinition,
            TaggedAddress, Weights,
        },
        limits::shared_body::SharedBody,
        local::LocalService,
    },
    model::{HTTPS, Instance, Revision, VERSION_KEY, ZONE_KEY},
};

/// The index of an object whose changes aren't tracked.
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
    tagged_addresses: &'a BTreeMap<String, String>,
    meta: &'a BTreeMap<String, String>,
    #[serde(flatten)]
    indexes: Indexes,
}

/// An entry in a `/v1/health/service` response.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct HealthEntry<'a> {
    pub(super) node: Node<'a>,
    pub(super) service: &'a Service<'a>,
    pub(super) checks: Vec<CheckEntry<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Service<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    service: &'a str,
    tags: Vec<&'a str>,
    address: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    tagged_addresses: Option<&'a BTreeMap<String, TaggedAddress>>,
    #[serde(serialize_with = "as_map")]
    meta: Vec<(&'a str, &'a str)>,
    port: u16,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    ports: &'a [NamedPort],
    weights: Weights,
    enable_tag_override: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    locality: Option<&'a Locality>,
    /// Only set under `/v1/agent`.
    #[serde(skip_serializing_if = "Option::is_none")]
    datacenter: Option<&'a str>,
    #[serde(flatten)]
    indexes: Option<Indexes>,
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
    tagged_addresses: &'a BTreeMap<String, String>,
    node_meta: &'a BTreeMap<String, String>,
    service_kind: &'a str,
    #[serde(rename = "ServiceID")]
    service_id: &'a str,
    service_name: &'a str,
    service_tags: Vec<&'a str>,
    service_address: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    service_tagged_addresses: Option<&'a BTreeMap<String, TaggedAddress>>,
    #[serde(serialize_with = "as_map")]
    service_meta: Vec<(&'a str, &'a str)>,
    service_port: u16,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    service_ports: &'a [NamedPort],
    service_weights: Weights,
    service_enable_tag_override: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    service_locality: Option<&'a Locality>,
    #[serde(flatten)]
    indexes: Option<Indexes>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct CheckEntry<'a> {
    node: &'a str,
    #[serde(rename = "CheckID")]
    pub(super) check_id: Cow<'a, str>,
    name: Cow<'a, str>,
    pub(super) status: CheckStatus,
    notes: Cow<'a, str>,
    output: Cow<'a, str>,
    #[serde(rename = "ServiceID")]
    service_id: &'a str,
    service_name: &'a str,
    service_tags: &'a [&'a str],
    r#type: Cow<'a, str>,
    #[serde(skip_serializing_if = "Map::is_empty")]
    definition: Map<String, Json>,
    #[serde(flatten)]
    indexes: Option<Indexes>,
}

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Indexes {
    create_index: Revision,
    modify_index: Revision,
}

fn as_map<S: Serializer>(entries: &[(&str, &str)], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(entries.iter().copied())
}

pub(super) fn node<'a>(node: NodeRef<'a>, datacenter: &'a str) -> Node<'a> {
    Node {
        id: node.id,
        node: node.name,
        address: node.address,
        datacenter,
        tagged_addresses: node.tagged_addresses,
        meta: node.metadata,
        indexes: FIRST_INDEX,
    }
}

pub(super) fn service(entry: Entry<'_>) -> Service<'_> {
    let (instance, extras) = (entry.instance, entry.extras());
    let address = extras.map_or(instance.spec.host(), |extras| extras.spell(instance.spec.host()));
    let uses_node_address = entry
        .annotation
        .is_some_and(|it| it.uses_node_address && it.node.address == instance.spec.host());
    let mut meta = entry.metadata();
    let is_secure = instance.spec.ports.first().is_some_and(|port| port.speaks(HTTPS));
    for (key, value) in [
        (VERSION_KEY, instance.spec.version.as_str()),
        (ZONE_KEY, instance.spec.zone.as_str()),
        (SECURE_KEY, if is_secure { "true" } else { "" }),
    ] {
        if !value.is_empty() && meta.iter().all(|(own, _)| *own != key) {
            meta.push((key, value));
        }
    }
    Service {
        id: entry.id(),
        service: entry.name(),
        tags: entry.tags(),
        address: if uses_node_address { "" } else { address },
        tagged_addresses: extras.map(|it| &it.tagged_addresses).filter(|it| !it.is_empty()),
        meta,
        port: instance.spec.ports.first().map_or(0, |port| port.number),
        ports: extras.map_or(&[], |it| &it.ports),
        weights: entry.weights(),
        enable_tag_override: extras.is_some_and(|it| it.enable_tag_override),
        locality: extras.and_then(|it| it.locality.as_ref()),
        datacenter: None,
        indexes: Some(Indexes {
            create_index: instance.create_revision,
            modify_index: instance.mod_revision,
        }),
    }
}

/// Like [`service`], among other instances of the same service.
pub(super) fn scaled_service<'a>(entry: Entry<'a>, scale: &Scale<'_>) -> Service<'a> {
    Service {
        weights: scale.weights(entry),
        ..service(entry)
    }
}

/// Returns the node, the service and its status, for `roster import --copy-back`.
pub fn instance_to_consul(instance: &Instance) -> Json {
    let annotation = Annotation::read(&instance.spec);
    let entry = Entry {
        instance,
        annotation: annotation.as_ref(),
    };
    let service = Service {
        address: instance.spec.host(),
        indexes: None,
        ..service(entry)
    };
    json!({ "Node": node(entry.node(), ""), "Service": service, "Status": entry.status() })
}

/// Formats a service for the responses under `/v1/agent`. `overridden` is its record, if that determines the tags.
pub(super) fn local_service<'a>(
    service: &'a LocalService,
    overridden: Option<Entry<'a>>,
    datacenter: &'a str,
) -> Service<'a> {
    let ServiceDefinition {
        id,
        name,
        address,
        port,
        weight,
        tags,
        metadata,
        extras,
    } = &service.definition;
    Service {
        id,
        service: name,
        tags: overridden.map_or_else(|| tags.iter().map(String::as_str).collect(), Entry::tags),
        address: if service.has_default_address {
            ""
        } else {
            extras.spell(address)
        },
        tagged_addresses: Some(&extras.tagged_addresses).filter(|it| !it.is_empty()),
        meta: metadata
            .iter()
            .map(|(key, value)| (key.as_str(), value.as_str()))
            .collect(),
        port: port.unwrap_or(0),
        ports: &extras.ports,
        weights: Weights::of_record(weight.unwrap_or(0), extras.weights),
        enable_tag_override: extras.enable_tag_override,
        locality: extras.locality.as_ref(),
        datacenter: Some(datacenter),
        indexes: None,
    }
}

pub(super) fn catalog_entry<'a>(node: NodeRef<'a>, service: Service<'a>, datacenter: &'a str) -> CatalogEntry<'a> {
    CatalogEntry {
        id: node.id,
        node: node.name,
        address: node.address,
        datacenter,
        tagged_addresses: node.tagged_addresses,
        node_meta: node.metadata,
        service_kind: "",
        service_id: service.id,
        service_name: service.service,
        service_tags: service.tags,
        service_address: service.address,
        service_tagged_addresses: service.tagged_addresses,
        service_meta: service.meta,
        service_port: service.port,
        service_ports: service.ports,
        service_weights: service.weights,
        service_enable_tag_override: service.enable_tag_override,
        service_locality: service.locality,
        indexes: service.indexes,
    }
}

/// Formats a check that applies to `service`, or only to the node.
pub(super) fn check<'a>(check: CheckState<'a>, node: &'a str, service: Option<&'a Service<'a>>) -> CheckEntry<'a> {
    let CheckState {
        id,
        name,
        status,
        kind,
        notes,
        output,
        is_node_check,
        definition,
    } = check;
    let service = service.filter(|_| !is_node_check);
    CheckEntry {
        node,
        check_id: id,
        name,
        status,
        notes,
        output,
        service_id: service.map_or("", |service| service.id),
        service_name: service.map_or("", |service| service.service),
        service_tags: service.map_or(&[], |service| &service.tags),
        r#type: kind,
        definition: definition.map(|it| it.into_json()).unwrap_or_default(),
        indexes: service.map_or(Some(FIRST_INDEX), |service| service.indexes),
    }
}

#[derive(Default)]
pub(super) struct JsonResponse {
    pub(super) status: StatusCode,
    pub(super) body: SharedBody,
    /// True if the client has asked for plain text instead.
    pub(super) is_text: bool,
    /// The `X-Consul-Index` value and the age of the view, if the response was served from the agent's view.
    pub(super) index: Option<(u64, Duration)>,
    /// The `X-Consul-ContentHash` value.
    pub(super) content_hash: Option<String>,
}

impl JsonResponse {
    pub(super) fn text(text: &str) -> Self {
        Self {
            body: text.as_bytes().to_vec().into(),
            is_text: true,
            ..Self::default()
        }
    }
}

impl From<Json> for JsonResponse {
    fn from(json: Json) -> Self {
        Self {
            body: json.to_string().into_bytes().into(),
            ..Self::default()
        }
    }
}
