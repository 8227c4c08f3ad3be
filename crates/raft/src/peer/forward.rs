//! Forwards the requests of many callers to the leader, over a long-lived stream.
//!
//! ```text
//! request() ──► jobs (bounded) ──► task ──► stream ──► other node
//!     ▲                             │ pending, by seq
//!     └───────── response ──────────┘◄── stream ◄──────┘
//! ```
//!
//! A request is considered sent once it is handed to an open stream. When a stream breaks, the requests that are still
//! in the queue are sent on the next one. If no new stream can be opened, they fail with `NotSent`.
//!
//! A node with many threads admits writes faster than the queue drains, so a caller that finds it full waits for room.
//! It gives up with `QueueFull` after half of its timeout, so that a request that is sent has time for its response.

use std::{
    collections::BTreeMap,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::{Stream, StreamExt as _};
use tokio::{
    runtime::Handle,
    sync::{
        mpsc::{self, error::TrySendError},
        oneshot,
    },
    time::Instant,
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Extensions, Request, Streaming, metadata::MetadataMap};

use super::{PeerChannel, PeerError};
use crate::{
    model::Term,
    wire::internal::{ForwardRequest, ForwardResponse, forward_request, forward_response, peer_client::PeerClient},
};

/// The maximum number of queued requests per stream.
const QUEUE_CAPACITY: usize = 4_096;
/// The maximum number of in-flight requests per stream.
pub(super) const IN_FLIGHT_MAX: usize = 8_192;
/// The maximum number of requests buffered between the stream task and the gRPC transport.
const OUTBOUND_BUFFER_CAPACITY: usize = 64;
/// The timeout for opening the stream, including the time to connect.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);
/// After the stream fails to open, requests fail immediately for this long.
const REOPEN_DELAY: Duration = Duration::from_millis(20);

/// A node's response to a forwarded request.
#[derive(Clone, Debug, PartialEq)]
pub struct ForwardReply {
    pub response: forward_response::Response,
    /// The responding node's monotonic clock reading at the time of the response.
    pub clock: Duration,
}

type ForwardResult = Result<ForwardReply, PeerError>;

#[derive(Debug)]
struct QueuedRequest {
    term: Term,
    request: forward_request::Request,
    /// Resolves the race between sending and timing out. The stream task sets this flag before sending, and the caller
    /// sets it on timeout. The request is only sent if the stream task sets it first.
    is_claimed: Arc<AtomicBool>,
    response_tx: oneshot::Sender<ForwardResult>,
}

/// A forward stream to one node. Clones share the stream, which closes when the last one is dropped.
#[derive(Clone, Debug)]
pub(super) struct ForwardConnection {
    jobs: mpsc::Sender<QueuedRequest>,
    _task: Arc<AbortOnDropHandle<()>>,
}

impl ForwardConnection {
    /// Creates a connection that opens its stream lazily. `metadata` is sent when the stream opens.
    pub(super) fn new(client: PeerClient<PeerChannel>, metadata: MetadataMap, runtime: &Handle) -> Self {
        let (jobs, jobs_rx) = mpsc::channel(QUEUE_CAPACITY);
        let task = runtime.spawn(run(client, metadata, jobs_rx));
        Self {
            jobs,
            _task: Arc::new(AbortOnDropHandle::new(task)),
        }
    }

    /// Queues a request, and returns a future for its response.
    pub(super) fn request(
        &self,
        term: Term,
        request: forward_request::Request,
        timeout: Duration,
    ) -> Result<impl Future<Output = ForwardResult> + Send + use<>, PeerError> {
        let (response_tx, response_rx) = oneshot::channel();
        let is_claimed = Arc::new(AtomicBool::new(false));
        let job = QueuedRequest {
            term,
            request,
            is_claimed: Arc::clone(&is_claimed),
            response_tx,
        };
        let waiting_job = match self.jobs.try_send(job) {
            Ok(()) => None,
            // The box keeps the future of each write small.
            Err(TrySendError::Full(job)) => Some(Box::new(job)),
            Err(TrySendError::Closed(_)) => return Err(connection_closed()),
        };
        // Keep the stream open for this request, even if the node switches to a new connection.
        let connection = self.clone();
        Ok(async move {
            let deadline = Instant::now() + timeout;
            if let Some(job) = waiting_job {
                Box::pin(connection.wait_for_room(*job, timeout / 2)).await?;
            }
            match tokio::time::timeout_at(deadline, response_rx).await {
                Ok(Ok(result)) => result,
                _ if !is_claimed.swap(true, Ordering::AcqRel) => Err(PeerError::NotSent("not connected".to_owned())),
                // The task drops the senders of all requests in flight when the stream breaks.
                Ok(Err(_)) => Err(PeerError::Broken),
                Err(_) => Err(PeerError::TimedOut),
            }
        })
    }

    async fn wait_for_room(&self, job: QueuedRequest, timeout: Duration) -> Result<(), PeerError> {
        let sent = tokio::time::timeout(timeout, self.jobs.send(job)).await;
        sent.map_err(|_| PeerError::QueueFull)?.map_err(|_| connection_closed())
    }
}

fn connection_closed() -> PeerError {
    PeerError::NotSent("the connection is closed".to_owned())
}

async fn run(client: PeerClient<PeerChannel>, metadata: MetadataMap, jobs: mpsc::Receiver<QueuedRequest>) {
    let mut jobs = ReceiverStream::new(jobs).peekable();
    while Pin::new(&mut jobs).peek().await.is_some() {
        match open(client.clone(), &metadata).await {
            Ok((outbound, inbound)) => drive_stream(&mut jobs, outbound, inbound).await,
            Err(error) => {
                let reopen_at = Instant::now() + REOPEN_DELAY;
                while let Ok(Some(job)) = tokio::time::timeout_at(reopen_at, jobs.next()).await {
                    let _ = job.response_tx.send(Err(error.clone()));
                }
            }
        }
    }
}

type ForwardStream = (mpsc::Sender<ForwardRequest>, Streaming<ForwardResponse>);

/// Opens a stream and waits for the peer to accept it. On failure, no request has been sent.
async fn open(mut client: PeerClient<PeerChannel>, metadata: &MetadataMap) -> Result<ForwardStream, PeerError> {
    let (outbound, requests) = mpsc::channel(OUTBOUND_BUFFER_CAPACITY);
    let request = Request::from_parts(metadata.clone(), Extensions::default(), ReceiverStream::new(requests));
    match tokio::time::timeout(OPEN_TIMEOUT, client.forward(request)).await {
        Ok(Ok(response)) => Ok((outbound, response.into_inner())),
        Ok(Err(status)) => Err(PeerError::NotSent(status.message().to_owned())),
        Err(_elapsed) => Err(PeerError::NotSent("timed out while opening the stream".to_owned())),
    }
}

/// Sends requests and delivers their responses until the stream breaks.
async fn drive_stream(
    jobs: &mut (impl Stream<Item = QueuedRequest> + Unpin),
    outbound: mpsc::Sender<ForwardRequest>,
    mut inbound: Streaming<ForwardResponse>,
) {
    let mut pending: BTreeMap<u64, oneshot::Sender<ForwardResult>> = BTreeMap::new();
    let mut seq = 0;
    loop {
        if pending.len() >= IN_FLIGHT_MAX {
            pending.retain(|_, response_tx| !response_tx.is_closed());
        }
        // Reserve capacity on the stream before dequeuing a request, so that unsent requests stay queued if the stream
        // breaks.
        let next_job = async { Some((outbound.reserve().await.ok()?, jobs.next().await?)) };
        tokio::select! {
            // Poll the responses first, to detect a broken stream before another request is sent on it.
            biased;
            message = inbound.message() => {
                let Ok(Some(ForwardResponse { seq, response, clock_ns })) = message else { return };
                // If the response type is unrecognized, drop `response_tx`. The caller sees an unknown outcome.
                if let (Some(response_tx), Some(response)) = (pending.remove(&seq), response) {
                    let _ = response_tx.send(Ok(ForwardReply { response, clock: Duration::from_nanos(clock_ns) }));
                }
            }
            next = next_job, if pending.len() < IN_FLIGHT_MAX => {
                let Some((permit, job)) = next else { return };
                if !job.is_claimed.swap(true, Ordering::AcqRel) {
                    seq += 1;
                    pending.insert(seq, job.response_tx);
                    permit.send(ForwardRequest { seq, term: job.term.0, request: Some(job.request) });
                }
            }
        }
    }
}
