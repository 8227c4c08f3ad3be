//! Shares the async worker threads fairly among tokens (docs/design/overload.md).
//!
//! tokio runs tasks in the order in which they wake up. A client that wakes thousands of tasks at once would therefore
//! delay all other clients, regardless of what those tasks do. To prevent this, all tasks that run on behalf of a token
//! share a time slice. Once the slice is used up, they wait until the runtime has run other tasks and polled its timers
//! and sockets.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::{sync::Semaphore, task::yield_now};

use super::shares::Holder;

const SLICE_NS: u64 = 2_000_000;
/// The cap on the accumulated run time charged to a token. The token's tasks must yield once for each time slice that
/// they have consumed. If a poll takes longer than this cap, the likely cause is a process pause rather than the task's
/// own work.
const USED_MAX_NS: u64 = 100 * SLICE_NS;
/// The number of waiting tasks that are woken together. If they were woken one by one, the runtime would poll only one
/// task per auth token in each scheduling round.
const WAKE_BATCH: usize = 64;
/// A token's renewals can't get in if its tasks wait this long for their slice.
const BACKLOG_WAIT: Duration = Duration::from_secs(1);

pub(super) fn elapsed_ns(since: Instant) -> u64 {
    since.elapsed().as_nanos().try_into().unwrap_or(u64::MAX)
}

pub(super) struct TimeSlices {
    /// The slice of connections that are making their first call.
    pub(super) new: Arc<TimeSlice>,
    pub(super) unauthenticated: Arc<TimeSlice>,
    by_holder: Mutex<BTreeMap<Holder, Weak<TimeSlice>>>,
    has_backlog: AtomicBool,
}

impl Default for TimeSlices {
    fn default() -> Self {
        Self {
            new: TimeSlice::new(),
            unauthenticated: TimeSlice::new(),
            by_holder: Mutex::default(),
            has_backlog: AtomicBool::new(false),
        }
    }
}

impl TimeSlices {
    /// Records that a task of an authenticated connection has waited for its slice.
    pub(super) fn record_wait(&self, wait: Duration) {
        if wait > BACKLOG_WAIT {
            self.has_backlog.store(true, Relaxed);
        }
    }

    pub(super) fn take_backlog(&self) -> bool {
        self.has_backlog.swap(false, Relaxed)
    }

    /// Returns the time slice shared by all connections that use the same token.
    pub(super) fn of(&self, holder: Holder) -> Arc<TimeSlice> {
        let mut slices = self.by_holder.lock();
        slices.get(&holder).and_then(Weak::upgrade).unwrap_or_else(|| {
            let slice = TimeSlice::new();
            slices.retain(|_, slice| slice.strong_count() > 0);
            slices.insert(holder, Arc::downgrade(&slice));
            slice
        })
    }
}

#[derive(Debug)]
pub(super) struct TimeSlice {
    pub(super) used_ns: AtomicU64,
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

    pub(super) fn is_used_up(&self) -> bool {
        self.used_ns.load(Relaxed) >= SLICE_NS
    }

    pub(super) async fn wait(self: Arc<Self>) {
        let _woken = self.woken.acquire().await.expect("the semaphore is never closed");
        if self.is_used_up() {
            let _restart = self.restart.lock().await;
            // Yield once for each time slice consumed, so that a token can't get more CPU time by running one slow
            // `poll` instead of many fast ones.
            self.used_ns.fetch_min(USED_MAX_NS, Relaxed);
            let rounds = self.used_ns.load(Relaxed) / SLICE_NS;
            for _ in 0..rounds {
                yield_now().await;
                self.used_ns.fetch_sub(SLICE_NS, Relaxed);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, future::join_all};
    use tokio::task::JoinHandle;

    use super::*;
    use crate::{
        fair_queue::{FairQueue, for_client},
        service::{
            Origin, Sliced,
            limits::{Limits, connection::Connection},
        },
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
    async fn burst_does_not_delay_other_tokens() {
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

    #[tokio::test(start_paused = true)]
    async fn long_wait_of_a_token_is_a_backlog() {
        for is_authenticated in [false, true] {
            let limits = Limits::for_test();
            let connection = Connection::under(limits, Origin::UNKNOWN_CLIENT, usize::MAX);
            if is_authenticated {
                connection.set_authenticated(None, || Some(Holder(1)));
            }
            connection.time_slice().unwrap().used_ns.store(SLICE_NS, Relaxed);
            let mut task = Box::pin(Sliced::new(connection, async {}));
            assert!((&mut task).now_or_never().is_none());
            tokio::time::advance(2 * BACKLOG_WAIT).await;
            task.await.unwrap();
            assert_eq!(limits.time_slices.take_backlog(), is_authenticated);
        }
    }

    #[test]
    fn slow_poll_yields_once_per_slice_used() {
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
