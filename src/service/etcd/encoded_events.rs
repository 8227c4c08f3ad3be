//! Encodes etcd watch events.
//!
//! A change may be sent to thousands of watchers. Building an [`Event`] for each watcher would cost more than sending
//! the event, so changes to stored keys are encoded directly.

use prost::encoding::{DecodeContext, decode_key, message, skip_field};

use crate::{
    model::StoredKey,
    mount::etcd::lease_to_etcd,
    registry::KeyChange,
    wire::{
        etcd::{Event, event::EventType},
        field_writer::FieldWriter,
    },
};

/// The field number of `events` in `WatchResponse`.
const EVENTS_TAG: u32 = 11;

/// The encoded `events` field of a `WatchResponse`. Appending these bytes to the other encoded fields yields the
/// complete response.
#[derive(Debug, Default)]
pub(super) struct EncodedEvents {
    bytes: Vec<u8>,
    count: usize,
}

impl EncodedEvents {
    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// Splits the events into parts of at most `max_bytes`. A larger event is a part of its own.
    pub(super) fn split(self, max_bytes: usize) -> Vec<Self> {
        if self.bytes.len() <= max_bytes {
            return vec![self];
        }
        let mut parts = Vec::new();
        let mut part = Self::default();
        let mut rest = self.as_bytes();
        while !rest.is_empty() {
            let start = rest;
            let (tag, wire_type) = decode_key(&mut rest).expect("the events are valid");
            skip_field(wire_type, tag, &mut rest, DecodeContext::default()).expect("the events are valid");
            let event = &start[..start.len() - rest.len()];
            if part.count > 0 && part.bytes.len() + event.len() > max_bytes {
                parts.push(std::mem::take(&mut part));
            }
            part.bytes.extend_from_slice(event);
            part.count += 1;
        }
        parts.push(part);
        parts
    }

    pub(super) fn push(&mut self, event: &Event) {
        self.count += 1;
        message::encode(EVENTS_TAG, event, &mut self.bytes);
    }

    pub(super) fn push_change(&mut self, change: &KeyChange, with_previous: bool) {
        self.count += 1;
        FieldWriter(&mut self.bytes).write_message(EVENTS_TAG, |event| {
            if let Some(after) = &change.after {
                event.write_message(2, |kv| write_key_value(kv, after));
            } else {
                event.write_enum_value(1, EventType::Delete.into());
                event.write_message(2, |kv| {
                    kv.write_bytes(1, change.key());
                    kv.write_varint(3, change.revision.0);
                });
            }
            if let Some(before) = change.before.as_ref().filter(|_| with_previous) {
                event.write_message(3, |kv| write_key_value(kv, before));
            }
        });
    }
}

fn write_key_value(kv: &mut FieldWriter<'_>, stored: &StoredKey) {
    let StoredKey {
        key,
        value,
        lease_id,
        create_revision,
        mod_revision,
        version,
        attributes: _,
    } = stored;
    kv.write_bytes(1, key);
    kv.write_varint(2, create_revision.0);
    kv.write_varint(3, mod_revision.0);
    kv.write_varint(4, *version);
    kv.write_bytes(5, value);
    kv.write_varint(6, lease_id.map_or(0, lease_to_etcd).cast_unsigned());
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use prost::Message as _;

    use super::*;
    use crate::{
        model::{LeaseId, Revision},
        service::etcd::range::stored_key_value,
        wire::etcd::{KeyValue, WatchResponse},
    };

    #[test]
    fn changes_decode_as_events() {
        let version = |number: u64, value_len| {
            Some(Arc::new(StoredKey {
                key: b"key"[..].into(),
                value: vec![7; value_len].into(),
                lease_id: (number > 1).then_some(LeaseId(9)),
                create_revision: Revision(10),
                mod_revision: Revision(9 + number),
                version: number,
                attributes: None,
            }))
        };
        let versions = [None, version(1, 0), version(2, 200), version(3, 20_000), None];
        for with_previous in [false, true] {
            let (mut encoded, mut expected) = (EncodedEvents::default(), Vec::new());
            for (revision, [before, after]) in (10..).map(Revision).zip(versions.array_windows().cloned()) {
                let deleted = KeyValue {
                    key: "key".into(),
                    mod_revision: revision.as_i64(),
                    ..KeyValue::default()
                };
                expected.push(Event {
                    r#type: after.as_ref().map_or(EventType::Delete, |_| EventType::Put).into(),
                    kv: Some(after.as_deref().map_or(deleted, stored_key_value)),
                    prev_kv: before.as_deref().filter(|_| with_previous).map(stored_key_value),
                });
                encoded.push_change(
                    &KeyChange {
                        revision,
                        before,
                        after,
                    },
                    with_previous,
                );
            }
            assert_eq!(WatchResponse::decode(encoded.as_bytes()).unwrap().events, expected);
        }
    }
}
