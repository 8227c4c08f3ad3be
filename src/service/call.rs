//! Deadlines, response headers and response streams, which all handlers share.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::Stream;
use parking_lot::Mutex;
use tokio::{sync::mpsc, task::JoinHandle, time::Instant};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Status, metadata::MetadataMap};

use super::status::{CallKind, error_status};
use crate::{
    model::Revision,
    node::{Node, Read},
    wire::{ApiError, Reason, header::Header, request::ReadOptions},
};

/// The maximum time that a call waits for a quorum, regardless of the client's deadline.
pub(super) const MAX_CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The time after which a stream is closed if its client reads nothing, to free the buffered messages.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// The maximum margin between the node's deadline and the caller's. The margin is a tenth of the caller's timeout. It
/// leaves time for the response, so that the caller learns why a call failed.
const MAX_DEADLINE_MARGIN: Duration = Duration::from_millis(100);

/// Returns the node's deadline for a call: shortly before the caller's, and at most [`MAX_CALL_TIMEOUT`] from now.
pub(super) fn deadline(metadata: &MetadataMap) -> Instant {
    let timeout = metadata
        .get("grpc-timeout")
        .and_then(|text| text.to_str().ok())
        .and_then(parse_timeout);
    let time_left = timeout.map_or(MAX_CALL_TIMEOUT, |timeout| {
        timeout - (timeout / 10).min(MAX_DEADLINE_MARGIN)
    });
    Instant::now() + time_left.min(MAX_CALL_TIMEOUT)
}

/// Parses a gRPC timeout: up to eight digits and a unit. Returns `None` if it is invalid, so that it is ignored.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if !(1..=8).contains(&digits.len()) || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let number: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(number * 3_600)),
        "M" => Some(Duration::from_secs(number * 60)),
        "S" => Some(Duration::from_secs(number)),
        "m" => Some(Duration::from_millis(number)),
        "u" => Some(Duration::from_micros(number)),
        "n" => Some(Duration::from_nanos(number)),
        _ => None,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Freshness {
    /// The response reflects every write that was acknowledged before the request arrived.
    Linearizable,
    /// The response comes from the node's local state. Holds an upper bound on the state's age, if known.
    Stale(Option<Duration>),
}

impl Freshness {
    pub(super) fn from_read(read: &Read) -> Self {
        if read.stale {
            Self::Stale(read.age)
        } else {
            Self::Linearizable
        }
    }
}

pub(super) fn header(node: &Node, revision: Revision, freshness: Freshness) -> Header<'_> {
    let (stale, age) = match freshness {
        Freshness::Linearizable => (false, None),
        Freshness::Stale(age) => (true, age),
    };
    Header {
        cluster_id: node.cluster_id(),
        node: node.name(),
        term: node.term(),
        revision,
        stale,
        age,
        leader: node.leader().map(|leader| leader.name.clone()),
    }
}

/// Returns a view of the registry that is as fresh as `options` require.
pub(super) async fn read(node: &Node, options: ReadOptions, deadline: Instant) -> Result<Read, Status> {
    node.read(options, deadline)
        .await
        .map_err(|error| error_status(error, CallKind::Read))
}

/// The reason why nothing more can be sent on a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SendError {
    /// The client has disconnected.
    Disconnected,
    /// The client has read nothing for [`STALL_TIMEOUT`].
    Stalled,
}

/// Returns the error that closes a stream whose client has read nothing for [`STALL_TIMEOUT`].
pub(super) fn stall_error(stream: &str) -> ApiError {
    let seconds = STALL_TIMEOUT.as_secs();
    let mut detail = ApiError::new(
        Reason::Overloaded,
        format!("{stream} closed: client has not read for {seconds} s"),
    );
    detail.quota = Some((stream.into(), format!("{seconds} s without reading")));
    detail
}

/// The sending side of a response stream.
#[derive(Debug)]
pub(super) struct ResponseSender<T> {
    sender: mpsc::Sender<T>,
    final_status: Arc<Mutex<Option<Status>>>,
}

impl<T> Clone for ResponseSender<T> {
    fn clone(&self) -> Self {
        Self {
            sender: self.sender.clone(),
            final_status: self.final_status.clone(),
        }
    }
}

impl<T> ResponseSender<T> {
    /// Waits until the stream's buffer has space. Returns `None` if the client has disconnected.
    pub(super) async fn reserve(&self) -> Option<mpsc::Permit<'_, T>> {
        self.sender.reserve().await.ok()
    }

    /// Waits until the stream's buffer has space, but at most for [`STALL_TIMEOUT`].
    pub(super) async fn reserve_with_timeout(&self) -> Result<mpsc::Permit<'_, T>, SendError> {
        match tokio::time::timeout(STALL_TIMEOUT, self.reserve()).await {
            Ok(Some(permit)) => Ok(permit),
            Ok(None) => Err(SendError::Disconnected),
            Err(_) => Err(SendError::Stalled),
        }
    }

    /// Sets the stream's final status, which is sent after all messages, once every clone of this sender is
    /// dropped. Only the first call has an effect. Never blocks, because the status needs no buffer space.
    pub(super) fn close_with(&self, status: Status) {
        self.final_status.lock().get_or_insert(status);
    }
}

/// A response stream. It owns the task that produces the responses, and stops that task when it is dropped.
#[derive(Debug)]
pub(super) struct ResponseStream<T> {
    receiver: mpsc::Receiver<T>,
    final_status: Arc<Mutex<Option<Status>>>,
    _task: AbortOnDropHandle<()>,
}

impl<T: Send + 'static> ResponseStream<T> {
    /// Spawns `task` and returns the stream of its responses. The stream buffers at most `capacity` of them.
    pub(super) fn spawn<F>(capacity: usize, task: impl FnOnce(ResponseSender<T>) -> F) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (sender, receiver) = mpsc::channel(capacity);
        let final_status = Arc::<Mutex<Option<Status>>>::default();
        let task: JoinHandle<()> = tokio::spawn(task(ResponseSender {
            sender,
            final_status: final_status.clone(),
        }));
        Self {
            receiver,
            final_status,
            _task: AbortOnDropHandle::new(task),
        }
    }
}

impl<T> Stream for ResponseStream<T> {
    type Item = Result<T, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        Poll::Ready(match ready!(self.receiver.poll_recv(cx)) {
            Some(response) => Some(Ok(response)),
            None => self.final_status.lock().take().map(Err),
        })
    }
}

/// A response stream whose responses are produced in batches. The transport gets a whole batch at once, so that it can
/// put the responses into one frame.
#[derive(Debug)]
pub(super) struct BatchedStream<T> {
    batches: ResponseStream<Vec<T>>,
    current_batch: std::vec::IntoIter<T>,
}

impl<T> From<ResponseStream<Vec<T>>> for BatchedStream<T> {
    fn from(batches: ResponseStream<Vec<T>>) -> Self {
        let current_batch = Vec::new().into_iter();
        Self { batches, current_batch }
    }
}

impl<T: Unpin> Stream for BatchedStream<T> {
    type Item = Result<T, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(response) = self.current_batch.next() {
                return Poll::Ready(Some(Ok(response)));
            }
            match ready!(Pin::new(&mut self.batches).poll_next(cx)) {
                Some(Ok(batch)) => self.current_batch = batch.into_iter(),
                Some(Err(status)) => return Poll::Ready(Some(Err(status))),
                None => return Poll::Ready(None),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt as _;

    use super::*;

    #[test]
    fn grpc_timeout_is_digits_and_unit() {
        assert_eq!(parse_timeout("250m"), Some(Duration::from_millis(250)));
        assert_eq!(parse_timeout("2S"), Some(Duration::from_secs(2)));
        assert_eq!(
            parse_timeout("99999999H"),
            Some(Duration::from_secs(99_999_999 * 3_600))
        );
        assert_eq!(parse_timeout("7u"), Some(Duration::from_micros(7)));
        for text in ["", "m", "5", "5x", "-5m", "+5m", "123456789m", "5 m", "é"] {
            assert_eq!(parse_timeout(text), None, "{text:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn deadline_has_margin_and_maximum() {
        let time_left = |timeout: Option<&'static str>| {
            let mut metadata = MetadataMap::new();
            if let Some(text) = timeout {
                metadata.insert("grpc-timeout", text.parse().unwrap());
            }
            deadline(&metadata) - Instant::now()
        };
        assert_eq!(time_left(None), MAX_CALL_TIMEOUT);
        assert_eq!(time_left(Some("60S")), MAX_CALL_TIMEOUT);
        assert_eq!(time_left(Some("2S")), Duration::from_millis(1_900));
        assert_eq!(time_left(Some("100m")), Duration::from_millis(90));
        assert_eq!(time_left(Some("0m")), Duration::ZERO);
        assert_eq!(time_left(Some("nonsense")), MAX_CALL_TIMEOUT);
    }

    #[tokio::test]
    async fn stream_status_follows_all_messages() {
        let stream = ResponseStream::spawn(2, |responses| async move {
            for number in 0..5 {
                responses.reserve().await.unwrap().send(number);
            }
            responses.close_with(Status::aborted("first"));
            responses.close_with(Status::aborted("second"));
        });
        let got: Vec<_> = stream
            .map(|response| response.map_err(|status| status.message().to_owned()))
            .collect()
            .await;
        assert_eq!(got, [Ok(0), Ok(1), Ok(2), Ok(3), Ok(4), Err("first".to_owned())]);
    }

    #[tokio::test]
    async fn batches_are_flattened() {
        let batches = ResponseStream::spawn(2, |responses| async move {
            for batch in [vec![0, 1], vec![], vec![2]] {
                responses.reserve().await.unwrap().send(batch);
            }
            responses.close_with(Status::aborted("closed"));
        });
        let got: Vec<_> = BatchedStream::from(batches)
            .map(|response| response.map_err(|status| status.message().to_owned()))
            .collect()
            .await;
        assert_eq!(got, [Ok(0), Ok(1), Ok(2), Err("closed".to_owned())]);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_client_gets_overloaded_error() {
        let (error_tx, mut error_rx) = mpsc::channel::<SendError>(1);
        let start = Instant::now();
        let stream = ResponseStream::spawn(2, |responses| async move {
            loop {
                match responses.reserve_with_timeout().await {
                    Ok(permit) => permit.send(7),
                    Err(error) => {
                        responses.close_with(stall_error("test").into_status());
                        error_tx.send(error).await.unwrap();
                        return;
                    }
                }
            }
        });
        assert_eq!(error_rx.recv().await, Some(SendError::Stalled));
        assert_eq!(start.elapsed(), STALL_TIMEOUT);
        let got: Vec<_> = stream.collect().await;
        assert_eq!(got.len(), 3);
        let status = got[2].as_ref().unwrap_err();
        assert_eq!(ApiError::from_status(status).unwrap().reason, Reason::Overloaded);
    }

    #[tokio::test]
    async fn dropped_stream_stops_its_task() {
        let (tx, mut rx) = mpsc::channel::<()>(1);
        let stream = ResponseStream::<()>::spawn(1, |_responses| async move {
            let _tx = tx;
            std::future::pending::<()>().await;
        });
        drop(stream);
        assert_eq!(rx.recv().await, None);
    }
}
