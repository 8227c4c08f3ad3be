//! Lets concurrent callers share a linearizable read. Each only takes the result of one that began after its own call.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use tokio::{sync::Mutex, time::timeout};

/// The time for which a caller waits for the reads of others, before it makes its own.
const WAIT_MAX: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(in crate::agent) struct SharedRead<T> {
    started: AtomicU64,
    /// The number and the result of the last read that succeeded. It is locked during a read.
    last: Mutex<(u64, T)>,
}

impl<T: Clone> SharedRead<T> {
    /// `read` must not begin before it is polled.
    pub(in crate::agent) async fn run<E>(&self, read: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let started_before = self.started.load(Ordering::SeqCst);
        let Ok(mut last) = timeout(WAIT_MAX, self.last.lock()).await else {
            return read.await;
        };
        if last.0 <= started_before {
            let number = self.started.fetch_add(1, Ordering::SeqCst) + 1;
            *last = (number, read.await?);
        }
        Ok(last.1.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn callers_share_the_next_read_unless_the_current_one_is_slow() {
        for (duration, expected) in [(WAIT_MAX / 4, [0, 1, 1]), (WAIT_MAX * 2, [0, 1, 2])] {
            let shared = SharedRead::default();
            let read = |caller: u8| async move {
                tokio::time::sleep(duration).await;
                Ok::<_, ()>(caller)
            };
            let calls = (0..3).map(|caller| shared.run(read(caller)));
            assert_eq!(futures_util::future::join_all(calls).await, expected.map(Ok));
        }
    }
}
