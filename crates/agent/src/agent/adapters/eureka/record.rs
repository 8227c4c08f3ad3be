//! Converts between Eureka's instances and records.
//!
//! A record holds what other protocols understand, and its annotation `eureka` holds the rest. Where they disagree, an
//! operator has changed the record, so the record takes precedence.

use std::sync::Arc;

use roster_api::input::address::normalize_host;
use roster_client::host_port;
use serde_json::Value as Json;

use super::{
    input::parse_instance,
    instance_info::{HOME_PAGE, InstanceInfo, InstanceStatus, Name, PortInfo, SECURE_VIP, VIP},
};
use crate::{
    agent::{
        backend::Snapshot,
        consul_model::{NODES_SERVICE, is_recordable, service_name, unscoped_instance_id},
        policy::Policy,
    },
    model::{
        HTTPS, Instance, InstanceKey, InstanceSpec, Namespace, Port, Status, VERSION_KEY, ZONE_KEY,
        annotations::SPELLING,
        limits::{LABEL_MAX_BYTES, METADATA_ENTRIES_MAX, METADATA_KEY_MAX_BYTES, METADATA_VALUE_MAX_BYTES},
    },
    wire::{
        instance::{key_from_proto, key_to_proto, spec_from_proto, status_to_proto},
        text::truncate,
        v1,
    },
};

const ANNOTATION: &str = "eureka";
const HTTP: &str = "http";

/// Converts an element of a Eureka server's list of instances, for `roster import`.
pub fn instance_from_eureka(namespace: &Namespace, instance: &Json) -> Result<v1::Instance, String> {
    to_record(namespace, &parse_instance(instance, 0)?)
}

/// Returns the key under which an instance is registered.
pub(super) fn key(namespace: &Namespace, name: &Name) -> InstanceKey {
    let key = v1::InstanceKey {
        namespace: namespace.to_string(),
        service: service_name(&name.app.to_ascii_lowercase()).into(),
        id: unscoped_instance_id(&name.id).into(),
    };
    key_from_proto(Some(key)).expect("any text maps to a valid name")
}

/// Returns the record that clients see under a name. If several spellings of a service have the same id, lower case
/// takes precedence.
pub(super) fn find<'a>(snapshot: &'a Snapshot, namespace: &Namespace, name: &Name) -> Option<&'a Arc<Instance>> {
    let key = key(namespace, name);
    snapshot
        .services_ignoring_case(namespace.as_str(), key.service.as_str())
        .filter(|service| service.0 == *namespace && service.1.as_str() != NODES_SERVICE)
        .filter_map(|service| snapshot.services.get(service)?.instances.get(&key.id))
        .rfind(|record| visible(record).name == *name)
}

pub(super) fn to_record(namespace: &Namespace, info: &InstanceInfo) -> Result<v1::Instance, String> {
    info.validate()?;
    let key = key(namespace, &info.name);
    if key.service.as_str() == NODES_SERVICE {
        return Err(format!("invalid app: the name {NODES_SERVICE} is reserved"));
    }
    let zone = info
        .metadata
        .get(ZONE_KEY)
        .or(info.data_center_metadata.get("availability-zone"));
    let to_port = |(name, number): (&str, u16)| v1::Port {
        name: name.into(),
        number: number.into(),
        ..Default::default()
    };
    let mut record = v1::Instance {
        key: Some(key_to_proto(&key)),
        address: normalize_host(&info.ip_address).into(),
        ports: recorded_ports(info).map(to_port).collect(),
        zone: zone
            .filter(|zone| is_recordable(zone, LABEL_MAX_BYTES))
            .cloned()
            .unwrap_or_default(),
        version: (info.metadata.get(VERSION_KEY))
            .filter(|version| is_recordable(version, LABEL_MAX_BYTES))
            .cloned()
            .unwrap_or_default(),
        status: status_to_proto(record_status(info.status)).into(),
        ..Default::default()
    };
    // Spring's client sends the name with its own capitals only as the VIP.
    let service = key.service.as_str();
    let spelling = (info.texts.get(VIP)).filter(|vip| *vip != service && vip.eq_ignore_ascii_case(service));
    record
        .annotations
        .extend(spelling.map(|vip| (SPELLING.into(), vip.clone())));
    let mut rest = info.clone();
    let recordable = rest.metadata.extract_if(.., |key, value| {
        is_recordable(key, METADATA_KEY_MAX_BYTES) && is_recordable(value, METADATA_VALUE_MAX_BYTES)
    });
    record.metadata = recordable.take(METADATA_ENTRIES_MAX).collect();
    let annotation = serde_json::to_string(&rest).expect("all keys are strings");
    record.annotations.insert(ANNOTATION.into(), annotation);
    spec_from_proto(record.clone())
        .map_err(|errors| format!("invalid instance at {:?}: {errors}", truncate(&info.ip_address)))?;
    Ok(record)
}

/// Returns the instance without the effect of a drain, or `None` if it wasn't registered through Eureka's API.
pub(super) fn registered(spec: &InstanceSpec) -> Option<InstanceInfo> {
    let mut info: InstanceInfo = serde_json::from_str(spec.annotations.get(ANNOTATION)?).ok()?;
    // Any client can write an annotation, and could pose as another application with it.
    info.validate().ok()?;
    info.name.app = info.name.app.to_uppercase();
    if key(&spec.key.namespace, &info.name) != spec.key {
        return None;
    }
    apply_record(&mut info, spec);
    Some(info)
}

/// Returns the instance as Eureka's clients see it.
pub(super) fn visible(record: &Instance) -> InstanceInfo {
    let mut info = registered(&record.spec).unwrap_or_else(|| from_other_protocol(record));
    if record.marks.drained || (info.status == InstanceStatus::Up && !record.is_serving()) {
        info.status = InstanceStatus::OutOfService;
    }
    info
}

/// Like [`visible`], without the VIPs that the instance may not claim. Any protocol can write them, so readers check.
pub(super) fn served(record: &Instance, policy: &Policy) -> InstanceInfo {
    let mut info = visible(record);
    for field in [VIP, SECURE_VIP].into_iter().filter(|_| policy.restricts_vips()) {
        let Some((field, list)) = info.texts.remove_entry(field) else {
            continue;
        };
        let allowed = Vec::from_iter(list.split(',').filter(|vip| policy.allows_vip(vip, record.key())));
        info.texts
            .extend((!allowed.is_empty()).then(|| (field, allowed.join(","))));
    }
    info
}

fn from_other_protocol(record: &Instance) -> InstanceInfo {
    let spec = &record.spec;
    let mut info = InstanceInfo {
        name: Name::new(spec.key.service.as_str(), spec.key.id.as_str()),
        // Spring finds instances by their VIP, not by their application.
        texts: [VIP, SECURE_VIP]
            .map(|field| (field.into(), spec.key.service.to_string()))
            .into(),
        last_dirty_ms: record.updated_at_ms.try_into().unwrap_or(0),
        ..Default::default()
    };
    if let Some((_, ttl)) = record.lease {
        info.duration_s = ttl.as_duration().as_secs().try_into().unwrap_or(i32::MAX);
        info.renewal_interval_s = ttl.renew_after().as_secs().max(1).try_into().unwrap_or(i32::MAX);
    }
    if !spec.zone.is_empty() {
        info.metadata.insert(ZONE_KEY.into(), spec.zone.to_string());
    }
    apply_record(&mut info, spec);
    let home_page = enabled_ports(&info)
        .next()
        .map(|(scheme, port)| format!("{scheme}://{}/", host_port(&info.host_name, port.into())));
    info.texts.extend(home_page.map(|url| (HOME_PAGE.into(), url)));
    info
}

/// Replaces the fields of `info` that the record contradicts.
fn apply_record(info: &mut InstanceInfo, spec: &InstanceSpec) {
    let secure = spec.ports.iter().find(|port| port.speaks(HTTPS));
    let others = spec.ports.iter().filter(|port| !port.speaks(HTTPS));
    let plain = others.min_by_key(|port| !port.speaks(HTTP));
    let actual = || spec.ports.iter().map(|port| (port.name.as_str(), port.number));
    // Earlier releases only record the enabled ports.
    if !recorded_ports(info).eq(actual()) && !enabled_ports(info).eq(actual()) {
        info.port = port_info(plain);
        info.secure_port = port_info(secure);
    }
    let host = plain.or(secure).map_or(spec.host(), |port| spec.host_of(port));
    if normalize_host(&info.ip_address) != host {
        info.ip_address = host.into();
        info.host_name = host.into();
    }
    if record_status(info.status) != spec.status {
        info.status = match spec.status {
            Status::Starting => InstanceStatus::Starting,
            Status::Up => InstanceStatus::Up,
            Status::Draining => InstanceStatus::OutOfService,
            Status::Down => InstanceStatus::Down,
        };
    }
    info.metadata.extend(
        spec.metadata
            .iter()
            .map(|(key, value)| (key.to_string(), value.to_string())),
    );
}

fn port_info(port: Option<&Port>) -> PortInfo {
    PortInfo {
        number: port.map_or(0, |port| port.number),
        is_enabled: port.is_some(),
    }
}

fn enabled_ports<'a>(info: &InstanceInfo) -> impl Iterator<Item = (&'a str, u16)> {
    let ports = [(HTTP, info.port), (HTTPS, info.secure_port)].into_iter();
    ports
        .filter(|(_, port)| port.is_enabled && port.number != 0)
        .map(|(name, port)| (name, port.number))
}

/// Some clients, such as hertz, state their port without marking any as enabled.
fn recorded_ports<'a>(info: &InstanceInfo) -> impl Iterator<Item = (&'a str, u16)> {
    let is_only_port = info.port.number != 0 && enabled_ports(info).next().is_none();
    enabled_ports(info).chain(is_only_port.then_some((HTTP, info.port.number)))
}

fn record_status(status: InstanceStatus) -> Status {
    match status {
        InstanceStatus::Starting => Status::Starting,
        InstanceStatus::Up => Status::Up,
        InstanceStatus::OutOfService => Status::Draining,
        InstanceStatus::Down | InstanceStatus::Unknown => Status::Down,
    }
}
