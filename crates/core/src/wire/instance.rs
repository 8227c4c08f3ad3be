//! Instance records: `roster.v1.Instance`.
//!
//! Records, and the PUT changes that contain them, are encoded by hand, because building the generated types would copy
//! every string. A property test checks that both encodings are identical.

use std::{collections::BTreeMap, sync::OnceLock};

use bytes::Bytes;
use prost::{Message as _, encoding::decode_varint};

use super::{
    DecodeError, FieldErrors,
    field::{Path, Validator, text_violation},
    field_writer::FieldWriter,
    rule::{kind_from_proto, kind_to_proto},
    time::{duration_to_proto, timestamp_from_proto, timestamp_to_proto},
    v1,
};
use crate::model::{
    Incarnation, Instance, InstanceId, InstanceKey, InstanceSpec, KeyParts, LeaseId, Marks, Metadata, Namespace, Port,
    Revision, ServiceName, Status,
    limits::{
        LABEL_MAX_BYTES, METADATA_ENTRIES_MAX, METADATA_KEY_MAX_BYTES, METADATA_VALUE_MAX_BYTES, PORT_NAME_MAX_BYTES,
        PORTS_MAX, RECORD_MAX_BYTES, TAG_MAX_BYTES, TAGS_MAX, WEIGHT_DEFAULT, WEIGHT_MAX,
    },
};

/// An upper bound on the bytes that an encoded change needs in addition to its `InstanceSpec`. This overhead includes
/// the lease, revisions, timestamps and `Marks`.
const CHANGE_OVERHEAD_MAX_BYTES: usize = 114;
/// The byte offset of the record's length prefix in an encoded change. The prefix follows the `kind` field and the
/// record's field tag.
const RECORD_LENGTH_OFFSET: usize = 3;

pub fn key_to_proto(key: &InstanceKey) -> v1::InstanceKey {
    let KeyParts { namespace, service, id } = &**key;
    v1::InstanceKey {
        namespace: namespace.as_str().into(),
        service: service.as_str().into(),
        id: id.as_str().into(),
    }
}

pub fn status_to_proto(status: Status) -> v1::instance::Status {
    match status {
        Status::Starting => v1::instance::Status::Starting,
        Status::Up => v1::instance::Status::Up,
        Status::Draining => v1::instance::Status::Draining,
        Status::Down => v1::instance::Status::Down,
    }
}

pub fn instance_to_proto(instance: &Instance) -> v1::Instance {
    v1::Instance::decode(encode_uncached(instance)).expect("an encoded record can be decoded")
}

/// Returns an encoded `roster.v1.Change` of kind PUT. The bytes are cached in the record for later watchers and
/// readers.
pub fn encoded_put(instance: &Instance) -> Bytes {
    cached_encoded_put(instance).clone()
}

pub fn encoded_removal(key: &InstanceKey, reason: v1::change::Reason, revision: Revision) -> Bytes {
    let change = v1::Change {
        kind: v1::change::Kind::Remove.into(),
        instance: None,
        removed: Some(key_to_proto(key)),
        reason: reason.into(),
        revision: revision.as_i64(),
    };
    change.encode_to_vec().into()
}

/// Returns an encoded record. The bytes are a slice of the cached change that [`encoded_put`] returns.
pub fn encoded(instance: &Instance) -> Bytes {
    let put = cached_encoded_put(instance);
    let mut rest = &put[RECORD_LENGTH_OFFSET..];
    let length = decode_varint(&mut rest).expect("the change contains the length of its record");
    put.slice_ref(&rest[..usize::try_from(length).expect("record length fits in usize")])
}

/// Encodes a record without caching the bytes. Used for write responses, so that a record takes no extra memory until
/// it is listed or watched.
pub fn encode_uncached(instance: &Instance) -> Bytes {
    encode_record(instance).into()
}

pub(super) fn encode_record(instance: &Instance) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(instance.spec.encoded_bytes() + CHANGE_OVERHEAD_MAX_BYTES);
    FieldWriter(&mut bytes).write_instance(instance);
    bytes
}

fn cached_encoded_put(instance: &Instance) -> &Bytes {
    instance
        .encoded
        .get_or_init(|| encoded_put_at(instance, instance.mod_revision))
}

/// Encodes a PUT change at `revision`, bypassing the cache.
pub fn encoded_put_at(instance: &Instance, revision: Revision) -> Bytes {
    let mut bytes = Vec::with_capacity(instance.spec.encoded_bytes() + CHANGE_OVERHEAD_MAX_BYTES);
    let mut change = FieldWriter(&mut bytes);
    change.write_enum_value(1, v1::change::Kind::Put.into());
    change.write_message(2, |record| record.write_instance(instance));
    change.write_varint(5, revision.0);
    // The bytes may live as long as the record, so copy them to an allocation of the exact size.
    Bytes::copy_from_slice(&bytes)
}

pub fn spec_to_proto(spec: &InstanceSpec) -> v1::Instance {
    let mut bytes = Vec::with_capacity(spec.encoded_bytes());
    FieldWriter(&mut bytes).write_spec(spec, spec.status);
    v1::Instance::decode(bytes.as_slice()).expect("an encoded record can be decoded")
}

/// Validates the fields that a client sets, as a write would.
pub fn spec_from_proto(instance: v1::Instance) -> Result<InstanceSpec, FieldErrors> {
    Validator::run(|validator| validator.spec(&Path::Root, instance))
}

pub fn key_from_proto(key: Option<v1::InstanceKey>) -> Result<InstanceKey, FieldErrors> {
    Validator::run(|validator| validator.key(&Path::Root, key))
}

/// Decodes a record from a snapshot, a peer or a watch.
pub fn instance_from_proto(instance: v1::Instance) -> Result<Instance, DecodeError> {
    Ok(Validator::run_without_api_limits(|validator| {
        validator.instance(&Path::Root, instance)
    })?)
}

impl Validator {
    /// Decodes a required key.
    pub(super) fn key(&mut self, path: &Path<'_>, key: Option<v1::InstanceKey>) -> Option<InstanceKey> {
        let v1::InstanceKey { namespace, service, id } = self.required(path, key)?;
        let namespace = self.namespace(&path.field("namespace"), &namespace);
        let service = self.ok_or_reject(&path.field("service"), ServiceName::parse(&service));
        let id = self.ok_or_reject(&path.field("id"), InstanceId::parse(&id));
        Some(InstanceKey::new(namespace?, service?, id?))
    }

    /// Decodes a namespace. An empty string means the default namespace.
    pub(super) fn namespace(&mut self, path: &Path<'_>, text: &str) -> Option<Namespace> {
        let default = Namespace::default();
        if text.is_empty() || text == default.as_str() {
            Some(default)
        } else {
            self.ok_or_reject(path, Namespace::parse(text))
        }
    }

    /// Decodes the fields `namespace` and `all_namespaces` of the message at `path`. Returns `Some(None)` if the
    /// message selects all namespaces.
    pub(super) fn namespaces(&mut self, path: &Path<'_>, namespace: &str, all: bool) -> Option<Option<Namespace>> {
        match (all, namespace) {
            (false, _) => self.namespace(&path.field("namespace"), namespace).map(Some),
            (true, "") => Some(None),
            (true, _) => self.reject(
                &path.field("all_namespaces"),
                "must not be set together with `namespace`",
            ),
        }
    }

    /// Decodes a status. Returns `None` if the value is unknown, and `Some(None)` if it is unset.
    pub(super) fn status(&mut self, path: &Path<'_>, status: i32) -> Option<Option<Status>> {
        Some(match self.enum_value(path, status)? {
            v1::instance::Status::Unspecified => None,
            v1::instance::Status::Starting => Some(Status::Starting),
            v1::instance::Status::Up => Some(Status::Up),
            v1::instance::Status::Draining => Some(Status::Draining),
            v1::instance::Status::Down => Some(Status::Down),
        })
    }

    pub(super) fn weight(&mut self, path: &Path<'_>, weight: u32) -> Option<u32> {
        if weight <= WEIGHT_MAX {
            Some(weight)
        } else {
            self.reject(path, format_args!("must be at most {WEIGHT_MAX}, got {weight}"))
        }
    }

    pub(super) fn tags<T: FromIterator<String>>(&mut self, path: &Path<'_>, tags: Vec<String>) -> Option<T> {
        self.check_max_len(path, tags.len(), TAGS_MAX)?;
        let validate = |(index, tag)| self.non_empty_text(&path.item(index), tag, TAG_MAX_BYTES);
        Some(tags.into_iter().enumerate().filter_map(validate).collect())
    }

    pub(super) fn metadata(
        &mut self,
        path: &Path<'_>,
        metadata: BTreeMap<String, String>,
    ) -> Option<BTreeMap<String, String>> {
        self.check_max_len(path, metadata.len(), METADATA_ENTRIES_MAX)?;
        for (key, value) in &metadata {
            self.enforce_limit(&path.entry(key), || text_violation(value, METADATA_VALUE_MAX_BYTES));
            self.validate_metadata_key(path, key);
        }
        Some(metadata)
    }

    /// Validates annotations. Only the size of the record limits their values.
    fn annotations(&mut self, path: &Path<'_>, annotations: BTreeMap<String, String>) -> Option<Metadata> {
        self.check_max_len(path, annotations.len(), METADATA_ENTRIES_MAX)?;
        for key in annotations.keys() {
            self.validate_metadata_key(path, key);
        }
        Some(annotations.into_iter().collect())
    }

    /// Validates a metadata key. `path` is the path of the map or list that contains it.
    pub(super) fn validate_metadata_key(&mut self, path: &Path<'_>, key: &str) {
        self.enforce_limit(&path.entry(key), || metadata_key_violation(key));
    }

    /// Decodes the client-settable fields of a record.
    pub(super) fn spec(&mut self, path: &Path<'_>, proto: v1::Instance) -> Option<InstanceSpec> {
        let v1::Instance {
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
            annotations,
            drain,
            // Output-only fields, which are ignored in requests.
            kept: _,
            share: _,
            owner_weight: _,
            lease_id: _,
            ttl: _,
            create_revision: _,
            mod_revision: _,
            registered_at: _,
            updated_at: _,
        } = proto;
        let key = self.key(&path.field("key"), key);
        let address = self.address(&path.field("address"), address);
        let ports = self.list(&path.field("ports"), ports, PORTS_MAX, Self::port);
        let weight = self.weight(&path.field("weight"), weight.unwrap_or(WEIGHT_DEFAULT));
        let region = self.text(&path.field("region"), region, LABEL_MAX_BYTES);
        let zone = self.text(&path.field("zone"), zone, LABEL_MAX_BYTES);
        let version = self.text(&path.field("version"), version, LABEL_MAX_BYTES);
        let tags = self.tags(&path.field("tags"), tags);
        let metadata = self.metadata(&path.field("metadata"), metadata);
        let status = match (self.status(&path.field("status"), status), drain) {
            // The record was read from a drained instance. Use the status that the owner set, so that writing the
            // record back doesn't overwrite that status with DRAINING.
            (Some(Some(Status::Draining)), Some(v1::DrainOverride { owner_status, rule: _ })) => {
                self.status(&path.field("drain").field("owner_status"), owner_status)
            }
            (status, _) => status,
        };
        let incarnation = self.non_negative(&path.field("incarnation"), incarnation);
        let annotations = self.annotations(&path.field("annotations"), annotations);
        let spec = InstanceSpec {
            key: key?,
            address: address?.into(),
            ports: ports?.into(),
            weight: weight?,
            region: region?.into(),
            zone: zone?.into(),
            version: version?.into(),
            tags: tags?,
            metadata: metadata?.into_iter().collect(),
            status: status?.unwrap_or_default(),
            incarnation: Incarnation(incarnation?),
            annotations: annotations?,
        };
        self.enforce_limit(path, || {
            let size = spec.encoded_bytes();
            (size > RECORD_MAX_BYTES).then(|| format!("is {size} bytes long; at most {RECORD_MAX_BYTES} are allowed"))
        })?;
        Some(spec)
    }

    fn port(&mut self, path: &Path<'_>, port: v1::Port) -> Option<Port> {
        let v1::Port {
            name,
            number,
            protocol,
            address,
        } = port;
        let number = match u16::try_from(number) {
            Ok(number) if number > 0 => Some(number),
            _ => self.reject(
                &path.field("number"),
                format_args!("must be between 1 and 65535, got {number}"),
            ),
        };
        let name = self.text(&path.field("name"), name, PORT_NAME_MAX_BYTES);
        let protocol = self.text(&path.field("protocol"), protocol, PORT_NAME_MAX_BYTES);
        let address = if address.is_empty() {
            Some(address)
        } else {
            self.address(&path.field("address"), address)
        };
        Some(Port {
            name: name?.into(),
            number: number?,
            protocol: protocol?.into(),
            address: address?.into(),
        })
    }

    fn instance(&mut self, path: &Path<'_>, mut proto: v1::Instance) -> Option<Instance> {
        let lease_id = self.non_negative(&path.field("lease_id"), proto.lease_id);
        let ttl = match proto.ttl.take() {
            None => Some(None),
            Some(ttl) => self.shared_ttl(&path.field("ttl"), ttl).map(Some),
        };
        let create_revision = self.non_negative(&path.field("create_revision"), proto.create_revision);
        let mod_revision = self.non_negative(&path.field("mod_revision"), proto.mod_revision);
        let mut timestamp_ms = |name, time: Option<prost_types::Timestamp>| {
            let ms = timestamp_from_proto(time.unwrap_or_default());
            self.ok_or_reject(&path.field(name), ms.ok_or("must be a valid time after 1970"))
        };
        let registered_at_ms = timestamp_ms("registered_at", proto.registered_at);
        let updated_at_ms = timestamp_ms("updated_at", proto.updated_at);
        let marks = Marks {
            drained: proto.drain.is_some(),
            kept: proto.kept,
            rule: proto.drain.and_then(|drain| kind_from_proto(drain.rule?)),
            share: self.ok_or_reject(&path.field("share"), u8::try_from(proto.share()))?,
            owner_weight: proto.owner_weight,
        };
        let spec = self.spec(path, proto);
        let lease = match (lease_id?, ttl?) {
            (0, None) => None,
            (id, Some(ttl)) if id > 0 => Some((LeaseId(id), ttl)),
            _ => return self.reject(&path.field("ttl"), "must be set if and only if lease_id is set"),
        };
        Some(Instance {
            spec: spec?,
            lease,
            marks,
            create_revision: Revision(create_revision?),
            mod_revision: Revision(mod_revision?),
            registered_at_ms: registered_at_ms?,
            updated_at_ms: updated_at_ms?,
            encoded: OnceLock::new(),
        })
    }
}

fn metadata_key_violation(key: &str) -> Option<String> {
    if key.is_empty() {
        Some("has an empty key".into())
    } else if key.len() > METADATA_KEY_MAX_BYTES {
        Some(format!(
            "has a key of {} bytes; at most {METADATA_KEY_MAX_BYTES} are allowed",
            key.len()
        ))
    } else if key.chars().any(char::is_control) {
        Some("has a control character in its key".into())
    } else {
        None
    }
}

impl FieldWriter<'_> {
    /// Writes the client-settable fields of a `roster.v1.Instance`, using `status` instead of `spec.status`.
    fn write_spec(&mut self, spec: &InstanceSpec, status: Status) {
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
            status: _,
            incarnation,
            annotations,
        } = spec;
        self.write_message(1, |message| message.write_key(key));
        self.write_text(2, address);
        for port in ports {
            self.write_message(3, |message| message.write_port(port));
        }
        self.write_optional_varint(4, (*weight).into());
        self.write_text(5, region);
        self.write_text(6, zone);
        self.write_text(7, version);
        for tag in tags.iter() {
            self.write_bytes(8, tag.as_bytes());
        }
        self.write_map(9, metadata);
        self.write_enum_value(10, status_to_proto(status).into());
        self.write_varint(11, incarnation.0);
        self.write_map(12, annotations);
    }

    fn write_map(&mut self, tag: u32, map: &Metadata) {
        for (key, value) in map.iter() {
            self.write_message(tag, |entry| {
                entry.write_text(1, key);
                entry.write_text(2, value);
            });
        }
    }

    fn write_key(&mut self, key: &InstanceKey) {
        let KeyParts { namespace, service, id } = &**key;
        self.write_text(1, namespace.as_str());
        self.write_text(2, service.as_str());
        self.write_text(3, id.as_str());
    }

    fn write_port(&mut self, port: &Port) {
        let Port {
            name,
            number,
            protocol,
            address,
        } = port;
        self.write_text(1, name);
        self.write_varint(2, (*number).into());
        self.write_text(3, protocol);
        self.write_text(4, address);
    }

    fn write_instance(&mut self, instance: &Instance) {
        let Instance {
            spec,
            lease,
            marks:
                Marks {
                    drained,
                    kept,
                    rule,
                    share,
                    owner_weight,
                },
            create_revision,
            mod_revision,
            registered_at_ms,
            updated_at_ms,
            encoded: _,
        } = instance;
        self.write_spec(spec, instance.status());
        if let Some((lease_id, ttl)) = lease {
            self.write_varint(20, lease_id.0);
            self.write_message(21, |message| duration_to_proto(ttl.as_duration()).encode_raw(message.0));
        }
        self.write_varint(22, create_revision.0);
        self.write_varint(23, mod_revision.0);
        for (tag, unix_ms) in [(24, *registered_at_ms), (25, *updated_at_ms)] {
            self.write_message(tag, |message| timestamp_to_proto(unix_ms).encode_raw(message.0));
        }
        if *drained {
            self.write_message(26, |drain| {
                drain.write_enum_value(1, status_to_proto(spec.status).into());
                drain.write_enum_value(2, rule.map_or(0, kind_to_proto));
            });
        }
        self.write_varint(27, (*kept).into());
        self.write_varint(28, (*share).into());
        if let Some(weight) = owner_weight {
            self.write_optional_varint(29, (*weight).into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Incarnation, InstanceId, Metadata, Namespace, ServiceName, Status, Tags, Text};

    #[test]
    fn computed_spec_size_matches_encoded_length() {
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
            tags: Tags::default(),
            metadata: Metadata::default(),
            status: Status::Up,
            incarnation: Incarnation(0),
            annotations: Default::default(),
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
            let mut bytes = Vec::new();
            FieldWriter(&mut bytes).write_spec(&spec, spec.status);
            assert_eq!(spec.encoded_bytes(), bytes.len());
        }
    }
}
