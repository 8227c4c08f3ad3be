//! The annotation `consul` of a record. It is stored as JSON, so its fields must keep their names and defaults.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

use prost::Message as _;
use roster_api::input::address::normalize_host;
use serde::{Deserialize, Serialize};

use super::{
    check_definition::CheckDefinition,
    names::{instance_id, service_name},
};
use crate::{
    model::{
        InstanceSpec,
        limits::{RECORD_MAX_BYTES, TAG_MAX_BYTES, TAGS_MAX, WEIGHT_DEFAULT, WEIGHT_MAX},
    },
    wire::v1,
};

const KEY: &str = "consul";
/// Consul's default limit on the output of a check.
pub(in crate::agent) const OUTPUT_MAX_BYTES: usize = 4 << 10;
/// The most that the registry's defaults, such as the weight, add to the size of a record.
const DEFAULTS_MAX_BYTES: usize = 32;

/// The status of a check, from best to worst. Only `Critical` takes an instance out of service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(in crate::agent) enum CheckStatus {
    Passing,
    Warning,
    #[default]
    Critical,
}

impl CheckStatus {
    pub(in crate::agent) fn name(self) -> &'static str {
        match self {
            Self::Passing => "passing",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

/// A check as readers see it. It never holds the URL, headers or body of a probe that an agent runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::agent) struct CheckState<'a> {
    pub(in crate::agent) id: Cow<'a, str>,
    pub(in crate::agent) name: Cow<'a, str>,
    pub(in crate::agent) status: CheckStatus,
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::agent) kind: Cow<'a, str>,
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::agent) notes: Cow<'a, str>,
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::agent) output: Cow<'a, str>,
    /// True if the check applies to all services of its node.
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::agent) is_node_check: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::agent) definition: Option<Box<CheckDefinition>>,
}

impl<'a> CheckState<'a> {
    pub(super) const MAINTENANCE_KIND: &'static str = "maintenance";

    /// Returns the check that Consul reports for each node with an agent.
    pub(in crate::agent) fn serf_health(has_failed: bool) -> Self {
        Self {
            id: "serfHealth".into(),
            name: "Serf Health Status".into(),
            status: if has_failed {
                CheckStatus::Critical
            } else {
                CheckStatus::Passing
            },
            output: if has_failed {
                "the agent has stopped renewing its leases"
            } else {
                ""
            }
            .into(),
            is_node_check: true,
            ..Self::default()
        }
    }

    /// Describes the maintenance mode of a service, or else of a node.
    pub(in crate::agent) fn maintenance(service_id: Option<&str>, reason: &'a str) -> Self {
        let (id, name) = match service_id {
            Some(id) => (format!("_service_maintenance:{id}"), "Service Maintenance Mode"),
            None => ("_node_maintenance".into(), "Node Maintenance Mode"),
        };
        Self {
            id: id.into(),
            name: name.into(),
            status: CheckStatus::Critical,
            kind: Self::MAINTENANCE_KIND.into(),
            notes: reason.into(),
            is_node_check: service_id.is_none(),
            ..Self::default()
        }
    }

    pub(in crate::agent) fn borrowed(&self) -> CheckState<'_> {
        self.map_text(Cow::Borrowed)
    }

    pub(in crate::agent) fn to_static(&self) -> CheckState<'static> {
        self.map_text(|text| text.to_owned().into())
    }

    pub(in crate::agent) fn without_output(self) -> Self {
        Self {
            output: Cow::default(),
            ..self
        }
    }

    fn map_text<'s, 't>(&'s self, convert: impl Fn(&'s str) -> Cow<'t, str>) -> CheckState<'t> {
        CheckState {
            id: convert(&self.id),
            name: convert(&self.name),
            status: self.status,
            kind: convert(&self.kind),
            notes: convert(&self.notes),
            output: convert(&self.output),
            is_node_check: self.is_node_check,
            definition: self.definition.clone(),
        }
    }
}

/// A node in Consul's sense: a host that runs services.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::agent) struct Node {
    pub(in crate::agent) name: String,
    pub(in crate::agent) address: String,
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::agent) id: String,
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::agent) tagged_addresses: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::agent) metadata: BTreeMap<String, String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(in crate::agent) struct Weights {
    pub(in crate::agent) passing: u32,
    pub(in crate::agent) warning: u32,
}

impl Weights {
    /// The factor that maps Consul's default weight of 1 to Roster's default weight.
    pub(super) const FACTOR: u32 = WEIGHT_DEFAULT;

    /// Returns the weights for a record's weight. `registered` applies as far as nobody has changed that weight.
    pub(in crate::agent) fn of_record(weight: u32, registered: Option<Self>) -> Self {
        match registered {
            Some(registered) if registered.record_weight() == weight => registered,
            _ => Self {
                passing: (weight / Self::FACTOR).max(1),
                warning: registered.map_or(1, |weights| weights.warning),
            },
        }
    }

    pub(in crate::agent) fn record_weight(self) -> u32 {
        self.passing.saturating_mul(Self::FACTOR).min(WEIGHT_MAX)
    }

    pub(in crate::agent) fn exceeds_record(self) -> bool {
        self.record_weight() == WEIGHT_MAX
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(in crate::agent) struct TaggedAddress {
    pub(in crate::agent) address: String,
    pub(in crate::agent) port: u16,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(in crate::agent) struct Locality {
    pub(in crate::agent) region: String,
    pub(in crate::agent) zone: String,
}

/// An element of a service's `Ports`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(in crate::agent) struct NamedPort {
    pub(in crate::agent) name: String,
    pub(in crate::agent) port: u16,
    pub(in crate::agent) default: bool,
}

/// The fields of a service that only Consul's clients see.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::agent) struct Extras {
    /// The weights, unless they follow from the record's weight.
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::agent) weights: Option<Weights>,
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::agent) tagged_addresses: BTreeMap<String, TaggedAddress>,
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::agent) enable_tag_override: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::agent) locality: Option<Locality>,
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::agent) ports: Vec<NamedPort>,
    /// The address as it was registered, if it has brackets or a final dot, which the record lacks.
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::agent) spelled_address: Option<String>,
}

impl Extras {
    /// Returns `host` in the spelling of the registration.
    pub(in crate::agent) fn spell<'a>(&'a self, host: &'a str) -> &'a str {
        let spelled = self.spelled_address.as_deref();
        spelled
            .filter(|spelled| normalize_host(spelled) == host)
            .unwrap_or(host)
    }
}

/// The parts of a Consul service that its record can't express.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::agent) struct Annotation {
    pub(super) id: String,
    pub(super) name: String,
    pub(in crate::agent) node: Node,
    /// True if the service was written to the catalog directly, so that no agent keeps it up to date.
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::agent) is_external: bool,
    /// True if an external service has no address of its own.
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::agent) uses_node_address: bool,
    /// The registered tags, unless they equal the record's.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) tags: Vec<String>,
    /// The positions in `tags` of those that the record can't hold.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) unrecorded_tags: BTreeSet<usize>,
    /// The metadata entries that the record can't hold.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) metadata: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::agent) extras: Extras,
    /// The checks of the node, followed by those of the service.
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::agent) checks: Vec<CheckState<'static>>,
    /// The name of the token that registered the service.
    #[serde(skip_serializing_if = "is_default")]
    pub(in crate::agent) token: Option<String>,
}

impl Annotation {
    /// Reads a record's annotation. Ignores one that describes another key, because a token that may write one service
    /// could otherwise pose as any other.
    pub(in crate::agent) fn read(spec: &InstanceSpec) -> Option<Self> {
        let mut annotation: Self = serde_json::from_str(spec.annotations.get(KEY)?).ok()?;
        annotation.checks.shrink_to_fit();
        let is_own = service_name(&annotation.name) == spec.key.service.as_str()
            && instance_id(&annotation.id, &annotation.node.name) == spec.key.id.as_str();
        is_own.then_some(annotation)
    }

    pub(in crate::agent) fn write(&self, record: &mut v1::Instance) {
        let json = serde_json::to_string(self).expect("all keys are strings");
        record.annotations.insert(KEY.into(), json);
    }

    /// Writes as much about the checks as fits, because a record that is too large would keep a failing instance in
    /// service. If nothing fits and the annotation isn't required, leaves it out.
    pub(in crate::agent) fn write_within_limit(mut self, record: &mut v1::Instance, is_required: bool) {
        let is_too_large = |record: &v1::Instance| record.encoded_len() + DEFAULTS_MAX_BYTES > RECORD_MAX_BYTES;
        self.write(record);
        if is_too_large(record) {
            self.checks = self.checks.into_iter().map(CheckState::without_output).collect();
            self.write(record);
        }
        if is_too_large(record) {
            self.summarize_checks();
            self.write(record);
        }
        // The agent also keeps the token's name in its own state.
        if is_too_large(record) && self.token.take().is_some() {
            self.write(record);
        }
        if is_too_large(record) && !is_required {
            record.annotations.remove(KEY);
        }
    }

    /// Replaces the checks with one that has their worst status.
    pub(super) fn summarize_checks(&mut self) {
        let worst = self.checks.iter().map(|check| check.status).max();
        self.checks = Vec::from_iter(worst.map(|status| CheckState {
            id: format!("service:{}", self.id).into(),
            name: "Summary of the checks, which exceed the size of a record".into(),
            status,
            ..CheckState::default()
        }));
    }

    /// Stores tags in the record as far as it can hold them, and the rest and their order in the annotation.
    pub(in crate::agent) fn set_tags(&mut self, tags: &[String], record: &mut v1::Instance) {
        let mut recorded = BTreeSet::new();
        self.unrecorded_tags.clear();
        for (position, tag) in tags.iter().enumerate() {
            let has_capacity = recorded.len() < TAGS_MAX || recorded.contains(tag);
            if has_capacity && !tag.is_empty() && is_recordable(tag, TAG_MAX_BYTES) {
                recorded.insert(tag);
            } else {
                self.unrecorded_tags.insert(position);
            }
        }
        record.tags = recorded.into_iter().cloned().collect();
        self.tags = if record.tags == tags { Vec::new() } else { tags.into() };
    }
}

/// Returns the name of the token that registered a record through Consul's API.
pub fn consul_token_name(record: &v1::Instance) -> Option<String> {
    serde_json::from_str::<Annotation>(record.annotations.get(KEY)?)
        .ok()?
        .token
}

pub(in crate::agent) fn is_recordable(text: &str, max_bytes: usize) -> bool {
    text.len() <= max_bytes && !text.contains(char::is_control)
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
