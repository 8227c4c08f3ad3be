//! Runs the tasks of a connection within its token's time slice (docs/design/overload.md).

use std::{
    pin::Pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    task::{Context, Poll, ready},
    time::Instant,
};

use futures_util::{FutureExt as _, future::BoxFuture};

use super::Connection;
use crate::{fair_queue::take_priority, service::limits::time_slice::elapsed_ns};

pin_project_lite::pin_project! {
    /// A task that runs within its connection's time slice, if the connection has one.
    pub struct Sliced<F> {
        #[pin]
        task: F,
        connection: Arc<Connection>,
        pub(in crate::service::limits) wait: Option<BoxFuture<'static, ()>>,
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
            // The connection may have authenticated while this task was waiting, and so become exempt from time
            // slicing. Drop the `wait` future, so that it doesn't block the old slice's queue.
            *this.wait = None;
            return this.task.poll(cx).map(Some);
        };
        if this.wait.is_none() && !*this.has_priority && slice.is_used_up() {
            let (limits, queued_at) = (this.connection.limits, tokio::time::Instant::now());
            let is_authenticated = this.connection.is_authenticated();
            let record_wait = move |()| {
                limits.admission.record_wait(queued_at);
                if is_authenticated {
                    limits.time_slices.record_wait(queued_at.elapsed());
                }
            };
            *this.wait = Some(Arc::clone(slice).wait().map(record_wait).boxed());
        }
        if let Some(wait) = this.wait {
            ready!(wait.poll_unpin(cx));
            *this.wait = None;
            if this.connection.is_evicted() {
                return Poll::Ready(None);
            }
        }
        // Clear the thread's priority flag. A task that isn't time-sliced may have left the flag set.
        take_priority();
        let started_at = Instant::now();
        let poll = this.task.poll(cx);
        slice.used_ns.fetch_add(elapsed_ns(started_at), Relaxed);
        *this.has_priority = take_priority();
        poll.map(Some)
    }
}

/// An executor that spawns each call on a connection as a time-sliced task.
#[derive(Clone)]
pub struct SlicedExecutor(pub Arc<Connection>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for SlicedExecutor {
    fn execute(&self, task: F) {
        tokio::spawn(Sliced::new(Arc::clone(&self.0), task));
    }
}
