//! Reads and derives the ACLs of nodes, including the entry that marks a copy.

use super::wire::{Acl, AclEntry};
use crate::cli::import::{
    source::copy_host::{ImportId, MARK},
    verdict::digest,
};

const READ_PERMISSION: i32 = 1;
const ALL_PERMISSIONS: i32 = 31;
const DIGEST: &str = "digest";
/// No password has this hash. ZooKeeper also shows it in place of the real ones, unless the caller may change the ACL.
const NO_HASH: &str = ":x";

impl AclEntry {
    /// The mark depends on the data, so a program's `setData` makes a node its own.
    fn mark(id: ImportId, data: &[u8]) -> Self {
        Self {
            permissions: READ_PERMISSION,
            scheme: DIGEST.into(),
            id: format!("{MARK}-{id}-{:016x}{NO_HASH}", digest(&[data])),
        }
    }

    fn is_mark(&self) -> bool {
        self.scheme == DIGEST && self.id.starts_with(MARK)
    }
}

impl Acl {
    /// Returns true if anybody may do anything.
    pub(super) fn is_open(&self) -> bool {
        let of_anyone = self.0.iter().filter(|it| it.scheme == "world" && it.id == "anyone");
        of_anyone.fold(0, |granted, it| granted | it.permissions) & ALL_PERMISSIONS == ALL_PERMISSIONS
    }

    /// Returns the import whose copy a node with this ACL and `data` is.
    pub(super) fn copy_of(&self, data: &[u8]) -> Option<ImportId> {
        self.0.iter().find_map(|entry| {
            let id = ImportId::parse(entry.id.strip_prefix(MARK)?.split('-').nth(1)?)?;
            (*entry == AclEntry::mark(id, data)).then_some(id)
        })
    }

    /// Returns the ACL for a child, or `None` if ZooKeeper has hidden a part of this one.
    pub(super) fn for_child(&self) -> Option<Self> {
        let entries = Vec::from_iter(self.0.iter().filter(|it| !it.is_mark()).cloned());
        let is_hidden = |entry: &AclEntry| entry.scheme == DIGEST && entry.id.ends_with(NO_HASH);
        (!entries.iter().any(is_hidden)).then_some(Self(entries))
    }

    /// Adds a mark that holds while the node has `data`.
    pub(super) fn marked(&self, id: ImportId, data: &[u8]) -> Self {
        Self([&[AclEntry::mark(id, data)], self.0.as_slice()].concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acl(scheme: &str, id: &str) -> Acl {
        Acl(vec![AclEntry {
            permissions: ALL_PERMISSIONS,
            scheme: scheme.into(),
            id: id.into(),
        }])
    }

    #[test]
    fn mark_opens_nothing_and_ends_with_the_data() {
        let (protected, id) = (acl(DIGEST, "shop:c2VjcmV0"), ImportId(7));
        let copy = protected.marked(id, b"a");
        assert_eq!([copy.copy_of(b"a"), copy.copy_of(b"b")], [Some(id), None]);
        assert!(!copy.is_open() && acl("world", "anyone").marked(id, b"a").is_open());
        assert_eq!(copy.for_child(), Some(protected));
        assert_eq!(acl(DIGEST, "shop:x").for_child(), None);
    }
}
