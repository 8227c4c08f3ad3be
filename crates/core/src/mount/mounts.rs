//! The set of mounts of a node or an agent.

use std::sync::Arc;

use sha2::{Digest as _, Sha256};

use super::{Adapter, Mount, MountConfig, irregular::note_deeper_mounts, presets::arrange_dubbo_applications};
use crate::wire::text::truncate;

const MOUNTS_MAX: usize = 64;

/// A set of mounts that don't overlap. Clones are cheap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mounts(Arc<[Mount]>);

impl Mounts {
    /// Validates the configured mounts, and adds the built-in mount.
    pub fn new(configs: Vec<MountConfig>) -> Result<Self, String> {
        if configs.len() > MOUNTS_MAX {
            return Err(format!(
                "there are {} mounts; at most {MOUNTS_MAX} are allowed",
                configs.len()
            ));
        }
        let mut mounts: Vec<Mount> = Vec::new();
        let configs: Vec<_> = configs.into_iter().map(MountConfig::expand).collect::<Result<_, _>>()?;
        for config in [MountConfig::built_in()].into_iter().chain(configs.concat()) {
            let path = config.path.clone();
            mounts.push(Mount::new(config).map_err(|reason| format!("invalid mount {path:?}: {reason}"))?);
        }
        arrange_dubbo_applications(&mut mounts);
        note_deeper_mounts(&mut mounts);
        for (index, mount) in mounts.iter().enumerate() {
            if let Some(other) = mounts[..index].iter().find(|other| other.overlaps(mount)) {
                return Err(format!(
                    "invalid mount {:?}: it overlaps {:?}",
                    mount.config.path, other.config.path
                ));
            }
        }
        Ok(Self(mounts.into()))
    }

    pub fn for_adapter(&self, adapter: Adapter) -> impl Iterator<Item = &Mount> {
        self.0.iter().filter(move |mount| mount.adapter() == adapter)
    }

    /// Returns an adapter's mounts without the built-in one.
    pub fn configured(&self, adapter: Adapter) -> impl Iterator<Item = &Mount> {
        self.0[1..].iter().filter(move |mount| mount.adapter() == adapter)
    }

    /// Encodes an adapter's mounts for [`Self::from_json`].
    pub fn to_json(&self, adapter: Adapter) -> String {
        let pairs = self.configured(adapter).map(|it| (&it.config, &it.config.framework));
        serde_json::json!(Vec::from_iter(pairs)).to_string()
    }

    pub fn from_json(json: &str) -> Result<Self, String> {
        let pairs: Vec<(MountConfig, _)> = serde_json::from_str(json).map_err(|error| error.to_string())?;
        Self::new(
            pairs
                .into_iter()
                .map(|(config, framework)| MountConfig { framework, ..config })
                .collect(),
        )
    }

    pub fn for_redis(&self) -> impl Iterator<Item = &Mount> {
        self.0.iter().filter(|mount| mount.adapter().is_redis())
    }

    /// Returns true if an etcd key belongs to a mount, and so can't be a stored key.
    pub fn is_mounted_key(&self, key: &[u8]) -> bool {
        let text = key.utf8_chunks().next().map_or("", |chunk| chunk.valid());
        self.for_adapter(Adapter::Etcd)
            .filter(|mount| !mount.is_shared())
            .any(|mount| text.starts_with(mount.literal_prefix()) && (mount.reserves(text) || mount.matches_key(text)))
    }

    /// Returns the mount that matches `key`. If there is none, the error explains how to configure one.
    pub fn find(&self, adapter: Adapter, key: &str) -> Result<&Mount, String> {
        self.for_adapter(adapter).find(|mount| mount.matches_key(key)).ok_or_else(|| {
            let paths: Vec<&str> = self.for_adapter(adapter).map(|mount| mount.config.path.as_str()).collect();
            let owner = if adapter == Adapter::Etcd {
                "each node"
            } else {
                "the agent"
            };
            format!(
                "{:?} matches no mount, or has an invalid name: add [[mounts]] with adapter = {} to the --config file \
                 of {owner}; the current paths are {paths:?}",
                truncate(key),
                serde_json::json!(adapter),
            )
        })
    }

    /// Returns a short hash of an adapter's mounts, which doesn't depend on their order.
    pub fn hash(&self, adapter: Adapter) -> String {
        let configs = self.for_adapter(adapter).map(Mount::config_text);
        let mut configs: Vec<String> = configs.collect();
        configs.sort();
        format!("{:.16x}", Sha256::digest(configs.concat()))
    }
}
