//! Generates the OpenAPI document from the table of routes and the Protobuf descriptors.

use std::{collections::BTreeMap, sync::LazyLock};

use bytes::Bytes;
use http::Method;
use prost_reflect::{FieldDescriptor, FileDescriptor, Kind, MessageDescriptor};
use serde_json::{Map, Value, json};

use super::{
    call::{DESCRIPTORS, HTTP_PACKAGE, REQUEST_ID_HEADER, response_message},
    events, grpc,
    json::to_json_line,
    params::{self, Param},
    routes::{PROMETHEUS_PATH, ROUTES, Route, SERVICE_METRICS_PATH, WATCHES_PATH},
};

const PACKAGES: [&str; 2] = ["roster.v1", HTTP_PACKAGE];

pub(super) fn document() -> Bytes {
    static DOCUMENT: LazyLock<Bytes> = LazyLock::new(|| to_json_line(&generate()).into());
    DOCUMENT.clone()
}

fn generate() -> Value {
    let messages = DESCRIPTORS
        .all_messages()
        .filter(|message| PACKAGES.contains(&message.package_name()) && !message.is_map_entry());
    let mut schemas: Map<_, _> = messages
        .map(|message| (message.name().to_owned(), message_schema(&message)))
        .collect();
    schemas.insert("Error".into(), error_schema());
    let mut paths: BTreeMap<_, Map<_, _>> = BTreeMap::new();
    for route in &ROUTES {
        let method = route.method.as_str().to_ascii_lowercase();
        paths.entry(route.path).or_default().insert(method, operation(route));
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Roster",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "The HTTP API of the Roster service registry. Messages are in proto3 JSON.",
        },
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer" } },
        },
        // Whether a token is required depends on the cluster.
        "security": [{}, { "token": [] }],
    })
}

fn operation(route: &Route) -> Value {
    let mut content = match route.path {
        PROMETHEUS_PATH => json_content(&prometheus_schema()),
        SERVICE_METRICS_PATH => json!({ "text/plain": { "schema": { "type": "string" } } }),
        WATCHES_PATH => json!({}),
        _ => json_content(&reference(response_message(&route.action).name())),
    };
    let mut description = "Success.".to_owned();
    if let Some(stream) = &route.stream {
        content[events::MEDIA_TYPE] = json!({ "schema": { "type": "string" } });
        let message = response_message(stream);
        description += &format!(" In a stream, the data of each event is a {}.", message.name());
    }
    let mut operation = json!({
        "operationId": route.operation_id,
        "summary": route.summary,
        "parameters": parameters(route),
        "responses": {
            "200": { "description": description, "content": content },
            "default": { "description": "An error.", "content": json_content(&reference("Error")) },
        },
    });
    match route.body {
        Some(message) => {
            operation["requestBody"] = json!({ "required": true, "content": json_content(&reference(message)) });
        }
        // Declare an empty body, because generated clients only send the required `Content-Type` if there is a body.
        None if route.method == Method::POST => {
            let empty = json!({ "type": "object", "additionalProperties": false });
            operation["requestBody"] = json!({ "required": true, "content": json_content(&empty) });
        }
        None => {}
    }
    operation
}

fn parameters(route: &Route) -> Vec<Value> {
    let placeholders = route
        .path
        .split('/')
        .filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'));
    let in_path = placeholders
        .map(|name| json!({ "name": name, "in": "path", "required": true, "schema": { "type": "string" } }));
    let actions = [&route.action].into_iter().chain(&route.stream);
    let in_query = actions.flat_map(|action| action.params).copied().flatten();
    let in_query: BTreeMap<_, _> = in_query.map(|param| (param.name, query_parameter(param))).collect();
    let request_id =
        grpc::find_method(route.action.rpc).and_then(|method| method.input().get_field_by_name("request_id"));
    let request_id = request_id.map(|_| {
        let description = "A unique key of up to 128 bytes. Retries with this key within 60 s are applied once.";
        json!({ "name": REQUEST_ID_HEADER, "in": "header", "description": description, "schema": { "type": "string" } })
    });
    in_path.chain(in_query.into_values()).chain(request_id).collect()
}

fn query_parameter(param: &Param) -> Value {
    let schema = match param.kind {
        params::Kind::Flag => json!({ "type": "boolean" }),
        params::Kind::Text => json!({ "type": "string" }),
        params::Kind::List => json!({ "type": "array", "items": { "type": "string" } }),
        params::Kind::Integer => json!({ "type": "integer", "format": "int64", "minimum": 0 }),
        params::Kind::Duration => json!({ "type": "string", "examples": ["30s"] }),
    };
    json!({ "name": param.name, "in": "query", "description": param.description, "schema": schema })
}

fn message_schema(message: &MessageDescriptor) -> Value {
    let properties: Map<_, _> = message
        .fields()
        .map(|field| (field.json_name().to_owned(), field_schema(&field)))
        .collect();
    json!({
        "type": "object",
        "description": comment(&message.parent_file(), message.path()),
        "properties": properties,
        "additionalProperties": false,
    })
}

fn field_schema(field: &FieldDescriptor) -> Value {
    let mut schema = match field.kind() {
        Kind::Message(entry) if field.is_map() => {
            json!({ "type": "object", "additionalProperties": value_schema(&entry.map_entry_value_field().kind()) })
        }
        kind if field.is_list() => json!({ "type": "array", "items": value_schema(&kind) }),
        kind if field.supports_presence() => json!({ "anyOf": [value_schema(&kind), { "type": "null" }] }),
        kind => value_schema(&kind),
    };
    schema["description"] = comment(&field.parent_file(), field.path()).into();
    schema
}

fn value_schema(kind: &Kind) -> Value {
    match kind {
        Kind::Bool => json!({ "type": "boolean" }),
        Kind::String => json!({ "type": "string" }),
        Kind::Bytes => json!({ "type": "string", "contentEncoding": "base64" }),
        Kind::Float | Kind::Double => json!({ "type": "number" }),
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 | Kind::Uint32 | Kind::Fixed32 => json!({ "type": "integer" }),
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 | Kind::Uint64 | Kind::Fixed64 => {
            json!({ "type": "string", "pattern": "^-?[0-9]+$" })
        }
        Kind::Enum(kind) => {
            let names: Vec<_> = kind.values().map(|value| value.name().to_owned()).collect();
            json!({ "type": "string", "enum": names })
        }
        Kind::Message(message) => match message.full_name() {
            "google.protobuf.Duration" => json!({ "type": "string", "pattern": r"^[0-9]+(\.[0-9]{1,9})?s$" }),
            "google.protobuf.Timestamp" => json!({ "type": "string", "format": "date-time" }),
            _ if PACKAGES.contains(&message.package_name()) => reference(message.name()),
            _ => json!({ "type": "object" }),
        },
    }
}

/// Returns the comment above the definition at `path`, as one line.
fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    let mut locations = file
        .file_descriptor_proto()
        .source_code_info
        .iter()
        .flat_map(|info| &info.location);
    let text = locations
        .find(|location| location.path == path)
        .map_or("", |location| location.leading_comments());
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn error_schema() -> Value {
    json!({
        "type": "object",
        "required": ["code", "reason", "message", "outcome", "details"],
        "properties": {
            "code": { "type": "string", "description": "The gRPC code, such as NOT_FOUND." },
            "reason": { "type": ["string", "null"], "description": "A machine-readable reason, such as FENCED." },
            "message": { "type": "string", "description": "A human-readable error message." },
            "outcome": {
                "enum": ["not_applied", "unknown", null],
                "description": "Whether a failed write may have been applied.",
            },
            "details": { "type": "object", "description": "Invalid fields, the retry delay and other details." },
        },
    })
}

fn prometheus_schema() -> Value {
    let targets = json!({ "type": "array", "items": { "type": "string" } });
    let labels = json!({ "type": "object", "additionalProperties": { "type": "string" } });
    json!({ "type": "array", "items": { "type": "object", "properties": { "targets": targets, "labels": labels } } })
}

fn reference(name: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{name}") })
}

fn json_content(schema: &Value) -> Value {
    json!({ "application/json": { "schema": schema } })
}
