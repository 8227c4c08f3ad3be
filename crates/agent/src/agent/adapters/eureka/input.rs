//! Parses a registration. Like Eureka, it accepts numbers and booleans as text, and skips unknown fields.

use std::{collections::BTreeMap, str::FromStr};

use serde_json::Value as Json;

use super::{
    instance_info::{AMAZON, InstanceInfo, InstanceStatus, Name, PortInfo, TEXT_FIELDS},
    output::Format,
    xml,
};
use crate::wire::text::truncate;

/// Parses a request's body. `now_ms` is the default of `lastDirtyTimestamp`.
pub(super) fn parse_registration(body: &[u8], format: Format, now_ms: i64) -> Result<InstanceInfo, String> {
    let document: Json = match format {
        Format::Json => serde_json::from_slice(body).map_err(|error| format!("invalid JSON: {error}"))?,
        Format::Xml => xml::parse(body).map_err(|error| format!("invalid XML: {:.200}", error.to_string()))?,
    };
    parse_instance(&document["instance"], now_ms)
}

pub(super) fn parse_instance(instance: &Json, now_ms: i64) -> Result<InstanceInfo, String> {
    if !instance.is_object() {
        return Err("invalid registration: expected the fields inside of \"instance\"".into());
    }
    let defaults = InstanceInfo::default();
    let data_center = object(instance, "dataCenterInfo")?;
    let lease = object(instance, "leaseInfo")?;
    let overridden_status = status(instance, "overriddenstatus")?.or(status(instance, "overriddenStatus")?);
    let mut info = InstanceInfo {
        name: Name::new(&text(instance, "app")?, &text(instance, "instanceId")?),
        host_name: text(instance, "hostName")?,
        ip_address: text(instance, "ipAddr")?,
        port: port(instance, "port", defaults.port)?,
        secure_port: port(instance, "securePort", defaults.secure_port)?,
        status: status(instance, "status")?.unwrap_or(defaults.status),
        overridden_status: overridden_status.filter(|status| *status != InstanceStatus::Unknown),
        country_id: scalar(instance, "countryId")?.unwrap_or(defaults.country_id),
        data_center: text(data_center, "name")?,
        data_center_metadata: metadata(data_center)?,
        renewal_interval_s: seconds(lease, "renewalIntervalInSecs")?.unwrap_or(defaults.renewal_interval_s),
        duration_s: seconds(lease, "durationInSecs")?.unwrap_or(defaults.duration_s),
        is_discovery_server: scalar(instance, "isCoordinatingDiscoveryServer")?.unwrap_or(false),
        last_dirty_ms: scalar(instance, "lastDirtyTimestamp")?.unwrap_or(now_ms),
        metadata: metadata(instance)?,
        texts: BTreeMap::new(),
    };
    for field in TEXT_FIELDS.into_iter().filter(|field| !instance[field].is_null()) {
        info.texts.insert(field.into(), text(instance, field)?);
    }
    // Eureka drops this metadata, too. Java's clients can't parse it for other data centers.
    if info.data_center != AMAZON {
        info.data_center_metadata.clear();
    }
    if info.name.id.is_empty() {
        let id = info.data_center_metadata.get("instance-id").filter(|id| !id.is_empty());
        info.name.id.clone_from(id.unwrap_or(&info.host_name));
    }
    info.validate()?;
    Ok(info)
}

/// Returns a field's text, which is empty if the field is missing.
fn text(parent: &Json, field: &str) -> Result<String, String> {
    match &parent[field] {
        Json::Null => Ok(String::new()),
        Json::String(text) => Ok(text.clone()),
        Json::Array(_) | Json::Object(_) => Err(format!("invalid value of {:?}: expected text", truncate(field))),
        other => Ok(other.to_string()),
    }
}

fn scalar<T: FromStr<Err: std::fmt::Display>>(parent: &Json, field: &str) -> Result<Option<T>, String> {
    let text = text(parent, field)?.trim().to_ascii_lowercase();
    let value = (!text.is_empty()).then(|| text.parse()).transpose();
    value.map_err(|error| format!("invalid {field} {:?}: {error}", truncate(&text)))
}

fn seconds(lease: &Json, field: &str) -> Result<Option<i32>, String> {
    Ok(scalar(lease, field)?.filter(|seconds| *seconds > 0))
}

fn status(instance: &Json, field: &str) -> Result<Option<InstanceStatus>, String> {
    let text = text(instance, field)?;
    (!text.is_empty())
        .then(|| InstanceStatus::parse(text.trim()))
        .transpose()
}

fn object<'a>(parent: &'a Json, field: &str) -> Result<&'a Json, String> {
    match &parent[field] {
        value @ (Json::Null | Json::Object(_)) => Ok(value),
        // An XML element without children looks like text.
        Json::String(text) if text.trim().is_empty() => Ok(&Json::Null),
        _ => Err(format!("invalid {field}: expected an object")),
    }
}

fn port(instance: &Json, field: &str, default: PortInfo) -> Result<PortInfo, String> {
    let port = &instance[field];
    let number = if port.is_object() {
        scalar(port, "$")
    } else {
        scalar(instance, field)
    };
    let number = number.map_err(|_| format!("invalid {field}: expected a number from 0 to 65535"))?;
    Ok(PortInfo {
        number: number.unwrap_or(default.number),
        is_enabled: scalar(port, "@enabled")?.unwrap_or(default.is_enabled),
    })
}

fn metadata(parent: &Json) -> Result<BTreeMap<String, String>, String> {
    let metadata = object(parent, "metadata")?;
    let entries = metadata
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(key, _)| *key != xml::CLASS);
    entries
        .map(|(key, _)| Ok((key.clone(), text(metadata, key)?)))
        .collect()
}
