//! The task that serves a streaming call, and the queue that carries the task's messages to the response stream.
//!
//! Every stream is created by [`spawn_stream`], which enforces two rules even if the client isn't reading: the
//! connection is charged for each queued message, and the task ends when the caller's token is revoked.

use std::{future, pin::pin, sync::Arc, time::Duration};

use futures_util::{
    FutureExt as _, StreamExt as _,
    stream::{self, BoxStream},
};
use tokio::{
    sync::{mpsc, oneshot},
    time::{sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tracing::Instrument as _;

use crate::{
    fair_queue::for_client,
    node::NodeError,
    service::{
        caller::Caller,
        limits::connection::{Charge, Connection, Sliced},
        status::{read_error, with_quota},
    },
    wire::{ApiError, Reason},
};

/// A stream is closed if its client reads nothing for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// The time that a client has to finish reading a stream after its token is revoked. The node then closes the
/// connection, because the unread stream still counts towards the node's limits.
const REVOKED_READ_TIMEOUT: Duration = Duration::from_secs(20);

pub(in crate::service) type ResponseStream<T> = BoxStream<'static, Result<T, Status>>;

/// Queues the messages of a stream.
pub(in crate::service) struct Sender<T> {
    queue: mpsc::Sender<(T, Charge)>,
    pub(in crate::service) connection: Arc<Connection>,
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self {
            queue: self.queue.clone(),
            connection: Arc::clone(&self.connection),
        }
    }
}

/// The space for one message in a stream's queue.
pub(in crate::service) struct Permit<'a, T> {
    slot: mpsc::Permit<'a, (T, Charge)>,
    connection: &'a Arc<Connection>,
}

impl<T> Sender<T> {
    pub(in crate::service) fn try_reserve(&self) -> Option<Permit<'_, T>> {
        let (slot, connection) = (self.queue.try_reserve().ok()?, &self.connection);
        Some(Permit { slot, connection })
    }

    /// Waits for space in the queue. Fails if the client disconnects or reads nothing for [`STALL_TIMEOUT`].
    pub(in crate::service) async fn reserve(&self, name: &str) -> Result<Permit<'_, T>, Box<ApiError>> {
        let (slot, connection) = (
            Self::with_stall_timeout(name, self.queue.reserve()).await?,
            &self.connection,
        );
        Ok(Permit { slot, connection })
    }

    /// Waits until the queue is empty. Fails under the same conditions as [`Self::reserve`].
    pub(in crate::service) async fn wait_until_empty(&self, name: &str) -> Result<(), Status> {
        self.wait_until_at_most(name, 0).await
    }

    /// Waits until at most `count` messages are queued.
    pub(in crate::service) async fn wait_until_at_most(&self, name: &str, count: usize) -> Result<(), Status> {
        let free = self.queue.max_capacity().saturating_sub(count);
        let slots = Self::with_stall_timeout(name, self.queue.reserve_many(free)).await;
        slots.map(drop).map_err(|error| error.into_status())
    }

    async fn with_stall_timeout<S, E>(
        name: &str,
        space: impl Future<Output = Result<S, E>>,
    ) -> Result<S, Box<ApiError>> {
        if let Ok(Ok(space)) = timeout(STALL_TIMEOUT, space).await {
            return Ok(space);
        }
        // The client has either stalled or disconnected. The message mentions only the stall, because a disconnected
        // client won't receive it.
        let seconds = STALL_TIMEOUT.as_secs();
        let message = format!("{name} closed: the client has not read any responses for {seconds} s");
        let error = ApiError::new(Reason::Overloaded, message);
        Err(with_quota(error, name, format!("{seconds} s without reading")).into())
    }

    /// Queues a message that holds `heap_bytes` of memory. The connection is charged for the message even while the
    /// call is waiting for queue capacity.
    pub(in crate::service) async fn send(&self, name: &str, heap_bytes: usize, message: T) -> Result<(), Status> {
        let charge = self.connection.charge(size_of::<T>() + heap_bytes);
        let permit = self.reserve(name).await.map_err(|error| error.into_status())?;
        permit.slot.send((message, charge));
        Ok(())
    }
}

impl<T> Permit<'_, T> {
    /// Queues a message that holds `heap_bytes` of memory.
    pub(in crate::service) fn send(self, heap_bytes: usize, message: T) {
        self.slot
            .send((message, self.connection.charge(size_of::<T>() + heap_bytes)));
    }
}

/// Spawns `task` and returns a stream of its responses, queuing up to `capacity` of them. The task's result becomes
/// the stream's final status, which is delivered even if the queue is full. Dropping the stream aborts the task.
pub(in crate::service) fn spawn_stream<T, F>(
    caller: Caller,
    capacity: usize,
    task: impl FnOnce(Sender<T>) -> F,
) -> ResponseStream<T>
where
    T: Send + 'static,
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    let connection = Arc::clone(caller.connection());
    spawn_until_revoked(connection, caller.revoked().map(Status::from), capacity, task)
}

fn spawn_until_revoked<T, F>(
    connection: Arc<Connection>,
    revoked: impl Future<Output = Status> + Send + 'static,
    capacity: usize,
    task: impl FnOnce(Sender<T>) -> F,
) -> ResponseStream<T>
where
    T: Send + 'static,
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    let ((queue, messages), (result_tx, result_rx)) = (mpsc::channel(capacity), oneshot::channel());
    let sender = Sender {
        queue,
        connection: Arc::clone(&connection),
    };
    // Without the box, the async block would reserve space for the task twice.
    let task = Box::pin(for_client(connection.client_key(), task(sender)));
    let supervise = Sliced::new(Arc::clone(&connection), async move {
        let mut revoked = pin!(revoked);
        let (result, is_revoked) = tokio::select! {
            biased;
            status = &mut revoked => (Err(status), true),
            result = task => (result, false),
        };
        // Ignore a send error: the receiver is only dropped when this task is being aborted.
        let _ = result_tx.send(result);
        if !is_revoked {
            revoked.await;
        }
        sleep(REVOKED_READ_TIMEOUT).await;
        connection.evict();
    });
    let handle = AbortOnDropHandle::new(tokio::spawn(supervise.in_current_span()));
    let error = stream::once(result_rx).filter_map(move |received| {
        let _handle = &handle;
        // The task only ends without a result if the connection is evicted, or the runtime is shutting down.
        let result = received.unwrap_or_else(|_| Err(read_error(NodeError::ShuttingDown)));
        future::ready(result.err())
    });
    let messages = ReceiverStream::new(messages).map(|(message, _charge)| Ok(message));
    messages.chain(error.map(Err)).boxed()
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;
    use crate::service::Origin;

    /// Starts a stream that sends five numbers and then fails. The returned receiver completes when the stream's task
    /// ends.
    fn counting_stream(
        connection: Arc<Connection>,
        revoked_after: Duration,
    ) -> (ResponseStream<u32>, oneshot::Receiver<()>) {
        let (running, ended) = oneshot::channel();
        let revoked = sleep(revoked_after).map(|()| Status::unauthenticated("revoked"));
        let stream = spawn_until_revoked(connection, revoked, 2, |tx| async move {
            let _running = running;
            for number in 0..5 {
                tx.send("test", 0, number).await?;
            }
            Err(Status::aborted("closed"))
        });
        (stream, ended)
    }

    fn connect() -> Arc<Connection> {
        Connection::new(Origin::AdminSocket)
    }

    #[tokio::test]
    async fn final_status_is_sent_after_all_messages() {
        let (stream, _) = counting_stream(connect(), Duration::MAX);
        let got: Vec<_> = stream.map(|it| it.map_err(|status| status.code())).collect().await;
        assert_eq!(got, [Ok(0), Ok(1), Ok(2), Ok(3), Ok(4), Err(tonic::Code::Aborted)]);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_client_gets_overloaded_error() {
        let (start, (stream, ended)) = (Instant::now(), counting_stream(connect(), Duration::MAX));
        ended.await.unwrap_err();
        assert_eq!(start.elapsed(), STALL_TIMEOUT);
        let got: Vec<_> = stream.collect().await;
        assert_eq!(got.len(), 3);
        let status = got[2].as_ref().unwrap_err();
        assert_eq!(ApiError::from_status(status).unwrap().reason, Reason::Overloaded);
    }

    #[tokio::test(start_paused = true)]
    async fn revocation_ends_an_unread_stream_and_its_connection() {
        for revoked_after in [STALL_TIMEOUT / 2, STALL_TIMEOUT * 2] {
            let (start, connection) = (Instant::now(), connect());
            let (_stream, ended) = counting_stream(Arc::clone(&connection), revoked_after);
            ended.await.unwrap_err();
            assert_eq!(start.elapsed(), revoked_after.min(STALL_TIMEOUT));
            connection.evicted().await;
            assert_eq!(start.elapsed(), revoked_after + REVOKED_READ_TIMEOUT);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn dropped_stream_stops_its_task() {
        let connection = connect();
        let (stream, ended) = counting_stream(Arc::clone(&connection), Duration::ZERO);
        drop(stream);
        ended.await.unwrap_err();
        timeout(2 * REVOKED_READ_TIMEOUT, connection.evicted())
            .await
            .unwrap_err();
    }
}
