//! Converts between records and mount values. A read renders a record as the value at its path. A write builds a record
//! from the path and value supplied by the client.

use std::collections::{BTreeMap, btree_map::Entry};

use roster_client::host_port;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value as Json, json};

use super::template::{Placeholder, Template, Timestamps};
use crate::{
    model::{Instance, InstanceSpec, Namespace, Port, limits::RECORD_MAX_BYTES},
    wire::{
        self,
        instance::{instance_to_proto, spec_from_proto},
        json_input, message_descriptor,
        text::{parse_digits, truncate},
        v1,
    },
};

/// The maximum size of a value. It exceeds the record size limit, because a record is larger when encoded as JSON.
const VALUE_MAX_BYTES: usize = 2 * RECORD_MAX_BYTES;

/// The `value` of a mount, as the user wrote it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, expecting = "expected a string or a table of strings")]
pub enum ValueConfig {
    Text(String),
    Object(BTreeMap<String, String>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ValueFormat {
    Text(Template),
    /// A JSON object, with a template for the value of each field.
    Object(BTreeMap<String, Template>),
}

impl ValueFormat {
    pub(super) fn new(config: &ValueConfig) -> Result<Self, String> {
        match config {
            ValueConfig::Text(text) => Template::parse(text).map(Self::Text),
            ValueConfig::Object(members) => {
                let parse = |(name, text): (&String, &String)| Ok((name.clone(), Template::parse(text)?));
                members.iter().map(parse).collect::<Result<_, _>>().map(Self::Object)
            }
        }
    }

    pub(super) fn has(&self, wanted: Placeholder) -> bool {
        let has = |template: &Template| template.placeholders().any(|placeholder| placeholder == wanted);
        match self {
            Self::Text(template) => has(template),
            Self::Object(members) => members.values().any(has),
        }
    }

    pub(super) fn render(&self, instance: &Instance, times: Timestamps) -> String {
        let render = |template| to_json(template, instance, times);
        match self {
            Self::Text(template) if template.placeholders().any(Placeholder::is_structured) => {
                render(template).to_string()
            }
            Self::Text(template) => template.render(&instance.spec, times),
            Self::Object(members) => {
                let members = members.iter().map(|(name, template)| (name.clone(), render(template)));
                Json::Object(members.collect()).to_string()
            }
        }
    }

    /// Parses `value`, and adds the extracted fields to `fields`.
    pub(super) fn parse(&self, value: &[u8], fields: &mut Fields) -> Result<(), String> {
        if value.len() > VALUE_MAX_BYTES {
            return Err(format!("it exceeds {VALUE_MAX_BYTES} bytes"));
        }
        let json = || serde_json::from_slice(value).map_err(|error| format!("the mount expects JSON: {error}"));
        match self {
            Self::Text(template) => match template.as_placeholder() {
                Some(Placeholder::Ignored) => Ok(()),
                Some(placeholder) if placeholder.is_structured() => fields.set(placeholder, json()?),
                _ => fields.capture(template, str::from_utf8(value).map_err(|_| "it is not UTF-8")?),
            },
            Self::Object(members) => {
                let Json::Object(object) = json()? else {
                    return Err("the mount expects a JSON object".into());
                };
                object.into_iter().try_for_each(|(name, member)| {
                    let result = match (members.get(&name), member) {
                        (None, _) => Err("not in the mount's value: add it, or map it to \"{_}\" to ignore it".into()),
                        (Some(template), member) => fields.set_member(template, member),
                    };
                    result.map_err(|reason| format!("JSON field {:?}: {reason}", truncate(&name)))
                })
            }
        }
    }
}

/// Renders a member of a JSON object. If the template is a single placeholder, the value keeps the JSON type of the
/// field that the placeholder refers to.
fn to_json(template: &Template, instance: &Instance, times: Timestamps) -> Json {
    let spec = &instance.spec;
    let endpoint = |port: &Port| {
        let scheme = [&port.name, &port.protocol].into_iter().find(|name| !name.is_empty());
        format!(
            "{}://{}",
            scheme.map_or("tcp", |name| name),
            host_port(spec.host_of(port), port.number.into())
        )
    };
    let entry = |(key, value): &(_, _)| (String::from(key), Json::from(String::from(value)));
    match template.as_placeholder() {
        Some(Placeholder::Port) => json!(spec.ports.first().map(|port| port.number)),
        Some(Placeholder::Weight) => json!(spec.weight),
        Some(Placeholder::Updated) => json!(times.updated_s),
        Some(Placeholder::Now) => json!(times.now_s),
        Some(Placeholder::Tags) => spec.tags.iter().map(String::from).collect(),
        Some(Placeholder::Metadata) => Json::Object(spec.metadata.iter().map(entry).collect()),
        Some(Placeholder::Endpoints) => spec.ports.iter().map(endpoint).collect(),
        Some(Placeholder::Instance) => json!(wire::json::Json::new(&instance_to_proto(instance))),
        Some(Placeholder::Ignored) => Json::Null,
        _ => template.render(spec, times).into(),
    }
}

/// The values that a client wrote for the placeholders.
#[derive(Debug, Default)]
pub(super) struct Fields(BTreeMap<Placeholder, Json>);

impl Fields {
    pub(super) fn capture(&mut self, template: &Template, text: &str) -> Result<(), String> {
        let captures = template
            .capture(text)
            .ok_or_else(|| format!("expected the format {template}"))?;
        captures
            .into_iter()
            .try_for_each(|(placeholder, text)| self.set(placeholder, text.into()))
    }

    fn set_member(&mut self, template: &Template, member: Json) -> Result<(), String> {
        match (template.as_placeholder(), member) {
            (Some(placeholder), member) => self.set(placeholder, member),
            (None, Json::String(text)) => self.capture(template, &text),
            (None, _) => Err("it is not a string".into()),
        }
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
        match self.0.entry(placeholder) {
            Entry::Vacant(entry) => drop(entry.insert(value)),
            Entry::Occupied(entry) if *entry.get() == value => {}
            Entry::Occupied(_) => return Err(format!("{{{}}} has two different values", placeholder.name())),
        }
        Ok(())
    }

    fn take<T: DeserializeOwned>(&mut self, placeholder: Placeholder) -> Result<Option<T>, String> {
        let value = self.0.remove(&placeholder).map(serde_json::from_value).transpose();
        value.map_err(|error| format!("{{{}}}: {}", placeholder.name(), truncate(&error.to_string())))
    }

    /// Builds and validates the record. Uses `namespace` if the client didn't specify a namespace.
    pub(super) fn into_spec(mut self, namespace: &Namespace) -> Result<InstanceSpec, String> {
        let mut record = match self.take(Placeholder::Instance)? {
            Some(json) => parse_instance(json)?,
            None => v1::Instance::default(),
        };
        for endpoint in self.take::<Vec<String>>(Placeholder::Endpoints)?.unwrap_or_default() {
            add_endpoint(&mut record, &endpoint)?;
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
        let endpoint = (record.ports.first()).map_or(host.clone(), |port| format!("{host}:{}", port.number));
        Ok(v1::InstanceKey {
            namespace: (self.take(Placeholder::Namespace)?).unwrap_or_else(|| namespace.to_string()),
            service: self.take(Placeholder::Service)?.unwrap_or_default(),
            id: self.take(Placeholder::Id)?.unwrap_or(endpoint),
        })
    }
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
