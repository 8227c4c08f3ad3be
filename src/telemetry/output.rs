//! Writes log lines to stderr without blocking the threads that log.
//!
//! A write to stderr blocks forever if stderr is a pipe that nobody reads. Log lines are therefore buffered and written
//! by a dedicated thread. If that thread falls behind, new lines are dropped and counted.

use std::{
    io::{self, Write},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex};

/// The size limit for buffered log lines.
const BUFFER_MAX_BYTES: usize = 1 << 20;
/// The maximum time that `flush` waits for buffered lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// The output counts as blocked if a write takes longer than this.
const BLOCKED_AFTER: Duration = Duration::from_secs(2);

/// A writer that never blocks. Clones write to the same output.
#[derive(Clone)]
pub(super) struct LogOutput(Arc<SharedState>);

#[derive(Default)]
struct SharedState {
    lines: Mutex<LineBuffer>,
    not_empty: Condvar,
    write_finished: Condvar,
    dropped_lines: AtomicU64,
    /// The value of `dropped_lines` after the last successful write.
    reported_drops: AtomicU64,
}

#[derive(Default)]
struct LineBuffer {
    buffer: Vec<u8>,
    writing_since: Option<Instant>,
}

impl LogOutput {
    /// Starts the thread that writes to `out`.
    pub(super) fn start(out: impl Write + Send + 'static) -> io::Result<Self> {
        let shared = Arc::new(SharedState::default());
        let output = Self(Arc::clone(&shared));
        let thread = thread::Builder::new().name("log-output".to_owned());
        thread.spawn(move || shared.run(out)).map(|_| output)
    }

    pub(super) fn dropped_lines(&self) -> u64 {
        self.0.dropped_lines.load(Ordering::Relaxed)
    }

    /// Returns true if the current write has stalled, or if lines have been dropped since the last successful write.
    pub(super) fn is_blocked(&self) -> bool {
        let writing_since = self.0.lines.lock().writing_since;
        writing_since.is_some_and(|since| since.elapsed() > BLOCKED_AFTER)
            || self.dropped_lines() > self.0.reported_drops.load(Ordering::Relaxed)
    }
}

/// Treats each `write` call as one log line, because `tracing_subscriber` formats a whole event before writing it.
impl Write for LogOutput {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut lines = self.0.lines.lock();
        if lines.buffer.len() + line.len() > BUFFER_MAX_BYTES {
            self.0.dropped_lines.fetch_add(1, Ordering::Relaxed);
        } else {
            lines.buffer.extend_from_slice(line);
            drop(lines);
            self.0.not_empty.notify_one();
        }
        Ok(line.len())
    }

    /// Waits up to [`FLUSH_TIMEOUT`] for buffered lines to be written.
    fn flush(&mut self) -> io::Result<()> {
        let is_busy = |lines: &mut LineBuffer| lines.writing_since.is_some() || !lines.buffer.is_empty();
        let mut lines = self.0.lines.lock();
        let result = self.0.write_finished.wait_while_for(&mut lines, is_busy, FLUSH_TIMEOUT);
        if result.timed_out() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(())
    }
}

impl SharedState {
    fn run(&self, mut out: impl Write) {
        loop {
            let lines = self.next_lines();
            if out.write_all(&lines).and_then(|()| out.flush()).is_err() {
                let count = lines.iter().filter(|byte| **byte == b'\n').count();
                self.dropped_lines.fetch_add(count as u64, Ordering::Relaxed);
                continue;
            }
            let dropped_lines = self.dropped_lines.load(Ordering::Relaxed);
            let reported_drops = self.reported_drops.swap(dropped_lines, Ordering::Relaxed);
            if dropped_lines > reported_drops {
                tracing::warn!(
                    lines = dropped_lines - reported_drops,
                    "log lines were dropped because stderr was blocked"
                );
            }
        }
    }

    fn next_lines(&self) -> Vec<u8> {
        let mut lines = self.lines.lock();
        lines.writing_since = None;
        self.write_finished.notify_all();
        self.not_empty.wait_while(&mut lines, |lines| lines.buffer.is_empty());
        lines.writing_since = Some(Instant::now());
        std::mem::take(&mut lines.buffer)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    #[test]
    fn unread_lines_are_dropped_and_counted() {
        let (reader, writer) = io::pipe().unwrap();
        let mut output = LogOutput::start(writer).unwrap();
        let line = format!("{}\n", "x".repeat(1_000));
        let lines = 4 * BUFFER_MAX_BYTES / line.len();
        for _ in 0..lines {
            output.write_all(line.as_bytes()).unwrap();
        }
        output.flush().unwrap_err();
        let dropped_lines = output.dropped_lines();
        assert!(dropped_lines > 0 && output.is_blocked());
        // Draining the pipe yields every line that wasn't dropped.
        let read = BufReader::new(reader)
            .lines()
            .take(lines - usize::try_from(dropped_lines).unwrap());
        assert!(read.map(|line| line.unwrap().len()).all(|length| length == 1_000));
        output.flush().unwrap();
        assert_eq!(output.dropped_lines(), dropped_lines);
        assert!(!output.is_blocked());
    }
}
