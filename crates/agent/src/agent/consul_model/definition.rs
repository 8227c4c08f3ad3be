//! A service as its owner has defined it, and its conversion to a record.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{
    annotation::{Annotation, CheckState, Extras, Node, Weights, is_recordable},
    names::{instance_id, service_name},
};
use crate::{
    health_check::{REASON_KEY, REASON_MAX_BYTES},
    model::{
        HTTPS, InstanceKey, Namespace, VERSION_KEY, ZONE_KEY,
        limits::{LABEL_MAX_BYTES, METADATA_ENTRIES_MAX, METADATA_KEY_MAX_BYTES, METADATA_VALUE_MAX_BYTES},
    },
    wire::{
        instance::{key_from_proto, spec_from_proto},
        v1,
    },
};

/// The key in `Meta` with which Spring says that a service's port needs TLS.
pub(in crate::agent) const SECURE_KEY: &str = "secure";

/// The definition of a service, as supplied by its owner.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::agent) struct ServiceDefinition {
    /// The id, which is unique only on its host.
    pub(in crate::agent) id: String,
    pub(in crate::agent) name: String,
    pub(in crate::agent) address: String,
    pub(in crate::agent) port: Option<u16>,
    pub(in crate::agent) weight: Option<u32>,
    pub(in crate::agent) tags: Vec<String>,
    pub(in crate::agent) metadata: BTreeMap<String, String>,
    #[serde(default)]
    pub(in crate::agent) extras: Extras,
}

impl ServiceDefinition {
    fn key_to_proto(&self, namespace: &Namespace, host: &str) -> v1::InstanceKey {
        v1::InstanceKey {
            namespace: namespace.to_string(),
            service: service_name(&self.name).into(),
            id: instance_id(&self.id, host),
        }
    }

    /// Returns the key of the record.
    pub(in crate::agent) fn key(&self, namespace: &Namespace, host: &str) -> InstanceKey {
        key_from_proto(Some(self.key_to_proto(namespace, host))).expect("any text maps to a valid name")
    }

    /// Returns the ports, of which the default comes first.
    pub(in crate::agent) fn ports(&self) -> Vec<v1::Port> {
        let port = |name: &str, number: u16| v1::Port {
            name: name.into(),
            number: number.into(),
            ..Default::default()
        };
        let mut named = Vec::from_iter(&self.extras.ports);
        if named.is_empty() {
            return Vec::from_iter(self.port.map(|number| port("", number)));
        }
        named.sort_by_key(|it| !it.default);
        named.iter().map(|it| port(&it.name, it.port)).collect()
    }

    /// Returns a record that has the fields unchanged, and may therefore be invalid.
    fn to_plain_record(&self, namespace: &Namespace, host: &str) -> v1::Instance {
        v1::Instance {
            key: Some(v1::InstanceKey {
                namespace: namespace.to_string(),
                service: self.name.clone(),
                id: format!("{}:{host}", self.id),
            }),
            address: self.address.clone(),
            ports: self.ports(),
            weight: self.weight,
            tags: self.tags.clone(),
            metadata: self.metadata.clone(),
            status: v1::instance::Status::Up.into(),
            ..Default::default()
        }
    }

    /// Returns the record, and the annotation to write to it once the checks have been added.
    pub(in crate::agent) fn to_record(&self, namespace: &Namespace, node: &Node) -> (v1::Instance, Annotation) {
        let mut record = self.to_plain_record(namespace, &node.name);
        record.key = Some(self.key_to_proto(namespace, &node.name));
        [record.zone, record.version] = [ZONE_KEY, VERSION_KEY].map(|key| {
            let label = self.metadata.get(key).filter(|it| is_recordable(it, LABEL_MAX_BYTES));
            label.cloned().unwrap_or_default()
        });
        let is_secure = self
            .metadata
            .get(SECURE_KEY)
            .is_some_and(|it| it.eq_ignore_ascii_case("true"));
        if let Some(port) = record.ports.first_mut().filter(|_| is_secure) {
            port.protocol = HTTPS.into();
        }
        let mut annotation = Annotation {
            id: self.id.clone(),
            name: self.name.clone(),
            node: node.clone(),
            extras: self.extras.clone(),
            ..Annotation::default()
        };
        annotation.set_tags(&self.tags, &mut record);
        for (key, value) in std::mem::take(&mut record.metadata) {
            // One entry stays free for the reason of a failed check.
            let fits = record.metadata.len() + 1 < METADATA_ENTRIES_MAX
                && !["", REASON_KEY].contains(&key.as_str())
                && is_recordable(&key, METADATA_KEY_MAX_BYTES)
                && is_recordable(&value, METADATA_VALUE_MAX_BYTES);
            if fits {
                record.metadata.insert(key, value);
            } else {
                annotation.metadata.insert(key, value);
            }
        }
        (record, annotation)
    }

    /// Returns true if the service must not be registered in a cluster that can't store annotations.
    pub(in crate::agent) fn requires_annotation(&self, namespace: &Namespace, host: &str) -> bool {
        !self.extras.tagged_addresses.is_empty()
            || !self.extras.ports.is_empty()
            || self.extras.locality.is_some()
            || self.extras.weights.is_some_and(Weights::exceeds_record)
            || self.validate_plain(namespace, host).is_err()
    }

    /// Checks that the service follows Roster's own rules for names, tags and metadata.
    pub(in crate::agent) fn validate_plain(&self, namespace: &Namespace, host: &str) -> Result<(), String> {
        validate_record(self.to_plain_record(namespace, host))
    }

    /// Checks that the service converts to a valid record, whatever its checks report.
    pub(in crate::agent) fn validate(&self, namespace: &Namespace, node: &Node) -> Result<(), String> {
        if !self.requires_annotation(namespace, &node.name) {
            return Ok(());
        }
        let (mut record, mut annotation) = self.to_record(namespace, node);
        annotation.checks.push(CheckState::default());
        annotation.summarize_checks();
        annotation.write(&mut record);
        validate_record(record)
    }
}

fn validate_record(mut record: v1::Instance) -> Result<(), String> {
    if (record.metadata.insert(REASON_KEY.into(), "x".repeat(REASON_MAX_BYTES))).is_some() {
        return Err(format!(
            "the metadata key {REASON_KEY:?} is reserved for the result of checks"
        ));
    }
    spec_from_proto(record).map(drop).map_err(|errors| errors.to_string())
}
