//! Formats a violation: the conflicting events in chronological order, followed by the command that reproduces the run.

use crate::{
    history::{Call, Fault, History, RunNanos, Step, WatchStream},
    replay::{EventKind, LogReplay, Position},
};

/// The maximum length of a line, in characters. Longer ones are truncated.
const LINE_MAX: usize = 600;

/// The description of a violation.
#[derive(Clone, Debug)]
pub struct Description {
    headline: String,
    lines: Vec<(RunNanos, String)>,
    notes: Vec<String>,
}

impl Description {
    /// Starts a description with one sentence that says what is wrong.
    #[must_use]
    pub fn new(headline: impl Into<String>) -> Self {
        Self {
            headline: headline.into(),
            lines: Vec::new(),
            notes: Vec::new(),
        }
    }

    /// Adds a call involved in the violation.
    #[must_use]
    pub fn call(mut self, call: &Call) -> Self {
        self.lines.push((call.sent, call_line(call)));
        self
    }

    /// Adds a watch step.
    #[must_use]
    pub fn step(mut self, stream: &WatchStream, step: &Step) -> Self {
        self.lines.push((step.at, step_line(stream, step)));
        self
    }

    /// Adds the log event at `position`.
    #[must_use]
    pub fn event(mut self, replay: &LogReplay, position: Position) -> Self {
        if position > 0 {
            self.notes.push(event_line(replay, position));
        }
        self
    }

    /// Adds a fault that was active at the time.
    #[must_use]
    pub fn fault(mut self, fault: &Fault) -> Self {
        let until = fault.until.map_or("the end".to_owned(), time);
        let line = format!(
            "{} to {until}: {} {:?} {}",
            time(fault.from),
            fault.kind,
            fault.nodes,
            fault.details
        );
        self.lines.push((fault.from, line));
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
        self.lines.sort();
        let mut text = self.headline;
        for line in self.lines.iter().map(|(_, line)| line).chain(&self.notes) {
            text.push_str("\n    ");
            text.extend(line.chars().take(LINE_MAX));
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
pub fn time(at: RunNanos) -> String {
    format!("{}.{:06} s", at / 1_000_000_000, at / 1_000 % 1_000_000)
}

fn call_line(call: &Call) -> String {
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
        time(call.sent),
        time(call.ended),
        call.client,
        call.id,
        call.request,
        call.answer,
    )
}

fn step_line(stream: &WatchStream, step: &Step) -> String {
    let node = stream.node.as_deref().unwrap_or("an unknown node");
    format!(
        "{}: watch {} (watcher {}, {node}, {:?}, from {:?}) receives {:?} up to revision {}{}: {:?}",
        time(step.at),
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

fn event_line(replay: &LogReplay, position: Position) -> String {
    let event = replay.event(position);
    let summary = match &event.kind {
        EventKind::Renewals(renewals) => format!("{} renewals", renewals.len()),
        EventKind::Expired(lease) => format!("lease {lease} expires"),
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
        time(event.clock_ns)
    )
}
