//! Converts responses to etcd's JSON, which has the field names of etcd's `.proto` files and omits default values.
//!
//! The conversion reads the encoded message directly. As a `DynamicMessage`, a range of short keys would take many times
//! its size in memory.

use base64::{display::Base64Display, prelude::BASE64_STANDARD};
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor};
use serde::{Serialize, Serializer, ser::SerializeMap as _};

use crate::http::json::to_json_line;

/// The lowest number of the fields that Roster has added to etcd's messages.
const FIRST_ADDED_FIELD: u32 = 1_000;

pub(super) fn to_line(method: &MethodDescriptor, encoded: &[u8]) -> Vec<u8> {
    #[derive(Serialize)]
    struct StreamItem<'a> {
        result: Message<'a>,
    }
    let descriptor = method.output();
    let result = Message(&descriptor, encoded);
    if method.is_server_streaming() {
        to_json_line(&StreamItem { result })
    } else {
        to_json_line(&result)
    }
}

/// Returns etcd's name of a field. Only a few messages don't use snake case.
fn etcd_name(field: &FieldDescriptor) -> &str {
    match field.parent_message().name() {
        "AlarmMember" | "Member" | "StatusResponse" => field.json_name(),
        name if name.starts_with("Lease") => field.json_name(),
        _ => field.name(),
    }
}

/// One occurrence of a field. etcd's responses only have varints and length-delimited fields.
struct Record<'a> {
    number: u32,
    /// The value, or the length of `contents`.
    varint: u64,
    contents: &'a [u8],
}

impl<'a> Record<'a> {
    fn read(encoded: &mut &'a [u8]) -> Option<Self> {
        encoded.first()?;
        let (number, wire_type) = decode_key(encoded).ok()?;
        let varint = decode_varint(encoded).ok()?;
        let contents = match wire_type {
            WireType::LengthDelimited => encoded.split_off(..usize::try_from(varint).ok()?)?,
            _ => &[],
        };
        Some(Self {
            number,
            varint,
            contents,
        })
    }
}

/// A message as the node encodes it: with the elements of each list in a row.
struct Message<'a>(&'a MessageDescriptor, &'a [u8]);

impl Serialize for Message<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(descriptor, mut encoded) = *self;
        let records = Vec::from_iter(std::iter::from_fn(|| Record::read(&mut encoded)));
        let mut object = serializer.serialize_map(None)?;
        for records in records.chunk_by(|a, b| a.number == b.number) {
            let field = descriptor.get_field(records[0].number);
            if let Some(field) = field.filter(|field| field.number() < FIRST_ADDED_FIELD)
                && (records[0].varint != 0 || field.is_list() || field.supports_presence())
            {
                object.serialize_entry(etcd_name(&field), &Field(&field, records))?;
            }
        }
        object.end()
    }
}

struct Field<'a>(&'a FieldDescriptor, &'a [Record<'a>]);

impl Serialize for Field<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(field, records) = self;
        let kind = field.kind();
        let mut values = records.iter().map(|record| Value(&kind, record));
        if field.is_list() {
            serializer.collect_seq(values)
        } else {
            values.next_back().serialize(serializer)
        }
    }
}

struct Value<'a>(&'a Kind, &'a Record<'a>);

impl Serialize for Value<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(kind, record) = self;
        let signed = record.varint.cast_signed();
        match kind {
            Kind::Message(descriptor) => Message(descriptor, record.contents).serialize(serializer),
            Kind::Bytes => serializer.collect_str(&Base64Display::new(record.contents, &BASE64_STANDARD)),
            Kind::String => serializer.serialize_str(&String::from_utf8_lossy(record.contents)),
            Kind::Bool => serializer.serialize_bool(signed != 0),
            Kind::Int64 => serializer.collect_str(&signed),
            Kind::Uint64 => serializer.collect_str(&record.varint),
            Kind::Enum(kind) => match kind.values().find(|value| i64::from(value.number()) == signed) {
                Some(value) => serializer.serialize_str(value.name()),
                None => serializer.serialize_i64(signed),
            },
            _ => serializer.serialize_i64(signed),
        }
    }
}
