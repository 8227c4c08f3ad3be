//! Parses API messages from JSON.
//!
//! Besides proto3 JSON, the parser accepts durations, booleans and enums as the command line does, and a number for a
//! port. It rewrites those to proto3 JSON, and leaves the rest to prost-reflect.

use prost_reflect::{DynamicMessage, EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor};
use roster_api::{input::boolean::parse_bool, time::duration_to_json};
use serde_json::{Map, Value, json};

use super::{
    Path, Violation,
    field::quote,
    text::{parse_duration, truncate},
};

const INSTANCE: &str = "roster.v1.Instance";
const UPDATE_REQUEST: &str = "roster.v1.UpdateRequest";

/// Converts JSON to a message. The path of an error is empty if it concerns the message as a whole.
pub fn parse_message(descriptor: MessageDescriptor, mut json: Value) -> Result<DynamicMessage, Violation> {
    normalize_message(&descriptor, &Path::Root, &mut json)?;
    let mut track = serde_path_to_error::Track::new();
    let result = DynamicMessage::deserialize(descriptor, serde_path_to_error::Deserializer::new(json, &mut track));
    result.map_err(|error| {
        let path = track.path();
        let is_root = path.iter().len() == 0;
        Violation {
            path: if is_root { String::new() } else { path.to_string() },
            description: error.to_string(),
        }
    })
}

fn violation(path: &Path<'_>, description: impl Into<String>) -> Violation {
    Violation {
        path: path.to_string(),
        description: description.into(),
    }
}

fn normalize_message(message: &MessageDescriptor, path: &Path<'_>, json: &mut Value) -> Result<(), Violation> {
    match (message.full_name(), json) {
        ("google.protobuf.Duration", json) => normalize_duration(json).map_err(|error| violation(path, error)),
        ("roster.v1.Port", json @ Value::Number(_)) => {
            *json = json!({ "number": json.take() });
            Ok(())
        }
        ("roster.v1.Port", Value::String(_)) => {
            Err(violation(path, r#"expected 8080 or {"name": "http", "number": 8080}"#))
        }
        (_, Value::Object(members)) if message.package_name() != "google.protobuf" => {
            normalize_members(message, path, members)
        }
        _ => Ok(()),
    }
}

fn normalize_members(
    message: &MessageDescriptor,
    path: &Path<'_>,
    members: &mut Map<String, Value>,
) -> Result<(), Violation> {
    if message.full_name() == INSTANCE
        && let Some(port) = members.remove("port").filter(|port| !port.is_null())
        && members.insert("ports".into(), json!([{ "number": port }])).is_some()
    {
        return Err(violation(&path.field("port"), "cannot be used with ports"));
    }
    for field in message.fields().filter(|field| field.name() != field.json_name()) {
        if let (Some(first), Some(second)) = (members.get(field.name()), members.get(field.json_name()))
            && first != second
        {
            let description = format!("is also given as {}, with another value", field.name());
            return Err(violation(&path.field(field.json_name()), description));
        }
    }
    for (name, value) in members {
        let field = message.get_field_by_json_name(name);
        let Some(field) = field.or_else(|| message.get_field_by_name(name)) else {
            return Err(violation(path, describe_unknown_field(message, name)));
        };
        normalize_field(&field, &path.field(name), value)?;
    }
    Ok(())
}

fn describe_unknown_field(message: &MessageDescriptor, name: &str) -> String {
    let hint = match (message.full_name(), name) {
        (UPDATE_REQUEST, "tags") => r#"use "addTags": ["TAG"] or "removeTags": ["TAG"]"#.into(),
        (UPDATE_REQUEST, "metadata") => r#"use "setMetadata": {"KEY": "VALUE"} or "removeMetadata": ["KEY"]"#.into(),
        _ if message.fields().len() == 0 => "expected no fields".into(),
        _ => {
            let names = Vec::from_iter(message.fields().map(|field| field.json_name().to_owned()));
            format!("expected {}", names.join(", "))
        }
    };
    format!("unrecognized field name '{}'; {hint}", truncate(name).escape_debug())
}

fn normalize_field(field: &FieldDescriptor, path: &Path<'_>, json: &mut Value) -> Result<(), Violation> {
    let kind = field.kind();
    match json {
        // All maps in the API have string keys and values.
        _ if field.is_map() => Ok(()),
        Value::Array(items) if field.is_list() => {
            let mut items = items.iter_mut().enumerate();
            items.try_for_each(|(index, item)| normalize_value(&kind, &path.item(index), item))
        }
        _ if field.is_list() => Ok(()),
        _ => normalize_value(&kind, path, json),
    }
}

fn normalize_value(kind: &Kind, path: &Path<'_>, json: &mut Value) -> Result<(), Violation> {
    let normalized = match (kind, &*json) {
        (Kind::Message(message), _) => return normalize_message(message, path, json),
        (Kind::Enum(kind), Value::String(name)) => parse_enum(kind, name).map(Value::from),
        (Kind::Bool, Value::String(text)) => parse_bool(text).map(Value::from).map_err(String::from),
        (Kind::Bool, Value::Number(number)) => parse_bool(&number.to_string()).map(Value::from).map_err(String::from),
        _ => return Ok(()),
    };
    *json = normalized.map_err(|error| violation(path, error))?;
    Ok(())
}

fn parse_enum(kind: &EnumDescriptor, name: &str) -> Result<i32, String> {
    let value = kind.values().find(|value| value.name().eq_ignore_ascii_case(name));
    value.map(|value| value.number()).ok_or_else(|| {
        let values = kind.values().filter(|value| value.number() != 0);
        let names = Vec::from_iter(values.map(|value| value.name().to_owned()));
        format!("invalid value {}: expected {}", quote(name), names.join(", "))
    })
}

fn normalize_duration(json: &mut Value) -> Result<(), String> {
    let duration = match &*json {
        // proto3 JSON allows values that flags don't, such as negative ones. The field's validation judges them.
        Value::String(text) if text.parse::<prost_types::Duration>().is_ok() => return Ok(()),
        Value::String(text) => parse_duration(text)?,
        Value::Number(number) => parse_duration(&number.to_string())?,
        _ => return Ok(()),
    };
    *json = duration_to_json(duration).into();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{message_descriptor, v1};

    fn parse<M: prost::Name + Default>(json: Value) -> Result<M, String> {
        let message = parse_message(message_descriptor::<M>(), json);
        let message = message.map_err(|error| format!("{}: {}", error.path, error.description))?;
        Ok(message.transcode_to().unwrap())
    }

    #[test]
    fn typed_forms_equal_proto3_json() {
        let expected = json!({
            "instance": { "status": "UP", "ports": [{ "number": 80 }], "ttl": "90s", "kept": true },
        });
        let expected = parse::<v1::RegisterRequest>(expected).unwrap();
        for instance in [
            json!({ "status": "up", "port": 80, "ttl": 90, "kept": "Yes" }),
            json!({ "status": "Up", "ports": [80], "ttl": "1m30s", "kept": 1 }),
            json!({ "status": 2, "port": "80", "ttl": "90", "kept": true }),
        ] {
            assert_eq!(parse(json!({ "instance": instance })), Ok(expected.clone()));
        }
    }

    #[test]
    fn errors_show_the_right_form() {
        for (json, expected) in [
            (
                json!({ "status": "ok" }),
                "status: invalid value \"ok\": expected STARTING, UP",
            ),
            (json!({ "ttl": "soon" }), "ttl: invalid duration"),
            (json!({ "port": 1, "ports": [2] }), "port: cannot be used with ports"),
            (json!({ "leaseId": 1, "lease_id": 2 }), "leaseId: is also given"),
            (
                json!({ "ports": [{ "port": 1 }] }),
                "ports[0]: unrecognized field name 'port'; expected name, number",
            ),
        ] {
            let error = parse::<v1::Instance>(json).unwrap_err();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
