//! Runs closed-loop clients: each sends its next call when the previous one completes.

use std::{
    future::Future,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use super::{
    measurements::{CallError, Measurements},
    schedule::{ProgressCounters, Schedule},
};

/// The backoff after a failed call, so that clients don't flood a cluster that is rejecting requests.
const ERROR_BACKOFF: Duration = Duration::from_millis(10);

/// A client that makes one call at a time.
pub trait ClosedLoopClient: Send + 'static {
    /// Prepares the next call. Preparation doesn't count towards the latency.
    fn prepare(&mut self, _schedule: &Schedule) -> impl Future<Output = Result<(), CallError>> + Send {
        std::future::ready(Ok(()))
    }

    /// Returns true if the client has finished its work and should stop early.
    fn is_done(&self) -> bool {
        false
    }

    /// Makes one call and returns the number of operations it completed.
    fn call(&mut self) -> impl Future<Output = Result<u64, CallError>> + Send;
}

/// The results of one client.
#[derive(Debug)]
pub struct ClientResult<C> {
    /// The client in its final state.
    pub client: C,
    /// The operations that were sent during the warm-up.
    pub warmup: Measurements,
    /// The operations that were sent during the measurement.
    pub measured: Measurements,
}

/// Runs a client until the run stops or the client is done. Only operations sent after the warm-up are measured. A call
/// that is in flight when the run stops is allowed to finish, so that slow calls aren't dropped from the results.
pub async fn run_client<C: ClosedLoopClient>(
    mut client: C,
    schedule: Arc<Schedule>,
    counters: Arc<ProgressCounters>,
) -> ClientResult<C> {
    let (mut warmup, mut measured) = (Measurements::new(), Measurements::new());
    let record = |sent_at, outcome| {
        let is_measured = schedule.is_measured(sent_at);
        record(if is_measured { &mut measured } else { &mut warmup }, outcome);
    };
    make_calls(&mut client, &schedule, &counters, record).await;
    ClientResult {
        client,
        warmup,
        measured,
    }
}

/// Like [`run_client`], but adds the measured calls to those of other clients. A histogram for each of thousands of
/// clients would take gigabytes, and slow the clients down.
///
/// A call is measured if it completes after the warm-up. The measured time is also spent on calls that were sent earlier,
/// so the rate of thousands of clients would be too low without them.
pub(crate) async fn run_client_in_group<C: ClosedLoopClient>(
    mut client: C,
    schedule: Arc<Schedule>,
    counters: Arc<ProgressCounters>,
    group: Arc<Mutex<Measurements>>,
) -> C {
    let record = |_, outcome| {
        if schedule.is_measured(Instant::now()) {
            record(&mut group.lock().unwrap_or_else(PoisonError::into_inner), outcome);
        }
    };
    make_calls(&mut client, &schedule, &counters, record).await;
    client
}

/// The number of operations and the latency of a call, or its error.
type CallOutcome = Result<(u64, Duration), CallError>;

fn record(measurements: &mut Measurements, outcome: CallOutcome) {
    match outcome {
        Ok((operations, latency)) => measurements.record(operations, latency),
        Err(error) => measurements.record_error(error),
    }
}

/// Passes each call's outcome to `record`, along with the time at which it was sent.
async fn make_calls(
    client: &mut impl ClosedLoopClient,
    schedule: &Schedule,
    counters: &ProgressCounters,
    mut record: impl FnMut(Instant, CallOutcome),
) {
    while schedule.is_running() && !client.is_done() {
        let prepare_result = client.prepare(schedule).await;
        let sent_at = Instant::now();
        let result = match prepare_result {
            // The run may have stopped during `prepare`.
            Ok(()) if !schedule.is_running() => break,
            Ok(()) => client.call().await,
            Err(error) => Err(error),
        };
        match result {
            Ok(operations) => {
                record(sent_at, Ok((operations, sent_at.elapsed())));
                counters.record(operations);
            }
            Err(error) => {
                record(sent_at, Err(error));
                counters.record_error();
                schedule.wait_until(Instant::now() + ERROR_BACKOFF).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A client that fails every third call and stops the run on its last call.
    struct ScriptedClient {
        calls: u64,
        max_calls: u64,
        schedule: Arc<Schedule>,
    }

    impl ClosedLoopClient for ScriptedClient {
        fn is_done(&self) -> bool {
            self.calls > self.max_calls
        }

        async fn call(&mut self) -> Result<u64, CallError> {
            self.calls += 1;
            if self.calls == self.max_calls {
                self.schedule.stop();
            }
            if self.calls.is_multiple_of(3) {
                Err(CallError::new("OVERLOADED", "too many requests"))
            } else {
                Ok(10)
            }
        }
    }

    async fn run(warmup: Duration) -> (ClientResult<ScriptedClient>, (u64, u64)) {
        let schedule = Schedule::start(warmup, Duration::from_secs(1_000));
        let counters = ProgressCounters::for_tasks(1);
        let client = ScriptedClient {
            calls: 0,
            max_calls: 7,
            schedule: schedule.clone(),
        };
        let client_result = run_client(client, schedule, counters[0].clone()).await;
        assert_eq!(client_result.client.calls, 7);
        (client_result, ProgressCounters::totals(&counters))
    }

    #[tokio::test]
    async fn operations_and_errors_are_counted_separately() {
        let (ClientResult { warmup, measured, .. }, counters) = run(Duration::ZERO).await;
        assert_eq!((measured.operations, measured.latency_us.len()), (50, 5));
        assert_eq!(measured.errors.total(), 2);
        assert_eq!((warmup.operations, warmup.errors.total()), (0, 0));
        assert_eq!(counters, (50, 2));
    }

    /// A client whose only call lasts from the warm-up into the measurement.
    struct SlowClient(Arc<Schedule>);

    impl ClosedLoopClient for SlowClient {
        async fn call(&mut self) -> Result<u64, CallError> {
            self.0.wait_until(self.0.measurement_start()).await;
            self.0.stop();
            Ok(1)
        }
    }

    #[tokio::test]
    async fn group_counts_calls_that_complete_after_the_warmup() {
        let group = Arc::<Mutex<Measurements>>::default();
        for _ in 0..2 {
            let schedule = Schedule::start(Duration::from_millis(5), Schedule::OPEN_ENDED);
            run_client_in_group(SlowClient(schedule.clone()), schedule, Arc::default(), group.clone()).await;
        }
        assert_eq!(group.lock().unwrap().operations, 2);
    }

    #[tokio::test]
    async fn warmup_calls_are_counted_separately() {
        let (ClientResult { warmup, measured, .. }, counters) = run(Duration::from_secs(100)).await;
        assert_eq!((measured.operations, measured.errors.total()), (0, 0));
        assert_eq!((warmup.operations, warmup.errors.total()), (50, 2));
        assert_eq!(counters, (50, 2));
    }
}
