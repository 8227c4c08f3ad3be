//! Starts calls in rounds. A round ends once the runtime has run the work that is ready, and polled its sockets.

use std::{
    convert::Infallible,
    ptr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::{Notify, oneshot},
    time::{Instant, timeout_at},
};

use super::{
    in_progress::InProgress,
    paced_queue::yield_until_idle,
    turn_queue::{Source, Ticket, TurnQueue},
};
use crate::service::call_kind::Lane;

/// The number of calls that start in one round, for each thread. Ordinary calls take a few milliseconds in total, which
/// is how long a round can delay a renewal at each of its steps.
const CALLS_PER_THREAD: usize = 64;
/// The number of calls that may be in progress in each lane with writes, for each thread. Larger entries would hardly
/// be cheaper, and would delay the renewals in them.
pub(super) const WRITES_PER_THREAD: usize = 256;

/// The number of a connection's calls that wait in each lane.
pub(in crate::service) type WaitingCalls = [AtomicU64; Lane::COUNT];

/// Held by a call from its release until it runs. It may first have to wait for its token's time slice.
type Starting = Arc<()>;

struct Waiter {
    queued_at: Instant,
    release: oneshot::Sender<(Running, Starting)>,
}

struct State {
    /// The number of calls that may still start in this round.
    free: usize,
    writes_max: usize,
    in_progress: [InProgress; Lane::COUNT],
    queue: TurnQueue<Waiter>,
    longest_wait: Duration,
}

impl State {
    fn record_wait(&mut self, wait: Duration) {
        self.longest_wait = self.longest_wait.max(wait);
    }
}

pub(super) struct Rounds {
    state: Mutex<State>,
    /// Signals that a call has been queued, or that one has made room for a waiting call.
    changed: Notify,
}

impl Default for Rounds {
    /// Returns rounds that never make a call wait until [`Rounds::run`] is called.
    fn default() -> Self {
        Self {
            state: Mutex::new(State {
                free: usize::MAX,
                writes_max: usize::MAX,
                in_progress: Default::default(),
                queue: TurnQueue::default(),
                longest_wait: Duration::ZERO,
            }),
            changed: Notify::new(),
        }
    }
}

impl Rounds {
    /// Starts a call if there is room for it. Otherwise, queues it and returns its place. `connection` has the
    /// client's key. Calls without one start in the order of their arrival.
    pub(super) fn start_or_queue<'a>(
        &'static self,
        lane: Lane,
        connection: Option<(u64, &'a WaitingCalls)>,
    ) -> Result<Running, Place<'a>> {
        let (mut state, now) = (self.state.lock(), Instant::now());
        let has_room = state.free > 0 && state.in_progress[lane as usize].has_room(state.writes_max, now);
        if has_room && !state.queue.has_calls(lane) {
            return Ok(self.start(&mut state, lane, now));
        }
        let (release, released) = oneshot::channel();
        let waiting = connection.map(|(_, calls)| &calls[lane as usize]);
        let waiter = Waiter {
            queued_at: now,
            release,
        };
        let source = connection.zip(waiting).map(|((client, _), waiting)| Source {
            client,
            connection: ptr::from_ref(waiting).addr(),
            waiting: waiting.fetch_add(1, Relaxed),
        });
        let ticket = state.queue.push(lane, source.unwrap_or_default(), waiter);
        drop(state);
        self.changed.notify_one();
        Err(Place {
            rounds: self,
            waiting,
            ticket,
            released,
        })
    }

    fn start(&'static self, state: &mut State, lane: Lane, now: Instant) -> Running {
        state.free -= 1;
        let number = lane.has_writes().then(|| state.in_progress[lane as usize].start(now));
        Running(number.map(|number| (self, lane, number)))
    }

    /// Starts the next round whenever calls wait.
    pub(super) async fn run(&'static self) -> Infallible {
        let threads = Handle::current().metrics().num_workers();
        self.state.lock().writes_max = WRITES_PER_THREAD * threads;
        let starting = Starting::default();
        loop {
            if !self.start_round(CALLS_PER_THREAD * threads, &starting) {
                match self.next_room_at() {
                    Some(time) => drop(timeout_at(time, self.changed.notified()).await),
                    None => self.changed.notified().await,
                }
            }
            yield_until_idle(|| Arc::strong_count(&starting) == 1).await;
        }
    }

    /// Releases up to `calls` waiting calls. Returns true if that has filled the round.
    fn start_round(&'static self, calls: usize, starting: &Starting) -> bool {
        let (mut guard, now, mut released) = (self.state.lock(), Instant::now(), Vec::new());
        let state = &mut *guard;
        state.free = calls;
        while state.free > 0 {
            let has_room = |lane: Lane| state.in_progress[lane as usize].has_room(state.writes_max, now);
            let Some((lane, waiter)) = state.queue.pop(has_room) else {
                break;
            };
            state.record_wait(now - waiter.queued_at);
            released.push((waiter.release, self.start(state, lane, now)));
        }
        drop(guard);
        let is_full = released.len() == calls;
        for (release, running) in released {
            // This only fails if the call has just been canceled.
            let _ = release.send((running, Arc::clone(starting)));
        }
        is_full
    }

    /// Returns the time at which a waiting call gets room, even if no other call finishes.
    fn next_room_at(&self) -> Option<Instant> {
        let state = self.state.lock();
        let lanes = Lane::ALL.into_iter().filter(|lane| state.queue.has_calls(*lane));
        lanes
            .filter_map(|lane| state.in_progress[lane as usize].next_room_at())
            .min()
    }

    pub(super) fn record_wait(&self, wait: Duration) {
        self.state.lock().record_wait(wait);
    }

    /// Returns the longest time that a call has waited since the last call of this method.
    pub(super) fn take_longest_wait(&self) -> Duration {
        std::mem::take(&mut self.state.lock().longest_wait)
    }
}

/// Counts a write as in progress until this is dropped.
#[derive(Default)]
pub(in crate::service) struct Running(Option<(&'static Rounds, Lane, u64)>);

impl Drop for Running {
    fn drop(&mut self) {
        let Some((rounds, lane, number)) = self.0 else { return };
        let mut state = rounds.state.lock();
        state.in_progress[lane as usize].finish(number);
        if state.queue.has_calls(lane) {
            rounds.changed.notify_one();
        }
    }
}

/// A call's place in the queue, which it gives up when this is dropped.
pub(super) struct Place<'a> {
    rounds: &'a Rounds,
    waiting: Option<&'a AtomicU64>,
    ticket: Ticket,
    released: oneshot::Receiver<(Running, Starting)>,
}

impl Place<'_> {
    pub(super) async fn wait(mut self) -> Running {
        let (running, _) = (&mut self.released)
            .await
            .expect("a queued call is only removed by its release");
        running
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        if let Some(waiting) = self.waiting {
            waiting.fetch_sub(1, Relaxed);
        }
        let mut state = self.rounds.state.lock();
        if let Some(waiter) = state.queue.remove(self.ticket) {
            state.record_wait(waiter.queued_at.elapsed());
        }
    }
}
