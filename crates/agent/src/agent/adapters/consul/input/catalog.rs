//! Parses the bodies of `/v1/catalog/register` and `/v1/catalog/deregister`.

use roster_api::input::address::normalize_host;
use serde_json::Value as Json;

use super::{
    object::{Object, Result},
    redact::without_users,
    service::{take_checks, take_definition},
};
use crate::{
    agent::consul_model::{CheckDefinition, CheckState, NODES_SERVICE, Node, OUTPUT_MAX_BYTES, ServiceDefinition},
    wire::field::address_violation,
};

/// The fields that Consul itself sets. Clients send them back when they register something that they have read.
const DERIVED_FIELDS: [&str; 4] = ["createindex", "modifyindex", "contenthash", "datacenter"];

pub(in crate::agent::adapters::consul) struct CatalogRegistration {
    pub(in crate::agent::adapters::consul) datacenter: Option<String>,
    pub(in crate::agent::adapters::consul) node: Node,
    pub(in crate::agent::adapters::consul) skip_node_update: bool,
    /// The service, whose address is empty if it is that of the node.
    pub(in crate::agent::adapters::consul) service: Option<ServiceDefinition>,
    /// The checks, each with the id of its service.
    pub(in crate::agent::adapters::consul) checks: Vec<(Option<String>, CheckState<'static>)>,
}

pub(in crate::agent::adapters::consul) struct CatalogDeregistration {
    pub(in crate::agent::adapters::consul) datacenter: Option<String>,
    pub(in crate::agent::adapters::consul) node: String,
    pub(in crate::agent::adapters::consul) service_id: Option<String>,
    pub(in crate::agent::adapters::consul) check_id: Option<String>,
}

impl CatalogRegistration {
    pub(in crate::agent::adapters::consul) fn parse(body: &[u8]) -> Result<Self> {
        let mut object = Object::parse(body)?;
        let skip_node_update = object.take_flag("skipnodeupdate")?;
        let node = take_node(&mut object, "nodemeta")?;
        if let Some(reason) = address_violation(&node.address).filter(|_| !skip_node_update) {
            return Err(format!("Address: {reason}"));
        }
        let service = object.take("service")?.map(parse_service).transpose();
        let checks = take_checks(&mut object)?
            .into_iter()
            .map(|check| parse_check(check, &node.name));
        let registration = Self {
            datacenter: object.take_text("datacenter")?,
            service: service.map_err(|error| format!("Service: {error}"))?,
            checks: checks
                .collect::<Result<_>>()
                .map_err(|error| format!("Check: {error}"))?,
            node,
            skip_node_update,
        };
        object.finish().map(|()| registration)
    }

    /// Parses an element of a response to `/v1/health/service/NAME`. Leaves out the definitions of the checks.
    pub(in crate::agent::adapters::consul) fn from_health_entry(entry: Json) -> Result<Self> {
        let mut entry = Object::new(entry)?;
        let mut node = Object::new(entry.take("node")?.ok_or("Node: is required")?)?;
        let checks = entry.take::<Vec<Json>>("checks")?.into_iter().flatten();
        Ok(Self {
            datacenter: None,
            node: take_node(&mut node, "meta")?,
            skip_node_update: false,
            service: entry.take("service")?.map(parse_service).transpose()?,
            checks: checks
                .map(|check| take_check(&mut Object::new(check)?))
                .collect::<Result<_>>()?,
        })
    }
}

impl CatalogDeregistration {
    pub(in crate::agent::adapters::consul) fn parse(body: &[u8]) -> Result<Self> {
        let mut object = Object::parse(body)?;
        object.discard(&["address"]);
        let request = Self {
            datacenter: object.take_text("datacenter")?,
            node: object.take_name("node")?.ok_or("Node: is required")?,
            service_id: object.take_text("serviceid")?,
            check_id: object.take_text("checkid")?,
        };
        object.finish().map(|()| request)
    }
}

fn take_node(object: &mut Object, metadata_key: &str) -> Result<Node> {
    Ok(Node {
        name: object.take_name("node")?.ok_or("Node: is required")?,
        address: normalize_host(&object.take_text("address")?.unwrap_or_default()).into(),
        id: object.take_text("id")?.unwrap_or_default(),
        tagged_addresses: object.take("taggedaddresses")?.unwrap_or_default(),
        metadata: object.take(metadata_key)?.unwrap_or_default(),
    })
}

fn parse_service(json: Json) -> Result<ServiceDefinition> {
    let mut object = Object::new(json)?;
    let name = object.take_name("service")?.ok_or("Service: is required")?;
    if name == NODES_SERVICE {
        return Err(format!("the name {name} is reserved for the catalog's nodes"));
    }
    let definition = take_definition(&mut object, name, "")?;
    object.discard(&DERIVED_FIELDS);
    object.finish().map(|()| definition)
}

fn take_check(object: &mut Object) -> Result<(Option<String>, CheckState<'static>)> {
    let service_id = object.take_text("serviceid")?;
    let name = object.take_text("name")?;
    let id = object.take_text("checkid")?.or_else(|| name.clone());
    let mut output = without_users(&object.take::<String>("output")?.unwrap_or_default()).into_owned();
    output.truncate(output.floor_char_boundary(OUTPUT_MAX_BYTES));
    let check = CheckState {
        id: id.ok_or("CheckID or Name is required")?.into(),
        name: name.unwrap_or_default().into(),
        status: object.take("status")?.unwrap_or_default(),
        kind: object.take_text("type")?.unwrap_or_default().into(),
        notes: object.take("notes")?.unwrap_or_default(),
        output: output.into(),
        is_node_check: service_id.is_none(),
        definition: None,
    };
    Ok((service_id, check))
}

fn parse_check(mut object: Object, node: &str) -> Result<(Option<String>, CheckState<'static>)> {
    if object
        .take_text("node")?
        .is_some_and(|own| !own.eq_ignore_ascii_case(node))
    {
        return Err("Node: differs from the node of the registration".into());
    }
    let (service_id, mut check) = take_check(&mut object)?;
    if let Some(json) = object.take("definition")? {
        check.definition = parse_check_definition(json).map_err(|error| format!("Definition: {error}"))?;
    }
    object.discard(&DERIVED_FIELDS);
    object.discard(&["servicename", "servicetags"]);
    object.finish().map(|()| (service_id, check))
}

fn parse_check_definition(json: Json) -> Result<Option<Box<CheckDefinition>>> {
    let mut object = Object::new(json)?;
    let definition = CheckDefinition {
        http: object.take_text("http")?,
        tcp: object.take_text("tcp")?,
        udp: object.take_text("udp")?,
        grpc: object.take_text("grpc")?,
        grpc_use_tls: object.take_flag("grpcusetls")?,
        method: object.take_text("method")?,
        tls_server_name: object.take_text("tlsservername")?,
        tls_skip_verify: object.take_flag("tlsskipverify")?,
        interval: object.take_duration("interval")?,
        timeout: object.take_duration("timeout")?,
        deregister_after: object.take_duration("deregistercriticalserviceafter")?,
    };
    let url = definition.http.as_deref().unwrap_or_default();
    if url.split('/').take(3).any(|part| part.contains('@')) {
        return Err("HTTP: credentials are not supported, because every reader of the service would see them".into());
    }
    object.finish()?;
    Ok((definition != CheckDefinition::default()).then(|| definition.into()))
}
