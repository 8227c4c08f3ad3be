//! Restores the events of services and the versions of keys.

use std::sync::Arc;

use super::{InvalidSnapshot, StateBuilder, ValidationResult};
use crate::registry::{Format, KeyVersion, ServiceEvent};

impl StateBuilder {
    pub(super) fn has_history(&self) -> bool {
        self.state.service_history.count() > 0 || self.state.key_versions.size_bytes() > 0
    }

    pub(super) fn add_service_event(&mut self, event: &Arc<ServiceEvent>) -> ValidationResult {
        let (state, key) = (&mut self.state, &event.key);
        ensure!(
            state.format.number >= Format::THIRD,
            "an event of {key} needs log format 3"
        );
        let is_past = event.revision <= state.revision && event.recorded_at <= state.clock;
        ensure!(is_past, "an event of {key} is in the future");
        let is_next = state.key_versions.size_bytes() == 0 && state.service_history.restore(Arc::clone(event));
        ensure!(is_next, "an event of {key} is out of order, or exceeds a limit");
        Ok(())
    }

    pub(super) fn add_key_version(&mut self, mut version: Arc<KeyVersion>) -> ValidationResult {
        let state = &mut self.state;
        // The newest version usually has the current value, so share the allocation.
        if let Some(stored) = state.keys.get(&version.key)
            && version.value.as_ref() == Some(&stored.value)
            && let Some(version) = Arc::get_mut(&mut version)
        {
            version.value = Some(stored.value.clone());
        }
        let key = version.key.escape_ascii();
        ensure!(
            state.is_versioned(&version.key),
            "key {key} has a version, but no versioned prefix"
        );
        ensure!(
            version.revision <= state.revision,
            "a version of key {key} is in the future"
        );
        let is_next = state.key_versions.restore(&version);
        ensure!(is_next, "a version of key {key} is out of order, or exceeds a limit");
        Ok(())
    }

    pub(super) fn check_losses(&self) -> ValidationResult {
        for loss in self.state.service_history.losses(None, None) {
            let is_empty = !self.state.summaries.services.contains_key(&loss.key.service_key());
            ensure!(is_empty, "the service of {} is lost, but has instances", loss.key);
        }
        Ok(())
    }
}
