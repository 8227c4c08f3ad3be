//! Groups a watch's messages into steps (sets of changes that are applied together), and records each watch stream in
//! the history.

use roster_core::wire::{
    ApiError,
    v1::{self, change, reset, watch_response::Kind},
};

use super::{
    reads::age_ns,
    send::INVALID_REVISION,
    test_data::{key_from_wire, record_from_wire},
};
use crate::{
    history::{Change, Event, Selector, Start, Step, StepKind, StreamEnd, WatchStream},
    recorder::Recorder,
};

/// The end reason recorded when the client cancels a watch.
const CANCELED: &str = "CANCELED";

/// The result of adding a message to a [`StepAssembler`].
pub(super) enum AssemblyResult {
    /// More messages must arrive before the changes can be applied.
    Incomplete,
    /// A complete set of changes, to be applied together.
    Step(Step),
    /// The watch ended with the given reason.
    Canceled(String),
}

/// Accumulates watch messages until they form a complete snapshot, batch of changes or progress notification.
#[derive(Debug, Default)]
pub(super) struct StepAssembler {
    step: Option<Step>,
}

impl StepAssembler {
    /// Adds a message that was received at time `at`.
    pub(super) fn add(&mut self, message: v1::WatchResponse, at: u64) -> AssemblyResult {
        let kind = match message.kind() {
            Kind::Snapshot => StepKind::Snapshot,
            Kind::Changes => StepKind::Changes,
            Kind::Progress => StepKind::Progress,
            Kind::Canceled => return AssemblyResult::Canceled(cancel_reason(message.status)),
            Kind::Unspecified => return AssemblyResult::Canceled("message kind is unspecified".to_owned()),
        };
        let position = message.position.as_ref().map(|position| position.revision);
        let age_ns = message.header.as_ref().and_then(age_ns);
        let starts_new_step = message.reset.is_some() || self.step.as_ref().is_some_and(|step| step.kind != kind);
        let mut step = match self.step.take() {
            Some(step) if !starts_new_step => step,
            _ => Step {
                at,
                kind,
                revision: INVALID_REVISION,
                age_ns: None,
                reset: message.reset.as_ref().map(|reset| reset_reason_name(reset.reason())),
                changes: Vec::new(),
            },
        };
        (step.at, step.age_ns) = (at, age_ns);
        step.changes.extend(message.changes.into_iter().map(change_from_wire));
        if message.more {
            self.step = Some(step);
            return AssemblyResult::Incomplete;
        }
        // If the last message has no resume position, record an invalid revision, which the checkers reject.
        step.revision = position.unwrap_or(INVALID_REVISION);
        AssemblyResult::Step(step)
    }
}

fn change_from_wire(change: v1::Change) -> Change {
    let reason = match change.reason() {
        change::Reason::Unspecified => None,
        change::Reason::Deregistered => Some("DEREGISTERED"),
        change::Reason::Expired => Some("EXPIRED"),
        change::Reason::Revoked => Some("REVOKED"),
        change::Reason::LeftSelector => Some("LEFT_SELECTOR"),
    };
    let put = (change.kind() == change::Kind::Put).then(|| record_from_wire(change.instance.unwrap_or_default()));
    Change {
        revision: change.revision,
        key: match &put {
            Some(put) => put.key.clone(),
            None => change.removed.as_ref().map(key_from_wire).unwrap_or_default(),
        },
        put,
        reason: reason.map(str::to_owned),
    }
}

/// Returns the API's name for a reset reason.
pub(super) fn reset_reason_name(reason: reset::Reason) -> String {
    match reason {
        reset::Reason::Unspecified => "UNSPECIFIED",
        reset::Reason::Compacted => "COMPACTED",
        reset::Reason::Lagged => "LAGGED",
        reset::Reason::OtherCluster => "OTHER_CLUSTER",
    }
    .to_owned()
}

fn cancel_reason(status: Option<tonic_types::Status>) -> String {
    let status = status.unwrap_or_default();
    match ApiError::from_proto(&status) {
        Some(detail) => detail.reason.name().to_owned(),
        None if status.code == 0 => CANCELED.to_owned(),
        None => format!("{:?}", tonic::Code::from(status.code)),
    }
}

/// An open watch stream, written to the history on drop. If `end` isn't called, the stream is recorded as still open at
/// the end of the run.
pub(super) struct WatchRecording {
    recorder: Recorder,
    stream: Option<WatchStream>,
}

impl WatchRecording {
    /// Starts recording a stream. Call this before the request is sent.
    pub(super) fn begin(
        recorder: &Recorder,
        watcher: u64,
        node: Option<String>,
        selector: Selector,
        start: Start,
    ) -> Self {
        Self {
            recorder: recorder.clone(),
            stream: Some(WatchStream {
                id: recorder.next_id(),
                watcher,
                node,
                opened: recorder.now(),
                selector,
                start,
                max_age_ns: None,
                slow: false,
                steps: Vec::new(),
                ended: None,
            }),
        }
    }

    /// Records the watch's `max_age`: the maximum staleness that the client accepts.
    pub(super) fn with_max_age(mut self, max_age_ns: Option<u64>) -> Self {
        if let Some(stream) = &mut self.stream {
            stream.max_age_ns = max_age_ns;
        }
        self
    }

    /// Marks the watcher as slow, which means that it sometimes stops reading for a while.
    pub(super) fn with_slow_reader(mut self, slow: bool) -> Self {
        if let Some(stream) = &mut self.stream {
            stream.slow = slow;
        }
        self
    }

    /// Sets the node that serves the stream.
    pub(super) fn set_node(&mut self, node: Option<String>) {
        if let Some(stream) = &mut self.stream {
            stream.node = node;
        }
    }

    /// Records a snapshot, a batch of changes or a progress notification that the stream has delivered.
    pub(super) fn add_step(&mut self, step: Step) {
        if let Some(stream) = &mut self.stream {
            stream.steps.push(step);
        }
    }

    /// Returns the resume position: the revision of the last snapshot, batch of changes or progress notification.
    pub(super) fn position(&self) -> Option<i64> {
        let steps = &self.stream.as_ref()?.steps;
        steps.last().map(|step| step.revision)
    }

    /// Ends the stream with the given reason.
    pub(super) fn end(mut self, reason: impl Into<String>) {
        let at = self.recorder.now();
        if let Some(stream) = &mut self.stream {
            stream.ended = Some(StreamEnd {
                at,
                reason: reason.into(),
            });
        }
    }
}

impl Drop for WatchRecording {
    fn drop(&mut self) {
        if let Some(stream) = self.stream.take() {
            self.recorder.record(Event::Watch(stream));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(kind: Kind, revisions: &[i64], more: bool, position: Option<i64>) -> v1::WatchResponse {
        let put = |&revision: &i64| v1::Change {
            kind: change::Kind::Put.into(),
            instance: Some(v1::Instance::default()),
            revision,
            ..v1::Change::default()
        };
        v1::WatchResponse {
            kind: kind.into(),
            changes: revisions.iter().map(put).collect(),
            more,
            position: position.map(|revision| v1::Position {
                revision,
                ..v1::Position::default()
            }),
            ..v1::WatchResponse::default()
        }
    }

    fn step(result: AssemblyResult) -> Step {
        match result {
            AssemblyResult::Step(step) => step,
            AssemblyResult::Incomplete => panic!("the step is incomplete"),
            AssemblyResult::Canceled(reason) => panic!("{reason}"),
        }
    }

    #[test]
    fn messages_are_assembled_into_a_step() {
        let mut assembler = StepAssembler::default();
        assert!(matches!(
            assembler.add(message(Kind::Changes, &[5, 6], true, None), 1),
            AssemblyResult::Incomplete
        ));
        let assembled = step(assembler.add(message(Kind::Changes, &[7], false, Some(7)), 2));
        assert_eq!((assembled.at, assembled.revision, assembled.changes.len()), (2, 7, 3));
        let progress = step(assembler.add(message(Kind::Progress, &[], false, Some(9)), 3));
        assert_eq!((progress.kind, progress.revision), (StepKind::Progress, 9));
    }

    #[test]
    fn snapshot_discards_incomplete_batch_of_changes() {
        let mut assembler = StepAssembler::default();
        assembler.add(message(Kind::Changes, &[5], true, None), 1);
        let mut reset = message(Kind::Snapshot, &[6], false, Some(8));
        reset.reset = Some(v1::Reset {
            reason: reset::Reason::Lagged.into(),
        });
        let snapshot = step(assembler.add(reset, 2));
        assert_eq!((snapshot.changes.len(), snapshot.reset.as_deref()), (1, Some("LAGGED")));
    }

    #[test]
    fn missing_position_becomes_invalid_revision() {
        let assembled = step(StepAssembler::default().add(message(Kind::Changes, &[5], false, None), 1));
        assert_eq!(assembled.revision, INVALID_REVISION);
    }
}
