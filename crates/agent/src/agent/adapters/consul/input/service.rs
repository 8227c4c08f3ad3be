//! Parses the definitions of services.

use std::collections::BTreeMap;

use roster_api::input::address::normalize_host;
use serde_json::Value as Json;

use super::{
    check::parse_check_spec,
    object::{Object, Result},
};
use crate::{
    agent::consul_model::{Extras, Locality, NamedPort, Registration, ServiceDefinition, TaggedAddress, Weights},
    wire::text::parse_digits,
};

const CHECKS_PER_SERVICE_MAX: usize = 32;

/// Parses a service registration. `address` is the default for a service without an address.
pub(in crate::agent::adapters::consul) fn parse_service(body: &[u8], address: &str) -> Result<Registration> {
    let mut object = Object::parse(body)?;
    let name = object.take_name("name")?.ok_or("Name: is required")?;
    let has_default_address = !object.contains("address");
    let definition = take_definition(&mut object, name, address)?;
    let ServiceDefinition { id, name, address, .. } = &definition;
    let checks = take_checks(&mut object)?;
    let is_numbered = checks.len() > 1;
    let checks = checks.into_iter().zip(1..).map(|(mut check, number)| {
        let suffix = if is_numbered {
            format!(":{number}")
        } else {
            String::new()
        };
        if check.take_text("serviceid")?.is_some_and(|other| other != *id) {
            return Err("ServiceID: differs from the id of the check's service".into());
        }
        let check_id = check.take_text("checkid")?.or(check.take_text("id")?);
        let check_name = check
            .take_text("name")?
            .unwrap_or_else(|| format!("Service '{name}' check"));
        parse_check_spec(
            check,
            check_id.unwrap_or_else(|| format!("service:{id}{suffix}")),
            check_name,
            address,
        )
    });
    let checks = checks
        .collect::<Result<_>>()
        .map_err(|error| format!("Check: {error}"))?;
    object.finish().map(|()| Registration {
        definition,
        checks,
        has_default_address,
    })
}

/// Removes the fields `Check` and `Checks`.
pub(super) fn take_checks(object: &mut Object) -> Result<Vec<Object>> {
    let mut checks = Vec::from_iter(object.take::<Json>("check")?);
    checks.extend(object.take::<Vec<Json>>("checks")?.unwrap_or_default());
    if checks.len() > CHECKS_PER_SERVICE_MAX {
        return Err(format!("Checks: at most {CHECKS_PER_SERVICE_MAX} are allowed"));
    }
    let mut checks: Vec<Object> = checks.into_iter().map(Object::new).collect::<Result<_>>()?;
    checks.retain(|check| !check.is_empty());
    Ok(checks)
}

/// Removes the fields that a service has both in the agent's API and in the catalog.
pub(super) fn take_definition(object: &mut Object, name: String, default_address: &str) -> Result<ServiceDefinition> {
    let weights = object.take("weights")?.map(parse_weights).transpose();
    let weights = weights.map_err(|error| format!("Weights: {error}"))?.flatten();
    let mut tagged_addresses = BTreeMap::new();
    for (tag, json) in object
        .take::<BTreeMap<String, Json>>("taggedaddresses")?
        .unwrap_or_default()
    {
        let address = parse_tagged_address(json).map_err(|error| format!("TaggedAddresses: {error}"))?;
        tagged_addresses.insert(tag, address);
    }
    let locality = object.take("locality")?.map(parse_locality).transpose();
    let address = object.take_text("address")?;
    let metadata: BTreeMap<String, Option<String>> = object.take("meta")?.unwrap_or_default();
    let ports = take_named_ports(object).map_err(|error| format!("Ports: {error}"))?;
    let port = match (take_port(object)?, ports.iter().find(|it| it.default).map(|it| it.port)) {
        (Some(port), Some(default)) if port != default => return Err("Port: differs from the default in Ports".into()),
        (port, default) => port.or(default),
    };
    Ok(ServiceDefinition {
        id: object.take_name("id")?.unwrap_or_else(|| name.clone()),
        name,
        address: normalize_host(address.as_deref().unwrap_or(default_address)).into(),
        port,
        weight: weights.map(Weights::record_weight),
        tags: object.take("tags")?.unwrap_or_default(),
        metadata: metadata
            .into_iter()
            .map(|(key, value)| (key, value.unwrap_or_default()))
            .collect(),
        extras: Extras {
            weights: weights.filter(|weights| *weights != Weights::of_record(weights.record_weight(), None)),
            tagged_addresses,
            ports,
            spelled_address: address.filter(|address| normalize_host(address) != address),
            enable_tag_override: object.take_flag("enabletagoverride")?,
            locality: locality.map_err(|error| format!("Locality: {error}"))?,
        },
    })
}

fn take_port(object: &mut Object) -> Result<Option<u16>> {
    let Some(json) = object.take::<Json>("port")? else {
        return Ok(None);
    };
    let port = parse_digits(json.as_str().unwrap_or(&json.to_string()));
    Ok(Some(port.ok_or("Port: expected a number from 1 to 65535")?))
}

fn take_named_ports(object: &mut Object) -> Result<Vec<NamedPort>> {
    let mut ports = Vec::new();
    for json in object.take::<Vec<Json>>("ports")?.unwrap_or_default() {
        let mut port = Object::new(json)?;
        ports.push(NamedPort {
            name: port.take_name("name")?.ok_or("Name: is required")?,
            port: take_port(&mut port)?.ok_or("Port: is required")?,
            default: port.take_flag("default")?,
        });
        port.finish()?;
    }
    if !ports.is_empty() && ports.iter().filter(|it| it.default).count() != 1 {
        return Err("exactly one must be the Default".into());
    }
    Ok(ports)
}

fn parse_weights(json: Json) -> Result<Option<Weights>> {
    let mut object = Object::new(json)?;
    if object.is_empty() {
        return Ok(None);
    }
    Ok(Some(Weights {
        passing: object.take("passing")?.unwrap_or(1),
        warning: object.take("warning")?.unwrap_or(0),
    }))
}

fn parse_tagged_address(json: Json) -> Result<TaggedAddress> {
    let mut object = Object::new(json)?;
    let address = object.take_text("address")?.unwrap_or_default();
    let port = take_port(&mut object)?.unwrap_or(0);
    object.finish().map(|()| TaggedAddress { address, port })
}

fn parse_locality(json: Json) -> Result<Locality> {
    let mut object = Object::new(json)?;
    let region = object.take_text("region")?.unwrap_or_default();
    let zone = object.take_text("zone")?.unwrap_or_default();
    object.finish().map(|()| Locality { region, zone })
}
