//! Converts API messages and errors to JSON, for the command line and the HTTP API.
//!
//! Messages use proto3 JSON: names are in lowerCamelCase, 64-bit numbers are strings, enum values are names, and
//! durations and timestamps have their standard form. An optional field that isn't set is `null`, so that scripts can
//! rely on every key existing.

use std::{borrow::Cow, collections::BTreeMap};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use prost_reflect::{DynamicMessage, Kind, ReflectMessage as _, Value};
use roster_api::{error::code_name, time::duration_to_json};
use serde::{Serialize, Serializer};
use serde_json::json;
use tonic::Code;

use super::{ApiError, WriteOutcome, message_descriptor};

/// A serializable Protobuf value with its type. Needed because prost-reflect's own serializer omits unset fields and
/// doesn't sort maps.
pub struct Json<'a>(Cow<'a, Value>, Kind);

impl Json<'_> {
    pub fn new<M: prost::Name>(message: &M) -> Self {
        let mut dynamic = DynamicMessage::new(message_descriptor::<M>());
        dynamic
            .transcode_from(message)
            .expect("a message matches its own descriptor");
        dynamic.into()
    }
}

impl From<DynamicMessage> for Json<'_> {
    fn from(message: DynamicMessage) -> Self {
        let kind = Kind::Message(message.descriptor());
        Self(Cow::Owned(Value::Message(message)), kind)
    }
}

impl Serialize for Json<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(value, kind) = self;
        let element = |value| Json(Cow::Borrowed(value), kind.clone());
        match value.as_ref() {
            Value::Bool(value) => value.serialize(serializer),
            Value::I32(value) => value.serialize(serializer),
            Value::U32(value) => value.serialize(serializer),
            Value::F32(value) => value.serialize(serializer),
            Value::F64(value) => value.serialize(serializer),
            Value::String(value) => value.serialize(serializer),
            Value::I64(value) => serializer.collect_str(value),
            Value::U64(value) => serializer.collect_str(value),
            Value::Bytes(bytes) => BASE64_STANDARD.encode(bytes).serialize(serializer),
            Value::EnumNumber(number) => match kind.as_enum().and_then(|kind| kind.get_value(*number)) {
                Some(variant) => variant.name().serialize(serializer),
                None => number.serialize(serializer),
            },
            Value::List(items) => serializer.collect_seq(items.iter().map(element)),
            // All maps in the API have string keys and values.
            Value::Map(entries) => {
                let entries = entries
                    .iter()
                    .map(|(key, value)| (key.as_str().unwrap_or_default(), element(value)));
                entries.collect::<BTreeMap<_, _>>().serialize(serializer)
            }
            // Delegate well-known types (`Duration`, `Timestamp`) to prost-reflect, which formats them as strings.
            Value::Message(message) if message.descriptor().package_name() == "google.protobuf" => {
                message.serialize(serializer)
            }
            Value::Message(message) => serializer.collect_map(message.descriptor().fields().map(|field| {
                let is_set = !field.supports_presence() || message.has_field(&field);
                let value = is_set.then(|| Json(message.get_field(&field), field.kind()));
                (field.json_name().to_owned(), value)
            })),
        }
    }
}

/// The JSON representation of an error. Unset fields are serialized as `null` rather than omitted.
#[derive(Debug, Serialize)]
pub struct ErrorObject {
    code: &'static str,
    reason: Option<&'static str>,
    message: String,
    outcome: Option<&'static str>,
    details: serde_json::Value,
}

impl ErrorObject {
    /// Creates an error object. `api` is the error that a node returned, and `endpoint` is the address that was called.
    pub fn new(
        code: Code,
        message: String,
        outcome: Option<WriteOutcome>,
        api: Option<&ApiError>,
        endpoint: Option<&str>,
    ) -> Self {
        let violation = |(field, description): &(String, String)| json!({ "field": field, "description": description });
        let violations = api.iter().flat_map(|api| &api.violations).map(violation);
        let quota = |(subject, description)| json!({ "subject": subject, "description": description });
        let resource = |(kind, name)| json!({ "type": kind, "name": name });
        Self {
            code: code_name(code),
            reason: api.map(|api| api.reason.name()),
            message,
            outcome: outcome.map(WriteOutcome::name),
            details: json!({
                "endpoint": endpoint,
                "leader": api.and_then(|api| api.leader.as_ref()),
                // Proto3 JSON encodes 64-bit integers as strings, so do the same here.
                "revision": api.and_then(|api| api.revision).map(|revision| revision.to_string()),
                "metadata": api.map(|api| api.metadata.clone()).unwrap_or_default(),
                "fieldViolations": violations.collect::<Vec<_>>(),
                "retryAfter": api.and_then(|api| api.retry_after).map(duration_to_json),
                "quota": api.and_then(|api| api.quota.clone()).map(quota),
                "resource": api.and_then(|api| api.resource.clone()).map(resource),
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use roster_api::v1;

    use super::*;

    #[test]
    fn every_field_is_present() {
        let json = serde_json::to_string(&Json::new(&v1::RegisterResponse::default())).unwrap();
        assert_eq!(
            json,
            r#"{"header":null,"instance":null,"outcome":"OUTCOME_UNSPECIFIED","renewAfter":null}"#
        );
        let json = serde_json::to_string(&Json::new(&v1::Header::default())).unwrap();
        assert_eq!(
            json,
            r#"{"clusterId":"","node":"","term":"0","revision":"0","stale":false,"age":null,"leader":""}"#
        );
    }

    #[test]
    fn values_follow_proto3_json_mapping() {
        let instance = v1::Instance {
            weight: Some(0),
            status: v1::instance::Status::Draining.into(),
            incarnation: 9_007_199_254_740_993,
            ttl: Some(prost_types::Duration {
                seconds: 1,
                nanos: 500_000_000,
            }),
            metadata: [("b".to_owned(), "2".to_owned()), ("a".to_owned(), "1".to_owned())].into(),
            tags: vec!["x".into()],
            ..Default::default()
        };
        let json = serde_json::to_value(Json::new(&instance)).unwrap();
        assert_eq!(json["weight"], 0);
        assert_eq!(json["status"], "DRAINING");
        assert_eq!(json["incarnation"], "9007199254740993");
        assert_eq!(json["ttl"], "1.500s");
        assert_eq!(json["tags"][0], "x");
        assert_eq!(json["registeredAt"], serde_json::Value::Null);
        let line = serde_json::to_string(&Json::new(&instance)).unwrap();
        assert!(line.contains(r#""metadata":{"a":"1","b":"2"}"#), "{line}");
    }
}
