//! Builds the cached encoding of each record, which reads, watches and snapshots share.
//!
//! Every node does this for every change. The generated types would first need a copy of each string, so this file
//! writes the same bytes directly. A property test compares the two.

use std::time::Duration;

use bytes::{BufMut as _, Bytes};
use prost::encoding::{WireType, decode_varint, encode_key, encode_varint};

use super::{
    instance::status_to_proto,
    time::{duration_to_proto, timestamp_to_proto},
    v1,
};
use crate::model::{Instance, InstanceKey, InstanceSpec, KeyParts, Port, Revision};

/// The estimated size of the output-only fields of a record: lease, revisions and timestamps.
const OUTPUT_BYTES: usize = 80;
/// The offset of the record's length in an encoded change that puts a record. The kind and the tag of the record
/// precede it.
const RECORD_LENGTH_AT: usize = 3;

/// A message that is being written. Fields must be written in the order of their numbers.
#[derive(Debug)]
struct Writer(Vec<u8>);

impl Writer {
    fn with_capacity(bytes: usize) -> Self {
        Self(Vec::with_capacity(bytes))
    }

    fn into_bytes(self) -> Bytes {
        self.0.into()
    }

    /// Writes a number, unless it is 0.
    fn number(&mut self, tag: u32, value: u64) {
        if value != 0 {
            self.number_or_zero(tag, value);
        }
    }

    /// Writes a number, even if it is 0. Optional fields need this.
    fn number_or_zero(&mut self, tag: u32, value: u64) {
        encode_key(tag, WireType::Varint, &mut self.0);
        encode_varint(value, &mut self.0);
    }

    /// Writes a string, unless it is empty.
    fn text(&mut self, tag: u32, text: &str) {
        if !text.is_empty() {
            self.block(tag, text.as_bytes());
        }
    }

    /// Writes an encoded message, a string or bytes, even if they are empty.
    fn block(&mut self, tag: u32, bytes: &[u8]) {
        encode_key(tag, WireType::LengthDelimited, &mut self.0);
        encode_varint(bytes.len() as u64, &mut self.0);
        self.0.put_slice(bytes);
    }

    /// Writes a nested message.
    fn message(&mut self, tag: u32, write: impl FnOnce(&mut Self)) {
        encode_key(tag, WireType::LengthDelimited, &mut self.0);
        // Most lengths take one byte. If more are needed, they are inserted afterwards.
        let at = self.0.len();
        self.0.push(0);
        write(self);
        let length = self.0.len() - at - 1;
        match u8::try_from(length) {
            Ok(short @ 0..0x80) => self.0[at] = short,
            _ => {
                let mut prefix = Vec::with_capacity(10);
                encode_varint(length as u64, &mut prefix);
                self.0.splice(at..=at, prefix);
            }
        }
    }

    /// Writes the owner's fields of a `roster.v1.Instance`.
    fn spec(&mut self, spec: &InstanceSpec) {
        let InstanceSpec {
            key,
            address,
            ports,
            weight,
            region,
            zone,
            version,
            tags,
            metadata,
            status,
            incarnation,
        } = spec;
        self.message(1, |message| message.key(key));
        self.text(2, address);
        for port in ports {
            self.message(3, |written| written.port(port));
        }
        self.number_or_zero(4, (*weight).into());
        self.text(5, region);
        self.text(6, zone);
        self.text(7, version);
        for tag in tags {
            self.block(8, tag.as_bytes());
        }
        for (key, value) in metadata {
            self.message(9, |entry| {
                entry.text(1, key);
                entry.text(2, value);
            });
        }
        self.enumeration(10, status_to_proto(*status).into());
        self.number(11, incarnation.0);
    }

    fn key(&mut self, key: &InstanceKey) {
        let KeyParts { namespace, service, id } = &**key;
        self.text(1, namespace.as_str());
        self.text(2, service.as_str());
        self.text(3, id.as_str());
    }

    fn port(&mut self, port: &Port) {
        let Port {
            name,
            number,
            protocol,
            address,
        } = port;
        self.text(1, name);
        self.number(2, (*number).into());
        self.text(3, protocol);
        self.text(4, address);
    }

    /// Writes all fields of a `roster.v1.Instance`.
    fn instance(&mut self, instance: &Instance) {
        let Instance {
            spec,
            lease,
            create_revision,
            mod_revision,
            registered_at_ms,
            updated_at_ms,
            encoded: _,
        } = instance;
        self.spec(spec);
        if let Some((lease_id, ttl)) = lease {
            self.number(20, lease_id.0);
            self.duration(21, ttl.as_duration());
        }
        self.number(22, create_revision.0);
        self.number(23, mod_revision.0);
        for (tag, unix_ms) in [(24, *registered_at_ms), (25, *updated_at_ms)] {
            let instant = timestamp_to_proto(unix_ms);
            self.message(tag, |time| time.seconds_and_nanos(instant.seconds, instant.nanos));
        }
    }

    fn duration(&mut self, tag: u32, duration: Duration) {
        let duration = duration_to_proto(duration);
        self.message(tag, |written| {
            written.seconds_and_nanos(duration.seconds, duration.nanos);
        });
    }

    fn seconds_and_nanos(&mut self, seconds: i64, nanos: i32) {
        self.number(1, seconds.cast_unsigned());
        self.number(2, i64::from(nanos).cast_unsigned());
    }

    fn enumeration(&mut self, tag: u32, value: i32) {
        self.number(tag, i64::from(value).cast_unsigned());
    }
}

/// Encodes a `roster.v1.Change` that puts a record at its `mod_revision`. [`record_in_put`] extracts the record.
pub(super) fn put_bytes(instance: &Instance) -> Bytes {
    let mut writer = Writer::with_capacity(instance.spec.encoded_bytes() + OUTPUT_BYTES);
    writer.enumeration(1, v1::change::Kind::Put.into());
    writer.message(2, |record| record.instance(instance));
    writer.number(5, instance.mod_revision.0);
    // The bytes are kept as long as the record, so release the unused capacity.
    writer.0.into_boxed_slice().into()
}

/// Returns the slice of an encoded put change that contains the record.
pub(super) fn record_in_put(put: &Bytes) -> Bytes {
    let mut rest = &put[RECORD_LENGTH_AT..];
    let length = decode_varint(&mut rest).expect("the change contains the length of its record");
    let from = put.len() - rest.len();
    put.slice(from..from + usize::try_from(length).expect("the record is shorter than the change"))
}

/// Encodes a `roster.v1.Change` that puts an encoded record.
pub(super) fn change_bytes(record: &[u8], revision: Revision) -> Bytes {
    let mut writer = Writer::with_capacity(record.len() + OUTPUT_BYTES);
    writer.enumeration(1, v1::change::Kind::Put.into());
    writer.block(2, record);
    writer.number(5, revision.0);
    writer.into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Incarnation, InstanceId, Metadata, Namespace, ServiceName, Status, Tags, Text};

    #[test]
    fn encoded_bytes_matches_encoded_length() {
        let key = InstanceKey::new(
            Namespace::default(),
            ServiceName::parse("api").unwrap(),
            InstanceId::parse("a").unwrap(),
        );
        let small = InstanceSpec {
            key,
            address: Text::new(),
            ports: Box::default(),
            weight: 0,
            region: Text::new(),
            zone: Text::new(),
            version: Text::new(),
            tags: Tags::new(),
            metadata: Metadata::new(),
            status: Status::Up,
            incarnation: Incarnation(0),
        };
        let port = |number| Port {
            name: "http".into(),
            number,
            protocol: Text::new(),
            address: "::1".into(),
        };
        let large = InstanceSpec {
            address: "10.0.0.1".into(),
            ports: [port(1), port(65_535)].into(),
            weight: 65_535,
            version: "x".repeat(300).into(),
            tags: (0..20).map(|n| format!("tag-{n}")).collect(),
            metadata: (0..20).map(|n| (format!("k{n}"), "v".repeat(n * 40))).collect(),
            incarnation: Incarnation(1 << 40),
            ..small.clone()
        };
        for spec in [small, large] {
            let mut writer = Writer(Vec::new());
            writer.spec(&spec);
            assert_eq!(spec.encoded_bytes(), writer.0.len());
        }
    }
}
