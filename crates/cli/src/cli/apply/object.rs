//! The things that files describe, in a form in which they can be compared with the cluster's.

use std::{collections::BTreeMap, fmt};

use roster_api::v1;
use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};
use sha2::{Digest as _, Sha256};

use crate::{
    cli::{auth::describe_grants, settings},
    model::InstanceSpec,
    wire::text::truncate,
};

/// The kinds are in the order in which they are written. Settings may raise a limit, and a split needs its instances.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Id {
    Setting(String),
    Key(String),
    /// The namespace, the service and the id.
    Instance(String, String, String),
    Split(String, String),
    Token(String),
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Setting(name) => write!(f, "setting {name}"),
            Self::Key(key) => write!(f, "key {}", key.escape_debug()),
            Self::Instance(namespace, service, id) => write!(f, "instance {namespace}/{service}/{id}"),
            Self::Split(namespace, service) => write!(f, "split {namespace}/{service}"),
            Self::Token(name) => write!(f, "token {name}"),
        }
    }
}

#[derive(Clone, Debug)]
pub(super) enum Content {
    /// Has only this setting.
    Setting(Box<v1::Settings>),
    Key(Vec<u8>),
    Instance(Box<InstanceSpec>),
    Split(BTreeMap<String, u32>),
    Token(Vec<v1::Grant>),
}

impl Content {
    /// Returns a description that is equal for two contents exactly if they agree.
    pub(super) fn text(&self, id: &Id) -> String {
        match (self, id) {
            (Self::Setting(all), Id::Setting(name)) => settings::value_of(all, name).unwrap_or_default(),
            (Self::Setting(_), _) => String::new(),
            (Self::Key(value), _) => match str::from_utf8(value) {
                Ok(text) if truncate(text) == text => format!("{text:?}"),
                _ => format!("{} bytes with SHA-256 {:.32x}", value.len(), Sha256::digest(value)),
            },
            (Self::Instance(spec), _) => describe_instance(spec),
            (Self::Split(shares), _) => {
                let shares = shares.iter().map(|(version, share)| format!("{version}={share}"));
                Vec::from_iter(shares).join(" ")
            }
            (Self::Token(grants), _) => {
                let mut grants = Vec::from_iter(grants.chunks(1).map(describe_grants));
                grants.sort();
                grants.dedup();
                grants.join(", ")
            }
        }
    }
}

fn describe_instance(spec: &InstanceSpec) -> String {
    let mut parts = vec![spec.address.to_string(), format!("weight {}", spec.weight)];
    parts.extend(spec.ports.iter().map(|port| {
        let around = |start, text: &str, end| {
            if text.is_empty() {
                String::new()
            } else {
                [start, text, end].concat()
            }
        };
        let (name, protocol) = (around("", &port.name, "="), around("/", &port.protocol, ""));
        let at = around(" at ", &port.address, "");
        format!("port {name}{}{protocol}{at}", port.number)
    }));
    let labels = [
        ("zone", &spec.zone),
        ("region", &spec.region),
        ("version", &spec.version),
    ];
    let labels = labels.into_iter().filter(|(_, text)| !text.is_empty());
    let texts = labels.chain(spec.tags.iter().map(|tag| ("tag", tag)));
    parts.extend(texts.map(|(name, text)| format!("{name} {:?}", text.as_str())));
    let metadata = spec.metadata.iter();
    parts.extend(metadata.map(|(key, value)| format!("{:?}={:?}", key.as_str(), value.as_str())));
    parts.join(", ")
}

/// An object in the cluster.
#[derive(Clone, Debug)]
pub(super) struct Found {
    pub(super) content: Content,
    pub(super) text: String,
    /// The text with an operator's weight in place of the owner's.
    pub(super) effective_text: Option<String>,
    /// Tells the object from an earlier one with its name. It is 0 for kinds that have no such mark.
    pub(super) created: i64,
    pub(super) mod_revision: i64,
    pub(super) has_lease: bool,
}

impl Found {
    pub(super) fn agrees_with(&self, text: &str) -> bool {
        self.text == text || self.effective_text.as_deref() == Some(text)
    }

    pub(super) fn new(id: &Id, content: Content) -> Self {
        Self {
            text: content.text(id),
            effective_text: None,
            content,
            created: 0,
            mod_revision: 0,
            has_lease: false,
        }
    }
}

pub(super) struct Change {
    pub(super) id: Id,
    pub(super) before: Option<Found>,
    pub(super) after: Option<Content>,
}

impl Change {
    pub(super) fn mod_revision(&self) -> i64 {
        self.before.as_ref().map_or(0, |it| it.mod_revision)
    }

    fn texts(&self) -> (Option<&str>, Option<String>) {
        let before = self.before.as_ref().map(|it| it.text.as_str());
        (before, self.after.as_ref().map(|it| it.text(&self.id)))
    }

    pub(super) fn to_json(&self) -> Json {
        let (before, after) = self.texts();
        json!({ "object": self.id.to_string(), "before": before, "after": after })
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.texts() {
            (None, Some(after)) => write!(f, "create {}: {after}", self.id),
            (Some(before), Some(after)) => write!(f, "update {}: {before} -> {after}", self.id),
            (_, None) => write!(f, "remove {}", self.id),
        }
    }
}
