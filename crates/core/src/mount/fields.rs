//! Builds a record from the values that a client wrote for the placeholders.

use std::collections::{BTreeMap, btree_map::Entry};

use serde::de::DeserializeOwned;
use serde_json::Value as Json;

use super::{
    kept::checksum,
    template::{Placeholder, Template},
    url,
};
use crate::{
    model::{
        InstanceSpec, Namespace,
        annotations::DUBBO_URL,
        limits::{METADATA_ENTRIES_MAX, METADATA_KEY_MAX_BYTES, METADATA_VALUE_MAX_BYTES, WEIGHT_MAX},
    },
    wire::{
        instance::spec_from_proto,
        json_input, message_descriptor,
        text::{parse_digits, truncate},
        v1,
    },
};

/// The values that a client wrote for the placeholders.
#[derive(Debug)]
pub(super) struct Fields {
    values: BTreeMap<Placeholder, Json>,
    /// True if the whole value is kept, so that the record may leave out what it can't express.
    is_lenient: bool,
}

impl Fields {
    pub(super) fn new(is_lenient: bool) -> Self {
        Self {
            values: BTreeMap::new(),
            is_lenient,
        }
    }

    /// Returns true unless the fields name another service than that of `spec`.
    pub(super) fn is_of_service(&self, spec: &InstanceSpec) -> bool {
        let is_same = |placeholder, name: &str| self.values.get(&placeholder).is_none_or(|value| value == name);
        is_same(Placeholder::Service, spec.key.service.as_str())
            && is_same(Placeholder::Namespace, spec.key.namespace.as_str())
    }

    pub(super) fn capture(&mut self, template: &Template, text: &str) -> Result<(), String> {
        let captures = template
            .capture(text)
            .ok_or_else(|| format!("expected the format {template}"))?;
        captures
            .into_iter()
            .try_for_each(|(placeholder, text)| self.set(placeholder, text.into()))
    }

    pub(super) fn set_member(&mut self, template: &Template, member: Json) -> Result<(), String> {
        match (template.as_placeholder(), member) {
            (Some(placeholder), member) => self.set(placeholder, member),
            (None, Json::String(text)) => self.capture(template, &text),
            (None, _) => Err("it is not a string".into()),
        }
    }

    pub(super) fn get(&self, placeholder: Placeholder) -> Option<&Json> {
        self.values.get(&placeholder)
    }

    pub(super) fn replace(&mut self, placeholder: Placeholder, value: Json) {
        self.values.insert(placeholder, value);
    }

    fn set(&mut self, placeholder: Placeholder, mut value: Json) -> Result<(), String> {
        if value.is_null()
            || matches!(
                placeholder,
                Placeholder::Updated | Placeholder::Now | Placeholder::Ignored
            )
        {
            return Ok(());
        }
        if matches!(placeholder, Placeholder::Port | Placeholder::Weight)
            && let Some(number) = value.as_str().and_then(parse_digits::<u64>)
        {
            value = number.into();
        }
        if self.is_lenient {
            value = approximate(placeholder, value);
        }
        match self.values.entry(placeholder) {
            Entry::Vacant(entry) => drop(entry.insert(value)),
            Entry::Occupied(entry) if *entry.get() == value => {}
            Entry::Occupied(_) => return Err(format!("{{{}}} has two different values", placeholder.name())),
        }
        Ok(())
    }

    fn take<T: DeserializeOwned>(&mut self, placeholder: Placeholder) -> Result<Option<T>, String> {
        let value = self.values.remove(&placeholder).map(serde_json::from_value).transpose();
        value.map_err(|error| format!("{{{}}}: {}", placeholder.name(), truncate(&error.to_string())))
    }

    /// Builds and validates the record. Uses `namespace` if the client didn't specify a namespace.
    pub(super) fn into_spec(mut self, namespace: &Namespace) -> Result<InstanceSpec, String> {
        let mut record = match self.take(Placeholder::Instance)? {
            Some(json) => parse_instance(json)?,
            None => v1::Instance::default(),
        };
        if let Some(encoded) = self.take::<String>(Placeholder::Url)? {
            add_url(&mut record, encoded)?;
        }
        for endpoint in self.take::<Vec<String>>(Placeholder::Endpoints)?.unwrap_or_default() {
            add_endpoint(
                &mut record,
                if self.is_lenient {
                    url::origin(&endpoint)
                } else {
                    &endpoint
                },
            )?;
        }
        record.address = self.take(Placeholder::Host)?.unwrap_or(record.address);
        if let Some(number) = self.take(Placeholder::Port)? {
            if record.ports.is_empty() {
                record.ports.push(v1::Port::default());
            }
            record.ports[0].number = number;
        }
        // Go frameworks write 0 if no weight is set. In Roster, weight 0 means not serving, which would hide the
        // record.
        record.weight = (self.take(Placeholder::Weight)?.filter(|weight| *weight > 0)).or(record.weight);
        record.version = self.take(Placeholder::Version)?.unwrap_or(record.version);
        record.zone = self.take(Placeholder::Zone)?.unwrap_or(record.zone);
        record.tags = self.take(Placeholder::Tags)?.unwrap_or(record.tags);
        record.metadata = self.take(Placeholder::Metadata)?.unwrap_or(record.metadata);
        if record.address.is_empty() {
            return Err("the address of the instance is missing".into());
        }
        record.key = Some(self.key(&record, namespace)?);
        spec_from_proto(record).map_err(|errors| errors.to_string())
    }

    fn key(mut self, record: &v1::Instance, namespace: &Namespace) -> Result<v1::InstanceKey, String> {
        let v1::InstanceKey {
            namespace: own_namespace,
            service,
            id,
        } = record.key.clone().unwrap_or_default();
        let parts = [Placeholder::Namespace, Placeholder::Service, Placeholder::Id];
        for (placeholder, text) in parts.into_iter().zip([own_namespace, service, id]) {
            if !text.is_empty() {
                self.set(placeholder, text.into())?;
            }
        }
        // An id must start with a letter or a digit, so `::1` is written as `0::1`.
        let host = format!(
            "{}{}",
            if record.address.starts_with(':') { "0" } else { "" },
            record.address
        );
        let mut endpoint = (record.ports.first()).map_or(host.clone(), |port| format!("{host}:{}", port.number));
        // One port may offer several versions and groups of an interface.
        if let Some(url) = record.annotations.get(DUBBO_URL) {
            endpoint = format!("{endpoint}-{}", checksum(url));
        }
        Ok(v1::InstanceKey {
            namespace: (self.take(Placeholder::Namespace)?).unwrap_or_else(|| namespace.to_string()),
            service: self.take(Placeholder::Service)?.unwrap_or_default(),
            id: self.take(Placeholder::Id)?.unwrap_or(endpoint),
        })
    }
}

/// Converts a value to the closest one that the placeholder's field can hold.
fn approximate(placeholder: Placeholder, value: Json) -> Json {
    use Placeholder::{Id, Metadata, Version, Zone};
    match (placeholder, value) {
        (Id | Version | Zone, Json::Number(number)) => number.to_string().into(),
        (Metadata, Json::Object(entries)) => {
            let text = |value: Json| value.as_str().map_or_else(|| value.to_string(), String::from);
            valid_metadata(entries.into_iter().map(|(key, value)| (key, text(value)))).collect()
        }
        // The field of a Redis hash can only hold JSON as text.
        (_, Json::String(text)) if placeholder.is_structured() => match serde_json::from_str(&text) {
            Ok(inner @ (Json::Array(_) | Json::Object(_))) => approximate(placeholder, inner),
            _ => text.into(),
        },
        (_, value) => value,
    }
}

fn valid_metadata(entries: impl Iterator<Item = (String, String)>) -> impl Iterator<Item = (String, String)> {
    let fits = |text: &str, max_bytes| text.len() <= max_bytes && !text.contains(char::is_control);
    let valid = entries.filter(move |(key, value)| {
        !key.is_empty() && fits(key, METADATA_KEY_MAX_BYTES) && fits(value, METADATA_VALUE_MAX_BYTES)
    });
    valid.take(METADATA_ENTRIES_MAX)
}

fn add_url(record: &mut v1::Instance, encoded: String) -> Result<(), String> {
    let decoded = url::decode(&encoded);
    add_endpoint(record, url::origin(&decoded))?;
    let parameters = url::parameters(&decoded).map(|(name, value)| (name.into(), value.into()));
    record.metadata = valid_metadata(parameters).collect();
    record.version = record.metadata.get("version").cloned().unwrap_or_default();
    let weight = record.metadata.get("weight").and_then(|it| parse_digits::<u32>(it));
    record.weight = weight.filter(|weight| *weight > 0).map(|weight| weight.min(WEIGHT_MAX));
    record.annotations.insert(DUBBO_URL.into(), encoded);
    Ok(())
}

fn parse_instance(json: Json) -> Result<v1::Instance, String> {
    let message = json_input::parse_message(message_descriptor::<v1::Instance>(), json);
    let message = message.map_err(|error| truncate(&error.description).to_owned())?;
    message.transcode_to().map_err(|error| error.to_string())
}

/// Adds `scheme://host:port` as a port that is named after the scheme.
fn add_endpoint(record: &mut v1::Instance, endpoint: &str) -> Result<(), String> {
    let parse = || {
        let (scheme, authority) = endpoint.split_once("://")?;
        let (host, port) = authority.rsplit_once(':')?;
        Some((scheme, host.trim_matches(['[', ']']), parse_digits(port)?))
    };
    let invalid = || format!("invalid endpoint {:?}: expected SCHEME://HOST:PORT", truncate(endpoint));
    let (scheme, host, number) = parse().ok_or_else(invalid)?;
    if record.address.is_empty() {
        record.address = host.into();
    }
    record.ports.push(v1::Port {
        name: scheme.into(),
        number,
        protocol: String::new(),
        address: if host == record.address { "" } else { host }.into(),
    });
    Ok(())
}
