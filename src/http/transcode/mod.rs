//! Converts the node's encoded responses to JSON without decoding them first. Decoding a list into dynamic messages takes
//! several times as long as the rest of its call.
//!
//! The result is the same text that [`Json`](crate::wire::json::Json) produces, which a property test checks for all message types.

mod plan;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, io::Write as _, ops::Range};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use prost::{
    Message as _,
    encoding::{WireType, decode_key, decode_varint},
};
use prost_reflect::MessageDescriptor;
use serde::Serialize;

use self::plan::{Field, Plan, Shape, ValueKind};

/// The usual ratio of the size of JSON to that of Protobuf.
const SIZE_FACTOR: usize = 5;

/// Returns `None` if the message is invalid, or if it has a field of an unusual type.
pub(super) fn to_json(descriptor: &MessageDescriptor, encoded: &[u8]) -> Option<Vec<u8>> {
    let plan = Plan::of(descriptor)?;
    let mut writer = Writer {
        json: Vec::with_capacity(SIZE_FACTOR * encoded.len()),
        values: Vec::with_capacity(64),
    };
    writer.write_message(&plan, encoded)?;
    Some(writer.json)
}

/// An encoded value: a number, or the contents of a length-delimited field. The default is that of any plain field.
#[derive(Clone, Copy, Default)]
struct Value<'a> {
    field: u32,
    number: u64,
    bytes: Option<&'a [u8]>,
}

impl<'a> Value<'a> {
    fn read(encoded: &mut &'a [u8]) -> Option<Self> {
        let (field, wire_type) = decode_key(encoded).ok()?;
        let number = decode_varint(encoded).ok()?;
        let bytes = match wire_type {
            WireType::Varint => None,
            WireType::LengthDelimited => Some(encoded.split_off(..usize::try_from(number).ok()?)?),
            _ => return None,
        };
        Some(Self { field, number, bytes })
    }

    fn bytes(self) -> &'a [u8] {
        self.bytes.unwrap_or_default()
    }

    fn as_i32(self) -> Option<i32> {
        self.number.cast_signed().try_into().ok()
    }
}

struct Writer<'a> {
    json: Vec<u8>,
    /// The values of the messages that are being written, the outermost first.
    values: Vec<Value<'a>>,
}

impl<'a> Writer<'a> {
    fn write_message(&mut self, plan: &Plan, mut encoded: &'a [u8]) -> Option<()> {
        let start = self.values.len();
        while !encoded.is_empty() {
            self.values.push(Value::read(&mut encoded)?);
        }
        if !self.values[start..].is_sorted_by_key(|value| value.field) {
            self.values[start..].sort_by_key(|value| value.field);
        }
        self.json.push(b'{');
        let mut next = start;
        for field in &plan.0 {
            let first = next;
            while self.values.get(next).is_some_and(|value| value.field == field.number) {
                next += 1;
            }
            self.write(&field.prefix);
            self.write_field(field, first..next)?;
        }
        self.json.push(b'}');
        // Any remaining value belongs to an unknown field.
        (next == self.values.len()).then(|| self.values.truncate(start))
    }

    fn write_field(&mut self, field: &Field, values: Range<usize>) -> Option<()> {
        match (field.shape, &self.values[values.clone()]) {
            (Shape::Optional, []) => self.write("null"),
            (Shape::Plain, []) => self.write_value(&field.kind, Value::default())?,
            (Shape::Plain | Shape::Optional, &[value]) => self.write_value(&field.kind, value)?,
            (Shape::Plain | Shape::Optional, _) => return None,
            (Shape::Map, []) => self.write("{}"),
            (Shape::Map, entries) => {
                let entries = entries.iter().map(|entry| read_map_entry(entry.bytes()));
                self.serialize(&entries.collect::<Option<BTreeMap<_, _>>>()?)?;
            }
            (Shape::List, _) => {
                self.json.push(b'[');
                for index in values {
                    self.write_elements(&field.kind, self.values[index])?;
                }
                self.json.pop_if(|last| *last == b',');
                self.json.push(b']');
            }
        }
        Some(())
    }

    /// Writes one element of a list, or all that are packed into `value`. Each is followed by a comma.
    fn write_elements(&mut self, kind: &ValueKind, value: Value<'a>) -> Option<()> {
        let Some(mut packed) = value.bytes.filter(|_| kind.is_varint()) else {
            self.write_value(kind, value)?;
            self.json.push(b',');
            return Some(());
        };
        while !packed.is_empty() {
            let (number, bytes) = (decode_varint(&mut packed).ok()?, None);
            self.write_elements(kind, Value { number, bytes, ..value })?;
        }
        Some(())
    }

    fn write_value(&mut self, kind: &ValueKind, value: Value<'a>) -> Option<()> {
        match kind {
            ValueKind::Bool => self.serialize(&(value.number != 0)),
            ValueKind::Int32 => self.serialize(&value.as_i32()?),
            ValueKind::Uint32 => self.serialize(&value.number),
            ValueKind::Int64 => self.quote(|writer| writer.serialize(&value.number.cast_signed())),
            ValueKind::Uint64 => self.quote(|writer| writer.serialize(&value.number)),
            ValueKind::Enum(names) => match names.get(&value.as_i32()?) {
                Some(name) => self.write_string(name.as_bytes()),
                None => self.serialize(&value.as_i32()?),
            },
            ValueKind::String => self.write_string(value.bytes()),
            ValueKind::Bytes => self.serialize(&BASE64_STANDARD.encode(value.bytes())),
            ValueKind::Duration => self.quote(|writer| writer.write_duration(value.bytes())),
            ValueKind::Timestamp => self.quote(|writer| writer.write_timestamp(value.bytes())),
            ValueKind::Message(plan) => self.write_message(plan, value.bytes()),
        }
    }

    fn write_string(&mut self, text: &[u8]) -> Option<()> {
        let is_plain = |byte: &u8| matches!(byte, b' '..=b'~') && !matches!(byte, b'"' | b'\\');
        if !text.iter().all(is_plain) {
            return self.serialize(&str::from_utf8(text).ok()?);
        }
        self.quote(|writer| writer.json.write_all(text).ok())
    }

    fn write_duration(&mut self, encoded: &[u8]) -> Option<()> {
        match prost_types::Duration::decode(encoded).ok()? {
            prost_types::Duration { seconds, nanos: 0 } => self.serialize(&seconds).map(|()| self.write("s")),
            duration => write!(self.json, "{duration}").ok(),
        }
    }

    fn write_timestamp(&mut self, encoded: &[u8]) -> Option<()> {
        let timestamp = prost_types::Timestamp::decode(encoded).ok()?;
        let (Ok(seconds), nanos @ 0..1_000_000_000) = (u32::try_from(timestamp.seconds), timestamp.nanos) else {
            return write!(self.json, "{timestamp}").ok();
        };
        // prost's formatting is slow.
        let digits = match nanos {
            0 => 0,
            _ if nanos % 1_000_000 == 0 => 3,
            _ if nanos % 1_000 == 0 => 6,
            _ => 9,
        };
        let time = jiff::Timestamp::new(seconds.into(), nanos).ok()?;
        write!(self.json, "{time:.digits$}").ok()
    }

    fn quote(&mut self, write: impl FnOnce(&mut Self) -> Option<()>) -> Option<()> {
        self.json.push(b'"');
        write(self)?;
        self.json.push(b'"');
        Some(())
    }

    fn serialize(&mut self, value: &impl Serialize) -> Option<()> {
        serde_json::to_writer(&mut self.json, value).ok()
    }

    fn write(&mut self, json: &str) {
        self.json.extend_from_slice(json.as_bytes());
    }
}

fn read_map_entry(mut encoded: &[u8]) -> Option<(&str, &str)> {
    let mut parts = [""; 2];
    while !encoded.is_empty() {
        let value = Value::read(&mut encoded)?;
        *parts.get_mut(usize::try_from(value.field).ok()? - 1)? = str::from_utf8(value.bytes()).ok()?;
    }
    Some(parts.into())
}
