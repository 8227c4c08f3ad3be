//! Restores the events of services, the versions of keys and the timeline.

use std::sync::Arc;

use super::{InvalidSnapshot, StateBuilder, ValidationResult};
use crate::registry::{Format, HistoryBounds, KeyVersion, ServiceEvent, SnapshotItem, TimelineEntry};

impl StateBuilder {
    /// Returns true if the item belongs after the stored keys.
    pub(super) fn check_history_order(&mut self, item: &SnapshotItem) -> Result<bool, InvalidSnapshot> {
        let section = match item {
            SnapshotItem::ServiceEvent(_) => 1,
            SnapshotItem::KeyVersion(_) => 2,
            SnapshotItem::HistoryBounds(_) => 3,
            SnapshotItem::Timeline(_) => 4,
            SnapshotItem::Rule(_) => 5,
            SnapshotItem::Weight { .. } => 6,
            SnapshotItem::Request(_) => 7,
            _ => 0,
        };
        ensure!(
            section >= std::mem::replace(&mut self.history_section, section),
            "contents are out of order: only request ids may follow the history"
        );
        Ok(section > 0)
    }

    pub(super) fn add_history_bounds(&mut self, bounds: HistoryBounds) -> ValidationResult {
        let state = &mut self.state;
        ensure!(state.format.number >= Format::FOURTH, "the timeline needs log format 4");
        ensure!(state.history_bounds().is_none(), "duplicate bounds of the history");
        let is_sorted = bounds.prefixes_since.is_sorted_by(|a, b| a.0 < b.0);
        ensure!(
            is_sorted && bounds != HistoryBounds::default(),
            "invalid bounds of the history"
        );
        state.timeline.since_ms = bounds.timeline_since_ms;
        state.timeline.announcement = bounds.announcement;
        state.key_versions.since = bounds.versions_since;
        state.key_versions.prefixes_since = bounds.prefixes_since.into_iter().collect();
        Ok(())
    }

    pub(super) fn add_timeline_entry(&mut self, entry: Arc<TimelineEntry>) -> ValidationResult {
        let (state, id) = (&mut self.state, entry.id);
        ensure!(state.format.number >= Format::FOURTH, "the timeline needs log format 4");
        let is_past = [entry.first.revision, entry.last.revision, state.revision].is_sorted();
        ensure!(is_past, "entry {id} of the timeline has invalid revisions");
        let is_next = state.timeline.restore(entry, state.format.number);
        ensure!(
            is_next,
            "entry {id} of the timeline is out of order, or exceeds a limit"
        );
        Ok(())
    }

    pub(super) fn add_service_event(&mut self, event: &Arc<ServiceEvent>) -> ValidationResult {
        let (state, key) = (&mut self.state, &event.key);
        ensure!(
            state.format.number >= Format::THIRD,
            "an event of {key} needs log format 3"
        );
        let is_past = event.revision <= state.revision && event.recorded_at <= state.clock;
        ensure!(is_past, "an event of {key} is in the future");
        let is_next = state.service_history.restore(Arc::clone(event));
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
            version.revision.max(version.last_revision()) <= state.revision,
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
