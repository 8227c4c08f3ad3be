//! Groups the events of a history by kind, and reads and writes them as JSON lines.

use std::{
    fs::File,
    io::{self, BufRead, BufReader, BufWriter, Write},
    path::{Path, PathBuf},
};

use super::{
    Call, Configuration, DurabilityUpdate, Event, Fault, LeaseHeldPeriod, MembershipView, NodeHash, NodeLogEntry, Run,
    Sample, WatchStream,
    keys::{KeyCall, KeyWatch, LockHeldPeriod},
};

/// Everything that one run recorded. Unless stated otherwise, events are in the order they ended.
#[derive(Clone, Debug, PartialEq)]
pub struct History {
    /// A description of the run.
    pub run: Run,
    /// The calls of all clients.
    pub calls: Vec<Call>,
    /// The watch streams.
    pub watches: Vec<WatchStream>,
    /// The periods in which the client library reported a lease as held.
    pub held_periods: Vec<LeaseHeldPeriod>,
    /// The calls on keys.
    pub key_calls: Vec<KeyCall>,
    /// The watches on key ranges.
    pub key_watches: Vec<KeyWatch>,
    /// The periods in which clients held locks.
    pub lock_periods: Vec<LockHeldPeriod>,
    /// The faults.
    pub faults: Vec<Fault>,
    /// The status samples of the nodes, in the order they were taken.
    pub samples: Vec<Sample>,
    /// The nodes' Raft log entries, in the order they were dumped. A log may be dumped in several overlapping parts.
    pub logs: Vec<NodeLogEntry>,
    /// The content hashes of the nodes, in the order they were requested.
    pub hashes: Vec<NodeHash>,
    /// Updates to each node's synced index, in chronological order.
    pub durability_updates: Vec<DurabilityUpdate>,
    /// The views of the cluster's membership, in chronological order. May be empty if the membership never changes.
    pub views: Vec<MembershipView>,
    /// The initial members, unless the log starts with them.
    pub founders: Option<Configuration>,
    /// True if the last line was incomplete, e.g. because the recorder was killed. All earlier lines are included.
    pub truncated: bool,
}

/// An error while reading a history.
#[derive(Debug, thiserror::Error)]
pub enum HistoryError {
    /// The file can't be opened or read.
    #[error("{}: {source}", path.display())]
    Io {
        /// The path of the file.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// A complete line failed to parse.
    #[error("line {line}: invalid event: {source}")]
    InvalidLine {
        /// The line number, starting at 1.
        line: usize,
        /// The parse error.
        #[source]
        source: serde_json::Error,
    },
    /// The `run` event is missing, duplicated or not first.
    #[error("invalid history: expected exactly one `run` event, at the start")]
    InvalidRunEvent,
}

impl History {
    /// Creates an empty history.
    #[must_use]
    pub fn new(run: Run) -> Self {
        Self {
            run,
            calls: Vec::new(),
            watches: Vec::new(),
            held_periods: Vec::new(),
            key_calls: Vec::new(),
            key_watches: Vec::new(),
            lock_periods: Vec::new(),
            faults: Vec::new(),
            samples: Vec::new(),
            logs: Vec::new(),
            hashes: Vec::new(),
            durability_updates: Vec::new(),
            views: Vec::new(),
            founders: None,
            truncated: false,
        }
    }

    /// Creates a history from a sequence of events that starts with [`Event::Run`].
    ///
    /// # Errors
    /// [`HistoryError::InvalidRunEvent`] if the `run` event is missing, duplicated or not first.
    #[cfg(test)]
    pub fn from_events(events: impl IntoIterator<Item = Event>) -> Result<Self, HistoryError> {
        let mut events = events.into_iter();
        let Some(Event::Run(run)) = events.next() else {
            return Err(HistoryError::InvalidRunEvent);
        };
        let mut history = Self::new(run);
        events.try_for_each(|event| history.add(event))?;
        Ok(history)
    }

    /// Adds an event.
    ///
    /// # Errors
    /// [`HistoryError::InvalidRunEvent`] if the event is an [`Event::Run`].
    pub fn add(&mut self, event: Event) -> Result<(), HistoryError> {
        match event {
            Event::Run(_) => return Err(HistoryError::InvalidRunEvent),
            Event::Call(call) => self.calls.push(call),
            Event::Watch(watch) => self.watches.push(watch),
            Event::LeaseHeld(held) => self.held_periods.push(held),
            Event::KeyCall(call) => self.key_calls.push(call),
            Event::KeyWatch(watch) => self.key_watches.push(watch),
            Event::LockHeld(held) => self.lock_periods.push(held),
            Event::Fault(fault) => self.faults.push(fault),
            Event::Sample(sample) => self.samples.push(sample),
            Event::Log(record) => self.logs.push(record),
            Event::StateHash(hash) => self.hashes.push(hash),
            Event::Durable(durable) => self.durability_updates.push(durable),
            Event::View(view) => self.views.push(view),
            Event::Founders(founders) => self.founders = Some(founders),
        }
        Ok(())
    }

    /// Reads a history from JSON lines, skipping empty lines and `#` comments. If the last line is unterminated and
    /// fails to parse, it is dropped and `truncated` is set.
    ///
    /// # Errors
    /// Any [`HistoryError`].
    pub fn read(path: &Path) -> Result<Self, HistoryError> {
        let io = |source| HistoryError::Io {
            path: path.to_owned(),
            source,
        };
        Self::read_from(BufReader::new(File::open(path).map_err(io)?), io)
    }

    fn read_from(mut lines: impl BufRead, io: impl Fn(io::Error) -> HistoryError) -> Result<Self, HistoryError> {
        let mut history: Option<Self> = None;
        let mut text = Vec::new();
        for line in 1.. {
            text.clear();
            if lines.read_until(b'\n', &mut text).map_err(&io)? == 0 {
                break;
            }
            let is_terminated = text.ends_with(b"\n");
            let trimmed = text.trim_ascii();
            if trimmed.is_empty() || trimmed.starts_with(b"#") {
                continue;
            }
            match (serde_json::from_slice(trimmed), &mut history) {
                (Ok(Event::Run(run)), None) => history = Some(Self::new(run)),
                (Ok(event), Some(history)) => history.add(event)?,
                (Ok(_), None) => return Err(HistoryError::InvalidRunEvent),
                (Err(_), Some(history)) if !is_terminated => history.truncated = true,
                (Err(source), _) => return Err(HistoryError::InvalidLine { line, source }),
            }
        }
        history.ok_or(HistoryError::InvalidRunEvent)
    }

    /// Writes the history as JSON lines, grouped by kind. Events of one kind keep their order.
    ///
    /// # Errors
    /// The file can't be written.
    pub fn write(&self, path: &Path) -> io::Result<()> {
        let mut file = BufWriter::new(File::create(path)?);
        for event in self.events() {
            write_event(&mut file, &event)?;
        }
        file.flush()
    }

    /// Returns all events, grouped by kind and starting with [`Event::Run`].
    pub fn events(&self) -> impl Iterator<Item = Event> + '_ {
        std::iter::once(Event::Run(self.run.clone()))
            .chain(self.calls.iter().cloned().map(Event::Call))
            .chain(self.watches.iter().cloned().map(Event::Watch))
            .chain(self.held_periods.iter().cloned().map(Event::LeaseHeld))
            .chain(self.key_calls.iter().cloned().map(Event::KeyCall))
            .chain(self.key_watches.iter().cloned().map(Event::KeyWatch))
            .chain(self.lock_periods.iter().cloned().map(Event::LockHeld))
            .chain(self.faults.iter().cloned().map(Event::Fault))
            .chain(self.samples.iter().cloned().map(Event::Sample))
            .chain(self.logs.iter().cloned().map(Event::Log))
            .chain(self.hashes.iter().cloned().map(Event::StateHash))
            .chain(self.durability_updates.iter().cloned().map(Event::Durable))
            .chain(self.views.iter().cloned().map(Event::View))
            .chain(self.founders.clone().map(Event::Founders))
    }
}

/// Writes an event as one line.
///
/// # Errors
/// The event can't be written.
pub fn write_event(out: &mut impl Write, event: &Event) -> io::Result<()> {
    serde_json::to_writer(&mut *out, event)?;
    out.write_all(b"\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUN_EVENT: &str = r#"{"run":{"harness":"test","seed":7,"nodes":3,"replay":"none"}}"#;
    const GRANT_EVENT: &str = r#"{"call":{"id":1,"client":1,"sent":5,"ended":9,"request":{"grant":{"lease":4611686018427387904,"ttl_ms":1000}},"answer":{"unknown":{"reason":"deadline"}}}}"#;

    fn read(text: &str) -> Result<History, HistoryError> {
        History::read_from(text.as_bytes(), |source| HistoryError::Io {
            path: PathBuf::new(),
            source,
        })
    }

    #[test]
    fn history_round_trips_through_file() {
        let history = read(&format!("{RUN_EVENT}\n# comment\n\n{GRANT_EVENT}\n")).unwrap();
        assert_eq!((history.calls.len(), history.truncated), (1, false));
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("history.jsonl");
        history.write(&path).unwrap();
        assert_eq!(History::read(&path).unwrap(), history);
        assert_eq!(History::from_events(history.events()).unwrap(), history);
    }

    #[test]
    fn incomplete_last_line_sets_truncated() {
        let history = read(&format!("{RUN_EVENT}\n{GRANT_EVENT}\n{}", &GRANT_EVENT[..40])).unwrap();
        assert_eq!((history.calls.len(), history.truncated), (1, true));
        let history = read(&format!("{RUN_EVENT}\n{GRANT_EVENT}")).unwrap();
        assert_eq!((history.calls.len(), history.truncated), (1, false));
    }

    #[test]
    fn invalid_histories_are_rejected() {
        let error = read(&format!("{RUN_EVENT}\n{}\n{GRANT_EVENT}\n", &GRANT_EVENT[..40])).unwrap_err();
        assert!(matches!(error, HistoryError::InvalidLine { line: 2, .. }));
        assert!(matches!(read(GRANT_EVENT), Err(HistoryError::InvalidRunEvent)));
        assert!(matches!(
            read(&format!("{RUN_EVENT}\n{RUN_EVENT}\n")),
            Err(HistoryError::InvalidRunEvent)
        ));
        assert!(matches!(read(""), Err(HistoryError::InvalidRunEvent)));
    }
}
