//! Finds the instances on a node or at an IP address without scanning the registry.
//!
//! The index stores hashes instead of names, which keeps it small. Callers must therefore check each result.

use std::{hash::BuildHasher as _, net::IpAddr};

use foldhash::quality::RandomState;
use imbl::OrdSet;

use crate::{
    agent::consul_model::Entry,
    model::{InstanceKey, Namespace},
};

#[derive(Clone, Debug, Default)]
pub(in crate::agent) struct NodeIndex {
    /// Pairs of a hash and a key. The key is only `None` in the bound of a range.
    entries: OrdSet<(u64, Option<InstanceKey>)>,
    hasher: RandomState,
    is_disabled: bool,
}

impl NodeIndex {
    /// Returns an index that stays empty unless `is_enabled`.
    pub(in crate::agent) fn new(is_enabled: bool) -> Self {
        Self {
            is_disabled: !is_enabled,
            ..Self::default()
        }
    }

    pub(in crate::agent) fn clear(&mut self) {
        self.entries.clear();
    }

    pub(in crate::agent) fn update(&mut self, key: &InstanceKey, before: Option<Entry<'_>>, after: Option<Entry<'_>>) {
        if self.is_disabled {
            return;
        }
        let before = before.map(|entry| self.hashes(entry)).unwrap_or_default();
        let after = after.map(|entry| self.hashes(entry)).unwrap_or_default();
        if before == after {
            return;
        }
        for hash in before.into_iter().flatten() {
            self.entries.remove(&(hash, Some(key.clone())));
        }
        for hash in after.into_iter().flatten() {
            self.entries.insert((hash, Some(key.clone())));
        }
    }

    /// Returns at least the instances whose node has `name`, ignoring case. If `name` is an IP address, also returns
    /// those that have this address, or whose node has it.
    pub(in crate::agent) fn candidates(
        &self,
        namespace: &Namespace,
        name: &str,
    ) -> impl Iterator<Item = &InstanceKey> + use<'_> {
        let hash = self.hash(namespace, name);
        let entries = self
            .entries
            .range((hash, None)..)
            .take_while(move |entry| entry.0 == hash);
        entries.filter_map(|entry| entry.1.as_ref())
    }

    fn hashes(&self, entry: Entry<'_>) -> [Option<u64>; 3] {
        let (spec, node) = (&entry.instance.spec, entry.node());
        // For most instances, these are the same, and take a single entry.
        let names = [
            Some(node.name),
            Some(node.address).filter(|address| *address != node.name),
            Some(spec.host()).filter(|host| *host != node.address),
        ];
        names.map(|name| Some(self.hash(&spec.key.namespace, name?)))
    }

    fn hash(&self, namespace: &Namespace, name: &str) -> u64 {
        match name.parse::<IpAddr>() {
            Ok(address) => self.hasher.hash_one((namespace, address)),
            Err(_) => self.hasher.hash_one((namespace, name.to_ascii_lowercase())),
        }
    }
}
