//! The user-facing configuration of mounts.

use std::{collections::BTreeMap, num::NonZeroU16, ops::Not};

use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use crate::wire::config_file;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Adapter {
    Etcd,
    Zookeeper,
    /// The path is `KEY/FIELD`.
    RedisHash,
    /// A Redis sorted set. The mount's path maps to the set's key, and the mount's value maps to a member of the set.
    RedisZset,
    /// A Redis set. The path is the set's key, and the value is a member.
    RedisSet,
    /// A Redis string for each instance.
    RedisString,
    /// A Redis hash for each instance. The members of the value are the hash's fields.
    RedisObject,
}

impl Adapter {
    pub fn is_redis(self) -> bool {
        !matches!(self, Self::Etcd | Self::Zookeeper)
    }

    /// Returns true if the instances at one path are the members of a set.
    pub fn has_members(self) -> bool {
        matches!(self, Self::RedisZset | Self::RedisSet)
    }
}

/// The `value` of a mount, as the user wrote it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, expecting = "expected a string or a table")]
pub enum ValueConfig {
    Text(String),
    Object(BTreeMap<String, String>),
    /// A table that also contains tables, arrays, numbers or booleans.
    Nested(BTreeMap<String, Json>),
}

/// The meaning of the scores in a Redis sorted set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ScoreKind {
    /// The time at which the member expires.
    Expiry,
    /// The time of the member's last heartbeat.
    Heartbeat,
}

/// The granularity of expiry for a Redis hash: the whole key, individual fields, or the fields of one host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Expire {
    Key,
    Field,
    Host,
}

/// The message that Redis subscribers receive when a field of a hash is added, changed or removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PublishConfig {
    pub(super) channel: String,
    pub(super) message: String,
}

/// A `[[mounts]]` table of a configuration file.
///
/// Nodes of different releases compare hashes of its JSON form, so new keys are left out of that while they are unset.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct MountConfig {
    #[serde(deserialize_with = "config_file::optional_any_case")]
    pub(super) adapter: Option<Adapter>,
    pub(super) path: String,
    pub(super) value: Option<ValueConfig>,
    pub(super) namespace: Option<String>,
    pub(super) publish: Option<PublishConfig>,
    #[serde(default, deserialize_with = "config_file::optional_any_case")]
    pub(super) expire: Option<Expire>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) preset: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) root: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) defaults: Option<Json>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) down_if: BTreeMap<String, Json>,
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "config_file::boolean")]
    pub(super) exact: Option<bool>,
    #[serde(skip_serializing_if = "Not::not", deserialize_with = "config_file::boolean")]
    pub(super) only_own: bool,
    #[serde(
        skip_serializing_if = "Option::is_none",
        deserialize_with = "config_file::optional_any_case"
    )]
    pub(super) score: Option<ScoreKind>,
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "config_file::text")]
    pub(super) ttl: Option<String>,
    /// A JSON pointer to the port of a value that has no `{port}`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) fallback_port: Option<String>,
    /// A JSON pointer to the port that needs TLS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) secure_port: Option<String>,
    #[serde(skip_serializing_if = "Not::not", deserialize_with = "config_file::boolean")]
    pub(super) container_parents: bool,
    /// The `{weight}` that stands for Roster's default weight.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) default_weight: Option<NonZeroU16>,
    /// The preset that this mount stems from.
    #[serde(skip)]
    pub(super) framework: Option<String>,
}

impl MountConfig {
    /// Returns the mounts in `cluster/mounts.toml`.
    pub fn agent_defaults() -> Vec<Self> {
        let file: Result<BTreeMap<String, Vec<Self>>, _> =
            toml::from_str(include_str!("../../../../cluster/mounts.toml"));
        file.expect("the defaults are valid").into_values().flatten().collect()
    }

    pub(super) const BUILT_IN_PATH: &str = "/roster/{namespace}/{service}/{id}";

    /// Returns the etcd mount that always exists.
    pub(super) fn built_in() -> Self {
        Self {
            adapter: Some(Adapter::Etcd),
            path: Self::BUILT_IN_PATH.into(),
            value: Some(ValueConfig::Text("{instance}".into())),
            ..Self::default()
        }
    }
}
