//! Generates the instances and selectors that test clients use, and converts them to and from protobuf.

use std::collections::BTreeMap;

use rand::{Rng, rngs::StdRng, seq::IndexedRandom as _};
use roster_core::wire::{
    instance::instance_from_proto,
    v1::{self, instance::Status, r#match::Op, selector::Scope},
};

use super::Options;
use crate::history::{Key, MARK_KEY, Record, RequestField, Selector, digest};

/// The prefixes of the service names.
const SERVICE_PREFIXES: [&str; 2] = ["web", "db"];
/// The tag pool. Each instance gets a random subset.
const TAGS: [&str; 3] = ["canary", "blue", "green"];
/// The sentinel digest for a record that fails to decode.
const INVALID_DIGEST: u64 = 1;
/// The first lease id that callers may choose.
const FIRST_LEASE_ID: i64 = 1 << 62;

/// Returns the name of the service with this number.
pub(crate) fn service_name(number: u32) -> String {
    let prefix = SERVICE_PREFIXES[usize::from(!number.is_multiple_of(2))];
    format!("{prefix}-{number}")
}

/// Returns the name of a random service.
pub(super) fn random_service(rng: &mut StdRng, options: &Options) -> String {
    service_name(rng.random_range(0..options.services.max(1)))
}

/// Returns a key in the namespace `default`.
pub(super) fn key(service: &str, id: &str) -> Key {
    format!("default/{service}/{id}")
}

/// Returns the key of an instance that many clients register.
pub(super) fn contended_key(rng: &mut StdRng, options: &Options) -> Key {
    let service = random_service(rng, options);
    key(
        &service,
        &format!("i{}", rng.random_range(0..options.contended_ids.max(1))),
    )
}

/// Returns a lease id in the range reserved for client-chosen ids.
pub(super) fn lease_id(unique: u64) -> i64 {
    FIRST_LEASE_ID + i64::try_from(unique).expect("the id counter fits in an i64")
}

/// The randomly generated fields of an instance.
#[derive(Clone, Debug)]
pub(super) struct InstanceFields {
    status: Status,
    weight: u32,
    tags: Vec<String>,
    zone: &'static str,
}

impl InstanceFields {
    /// Picks a random status, weight, zone and tags, so that updates move instances in and out of selectors.
    pub(super) fn random(rng: &mut StdRng) -> Self {
        let status = *[
            Status::Up,
            Status::Up,
            Status::Up,
            Status::Starting,
            Status::Draining,
            Status::Down,
        ]
        .choose(rng)
        .unwrap_or(&Status::Up);
        Self {
            status,
            weight: *[0, 1, 100, 100, 65_535].choose(rng).unwrap_or(&100),
            tags: TAGS
                .iter()
                .filter(|_| rng.random_bool(0.4))
                .map(|&tag| tag.to_owned())
                .collect(),
            zone: if rng.random_bool(0.5) { "a" } else { "b" },
        }
    }

    /// Returns the instance with these fields.
    pub(super) fn instance(&self, key: &str, incarnation: i64, mark: &str) -> v1::Instance {
        v1::Instance {
            key: Some(key_to_wire(key)),
            address: "10.0.0.1".to_owned(),
            weight: Some(self.weight),
            zone: self.zone.to_owned(),
            tags: self.tags.clone(),
            metadata: metadata_with_mark(mark),
            status: self.status.into(),
            incarnation,
            ..v1::Instance::default()
        }
    }

    /// Returns an Update request that sets an instance's status, weight and tags to the values in `self`.
    pub(super) fn update(&self, key: &str, incarnation: i64, mark: &str) -> v1::UpdateRequest {
        let others = TAGS.iter().filter(|tag| !self.tags.iter().any(|own| own == *tag));
        v1::UpdateRequest {
            key: Some(key_to_wire(key)),
            status: self.status.into(),
            weight: Some(self.weight),
            add_tags: self.tags.clone(),
            remove_tags: others.map(|&tag| tag.to_owned()).collect(),
            set_metadata: metadata_with_mark(mark),
            incarnation,
            ..v1::UpdateRequest::default()
        }
    }
}

/// Returns the fields that a Register sets, as input for the request digest.
pub(super) fn instance_digest_fields(instance: &v1::Instance) -> Vec<RequestField> {
    let mut fields = vec![
        ("key", instance.key.as_ref().map(key_from_wire).unwrap_or_default()),
        ("address", instance.address.clone()),
        ("weight", instance.weight.unwrap_or(100).to_string()),
        ("region", instance.region.clone()),
        ("zone", instance.zone.clone()),
        ("version", instance.version.clone()),
        ("status", instance.status().as_str_name().to_owned()),
        ("incarnation", instance.incarnation.to_string()),
    ];
    fields.extend(instance.tags.iter().map(|tag| ("tag", tag.clone())));
    fields.extend(metadata_digest_fields(&instance.metadata));
    fields
}

/// Returns the fields that an Update sets, as input for the request digest.
pub(super) fn update_digest_fields(update: &v1::UpdateRequest) -> Vec<RequestField> {
    let mut fields = vec![
        ("key", update.key.as_ref().map(key_from_wire).unwrap_or_default()),
        ("incarnation", update.incarnation.to_string()),
    ];
    if update.status() != Status::Unspecified {
        fields.push(("status", update.status().as_str_name().to_owned()));
    }
    fields.extend(update.weight.map(|weight| ("weight", weight.to_string())));
    fields.extend(update.version.clone().map(|version| ("version", version)));
    fields.extend(update.add_tags.iter().map(|tag| ("add tag", tag.clone())));
    fields.extend(update.remove_tags.iter().map(|tag| ("remove tag", tag.clone())));
    fields.extend(metadata_digest_fields(&update.set_metadata));
    fields.extend(
        update
            .remove_metadata
            .iter()
            .map(|name| ("remove metadata", name.clone())),
    );
    fields
}

fn metadata_digest_fields(metadata: &BTreeMap<String, String>) -> impl Iterator<Item = RequestField> {
    metadata
        .iter()
        .map(|(name, value)| ("metadata", format!("{name}={value}")))
}

fn metadata_with_mark(mark: &str) -> BTreeMap<String, String> {
    BTreeMap::from([(MARK_KEY.to_owned(), mark.to_owned())])
}

/// Converts a history key to protobuf.
pub(super) fn key_to_wire(key: &str) -> v1::InstanceKey {
    let mut fields = key.splitn(3, '/').map(str::to_owned);
    let mut next = || fields.next().unwrap_or_default();
    v1::InstanceKey {
        namespace: next(),
        service: next(),
        id: next(),
    }
}

/// Converts a protobuf key to a history key.
pub(super) fn key_from_wire(key: &v1::InstanceKey) -> Key {
    format!("{}/{}/{}", key.namespace, key.service, key.id)
}

/// Converts a protobuf instance to a history record.
pub(super) fn record_from_wire(instance: v1::Instance) -> Record {
    Record {
        key: instance.key.as_ref().map(key_from_wire).unwrap_or_default(),
        incarnation: instance.incarnation,
        lease: instance.lease_id,
        mark: instance.metadata.get(MARK_KEY).cloned().unwrap_or_default(),
        create_revision: instance.create_revision,
        mod_revision: instance.mod_revision,
        digest: instance_from_proto(instance).map_or(INVALID_DIGEST, |instance| digest(&instance)),
    }
}

/// Returns a random selector for a list or a watch.
pub(super) fn random_selector(rng: &mut StdRng, options: &Options) -> Selector {
    let mut selector = Selector::default();
    match rng.random_range(0..6) {
        0 => {}
        1 => selector.prefix = SERVICE_PREFIXES.choose(rng).map(|&prefix| prefix.to_owned()),
        2 => selector.services = vec![random_service(rng, options), "web-none".to_owned()],
        _ => selector.services = vec![random_service(rng, options)],
    }
    match rng.random_range(0..6) {
        0 | 1 => selector.serving = true,
        2 => selector.tag = TAGS.choose(rng).map(|&tag| tag.to_owned()),
        _ => {}
    }
    selector
}

/// Converts a history selector to protobuf.
pub(super) fn selector_to_wire(selector: &Selector) -> v1::Selector {
    let scope = match &selector.prefix {
        Some(prefix) => Scope::ServicePrefix(prefix.clone()),
        None if selector.services.is_empty() => Scope::AllServices(true),
        None => Scope::Services(v1::Services {
            names: selector.services.clone(),
        }),
    };
    let tag = selector.tag.iter().map(|tag| v1::Match {
        field: "tag".to_owned(),
        op: Op::In.into(),
        values: vec![tag.clone()],
    });
    v1::Selector {
        scope: Some(scope),
        serving: selector.serving,
        matches: tag.collect(),
        ..v1::Selector::default()
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    #[test]
    fn key_round_trips_through_protobuf() {
        let original = key("web-1", "10.0.0.1:80");
        assert_eq!(key_from_wire(&key_to_wire(&original)), original);
    }

    #[test]
    fn converted_record_keeps_metadata_and_digest() {
        let mut rng = StdRng::seed_from_u64(1);
        let fields = InstanceFields::random(&mut rng);
        let mut instance = fields.instance("default/web-0/i1", 7, "3-4");
        (instance.create_revision, instance.mod_revision) = (5, 6);
        let first = record_from_wire(instance.clone());
        assert_eq!(
            (first.mark.as_str(), first.incarnation, first.mod_revision),
            ("3-4", 7, 6)
        );
        assert!(first.digest > INVALID_DIGEST);
        instance.weight = Some(3);
        assert_ne!(record_from_wire(instance).digest, first.digest);
    }
}
