//! Lets concurrent callers share a linearizable read. Each only takes the result of one that began after its own call.

use std::{pin::pin, time::Duration};

use parking_lot::Mutex;
use tokio::{sync::watch, time::timeout};

/// The time for which a read waits for the previous one, and gains callers.
const TURN_WAIT_MAX: Duration = Duration::from_millis(10);
/// The time after which a caller also makes its own read, because the shared one may hang or fail.
const SHARED_WAIT_MAX: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(in crate::agent) struct SharedRead<T> {
    /// The result of the read that has yet to begin. The channel is closed if its caller has given up.
    next: Mutex<Option<watch::Receiver<Option<T>>>>,
    turn: tokio::sync::Mutex<()>,
}

enum Part<T> {
    Reads(watch::Sender<Option<T>>),
    Waits(watch::Receiver<Option<T>>),
}

impl<T: Clone> SharedRead<T> {
    /// `read` must not begin before it is polled.
    pub(in crate::agent) async fn run<E>(&self, read: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        match self.join() {
            Part::Reads(result) => {
                let _turn = timeout(TURN_WAIT_MAX, self.turn.lock()).await;
                *self.next.lock() = None;
                read.await.inspect(|value| drop(result.send(Some(value.clone()))))
            }
            Part::Waits(mut result) => {
                let mut shared = pin!(async { result.wait_for(Option::is_some).await.ok()?.clone() });
                match timeout(SHARED_WAIT_MAX, &mut shared).await {
                    Ok(Some(value)) => Ok(value),
                    Ok(None) => read.await,
                    Err(_) => tokio::select! {
                        biased;
                        Some(value) = shared => Ok(value),
                        own = read => own,
                    },
                }
            }
        }
    }

    fn join(&self) -> Part<T> {
        let mut next = self.next.lock();
        if let Some(result) = next.as_ref().filter(|result| result.has_changed().is_ok()) {
            return Part::Waits(result.clone());
        }
        let (sender, receiver) = watch::channel(None);
        *next = Some(receiver);
        Part::Reads(sender)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    /// Starts a caller each millisecond. Each read takes the given time, and returns the number of its caller.
    async fn run_callers(reads: &[(Duration, bool)]) -> Vec<Result<u32, u32>> {
        let shared = SharedRead::default();
        let call = async |(&(duration, succeeds), caller): (&(Duration, bool), u32)| {
            sleep(Duration::from_millis(1) * caller).await;
            let read = async {
                sleep(duration).await;
                succeeds.then_some(caller).ok_or(caller)
            };
            shared.run(read).await
        };
        join_all(reads.iter().zip(0..).map(call)).await
    }

    #[tokio::test(start_paused = true)]
    async fn callers_share_the_next_read_however_slow_the_current_one_is() {
        for duration in [TURN_WAIT_MAX / 2, TURN_WAIT_MAX * 3, SHARED_WAIT_MAX * 3] {
            assert_eq!(run_callers(&[(duration, true); 4]).await, [0, 1, 1, 1].map(Ok));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn caller_takes_no_read_that_has_begun() {
        let results = run_callers(&[(TURN_WAIT_MAX * 5, true); 15]).await;
        assert_eq!((results[10], results[14] > Ok(1)), (Ok(1), true));
    }

    #[tokio::test(start_paused = true)]
    async fn caller_reads_by_itself_if_the_shared_read_fails_or_hangs() {
        let good = (TURN_WAIT_MAX, true);
        for (bad, result) in [((TURN_WAIT_MAX, false), Err(1)), ((SHARED_WAIT_MAX * 9, true), Ok(1))] {
            assert_eq!(run_callers(&[good, bad, good]).await, [Ok(0), result, Ok(2)]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn caller_that_gives_up_leaves_no_read_behind() {
        let shared = SharedRead::default();
        let turn = shared.turn.lock().await;
        let read = |value: u8| shared.run(async move { Ok::<_, ()>(value) });
        let results = tokio::join!(biased; timeout(TURN_WAIT_MAX / 2, read(1)), read(2));
        drop(turn);
        assert_eq!((results.0.is_err(), results.1, read(3).await), (true, Ok(2), Ok(3)));
    }
}
