//! Checks the settings with which a node forms or joins its cluster.

use std::path::Path;

use super::{Config, ConfigError, invalid};

impl Config {
    /// Returns the backup that this node loads. Only the node listed first does, so the others don't need the file. For
    /// them, `--restore` means that the cluster must not start without a backup.
    pub(crate) fn backup_to_load(&self) -> Option<&Path> {
        let is_first = self.initial_cluster.first().is_none_or(|(name, _)| *name == self.name);
        self.restore.as_deref().filter(|_| is_first)
    }

    /// Checks the settings that only matter on first start. The initial cluster must list this node at the correct peer
    /// address, and only the nodes in that list may restore a backup.
    pub fn check_initial_cluster(&self) -> Result<(), ConfigError> {
        if self.restore.is_some() && self.is_join_only() {
            let reason = "is only allowed on the nodes in --initial-cluster; a node that joins copies their data";
            return invalid("restore", reason);
        }
        let (name, address) = (&self.name, self.peer.advertise.as_ref().unwrap_or(&self.peer.listen));
        if self.is_join_only() {
            if self.seeds().iter().all(|seed| seed == address) {
                return invalid(
                    "join",
                    "lists only this node's own address: expected a running node of the cluster",
                );
            }
            return Ok(());
        }
        let reason = match self.initial_cluster.iter().find(|entry| entry.0 == *name) {
            None if !self.initial_cluster.is_empty() => format!("does not list this node: add {name}={address}"),
            Some((_, listed_address)) if listed_address != address && !address.ends_with(":0") => format!(
                "lists {name} at {listed_address}, but this node's peer address is {address}: \
                 if other nodes reach this node at the listed address, pass --peer-advertise-addr {listed_address}; \
                 otherwise, check --name"
            ),
            _ => return Ok(()),
        };
        invalid("initial-cluster", reason)
    }
}
