//! Records the history of a run. The recorder also provides the clock and the unique ids that all clients and faults
//! use.

use std::{
    fs::File,
    io::{self, BufWriter, Write as _},
    path::Path,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use tokio::time::Instant;

use crate::history::{Event, History, Run, RunNanos, write_event};

/// Returns the nanoseconds since the start of the run, or `None` if the clock is unavailable (e.g. while a simulation
/// is being dropped).
type Clock = dyn Fn() -> Option<RunNanos> + Send + Sync;

/// Records the events of a run. All clones write to the same history.
#[derive(Clone)]
pub struct Recorder(Arc<Inner>);

struct Inner {
    clock: Box<Clock>,
    /// The highest timestamp returned so far. Keeps `now` monotonic even if `clock` goes backwards.
    latest_time: AtomicU64,
    next_id: AtomicU64,
    sink: Mutex<Sink>,
}

struct Sink {
    history: History,
    file: Option<BufWriter<File>>,
    /// The first recording error, returned by [`Recorder::finish`].
    first_error: Option<io::Error>,
}

impl Recorder {
    /// Creates an in-memory recorder that uses tokio's clock, starting at zero. If tokio time is paused, call this from
    /// inside the paused runtime.
    #[cfg(test)]
    pub fn new(run: Run) -> Self {
        Self::with_clock(run, clock_starting_at(Instant::now()))
    }

    /// Creates a recorder with a custom clock. Simulations need this because each simulated host has its own tokio
    /// clock.
    #[must_use]
    pub fn with_clock(run: Run, clock: impl Fn() -> Option<RunNanos> + Send + Sync + 'static) -> Self {
        Self::with_sink(History::new(run), None, Box::new(clock))
    }

    /// Creates a recorder that keeps the history in memory and also writes it to a file, line by line.
    ///
    /// # Errors
    /// The file can't be created or written.
    pub fn to_file(run: Run, path: &Path) -> io::Result<Self> {
        let mut file = BufWriter::new(File::create(path)?);
        write_event(&mut file, &Event::Run(run.clone()))?;
        Ok(Self::with_sink(
            History::new(run),
            Some(file),
            Box::new(clock_starting_at(Instant::now())),
        ))
    }

    fn with_sink(history: History, file: Option<BufWriter<File>>, clock: Box<Clock>) -> Self {
        Self(Arc::new(Inner {
            clock,
            latest_time: AtomicU64::new(0),
            next_id: AtomicU64::new(1),
            sink: Mutex::new(Sink {
                history,
                file,
                first_error: None,
            }),
        }))
    }

    /// Returns the current time on the run's clock.
    #[must_use]
    pub fn now(&self) -> RunNanos {
        let now = (self.0.clock)().unwrap_or(0);
        self.0.latest_time.fetch_max(now, Ordering::SeqCst).max(now)
    }

    /// Returns an id that is unique in the run and greater than all earlier ones.
    #[must_use]
    pub fn next_id(&self) -> u64 {
        self.0.next_id.fetch_add(1, Ordering::SeqCst)
    }

    /// Records an event. I/O errors are deferred to [`Recorder::finish`].
    pub fn record(&self, event: Event) {
        let mut sink = self.sink();
        if let Some(file) = &mut sink.file
            && let Err(error) = write_event(file, &event)
        {
            sink.first_error.get_or_insert(error);
        }
        if let Err(error) = sink.history.add(event) {
            sink.first_error.get_or_insert(io::Error::other(error));
        }
    }

    /// Calls `inspect` with the events recorded so far. Harnesses use this to report progress.
    pub fn with_history<T>(&self, inspect: impl FnOnce(&History) -> T) -> T {
        inspect(&self.sink().history)
    }

    /// Flushes the file and returns the history. Any events that other clones record afterwards are dropped.
    ///
    /// # Errors
    /// The flush or an earlier write failed.
    pub fn finish(self) -> io::Result<History> {
        let mut sink = self.sink();
        if let Some(mut file) = sink.file.take() {
            file.flush()?;
        }
        match sink.first_error.take() {
            Some(error) => Err(error),
            None => {
                let empty = History::new(sink.history.run.clone());
                Ok(std::mem::replace(&mut sink.history, empty))
            }
        }
    }

    fn sink(&self) -> MutexGuard<'_, Sink> {
        // Ignore poisoning: a panic aborts the run anyway, and the events recorded so far are still valid.
        self.0.sink.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn clock_starting_at(start: Instant) -> impl Fn() -> Option<RunNanos> + Send + Sync + 'static {
    move || u64::try_from(start.elapsed().as_nanos()).ok()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::history::{Call, CallResult, Request};

    fn test_run() -> Run {
        Run {
            harness: "test".into(),
            seed: 1,
            nodes: 3,
            replay: String::new(),
        }
    }

    fn grant_event(recorder: &Recorder) -> Event {
        Event::Call(Call {
            id: recorder.next_id(),
            attempt: 0,
            client: 1,
            node: None,
            sent: recorder.now(),
            ended: recorder.now(),
            request_id: None,
            deadline_ns: 0,
            request: Request::Grant { lease: 1, ttl_ms: 1 },
            request_digest: 0,
            answer: CallResult::Unknown { reason: "test".into() },
        })
    }

    #[test]
    fn events_are_recorded_in_file_and_memory() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("history.jsonl");
        let recorder = Recorder::to_file(test_run(), &path).unwrap();
        for _ in 0..3 {
            recorder.record(grant_event(&recorder));
        }
        assert_eq!(recorder.with_history(|history| history.calls.len()), 3);
        let history = recorder.finish().unwrap();
        assert_eq!(History::read(&path).unwrap(), history);
        let ids: Vec<u64> = history.calls.iter().map(|call| call.id).collect();
        assert_eq!(ids, [1, 2, 3]);
    }

    #[test]
    fn recorder_clock_is_monotonic() {
        let times = Mutex::new(vec![Some(7), None, Some(3), Some(5)]);
        let recorder = Recorder::with_clock(test_run(), move || times.lock().unwrap().pop().flatten());
        let timestamps: Vec<RunNanos> = (0..4).map(|_| recorder.now()).collect();
        assert_eq!(timestamps, [5, 5, 5, 7]);
    }

    #[tokio::test(start_paused = true)]
    async fn recorder_follows_paused_tokio_clock() {
        let recorder = Recorder::new(test_run());
        tokio::time::sleep(Duration::from_millis(3)).await;
        assert_eq!(recorder.now(), 3_000_000);
    }
}
