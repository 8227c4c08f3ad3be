//! Runs clients that make one call at a time: each sends its next call when the previous one is answered.

use std::{
    future::Future,
    sync::Arc,
    time::{Duration, Instant},
};

use super::{
    schedule::{LiveCounters, Schedule},
    tally::{CallError, Tally},
};

/// The pause after a failed call, so that clients don't flood a cluster that rejects them.
const AFTER_ERROR: Duration = Duration::from_millis(10);

/// A client that makes one call at a time.
pub trait Caller: Send + 'static {
    /// Prepares the next call. The time that this takes isn't measured.
    fn prepare(&mut self, _schedule: &Schedule) -> impl Future<Output = Result<(), CallError>> + Send {
        std::future::ready(Ok(()))
    }

    /// Returns whether the client has no more calls to make, even if time is left.
    fn is_done(&self) -> bool {
        false
    }

    /// Makes one call, and returns the number of operations in it.
    fn call(&mut self) -> impl Future<Output = Result<u64, CallError>> + Send;
}

/// The results of one client.
#[derive(Debug)]
pub struct ClientResult<C> {
    /// The client in its final state.
    pub caller: C,
    /// The operations that were sent during the warm-up.
    pub before: Tally,
    /// The operations that were sent during the measurement.
    pub measured: Tally,
}

/// Runs a client until the schedule ends or the client is done. An operation is measured if it was sent after the
/// warm-up. The client waits for its last response, so that slow responses aren't left out.
pub async fn run_client<C: Caller>(mut caller: C, schedule: Arc<Schedule>, live: Arc<LiveCounters>) -> ClientResult<C> {
    let (mut before, mut measured) = (Tally::new(), Tally::new());
    while schedule.is_running() && !caller.is_done() {
        let prepared = caller.prepare(&schedule).await;
        let sent = Instant::now();
        let result = match prepared {
            // The schedule may have ended during the preparation.
            Ok(()) if !schedule.is_running() => break,
            Ok(()) => caller.call().await,
            Err(trouble) => Err(trouble),
        };
        let tally = if schedule.is_measured(sent) {
            &mut measured
        } else {
            &mut before
        };
        match result {
            Ok(operations) => {
                tally.done(operations, sent.elapsed());
                live.done(operations);
            }
            Err(trouble) => {
                tally.failed(trouble);
                live.failed();
                schedule.wait_until(Instant::now() + AFTER_ERROR).await;
            }
        }
    }
    ClientResult {
        caller,
        before,
        measured,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A client whose calls 3 and 6 fail, and that stops the run with its last call.
    struct Scripted {
        calls: u64,
        last: u64,
        schedule: Arc<Schedule>,
    }

    impl Caller for Scripted {
        fn is_done(&self) -> bool {
            self.calls > self.last
        }

        async fn call(&mut self) -> Result<u64, CallError> {
            self.calls += 1;
            if self.calls == self.last {
                self.schedule.stop();
            }
            if self.calls.is_multiple_of(3) {
                Err(CallError::new("OVERLOADED", "too much"))
            } else {
                Ok(10)
            }
        }
    }

    async fn ran(warmup: Duration) -> (ClientResult<Scripted>, (u64, u64)) {
        let schedule = Schedule::begin(warmup, Duration::from_secs(1_000));
        let live = LiveCounters::for_tasks(1);
        let scripted = Scripted {
            calls: 0,
            last: 7,
            schedule: schedule.clone(),
        };
        let called = run_client(scripted, schedule, live[0].clone()).await;
        assert_eq!(called.caller.calls, 7);
        (called, LiveCounters::of_all(&live))
    }

    #[tokio::test]
    async fn operations_and_errors_are_counted_separately() {
        let (ClientResult { before, measured, .. }, live) = ran(Duration::ZERO).await;
        assert_eq!((measured.operations, measured.latency_us.len()), (50, 5));
        assert_eq!(measured.errors.total(), 2);
        assert_eq!((before.operations, before.errors.total()), (0, 0));
        assert_eq!(live, (50, 2));
    }

    #[tokio::test]
    async fn warmup_calls_are_counted_separately() {
        let (ClientResult { before, measured, .. }, live) = ran(Duration::from_secs(100)).await;
        assert_eq!((measured.operations, measured.errors.total()), (0, 0));
        assert_eq!((before.operations, before.errors.total()), (50, 2));
        assert_eq!(live, (50, 2));
    }
}
