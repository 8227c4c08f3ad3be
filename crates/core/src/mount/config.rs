//! The user-facing configuration of mounts.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::ValueConfig;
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
}

/// The granularity of expiry for a Redis hash: the whole key, or individual fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Expire {
    Key,
    Field,
}

/// The message that Redis subscribers receive when a field of a hash is added, changed or removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PublishConfig {
    pub(super) channel: String,
    pub(super) message: String,
}

/// A `[[mounts]]` table of a configuration file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MountConfig {
    #[serde(deserialize_with = "config_file::any_case")]
    pub(super) adapter: Adapter,
    pub(super) path: String,
    pub(super) value: Option<ValueConfig>,
    pub(super) namespace: Option<String>,
    pub(super) publish: Option<PublishConfig>,
    #[serde(default, deserialize_with = "config_file::optional_any_case")]
    pub(super) expire: Option<Expire>,
}

impl MountConfig {
    /// Returns the mounts in `cluster/mounts.toml`.
    pub fn agent_defaults() -> Vec<Self> {
        let file: Result<BTreeMap<String, Vec<Self>>, _> =
            toml::from_str(include_str!("../../../../cluster/mounts.toml"));
        file.expect("the defaults are valid").into_values().flatten().collect()
    }

    /// Returns the etcd mount that always exists.
    pub(super) fn built_in() -> Self {
        Self {
            adapter: Adapter::Etcd,
            path: "/roster/{namespace}/{service}/{id}".into(),
            value: Some(ValueConfig::Text("{instance}".into())),
            namespace: None,
            publish: None,
            expire: None,
        }
    }
}
