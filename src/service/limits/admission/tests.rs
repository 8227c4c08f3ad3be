//! Tests of admission on a paused clock, which only advances while the runtime is idle.

use std::sync::{Arc, atomic::AtomicUsize};

use futures_util::{FutureExt as _, future::join_all};
use tokio::task::{JoinHandle, yield_now};

use super::{in_progress::COUNTED_FOR, rounds::WRITES_PER_THREAD, *};
use crate::service::call_kind::CallKind;

const FLOOD: usize = 8_192;
const TIMEOUT: Duration = Duration::from_secs(4);

fn connect(limits: &'static Limits) -> Arc<Connection> {
    Connection::under(limits, Origin::UNKNOWN_CLIENT, usize::MAX)
}

/// Returns limits whose rounds are running, and the task that runs them.
async fn running_limits() -> (&'static Limits, JoinHandle<()>) {
    let limits = Limits::for_test();
    let rounds = tokio::spawn(limits.admission.rounds.run().map(drop));
    yield_now().await;
    (limits, rounds)
}

/// Returns a connection whose calls start in rounds, and the number of writes that may be in progress.
pub(in crate::service) async fn paced_connection() -> (Arc<Connection>, usize) {
    (connect(running_limits().await.0), WRITES_PER_THREAD)
}

async fn call(lane: Lane, connection: &Connection) -> Result<(), Box<ApiError>> {
    admit(lane, connection, || Instant::now() + TIMEOUT).await.map(drop)
}

/// Spawns a flood of calls that each take `duration`, and returns the number of those that have started.
fn flood(lane: Lane, connection: &Arc<Connection>, duration: Duration) -> Arc<AtomicUsize> {
    let started = Arc::new(AtomicUsize::new(0));
    for _ in 0..FLOOD {
        let (connection, started) = (Arc::clone(connection), Arc::clone(&started));
        tokio::spawn(async move {
            let _running = admit(lane, &connection, || Instant::now() + TIMEOUT).await.unwrap();
            started.fetch_add(1, Relaxed);
            sleep(duration).await;
        });
    }
    started
}

#[tokio::test(start_paused = true)]
async fn runtime_is_never_idle_while_reads_wait() {
    let (limits, _rounds) = running_limits().await;
    let started = flood(Lane::Reads, &connect(limits), TIMEOUT);
    sleep(Duration::from_millis(1)).await;
    assert_eq!(started.load(Relaxed), FLOOD);
}

#[tokio::test(start_paused = true)]
async fn other_work_and_other_connections_overtake_a_flood() {
    let (limits, _rounds) = running_limits().await;
    let started = flood(Lane::Reads, &connect(limits), TIMEOUT);
    tokio::spawn(async {}).await.unwrap();
    assert!(started.load(Relaxed) < FLOOD / 20, "other work");
    call(Lane::Reads, &connect(limits)).await.unwrap();
    assert!(started.load(Relaxed) < FLOOD / 10, "another connection");
}

#[tokio::test(start_paused = true)]
async fn other_work_overtakes_reads_that_wake_up_together() {
    let (limits, _rounds) = running_limits().await;
    let reads = Vec::from_iter((0..FLOOD).map(|_| tokio::spawn(limits.resume_read())));
    tokio::spawn(async {}).await.unwrap();
    assert!(reads.iter().filter(|read| read.is_finished()).count() < FLOOD / 20);
    sleep(Duration::from_millis(1)).await;
    assert!(reads.iter().all(JoinHandle::is_finished));
}

#[tokio::test(start_paused = true)]
async fn write_starts_once_another_has_finished_or_waits_for_a_slow_disk() {
    for (duration, step) in [(COUNTED_FOR / 10, COUNTED_FOR / 10), (TIMEOUT, COUNTED_FOR)] {
        let (limits, _rounds) = running_limits().await;
        let started = flood(Lane::Registrations, &connect(limits), duration);
        sleep(step / 2).await;
        for steps in 1..=3 {
            assert_eq!(started.load(Relaxed), steps * WRITES_PER_THREAD, "{duration:?}");
            sleep(step).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn flood_of_writes_delays_other_connections_by_one_turn_and_other_lanes_not_at_all() {
    let (limits, _rounds) = running_limits().await;
    let duration = COUNTED_FOR / 10;
    flood(Lane::Registrations, &connect(limits), duration);
    sleep(duration / 2).await;
    let (connection, started_at) = (connect(limits), Instant::now());
    for (lane, expected) in [
        (Lane::Reads, Duration::ZERO),
        (Lane::Others, Duration::ZERO),
        (Lane::Registrations, duration / 2),
    ] {
        call(lane, &connection).await.unwrap();
        assert_eq!(started_at.elapsed(), expected, "{lane:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn stuck_removals_delay_no_status_call_and_make_no_removal_miss_its_deadline() {
    let (limits, _rounds) = running_limits().await;
    let connection = connect(limits);
    flood(Lane::Others, &connection, TIMEOUT);
    sleep(COUNTED_FOR / 2).await;
    let started_at = Instant::now();
    call(Lane::of(CallKind::Status).unwrap(), &connection).await.unwrap();
    assert_eq!(started_at.elapsed(), Duration::ZERO);
    admit(Lane::Others, &connection, || started_at + TIMEOUT / 2)
        .await
        .unwrap();
    assert_eq!(started_at.elapsed(), TIMEOUT / 2 - HANDLER_RESERVE);
}

#[tokio::test(start_paused = true)]
async fn only_a_call_that_would_miss_its_deadline_is_rejected() {
    let (limits, rounds) = running_limits().await;
    rounds.abort();
    let connection = connect(limits);
    while call(Lane::Others, &connection).now_or_never().is_some() {}

    let started_at = Instant::now();
    let lanes = [Lane::Reads, Lane::Registrations];
    let errors = join_all(lanes.map(|lane| call(lane, &connection).map(Result::unwrap_err))).await;
    assert_eq!(started_at.elapsed(), TIMEOUT - HANDLER_RESERVE);
    let errors = Vec::from_iter(errors.iter().map(|error| (error.reason, error.outcome)));
    let not_applied = Some(WriteOutcome::NotApplied);
    assert_eq!(errors, [(Reason::Overloaded, None), (Reason::Overloaded, not_applied)]);
    assert_eq!(limits.admission.rounds.take_longest_wait(), TIMEOUT - HANDLER_RESERVE);

    let removal = timeout_at(started_at + 10 * TIMEOUT, call(Lane::Others, &connection)).await;
    assert!(removal.is_err(), "a removal keeps waiting");
    assert!(connection.waiting_calls.iter().all(|count| count.load(Relaxed) == 0));
    let admin = Connection::under(limits, Origin::AdminSocket, usize::MAX);
    assert!(call(Lane::Reads, &admin).now_or_never().is_some());
}

#[tokio::test(start_paused = true)]
async fn call_that_is_never_polled_again_blocks_no_others() {
    let (limits, _rounds) = running_limits().await;
    let connection = connect(limits);
    let mut stuck = Vec::from_iter((0..1_000).map(|_| call(Lane::Reads, &connection).boxed()));
    stuck.retain_mut(|call| call.now_or_never().is_none());
    let started_at = Instant::now();
    call(Lane::Reads, &connection).await.unwrap();
    assert_eq!(started_at.elapsed(), Duration::ZERO);
}
