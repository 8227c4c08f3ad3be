//! Writes log lines to stderr without blocking the threads that log.
//!
//! If stderr is a pipe that isn't being read, a write to it blocks forever. So a separate thread writes the lines.
//! Those that it can't keep up with are dropped and counted.

use std::{
    io::{self, Write},
    sync::{
        Arc, Condvar, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

/// The maximum size of the lines that wait to be written, in bytes.
const WAITING_MAX_BYTES: usize = 1 << 20;
/// The maximum duration of a flush.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// A writer that never blocks. Clones write to the same output.
#[derive(Clone, Default)]
pub(super) struct LogOutput(Arc<Shared>);

#[derive(Default)]
struct Shared {
    lines: Mutex<Lines>,
    added: Condvar,
    written: Condvar,
    dropped: AtomicU64,
}

#[derive(Default)]
struct Lines {
    waiting: Vec<u8>,
    writing: bool,
}

impl LogOutput {
    /// Starts the thread that writes to `out`.
    pub(super) fn start(&self, out: impl Write + Send + 'static) -> io::Result<()> {
        let shared = Arc::clone(&self.0);
        let thread = thread::Builder::new().name("log-output".to_owned());
        thread.spawn(move || shared.write_all(out)).map(drop)
    }

    /// Returns how many lines were dropped.
    pub(super) fn dropped(&self) -> u64 {
        self.0.dropped.load(Ordering::Relaxed)
    }
}

/// Each write is one line, because the subscriber formats a whole event before it writes.
impl Write for LogOutput {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut lines = self.0.lock();
        if lines.waiting.len() + line.len() > WAITING_MAX_BYTES {
            self.0.dropped.fetch_add(1, Ordering::Relaxed);
        } else {
            lines.waiting.extend_from_slice(line);
            drop(lines);
            self.0.added.notify_one();
        }
        Ok(line.len())
    }

    /// Waits until all lines are written, but at most [`FLUSH_TIMEOUT`].
    fn flush(&mut self) -> io::Result<()> {
        let is_busy = |lines: &mut Lines| lines.writing || !lines.waiting.is_empty();
        let waited = self.0.written.wait_timeout_while(self.0.lock(), FLUSH_TIMEOUT, is_busy);
        let (_lines, timeout) = waited.unwrap_or_else(PoisonError::into_inner);
        if timeout.timed_out() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(())
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Lines> {
        self.lines.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn write_all(&self, mut out: impl Write) {
        let mut reported = 0;
        loop {
            let lines = self.next_lines();
            if out.write_all(&lines).and_then(|()| out.flush()).is_err() {
                let count = lines.iter().filter(|byte| **byte == b'\n').count();
                self.dropped.fetch_add(count as u64, Ordering::Relaxed);
                continue;
            }
            let dropped = self.dropped.load(Ordering::Relaxed);
            if dropped > reported {
                tracing::warn!(
                    lines = dropped - reported,
                    "log lines were dropped: stderr was not read in time"
                );
                reported = dropped;
            }
        }
    }

    fn next_lines(&self) -> Vec<u8> {
        let mut lines = self.lock();
        lines.writing = false;
        self.written.notify_all();
        while lines.waiting.is_empty() {
            lines = self.added.wait(lines).unwrap_or_else(PoisonError::into_inner);
        }
        lines.writing = true;
        std::mem::take(&mut lines.waiting)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    #[test]
    fn unread_lines_are_dropped_and_counted() {
        let (reader, writer) = io::pipe().unwrap();
        let mut output = LogOutput::default();
        output.start(writer).unwrap();
        let line = format!("{}\n", "x".repeat(1_000));
        let lines = 4 * WAITING_MAX_BYTES / line.len();
        for _ in 0..lines {
            output.write_all(line.as_bytes()).unwrap();
        }
        output.flush().unwrap_err();
        let dropped = output.dropped();
        assert!(dropped > 0);
        // All other lines arrive once the pipe is read.
        let read = BufReader::new(reader)
            .lines()
            .take(lines - usize::try_from(dropped).unwrap());
        assert!(read.map(|line| line.unwrap().len()).all(|length| length == 1_000));
        output.flush().unwrap();
        assert_eq!(output.dropped(), dropped);
    }
}
