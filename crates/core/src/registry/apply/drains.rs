//! Applies the commands that drain and undrain an instance (docs/design/leases.md).

use super::Applier;
use crate::{
    model::{InstanceKey, Text},
    registry::{Outcome, Rejection, TimelineKind},
};

impl Applier<'_> {
    pub(super) fn drain(&mut self, key: &InstanceKey) -> Result<Outcome, Rejection> {
        let changed = !self.state.drains.contains(key);
        match (self.state.instance(key).is_some(), changed) {
            (true, true) => {
                self.state.revision = self.next_revision();
                self.update_marks(key, |marks| (marks.drained, marks.rule) = (true, None));
                self.note_instance(key, TimelineKind::Drained, Text::new());
            }
            (true, false) => {}
            // A mistyped key must not look like a successful drain.
            (false, true) => return Err(Rejection::InstanceNotFound(key.clone())),
            // Restart the retention period. Like a lease renewal, this creates no revision.
            (false, false) => self.state.drains.remember(key, (), self.state.clock),
        }
        Ok(Outcome::DrainChanged { changed })
    }

    pub(super) fn undrain(&mut self, key: &InstanceKey) -> Result<Outcome, Rejection> {
        let changed = self.state.drains.remove(key);
        if changed {
            self.state.revision = self.next_revision();
            self.update_marks(key, |marks| marks.drained = false);
            self.note_instance(key, TimelineKind::Undrained, Text::new());
        } else if self.state.instance(key).is_none() {
            return Err(Rejection::InstanceNotFound(key.clone()));
        }
        Ok(Outcome::DrainChanged { changed })
    }
}
