//! A hash of everything that happens in a simulation. Two runs of the same seed must have the same hash.

use std::{
    fmt,
    fs::File,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    io::{self, BufWriter, Write as _},
    path::Path,
    sync::{Arc, Mutex, PoisonError},
};

/// Collects the events of a simulation in order. Clones share the same state.
#[derive(Clone, Default)]
pub(super) struct Trace(Arc<Mutex<TraceState>>);

#[derive(Default)]
struct TraceState {
    hash: DefaultHasher,
    count: u64,
    /// An optional text log of the events, for finding where two runs diverge.
    file: Option<BufWriter<File>>,
}

impl Trace {
    /// Creates a trace that also writes the events to a file.
    pub(super) fn to_file(path: &Path) -> io::Result<Self> {
        let state = TraceState {
            file: Some(BufWriter::new(File::create(path)?)),
            ..TraceState::default()
        };
        Ok(Self(Arc::new(Mutex::new(state))))
    }

    /// Adds an event at the current simulated time.
    pub(super) fn record(&self, event: impl fmt::Display) {
        let at = turmoil::sim_elapsed().unwrap_or_default();
        let line = format!("{} {event}", at.as_micros());
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        line.hash(&mut state.hash);
        state.count += 1;
        if let Some(file) = &mut state.file {
            // Ignore write errors: the file is only a debugging aid, and truncation is easy to spot.
            let _written = writeln!(file, "{line}");
        }
    }

    /// Returns the hash and the number of events.
    pub(super) fn hash_and_count(&self) -> (u64, u64) {
        let state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        (state.hash.finish(), state.count)
    }
}

/// Returns a short hash of some bytes.
pub(super) fn digest(bytes: &[u8]) -> u64 {
    let mut hash = DefaultHasher::new();
    bytes.hash(&mut hash);
    hash.finish()
}
