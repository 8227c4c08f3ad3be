//! Checks watches: after each step (an atomic update that the watcher received), the watcher's view must equal the
//! registry's state at the watch position, restricted to the watch's selector.
//!
//! The checker walks each stream step by step, and derives the expected changes between two watch positions from the
//! log. For each changed record, the watch must deliver the latest version if it matches the selector, or a removal if
//! only the previous version matched. Each kind of discrepancy maps to an invariant:
//!
//! | | |
//! |---|---|
//! | W1 | a record that the selector doesn't match |
//! | W2 | changes out of order, within or across steps; a watch position that moves backwards |
//! | W3 | a change that is delivered twice |
//! | W4 | a change that is never delivered |
//! | W5 | a revision whose changes are split across steps |
//! | W6 | a change that is missing right after a resume; a view that is replaced without a reset |
//! | W7 | a progress notification that skips an undelivered change or moves backwards |
//! | W8 | (in `reads`) a snapshot that isn't the state at its position |
//! | W10 | a change that isn't in the log |
//! | W12 | after a resume, a change at or before the requested position |
//! | W13 | a record or removal reason that differs from the log |

use std::collections::{BTreeMap, HashMap};

use super::{CheckInput, Findings};
use crate::{
    description::Description,
    history::{Change, Key, Record, Selector, Start, Step, StepKind, WatchStream},
    replay::{is_same_record, matches, reason_name},
};

pub(super) fn check(input: &CheckInput<'_>, findings: &mut Findings<'_>) {
    for stream in &input.history.watches {
        StreamChecker::new(input, stream).run(findings);
    }
}

/// Returns the id of the invariant to report for an unexpected record in a watch. If nothing is wrong with the record
/// itself, returns `W8`, the catch-all for an incorrect snapshot.
pub(super) fn violated_invariant(input: &CheckInput<'_>, selector: &Selector, record: &Record) -> &'static str {
    let version = input
        .replay
        .records
        .version_created_at(&record.key, record.mod_revision);
    match version.and_then(|version| version.stored.as_ref()) {
        None => "W10",
        Some(stored) if !is_same_record(record, stored) => "W13",
        Some(stored) if !matches(selector, stored) => "W1",
        Some(_) => "W8",
    }
}

/// A change that the watch should already have delivered.
struct OverdueChange {
    revision: i64,
    step: usize,
    /// The invariant to report if the change never arrives.
    invariant_if_missing: &'static str,
    /// The invariant to report as violated if the change arrives in a later watch update.
    invariant_if_late: &'static str,
}

/// The result of checking a single change.
enum ChangeStatus {
    /// The change belongs to the watch update that is being checked.
    New,
    /// The change is at or before the watch's previous position, so it is late or a duplicate.
    Outdated,
    /// The log has no such change.
    Invalid,
}

/// A change to a single record, delivered to a watcher as part of a batch.
enum DeliveredChange {
    /// A put with the given `mod_revision`, or a removal if `None`.
    Valid(Option<i64>),
    /// An invalid change, which has already been reported.
    Invalid,
}

/// The state of the checker while it follows one stream.
struct StreamChecker<'c, 'a> {
    input: &'c CheckInput<'a>,
    stream: &'c WatchStream,
    /// The revision up to which the view is complete, or `None` if there is no view yet.
    position: Option<i64>,
    /// The `mod_revision` of each record in the view. Excludes records delivered only by earlier streams.
    view: HashMap<&'c str, i64>,
    overdue: BTreeMap<&'c str, OverdueChange>,
    /// True if this is a resumed stream that hasn't delivered anything yet.
    just_resumed: bool,
}

impl<'c, 'a> StreamChecker<'c, 'a> {
    fn new(input: &'c CheckInput<'a>, stream: &'c WatchStream) -> Self {
        let position = match stream.start {
            Start::After(revision) => Some(revision),
            Start::Snapshot | Start::Now => None,
        };
        Self {
            input,
            stream,
            position,
            view: HashMap::new(),
            overdue: BTreeMap::new(),
            just_resumed: position.is_some(),
        }
    }

    fn run(mut self, findings: &mut Findings<'_>) {
        if self.just_resumed {
            findings.count_checked("W6", 1);
            findings.count_checked("W12", 1);
        }
        for (step_index, step) in self.stream.steps.iter().enumerate() {
            if step.revision > self.input.replay.last_revision() {
                // The `order` module reports revisions beyond the end of the log as data loss.
                return;
            }
            match step.kind {
                StepKind::Snapshot => self.check_snapshot(step, findings),
                StepKind::Changes => self.check_changes(step_index, step, findings),
                StepKind::Progress => self.check_progress(step_index, step, findings),
            }
            self.just_resumed = false;
        }
        for (key, pending) in &self.overdue {
            let description = Description::new(format!(
                "the change to {key} at revision {} was never delivered, although the watch reported a later position",
                pending.revision
            ));
            let description = description.step(self.stream, &self.stream.steps[pending.step]);
            findings.add_violation(
                pending.invariant_if_missing,
                self.describe_event(pending.revision, description),
            );
        }
    }

    fn describe_event(&self, revision: i64, description: Description) -> Description {
        match self.input.replay.event_for_revision(revision) {
            Some((position, _)) => description.event(self.input.replay, position),
            None => description,
        }
    }

    fn add_violation(&self, checker: &'static str, step: &Step, message: String, findings: &mut Findings<'_>) {
        findings.add_violation(checker, Description::new(message).step(self.stream, step));
    }

    fn check_snapshot(&mut self, step: &'c Step, findings: &mut Findings<'_>) {
        let was_requested = self.stream.start == Start::Snapshot && self.position.is_none();
        if !was_requested && step.reset.is_none() {
            self.add_violation("W6", step, "a view was replaced without a reset".into(), findings);
        }
        let other_cluster = step.reset.as_deref() == Some("OTHER_CLUSTER");
        if let Some(position) = self
            .position
            .filter(|position| step.revision < *position && !other_cluster)
        {
            let checker = if self.just_resumed { "W12" } else { "W2" };
            let message = format!(
                "a snapshot at revision {} arrived when the watch was already at {position}",
                step.revision
            );
            self.add_violation(checker, step, message, findings);
        }
        self.position = Some(step.revision);
        self.view = step
            .changes
            .iter()
            .filter_map(|change| change.put.as_ref())
            .map(|record| (record.key.as_str(), record.mod_revision))
            .collect();
    }

    fn check_progress(&mut self, step_index: usize, step: &'c Step, findings: &mut Findings<'_>) {
        findings.count_checked("W7", 1);
        if let Some(position) = self.position {
            if step.revision < position {
                let checker = if self.just_resumed { "W12" } else { "W7" };
                let message = format!("progress moved backwards from {position} to {}", step.revision);
                return self.add_violation(checker, step, message, findings);
            }
            let missing = if self.just_resumed { "W6" } else { "W7" };
            self.record_overdue_changes(position, step.revision, step_index, &BTreeMap::new(), (missing, "W7"));
        }
        if self.stream.start != Start::Snapshot || self.position.is_some() {
            self.position = Some(step.revision);
        }
    }

    fn check_changes(&mut self, step_index: usize, step: &'c Step, findings: &mut Findings<'_>) {
        for checker in ["W1", "W2", "W3", "W10", "W13"] {
            findings.count_checked(checker, step.changes.len());
        }
        findings.count_checked("W4", 1);
        findings.count_checked("W5", 1);
        let first = step.changes.iter().map(|change| change.revision).min();
        let position = match (self.position, self.stream.start) {
            (Some(position), _) => position,
            // The start position is unknown, so assume that the watch started just before its first change.
            (None, Start::Now) => first.unwrap_or(step.revision).saturating_sub(1),
            (None, _) => {
                return self.add_violation("W6", step, "changes arrived before the first snapshot".into(), findings);
            }
        };
        if step.revision <= position {
            let checker = if self.just_resumed { "W12" } else { "W2" };
            let message = format!(
                "a step ends at revision {}, but the watch was already at {position}",
                step.revision
            );
            self.add_violation(checker, step, message, findings);
        }
        self.check_order(step, findings);
        let mut delivered = BTreeMap::new();
        for change in &step.changes {
            let delivery = match self.check_change(position, step, change, findings) {
                ChangeStatus::New => DeliveredChange::Valid(change.put.as_ref().map(|record| record.mod_revision)),
                ChangeStatus::Invalid => DeliveredChange::Invalid,
                ChangeStatus::Outdated => continue,
            };
            if delivered.insert(change.key.as_str(), delivery).is_some() {
                let message = format!("a step contains two changes to {}", change.key);
                self.add_violation("W3", step, message, findings);
            }
            match &change.put {
                Some(record) => self.view.insert(&change.key, record.mod_revision),
                None => self.view.remove(change.key.as_str()),
            };
        }
        let missing = if self.just_resumed { "W6" } else { "W4" };
        self.record_overdue_changes(position, step.revision, step_index, &delivered, (missing, "W2"));
        self.position = Some(step.revision.max(position));
    }

    /// Checks that the changes in one watch update are sorted by revision, then by key.
    fn check_order(&self, step: &Step, findings: &mut Findings<'_>) {
        let violation = step.changes.windows(2).find(|pair| {
            let (previous, next) = (&pair[0], &pair[1]);
            // Skip duplicate keys, which `check_changes` reports (W3).
            previous.key != next.key
                && (previous.revision, key_components(&previous.key)) > (next.revision, key_components(&next.key))
        });
        if let Some(pair) = violation {
            let message = format!(
                "{} at revision {} follows {} at revision {}",
                pair[1].key, pair[1].revision, pair[0].key, pair[0].revision
            );
            self.add_violation("W2", step, message, findings);
        }
    }

    fn check_change(
        &mut self,
        position: i64,
        step: &Step,
        change: &'c Change,
        findings: &mut Findings<'_>,
    ) -> ChangeStatus {
        let revision = change
            .put
            .as_ref()
            .map_or(change.revision, |record| record.mod_revision);
        let violation = match &change.put {
            Some(record) => self.find_put_violation(step, change, record),
            None => self.find_removal_violation(step, change),
        };
        if let Some((checker, message)) = violation {
            self.add_violation(checker, step, message, findings);
            return ChangeStatus::Invalid;
        }
        if revision > position {
            return ChangeStatus::New;
        }
        let key = change.key.as_str();
        let late = self.overdue.get(key).filter(|pending| pending.revision == revision);
        let already_in_view = self.view.get(key).copied() == change.put.as_ref().map(|record| record.mod_revision);
        let (checker, message) = match late {
            Some(pending) => (pending.invariant_if_late, "arrived too late"),
            None if self.just_resumed => ("W12", "is before the requested start"),
            None if already_in_view => ("W3", "was delivered twice"),
            None => ("W2", "is older than the view"),
        };
        if late.is_some() {
            self.overdue.remove(key);
        }
        let message = format!("the change to {key} at revision {revision} {message}: the position was {position}");
        let description = self.describe_event(revision, Description::new(message).step(self.stream, step));
        findings.add_violation(checker, description);
        ChangeStatus::Outdated
    }

    fn find_put_violation(&self, step: &Step, change: &Change, record: &Record) -> Option<(&'static str, String)> {
        let key = &change.key;
        match violated_invariant(self.input, &self.stream.selector, record) {
            "W10" => {
                return Some((
                    "W10",
                    format!("the log has no {key} at revision {}", record.mod_revision),
                ));
            }
            "W13" => {
                let version = self.input.replay.records.version_at(key, record.mod_revision)?;
                let stored = version.stored.as_ref()?;
                return Some(("W13", format!("{key} should be {:?}", stored.record)));
            }
            "W1" => {
                return Some((
                    "W1",
                    format!("the selector does not match {key} at revision {}", record.mod_revision),
                ));
            }
            _ => {}
        }
        if record.mod_revision > step.revision {
            let message = format!(
                "{key} at revision {} is newer than the step that delivered it",
                record.mod_revision
            );
            return Some(("W2", message));
        }
        // After installing a snapshot, a node sends a diff in which every change carries the revision of the whole
        // batch.
        let is_snapshot_diff = change.revision == step.revision && record.mod_revision < step.revision;
        if change.revision != record.mod_revision && !is_snapshot_diff {
            let message = format!(
                "the change to {key} at revision {} was delivered with revision {}",
                record.mod_revision, change.revision
            );
            return Some(("W13", message));
        }
        None
    }

    fn find_removal_violation(&self, step: &Step, change: &Change) -> Option<(&'static str, String)> {
        let (key, revision) = (&change.key, change.revision);
        let records = &self.input.replay.records;
        let selected = |version: &crate::replay::Version| {
            let stored = version.stored.as_ref();
            stored.is_some_and(|stored| matches(&self.stream.selector, stored))
        };
        let Some(version) = records.version_created_at(key, revision) else {
            let is_snapshot_diff =
                revision == step.revision && change.reason.as_deref().is_none_or(|it| it == LEFT_SELECTOR);
            let is_gone = records
                .version_at(key, revision)
                .is_some_and(|version| !selected(version));
            let is_valid = is_snapshot_diff && is_gone;
            return (!is_valid).then(|| ("W10", format!("the log does not remove {key} at revision {revision}")));
        };
        if selected(version) {
            return Some(("W10", format!("the log does not remove {key} at revision {revision}")));
        }
        let reason = match &version.stored {
            Some(_) => Some(LEFT_SELECTOR),
            None => version.reason.map(reason_name),
        };
        let reported = change.reason.as_deref();
        (reported.is_some() && reported != reason).then(|| {
            (
                "W13",
                format!("wrong removal reason for {key} at revision {revision}: expected {reason:?}"),
            )
        })
    }

    /// Finds the changes in `(after, through]` that are missing from a watch update, and records them as overdue.
    fn record_overdue_changes(
        &mut self,
        after: i64,
        through: i64,
        step: usize,
        delivered: &BTreeMap<&str, DeliveredChange>,
        (missing, late): (&'static str, &'static str),
    ) {
        let records = &self.input.replay.records;
        let selector = &self.stream.selector;
        let visible_version = |key: &str, revision: i64| {
            let stored = records.at(key, revision).filter(|stored| matches(selector, stored));
            stored.map(|stored| stored.record.mod_revision)
        };
        for (revision, key) in records.changed_between(selector, after, through) {
            let (before, now) = (visible_version(key, after), visible_version(key, through));
            match delivered.get(key.as_str()) {
                // The change was already reported as invalid, so don't also report it as missing.
                Some(DeliveredChange::Invalid) => continue,
                Some(DeliveredChange::Valid(delivery)) if *delivery == now => continue,
                None if before.is_none() && now.is_none() => continue,
                Some(DeliveredChange::Valid(_)) | None => {}
            }
            // All changes in a revision must arrive together. If this update contains other changes from the same
            // revision and the missing change arrives later, report a split revision (W5).
            let split = delivered
                .keys()
                .any(|other| records.version_created_at(other, revision).is_some());
            let late = if split { "W5" } else { late };
            let pending = OverdueChange {
                revision,
                step,
                invariant_if_missing: missing,
                invariant_if_late: late,
            };
            self.overdue.insert(key, pending);
        }
    }
}

const LEFT_SELECTOR: &str = "LEFT_SELECTOR";

/// Splits a key into its components. Keys sort by component, not as plain strings.
fn key_components(key: &Key) -> Vec<&str> {
    key.splitn(3, '/').collect()
}
