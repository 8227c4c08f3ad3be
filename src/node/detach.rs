//! Lets a future run to completion even if its caller drops it.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::future::BoxFuture;
use tokio::{runtime::Handle, time::timeout};
use tokio_util::sync::CancellationToken;

/// A future that continues in a background task if it is dropped before it completes. No task is spawned if the caller
/// awaits the result.
pub(super) struct DetachOnDrop<T: Send + 'static> {
    future: Option<BoxFuture<'static, T>>,
    time_limit: Duration,
    stop: CancellationToken,
}

impl<T: Send> DetachOnDrop<T> {
    /// Wraps `future`. Once detached, the future runs for at most `time_limit`, or until `stop` is canceled.
    pub(super) fn new(
        future: impl Future<Output = T> + Send + 'static,
        time_limit: Duration,
        stop: CancellationToken,
    ) -> Self {
        Self {
            future: Some(Box::pin(future)),
            time_limit,
            stop,
        }
    }
}

impl<T: Send> Future for DetachOnDrop<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let future = self
            .future
            .as_mut()
            .expect("a future isn't polled after it has completed");
        let output = ready!(future.as_mut().poll(context));
        self.future = None;
        Poll::Ready(output)
    }
}

impl<T: Send> Drop for DetachOnDrop<T> {
    fn drop(&mut self) {
        if let Some(future) = self.future.take()
            && let Ok(runtime) = Handle::try_current()
            // A future that has panicked must not be polled again.
            && !std::thread::panicking()
        {
            let (time_limit, stop) = (self.time_limit, self.stop.clone());
            runtime.spawn(async move { stop.run_until_cancelled(timeout(time_limit, future)).await });
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        sync::oneshot,
        time::{Instant, sleep},
    };

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn dropped_future_runs_until_it_ends_or_times_out() {
        for (needs_s, ends_s) in [(3, 3), (60, 6)] {
            let (start, (guard, dropped)) = (Instant::now(), oneshot::channel::<()>());
            let future = async move {
                let _guard = guard;
                sleep(Duration::from_secs(needs_s)).await;
            };
            let future = DetachOnDrop::new(future, Duration::from_secs(5), CancellationToken::new());
            timeout(Duration::from_secs(1), future).await.unwrap_err();
            dropped.await.unwrap_err();
            assert_eq!(start.elapsed().as_secs(), ends_s);
        }
    }
}
