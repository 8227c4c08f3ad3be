//! The keys in etcd mounts that lost a serving instance in compacted revisions.

use std::sync::Arc;

use super::Deletions;
use crate::{
    model::Revision,
    mount::{Adapter, Mount, Mounts},
    registry::Change,
};

/// One [`Deletions`] for each etcd mount. Clones are cheap.
#[derive(Clone, Debug, Default)]
pub struct MountDeletions(pub(super) Vec<(Arc<Mount>, Deletions)>);

impl MountDeletions {
    pub(super) fn new(mounts: &Mounts) -> Self {
        let empty = |mount: &Mount| (Arc::new(mount.clone()), Deletions::default());
        Self(mounts.for_adapter(Adapter::Etcd).map(empty).collect())
    }

    pub fn of(&self, mount: &Mount) -> Option<&Deletions> {
        let (_, deletions) = self.0.iter().find(|(other, _)| **other == *mount)?;
        Some(deletions)
    }

    pub(super) fn record(&mut self, change: &Change) {
        for (mount, deletions) in &mut self.0 {
            if let Some(key) = mount.vacated_key(change) {
                deletions.record(key.as_bytes(), change.revision);
            }
        }
    }

    /// Marks the deletions up to and including `revision` as unknown.
    pub(super) fn restart_after(&mut self, revision: Revision) {
        for (_, deletions) in &mut self.0 {
            *deletions = Deletions::starting_after(revision);
        }
    }
}
