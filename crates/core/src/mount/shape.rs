//! A JSON document whose strings are templates.

use std::collections::BTreeMap;

use roster_client::host_port;
use serde_json::{Map, Value as Json, json};

use super::{
    fields::Fields,
    template::{Placeholder, Template, Timestamps},
};
use crate::{
    model::{Instance, InstanceSpec, Port},
    wire::{self, instance::instance_to_proto, text::truncate},
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    Text(Template),
    /// A number or a boolean.
    Constant(Json),
    Array(Vec<Self>),
    Object(BTreeMap<String, Self>),
}

/// The record that fills the placeholders.
#[derive(Clone, Copy)]
pub(super) struct Subject<'a> {
    pub(super) spec: &'a InstanceSpec,
    /// `None` if the record hasn't been stored yet.
    pub(super) instance: Option<&'a Instance>,
    pub(super) times: Timestamps,
}

impl Shape {
    pub(super) fn new(config: &Json) -> Result<Self, String> {
        let member = |(name, member): (&String, _)| Ok((name.clone(), Self::new(member)?));
        match config {
            Json::String(text) => Template::parse(text).map(Self::Text),
            Json::Array(items) => items.iter().map(Self::new).collect::<Result<_, _>>().map(Self::Array),
            Json::Object(members) => members.iter().map(member).collect::<Result<_, _>>().map(Self::Object),
            constant => Ok(Self::Constant(constant.clone())),
        }
    }

    pub(super) fn has(&self, wanted: Placeholder) -> bool {
        match self {
            Self::Text(template) => template.placeholders().any(|placeholder| placeholder == wanted),
            Self::Constant(_) => false,
            Self::Array(items) => items.iter().any(|item| item.has(wanted)),
            Self::Object(members) => members.values().any(|member| member.has(wanted)),
        }
    }

    /// Writes the mapped parts into `document`, and leaves its other parts alone.
    pub(super) fn render_into(&self, document: &mut Json, subject: Subject<'_>) {
        match self {
            Self::Text(template) if template.as_placeholder() == Some(Placeholder::Ignored) => {}
            Self::Text(template) => *document = to_json(template, subject),
            Self::Constant(constant) => *document = constant.clone(),
            Self::Array(shapes) => {
                let mut items = document.as_array_mut().map(std::mem::take).unwrap_or_default();
                items.resize(items.len().max(shapes.len()), Json::Null);
                for (shape, item) in shapes.iter().zip(&mut items) {
                    shape.render_into(item, subject);
                }
                *document = items.into();
            }
            Self::Object(shapes) => {
                if !document.is_object() {
                    *document = Map::new().into();
                }
                for (name, shape) in shapes {
                    shape.render_into(&mut document[name], subject);
                }
            }
        }
    }

    /// Moves the mapped parts of `document` into `fields`. Returns its other parts, if it has any.
    pub(super) fn extract(&self, document: Json, fields: &mut Fields) -> Result<Option<Json>, String> {
        match (self, document) {
            (Self::Text(template), member) => fields.set_member(template, member).map(|()| None),
            (Self::Constant(constant), member) if *constant == member => Ok(None),
            (Self::Constant(constant), _) => Err(format!("expected {constant}")),
            (_, Json::Null) => Ok(None),
            (Self::Array(shapes), Json::Array(mut items)) => {
                let mut has_rest = items.len() > shapes.len();
                for (shape, item) in shapes.iter().zip(&mut items) {
                    if let Some(rest) = shape.extract(item.take(), fields)? {
                        (*item, has_rest) = (rest, true);
                    }
                }
                Ok(has_rest.then(|| items.into()))
            }
            (Self::Object(shapes), Json::Object(mut members)) => {
                for (name, shape) in shapes {
                    let Some(member) = members.remove(name) else { continue };
                    let rest = shape.extract(member, fields);
                    let rest = rest.map_err(|reason| format!("JSON field {:?}: {reason}", truncate(name)))?;
                    members.extend(rest.map(|rest| (name.clone(), rest)));
                }
                Ok((!members.is_empty()).then(|| members.into()))
            }
            (Self::Array(_), _) => Err("the mount expects a JSON array".into()),
            (Self::Object(_), _) => Err("the mount expects a JSON object".into()),
        }
    }
}

/// Renders a member of a JSON object. If the template is a single placeholder, the value keeps the JSON type of the
/// field that the placeholder refers to.
fn to_json(template: &Template, subject: Subject<'_>) -> Json {
    let Subject { spec, instance, times } = subject;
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
        Some(Placeholder::Instance) => instance.map(record_to_json).into(),
        _ => template.render(spec, times).into(),
    }
}

/// Leaves out the unset fields of log format 5, because a key's value at a revision must be the same in every release.
fn record_to_json(record: &crate::model::Instance) -> Json {
    let mut json = json!(wire::json::Json::new(&instance_to_proto(record)));
    if let Some(fields) = json.as_object_mut() {
        fields.retain(|name, value| !(value.is_null() && matches!(name.as_str(), "share" | "ownerWeight")));
    }
    json
}
