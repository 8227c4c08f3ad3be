//! The paths that a caller may see, read and write.
//!
//! A path in a mount needs a grant on its service, and any other path one on its node's key. Clients walk down from
//! the root, so the ancestors of such paths can be seen, and created empty.

use bytes::Bytes;

use super::{
    tree::{Tree, mount_at},
    wire::{Action, Operation, Query, Read, Request},
};
use crate::{
    agent::{backend::Access, error::Result},
    model::{
        KeyRange, Pattern, Role, Scope, Selector,
        zookeeper::{
            DATA_KEYS,
            path::{self, ROOT},
        },
    },
    mount::{Adapter, Mounts},
    wire::text::truncate,
};

/// Curator reads this node on each connection.
const ENSEMBLE_CONFIG: &str = "/zookeeper/config";
/// A grant must cover whichever number a sequential node gets.
const SEQUENCE_NUMBERS: [&str; 2] = ["0000000001", "2147483647"];

#[derive(Clone, Copy)]
pub(super) struct Permissions<'a> {
    pub(super) mounts: &'a Mounts,
    pub(super) access: &'a Access,
}

impl Permissions<'_> {
    pub(super) fn check_request(self, tree: Tree<'_>, request: &Request) -> Result<()> {
        match request {
            _ if self.access.is_unrestricted(Role::Write) => Ok(()),
            Request::Write(operation) => self.check_operation(operation),
            Request::Multi(operations) => {
                self.require(self.access.has_token(), Role::Write, ROOT)?;
                operations.iter().try_for_each(|it| self.check_operation(it))
            }
            Request::Read(read) => self.check_read(tree, read),
            Request::MultiRead(reads) => reads.iter().try_for_each(|(_, read)| self.check_read(tree, read)),
            Request::CountDescendants { path } => self.require_visible(path),
            // These only concern the caller's own session. Its events are checked on delivery.
            Request::ListEphemerals { .. }
            | Request::Sync { .. }
            | Request::SetWatches { .. }
            | Request::Acknowledge
            | Request::WhoAmI
            | Request::Authenticate(_)
            | Request::Close
            | Request::TooLarge
            | Request::Unimplemented => Ok(()),
        }
    }

    fn check_operation(self, Operation { path, action }: &Operation) -> Result<()> {
        let is_allowed = match action {
            Action::Check { .. } => return self.require_visible(path),
            Action::Create { mode, .. } if mode.is_sequential => SEQUENCE_NUMBERS
                .iter()
                .all(|number| self.allows(Role::Write, &format!("{path}{number}"))),
            Action::Create { data, mode, .. } if !mode.is_ephemeral && data.as_ref().is_none_or(Bytes::is_empty) => {
                self.allows(Role::Write, path) || (self.access.has_token() && self.is_ancestor(path))
            }
            _ => self.allows(Role::Write, path),
        };
        self.require(is_allowed, Role::Write, path)
    }

    fn check_read(self, tree: Tree<'_>, Read { path, query }: &Read) -> Result<()> {
        if matches!(query, Query::Data { .. }) && tree.stored.get(path).is_some_and(|node| !node.data.is_empty()) {
            return self.require(self.allows(Role::Read, path), Role::Read, path);
        }
        // Curator asks for a child that doesn't exist, to find out whether its parent does.
        if matches!(query, Query::Exists { .. }) && !tree.exists(path) && self.is_in_own_service(path) {
            return Ok(());
        }
        self.require_visible(path)
    }

    fn is_in_own_service(self, path: &str) -> bool {
        let is_own = |it: Selector| matches!(it.scope, Scope::Services(_)) && self.access.allows_all(Role::Read, &it);
        path::is_valid(path) && path != ROOT && self.selectors_below(path::split(path).0).any(is_own)
    }

    pub(super) fn require_visible(self, path: &str) -> Result<()> {
        self.require(self.shows(path), Role::Read, path)
    }

    fn require(self, is_allowed: bool, role: Role, path: &str) -> Result<()> {
        self.access
            .require(is_allowed, role, format_args!("the node {:?}", truncate(path)))
    }

    /// Returns true if the caller may know of the node.
    pub(super) fn shows(self, path: &str) -> bool {
        self.access.is_unrestricted(Role::Read)
            || self.allows(Role::Read, path)
            || self.is_ancestor(path)
            || (path == ENSEMBLE_CONFIG && mount_at(self.mounts, path).is_none())
    }

    /// Returns the names of the children that the caller may know of.
    pub(super) fn children<'t>(self, tree: Tree<'t>, path: &str) -> Vec<&'t str> {
        let mut children = tree.children(path);
        if !self.shows_all_children(tree, path) {
            children.retain(|name| self.shows(&format!("{}/{name}", path::as_prefix(path))));
        }
        children
    }

    fn shows_all_children(self, tree: Tree<'_>, path: &str) -> bool {
        let has_no_stored = || {
            tree.stored
                .entries
                .get(path)
                .is_none_or(|node| node.children.is_empty())
        };
        let covers = |it: &Pattern| it.covers_range(&KeyRange::with_prefix(keys_below(path).as_bytes()));
        self.access.is_unrestricted(Role::Read)
            || (self
                .selectors_below(path)
                .all(|it| self.access.allows_all(Role::Read, &it))
                && (has_no_stored() || self.access.has_key_grant(Role::Read, covers)))
    }

    fn allows(self, role: Role, path: &str) -> bool {
        if let Some(mount) = mount_at(self.mounts, path) {
            return mount
                .selector_below(path)
                .is_some_and(|it| self.access.allows_all(role, &it));
        }
        let is_own_service = |it: Selector| matches!(it.scope, Scope::Services(_)) && self.access.allows_all(role, &it);
        self.selectors_below(path).any(is_own_service)
            || self.access.allows_key(role, format!("{DATA_KEYS}{path}").as_bytes())
    }

    /// Returns true if a grant names something below the path, which can't be an instance itself.
    fn is_ancestor(self, path: &str) -> bool {
        let prefix = keys_below(path);
        let is_below = |(Pattern::Exact(text) | Pattern::Prefix(text)): &Pattern| text.starts_with(&prefix);
        let leads_to_grant = self.access.has_key_grant(Role::Read, is_below)
            || self
                .selectors_below(path)
                .any(|it| self.access.allows_some(Role::Read, &it));
        path == ROOT || (leads_to_grant && mount_at(self.mounts, path).is_none())
    }

    /// Returns what each mount can have at the path or below it.
    fn selectors_below(self, path: &str) -> impl Iterator<Item = Selector> {
        let mounts = self.mounts.for_adapter(Adapter::Zookeeper);
        mounts.filter_map(|mount| mount.selector_below(path::as_prefix(path)))
    }
}

fn keys_below(path: &str) -> String {
    format!("{DATA_KEYS}{}/", path::as_prefix(path))
}
