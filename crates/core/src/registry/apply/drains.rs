//! Applies the commands that drain and undrain an instance (docs/design/leases.md).

use std::collections::BTreeSet;

use super::Applier;
use crate::{
    model::InstanceKey,
    registry::{Outcome, Rejection, TimelineKind},
};

impl Applier<'_> {
    fn covered_keys(&self, key: &InstanceKey) -> Result<BTreeSet<InstanceKey>, Rejection> {
        // A mistyped key must not look like a success.
        if self.state.instance(key).is_none() && !self.state.drains.contains(key) {
            return Err(Rejection::InstanceNotFound(key.clone()));
        }
        Ok(self.state.keys_at_endpoint_of(key))
    }

    pub(super) fn drain(&mut self, key: &InstanceKey) -> Result<Outcome, Rejection> {
        let (revision, mut changed) = (self.next_revision(), false);
        for key in &self.covered_keys(key)? {
            match self.state.drains.get(key).cloned() {
                None => {
                    (self.state.revision, changed) = (revision, true);
                    self.update_marks(key, |marks| (marks.drained, marks.rule) = (true, None));
                    self.note_drain(key, TimelineKind::Drained);
                }
                Some(_) if self.state.instance(key).is_some() => {}
                // Restart the retention period. Like a lease renewal, this creates no revision.
                Some(process) => self.state.drains.remember(key, process, self.state.clock),
            }
        }
        Ok(Outcome::DrainChanged { changed })
    }

    pub(super) fn undrain(&mut self, key: &InstanceKey) -> Result<Outcome, Rejection> {
        let (revision, mut changed) = (self.next_revision(), false);
        for key in &self.covered_keys(key)? {
            if self.state.drains.remove(key) {
                (self.state.revision, changed) = (revision, true);
                self.update_marks(key, |marks| marks.drained = false);
                self.note_drain(key, TimelineKind::Undrained);
            }
        }
        Ok(Outcome::DrainChanged { changed })
    }
}
