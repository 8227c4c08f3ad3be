//! Formats a violation: the conflicting events in chronological order, followed by the command that reproduces the run.

use crate::{
    history::{Call, Fault, History, RunNanos, Step, WatchStream, keys::KeyCall},
    replay::{EventKind, LogReplay, Position},
};

/// The maximum length of a line, in characters. Longer ones are truncated.
const MAX_LINE_CHARS: usize = 600;

/// The description of a violation.
#[derive(Clone, Debug)]
pub struct Description {
    headline: String,
    timed_lines: Vec<(RunNanos, String)>,
    notes: Vec<String>,
}

impl Description {
    /// Creates a description whose headline summarizes the violation in one sentence.
    #[must_use]
    pub fn new(headline: impl Into<String>) -> Self {
        Self {
            headline: headline.into(),
            timed_lines: Vec::new(),
            notes: Vec::new(),
        }
    }

    /// Adds a call involved in the violation.
    #[must_use]
    pub fn call(mut self, call: &Call) -> Self {
        self.timed_lines.push((call.sent, format_call(call)));
        self
    }

    /// Adds a key-value call. The request and the response go on separate lines, because both may be long.
    #[must_use]
    pub fn key_call(mut self, call: &KeyCall) -> Self {
        let (sent, ended) = (format_time(call.sent), format_time(call.ended));
        let request = format!("{sent}: client {} calls {}: {:?}", call.client, call.node, call.txn);
        let response = format!("{ended}: client {} receives {:?}", call.client, call.answer);
        self.timed_lines.extend([(call.sent, request), (call.ended, response)]);
        self
    }

    /// Adds a line that describes one update received by a watcher.
    #[must_use]
    pub fn step(mut self, stream: &WatchStream, step: &Step) -> Self {
        self.timed_lines.push((step.at, format_step(stream, step)));
        self
    }

    /// Adds the log event at `position`.
    #[must_use]
    pub fn event(mut self, replay: &LogReplay, position: Position) -> Self {
        if position > 0 {
            self.notes.push(format_event(replay, position));
        }
        self
    }

    /// Adds a fault that was active when the violation occurred.
    #[must_use]
    pub fn fault(mut self, fault: &Fault) -> Self {
        let until = fault.until.map_or("the end".to_owned(), format_time);
        let line = format!(
            "{} to {until}: {} {:?} {}",
            format_time(fault.from),
            fault.kind,
            fault.nodes,
            fault.details
        );
        self.timed_lines.push((fault.from, line));
        self
    }

    /// Adds a line of text.
    #[must_use]
    pub fn line(mut self, text: impl Into<String>) -> Self {
        self.notes.push(text.into());
        self
    }

    /// Renders the description, including the seed and the command that reproduces the run.
    #[must_use]
    pub fn render(mut self, history: &History) -> String {
        self.timed_lines.sort();
        let mut text = self.headline;
        for line in self.timed_lines.iter().map(|(_, line)| line).chain(&self.notes) {
            text.push_str("\n    ");
            text.extend(line.chars().take(MAX_LINE_CHARS));
        }
        let run = &history.run;
        text.push_str(&format!(
            "\n    {} with seed {}; reproduce with: {}",
            run.harness, run.seed, run.replay
        ));
        text
    }
}

/// Formats a time on the recorder's clock, in seconds.
#[must_use]
pub fn format_time(at: RunNanos) -> String {
    format!("{}.{:06} s", at / 1_000_000_000, at / 1_000 % 1_000_000)
}

fn format_call(call: &Call) -> String {
    let node = call.node.as_deref().unwrap_or("an unknown node");
    let attempt = if call.attempt > 0 {
        format!(", attempt {}", call.attempt)
    } else {
        String::new()
    };
    let id = call
        .request_id
        .as_ref()
        .map_or(String::new(), |id| format!(", request id {id}"));
    format!(
        "{} to {}: client {} calls {node} (call {}{attempt}{id}): {:?} => {:?}",
        format_time(call.sent),
        format_time(call.ended),
        call.client,
        call.id,
        call.request,
        call.answer,
    )
}

fn format_step(stream: &WatchStream, step: &Step) -> String {
    let node = stream.node.as_deref().unwrap_or("an unknown node");
    format!(
        "{}: watch {} (watcher {}, {node}, {:?}, from {:?}) receives {:?} up to revision {}{}: {:?}",
        format_time(step.at),
        stream.id,
        stream.watcher,
        stream.selector,
        stream.start,
        step.kind,
        step.revision,
        step.reset
            .as_ref()
            .map_or(String::new(), |reset| format!(" (reset: {reset})")),
        step.changes,
    )
}

fn format_event(replay: &LogReplay, position: Position) -> String {
    let event = replay.event(position);
    let summary = match &event.kind {
        EventKind::Renewals(renewals) => format!("{} renewals", renewals.len()),
        EventKind::Expired(lease) => format!("lease {lease} expires"),
        EventKind::Txn { txn, result } => format!("{result:?} for {txn:?}"),
        EventKind::SetFormat => "the log format is upgraded".into(),
        EventKind::BatchDeregister => format!("a batch deregisters {} instances", event.changes.len()),
        EventKind::Command {
            request,
            reply,
            duplicate_of,
            ..
        } => {
            let retry_prefix = if duplicate_of.is_some() {
                "deduplicated retry of "
            } else {
                ""
            };
            format!("{retry_prefix}{request:?} => {:?}", reply.result)
        }
    };
    format!(
        "log: index {} (term {}), revision {}, lease time {}: {summary}",
        event.index,
        event.term,
        event.revision,
        format_time(event.clock_ns)
    )
}
