//! The threads for TLS handshakes, and the order in which handshakes start (docs/design/overload.md).

use std::{
    collections::VecDeque,
    io,
    num::NonZero,
    sync::{
        Arc, LazyLock,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use futures_util::FutureExt as _;
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    runtime::{Builder, Runtime},
    sync::{Notify, oneshot},
    task::yield_now,
};

const CPUS_PER_THREAD: usize = 4;

/// Threads for TLS handshakes. A handshake uses far more CPU time than a call, and unauthenticated clients can start
/// handshakes, so handshakes must not share a thread with Raft or with renewals.
pub struct Threads {
    started: LazyLock<io::Result<(Runtime, Arc<Turns>)>>,
    is_used: AtomicBool,
}

impl Threads {
    pub const fn on_demand() -> Self {
        Self {
            started: LazyLock::new(|| {
                let cpus = thread::available_parallelism().map_or(1, NonZero::get);
                let threads = cpus.div_ceil(CPUS_PER_THREAD);
                let runtime = Builder::new_multi_thread()
                    .thread_name("tls")
                    .worker_threads(threads)
                    .build()?;
                let turns = Arc::<Turns>::default();
                runtime.spawn(Arc::clone(&turns).run(threads));
                Ok((runtime, turns))
            }),
            is_used: AtomicBool::new(false),
        }
    }

    pub fn runtime(&self) -> io::Result<&Runtime> {
        Ok(&self.started()?.0)
    }

    /// Queues a handshake, and returns a future that waits until it may start.
    pub(super) fn turn(&self) -> io::Result<impl Future<Output = ()> + use<>> {
        let turn = self.started()?.1.push();
        self.is_used.store(true, Ordering::Relaxed);
        Ok(turn.map(drop))
    }

    /// Returns the time for which the oldest handshake has waited for its turn.
    pub fn longest_wait(&self) -> Duration {
        let started = self.is_used.load(Ordering::Relaxed).then(|| self.started());
        started
            .and_then(Result::ok)
            .map_or(Duration::ZERO, |(_, turns)| turns.longest_wait())
    }

    fn started(&self) -> io::Result<&(Runtime, Arc<Turns>)> {
        self.started.as_ref().map_err(|error| error.kind().into())
    }
}

/// The handshakes that haven't started.
#[derive(Default)]
struct Turns {
    /// The time at which each was queued, oldest first.
    waiting: Mutex<VecDeque<(Instant, oneshot::Sender<()>)>>,
    queued: Notify,
}

impl Turns {
    fn push(&self) -> oneshot::Receiver<()> {
        let (start, turn) = oneshot::channel();
        self.live().push_back((Instant::now(), start));
        self.queued.notify_one();
        turn
    }

    fn longest_wait(&self) -> Duration {
        self.live().front().map_or(Duration::ZERO, |(at, _)| at.elapsed())
    }

    /// Returns the queue without the oldest handshakes that have timed out.
    fn live(&self) -> MutexGuard<'_, VecDeque<(Instant, oneshot::Sender<()>)>> {
        let mut waiting = self.waiting.lock();
        while waiting.front().is_some_and(|(_, start)| start.is_closed()) {
            waiting.pop_front();
        }
        waiting
    }

    /// Starts a handshake for each thread whenever those in progress have nothing to do. The newest goes first: in a
    /// long queue, the client of the oldest is about to give up.
    async fn run(self: Arc<Self>, threads: usize) {
        loop {
            self.queued.notified().await;
            while (0..threads).all(|_| self.start_newest()) {
                yield_now().await;
            }
        }
    }

    fn start_newest(&self) -> bool {
        let newest = self.waiting.lock().pop_back();
        // Sending fails if the handshake has been cancelled.
        newest.map(|(_, start)| start.send(())).is_some()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{StreamExt as _, stream::FuturesUnordered};

    use super::*;

    #[tokio::test]
    async fn newest_handshake_starts_first() {
        let turns = Arc::<Turns>::default();
        let waiters: FuturesUnordered<_> = (0..3).map(|number| turns.push().map(move |_| number)).collect();
        let mut waiters = waiters.boxed();
        assert_eq!(waiters.next().now_or_never(), None);
        tokio::spawn(Arc::clone(&turns).run(1));
        assert_eq!(waiters.collect::<Vec<_>>().await, [2, 1, 0]);
    }

    #[test]
    fn cancelled_handshake_is_no_backlog() {
        let turns = Turns::default();
        drop(turns.push());
        assert_eq!(turns.longest_wait(), Duration::ZERO);
    }
}
