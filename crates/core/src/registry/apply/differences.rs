//! Describes the old and new values of records and settings. The text in this file is part of log format 5.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    model::{InstanceSpec, Port, Status, Text},
    registry::Settings,
};

const VALUE_MAX_BYTES: usize = 200;
const TEXT_MAX_BYTES: usize = 1_000;

/// The values of some fields, by name. An empty value is the same as none.
pub(super) type Fields = BTreeMap<String, String>;

pub(super) fn describe(before: &Fields, after: &Fields) -> Option<String> {
    let names = BTreeSet::from_iter(before.keys().chain(after.keys()));
    let changes = names.into_iter().filter_map(|name| {
        let [old, new] = [before, after].map(|it| it.get(name).filter(|value| !value.is_empty()));
        let show = |value: Option<&String>| value.map_or("none".into(), |it| shorten(it));
        (old != new).then(|| format!("{name} {} -> {}", show(old), show(new)))
    });
    Some(cut(&Vec::from_iter(changes).join("; "), TEXT_MAX_BYTES)).filter(|it| !it.is_empty())
}

pub(super) fn of_instance(spec: &InstanceSpec) -> Fields {
    let InstanceSpec {
        key: _,
        address,
        ports,
        weight,
        region,
        zone,
        version,
        tags,
        metadata,
        status,
        incarnation: _,
        annotations: _,
    } = spec;
    let fields = [
        ("address", address.to_string()),
        ("ports", Vec::from_iter(ports.iter().map(describe_port)).join(",")),
        ("weight", weight.to_string()),
        ("region", region.to_string()),
        ("zone", zone.to_string()),
        ("version", version.to_string()),
        ("tags", tags.join(",")),
        ("status", status_name(*status).into()),
    ];
    let metadata = metadata.iter().map(|(key, value)| {
        let value = if value.is_empty() { "\"\"" } else { value };
        (format!("metadata {key}"), value.into())
    });
    fields
        .into_iter()
        .map(|(name, value)| (name.into(), value))
        .chain(metadata)
        .collect()
}

/// Returns the settings that aren't numbers.
pub(super) fn of_settings(settings: &Settings) -> Fields {
    let quotas = settings.namespace_quotas.iter();
    let quotas = quotas.map(|(namespace, quota)| (format!("quota of {namespace}"), quota.to_string()));
    let guards = settings.expiry_guards.iter().map(|((namespace, service), guard)| {
        let service = service.as_ref().map_or("*", |it| it.as_str());
        let value = format!(
            "{} % for {} ms",
            guard.max_percent,
            guard.keep_for.as_duration().as_millis()
        );
        (format!("expiry guard of {namespace}/{service}"), value)
    });
    let prefixes = ("versioned-keys".into(), settings.versioned_prefixes().join(","));
    quotas.chain(guards).chain([prefixes]).collect()
}

fn describe_port(port: &Port) -> String {
    let (name, address, protocol) = (&port.name, &port.address, &port.protocol);
    let [equals, slash] = [(name, "="), (protocol, "/")].map(|(text, sign)| if text.is_empty() { "" } else { sign });
    let number = if address.is_empty() {
        port.number.to_string()
    } else {
        endpoint(address, port.number).into()
    };
    format!("{name}{equals}{number}{slash}{protocol}")
}

/// The port 0 stands for none.
pub(super) fn endpoint(host: &str, port: u16) -> Text {
    match port {
        0 => host.into(),
        _ if host.contains(':') => format!("[{host}]:{port}").into(),
        _ => format!("{host}:{port}").into(),
    }
}

pub(super) fn status_name(status: Status) -> &'static str {
    match status {
        Status::Starting => "STARTING",
        Status::Up => "UP",
        Status::Draining => "DRAINING",
        Status::Down => "DOWN",
    }
}

pub(super) fn shorten(value: &str) -> String {
    cut(value, VALUE_MAX_BYTES)
}

fn cut(text: &str, max_bytes: usize) -> String {
    let rest = if text.len() > max_bytes { "…" } else { "" };
    format!("{}{rest}", &text[..text.floor_char_boundary(max_bytes)])
}
