//! Converts a request body to Protobuf messages.

use bytes::Bytes;
use prost_reflect::{Kind, MessageDescriptor, MethodDescriptor};
use roster_api::input::text_file;
use serde::de::IgnoredAny;
use serde_json::{Deserializer, Value};

use crate::http::{
    error::{Error, Result},
    grpc::{self, PARSING_COST_FACTOR},
    json_body,
};

/// The maximum number of messages in the body of a watch or a keep-alive.
const MESSAGES_MAX: usize = 1_000;

/// Returns the encoded messages of a body. Only a method with a request stream may have several.
pub(super) async fn parse(method: MethodDescriptor, body: Bytes) -> Result<Vec<Bytes>> {
    let conversion = grpc::convert(body.len() * PARSING_COST_FACTOR, move || {
        let text = text_file::decode(&body).map_err(|error| Error::invalid("body", error))?;
        match text.as_bytes().trim_ascii() {
            text if method.is_client_streaming() => parse_sequence(&method.input(), text),
            b"" => Ok(vec![Bytes::new()]),
            text => Ok(vec![parse_message(&method.input(), text)?]),
        }
    });
    conversion.await?
}

fn parse_sequence(descriptor: &MessageDescriptor, text: &[u8]) -> Result<Vec<Bytes>> {
    let mut values = Deserializer::from_slice(text).into_iter::<IgnoredAny>();
    let mut messages = Vec::new();
    let mut start = 0;
    while let Some(result) = values.next() {
        result.map_err(|error| Error::invalid("body", error))?;
        if messages.len() == MESSAGES_MAX {
            return Err(Error::invalid(
                "body",
                format!("must have at most {MESSAGES_MAX} messages"),
            ));
        }
        messages.push(parse_message(descriptor, &text[start..values.byte_offset()])?);
        start = values.byte_offset();
    }
    Ok(messages)
}

fn parse_message(descriptor: &MessageDescriptor, text: &[u8]) -> Result<Bytes> {
    let mut json = json_body::parse(text).map_err(|error| Error::invalid("body", error))?;
    remove_unknown_fields(descriptor, &mut json);
    grpc::encode_json(descriptor.clone(), json)
}

/// Ignores unknown fields, as etcd does. prost-reflect's option for that would also ignore misspelled enum values.
fn remove_unknown_fields(message: &MessageDescriptor, json: &mut Value) {
    match json {
        Value::Array(items) => items.iter_mut().for_each(|item| remove_unknown_fields(message, item)),
        Value::Object(members) => members.retain(|name, value| {
            let Some(field) = message.get_field_by_name(name).or(message.get_field_by_json_name(name)) else {
                return false;
            };
            if let Kind::Message(nested) = field.kind() {
                remove_unknown_fields(&nested, value);
            }
            true
        }),
        _ => {}
    }
}
