//! Divides the time of the async threads between tokens (ADR 29).
//!
//! tokio runs tasks in the order in which they wake up. A client that wakes thousands of tasks at once would therefore
//! delay everybody, whatever these tasks do. So all tasks of a token share a time slice. Once they have used it, they
//! wait until the runtime has run other tasks, and polled its timers and sockets.

use std::{
    collections::BTreeMap,
    pin::Pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use futures_util::{FutureExt as _, future::BoxFuture};
use parking_lot::Mutex;
use tokio::{sync::Semaphore, task::yield_now};

use super::{connection::Connection, shares::Holder};
use crate::fair_queue::take_priority;

const SLICE_NS: u64 = 2_000_000;
/// A longer poll is more likely due to a pause of the process than to its work.
const OVERRUN_MAX_NS: u64 = 100 * SLICE_NS;
/// The number of waiting tasks that are woken at a time. With one, a token would get a single poll in each round.
const WAKE_BATCH: usize = 64;

static LONGEST_WAIT_NS: AtomicU64 = AtomicU64::new(0);

/// Returns the longest time that a task has waited for a slice since the last call.
pub(super) fn take_longest_wait() -> Duration {
    Duration::from_nanos(LONGEST_WAIT_NS.swap(0, Relaxed))
}

fn elapsed_ns(since: Instant) -> u64 {
    since.elapsed().as_nanos().try_into().unwrap_or(u64::MAX)
}

#[derive(Debug)]
pub(super) struct TimeSlice {
    used_ns: AtomicU64,
    woken: Semaphore,
    /// Held by the task that starts the next slice.
    restart: tokio::sync::Mutex<()>,
}

impl TimeSlice {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            used_ns: AtomicU64::new(0),
            woken: Semaphore::new(WAKE_BATCH),
            restart: Default::default(),
        })
    }

    /// Returns the slice that all connections of a token share.
    pub(super) fn of(holder: Holder) -> Arc<Self> {
        static SLICES: Mutex<BTreeMap<Holder, Weak<TimeSlice>>> = Mutex::new(BTreeMap::new());
        let mut slices = SLICES.lock();
        slices.get(&holder).and_then(Weak::upgrade).unwrap_or_else(|| {
            let slice = Self::new();
            slices.retain(|_, slice| slice.strong_count() > 0);
            slices.insert(holder, Arc::downgrade(&slice));
            slice
        })
    }

    fn is_used_up(&self) -> bool {
        self.used_ns.load(Relaxed) >= SLICE_NS
    }

    async fn wait(self: Arc<Self>) {
        let since = Instant::now();
        let _woken = self.woken.acquire().await.expect("the semaphore is never closed");
        if self.is_used_up() {
            let _restart = self.restart.lock().await;
            // Yield once for each used slice, so that one long poll gets no more time than many short ones.
            self.used_ns.fetch_min(OVERRUN_MAX_NS, Relaxed);
            let rounds = self.used_ns.load(Relaxed) / SLICE_NS;
            for _ in 0..rounds {
                yield_now().await;
                self.used_ns.fetch_sub(SLICE_NS, Relaxed);
            }
        }
        LONGEST_WAIT_NS.fetch_max(elapsed_ns(since), Relaxed);
    }
}

pin_project_lite::pin_project! {
    /// A task that runs within the time slice of its connection's token, if that has one.
    pub struct Sliced<F> {
        #[pin]
        task: F,
        connection: Arc<Connection>,
        wait: Option<BoxFuture<'static, ()>>,
        has_priority: bool,
    }
}

impl<F> Sliced<F> {
    pub fn new(connection: Arc<Connection>, task: F) -> Self {
        Self {
            task,
            connection,
            wait: None,
            has_priority: false,
        }
    }
}

impl<F: Future> Future for Sliced<F> {
    /// `None` if the connection was evicted while the task waited.
    type Output = Option<F::Output>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        let Some(slice) = this.connection.time_slice() else {
            // The connection may have been authenticated during a wait, which must not keep its place in the queue.
            *this.wait = None;
            return this.task.poll(cx).map(Some);
        };
        if this.wait.is_none() && !*this.has_priority && slice.is_used_up() {
            *this.wait = Some(Arc::clone(slice).wait().boxed());
        }
        if let Some(wait) = this.wait {
            ready!(wait.poll_unpin(cx));
            *this.wait = None;
            if this.connection.is_evicted() {
                return Poll::Ready(None);
            }
        }
        // Clear the thread's priority flag, which a task without a slice may have left set.
        take_priority();
        let started_at = Instant::now();
        let poll = this.task.poll(cx);
        slice.used_ns.fetch_add(elapsed_ns(started_at), Relaxed);
        *this.has_priority = take_priority();
        poll.map(Some)
    }
}

/// Spawns the tasks of a connection's calls.
#[derive(Clone)]
pub struct SlicedExecutor(pub Arc<Connection>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for SlicedExecutor {
    fn execute(&self, task: F) {
        tokio::spawn(Sliced::new(Arc::clone(&self.0), task));
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::task::JoinHandle;

    use super::*;
    use crate::{
        fair_queue::{FairQueue, for_client},
        service::Origin,
    };

    fn spawn<T: Send + 'static>(token: u64, task: impl Future<Output = T> + Send + 'static) -> JoinHandle<Option<T>> {
        let connection = Connection::new(Origin::UNKNOWN_CLIENT);
        connection.set_authenticated(None, || Some(Holder(token)));
        tokio::spawn(Sliced::new(connection, for_client(token, task)))
    }

    /// Spawns 100 tasks that each use a whole slice.
    fn burst(token: u64) -> Vec<JoinHandle<Option<()>>> {
        let work = async || {
            let started_at = Instant::now();
            while elapsed_ns(started_at) < SLICE_NS {}
        };
        (0..100).map(|_| spawn(token, work())).collect()
    }

    #[tokio::test]
    async fn token_does_not_wait_for_the_burst_of_another() {
        let burst = burst(11);
        spawn(12, async {}).await.unwrap();
        assert!(burst.iter().filter(|task| task.is_finished()).count() < 10);
        assert!(
            join_all(burst)
                .await
                .into_iter()
                .all(|result| result.unwrap().is_some())
        );
    }

    #[tokio::test]
    async fn burst_does_not_block_a_shared_queue() {
        static QUEUE: FairQueue = FairQueue::new(1);
        let turn = QUEUE.turn().await;
        let [_, second] = [21, 22].map(|token| spawn(token, QUEUE.turn().map(drop)));
        let burst = burst(21);
        spawn(23, async { drop(turn) });
        second.await.unwrap();
        assert!(burst.iter().filter(|task| task.is_finished()).count() < 10);
    }

    #[tokio::test]
    async fn authentication_during_a_wait_frees_the_queue() {
        let connection = Connection::new(Origin::UNKNOWN_CLIENT);
        let mut task = Sliced::new(Arc::clone(&connection), std::future::pending::<()>());
        let slice = TimeSlice::new();
        slice.used_ns.store(u64::MAX, Relaxed);
        task.wait = Some(Arc::clone(&slice).wait().boxed());
        assert!((&mut task).now_or_never().is_none() && slice.restart.try_lock().is_err());
        connection.set_authenticated(None, || None);
        assert!((&mut task).now_or_never().is_none() && slice.restart.try_lock().is_ok());
    }

    #[test]
    fn long_poll_costs_as_many_rounds_as_it_has_taken_slices() {
        let slice = TimeSlice::new();
        slice.used_ns.store(30 * SLICE_NS, Relaxed);
        let mut wait = slice.wait().boxed();
        assert_eq!((0..).find(|_| (&mut wait).now_or_never().is_some()), Some(30));
    }

    #[test]
    fn new_connection_does_not_share_the_slice_of_a_flood() {
        let [new, flooding] = [Origin::UNKNOWN_CLIENT; 2].map(Connection::new);
        let flood = (0..1_000).fold(None, |_, _| flooding.time_slice()).unwrap();
        assert!(!Arc::ptr_eq(new.time_slice().unwrap(), flood));
    }
}
