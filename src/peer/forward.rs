//! Forwards the requests of many callers to the leader, over one long-lived stream per node.
//!
//! ```text
//! request() ──► jobs (bounded) ──► task ──► stream ──► other node
//!     ▲                             │ pending, by seq
//!     └───────── response ──────────┘◄── stream ◄──────┘
//! ```
//!
//! A request counts as sent once it is handed to an open stream. When a stream breaks, the requests that are still in
//! the queue are sent on the next one. If that can't be opened, they were certainly not sent.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering},
    },
    time::Duration,
};

use tokio::{
    runtime::Handle,
    sync::{mpsc, oneshot},
    time::Instant,
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Extensions, Request, Streaming, metadata::MetadataMap, transport::Channel};

use super::PeerError;
use crate::{
    model::Term,
    wire::internal::{ForwardRequest, ForwardResponse, forward_request, forward_response, peer_client::PeerClient},
};

/// The maximum number of requests that wait to be sent to one node.
const WAITING_MAX: usize = 4_096;
/// The maximum number of requests that have been sent to one node and have no response yet.
pub(super) const IN_FLIGHT_MAX: usize = 8_192;
/// The maximum number of requests that have been handed to the stream, but not to the transport yet.
const OUTBOUND_MAX: usize = 64;
/// The timeout for opening the stream, including the connection.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);
/// After the stream fails to open, requests fail immediately for this long.
const REOPEN_DELAY: Duration = Duration::from_millis(20);

/// The request hasn't been sent, and its caller is waiting.
const WAITING: u8 = 0;
/// The request was handed to a stream.
const SENT: u8 = 1;
/// The caller gave up before the request was sent.
const WITHDRAWN: u8 = 2;

/// A node's response to a forwarded request.
#[derive(Clone, Debug, PartialEq)]
pub struct Forwarded {
    /// The response.
    pub response: forward_response::Response,
    /// The node's monotonic clock when it responded.
    pub clock: Duration,
}

type ForwardResult = Result<Forwarded, PeerError>;

#[derive(Debug)]
struct Job {
    term: Term,
    request: forward_request::Request,
    state: Arc<AtomicU8>,
    answer: oneshot::Sender<ForwardResult>,
}

impl Job {
    /// Marks the request as sent. Returns false if its caller has given up.
    fn claim(&self) -> bool {
        self.state
            .compare_exchange(WAITING, SENT, Ordering::AcqRel, Ordering::Acquire)
            .is_ok()
    }

    fn fail(self, error: PeerError) {
        // The caller may have given up.
        let _left = self.answer.send(Err(error));
    }
}

/// A forward stream to one node. Clones share the stream, which closes when the last one is dropped.
#[derive(Clone, Debug)]
pub struct ForwardConnection {
    jobs: mpsc::Sender<Job>,
    _task: Arc<AbortOnDropHandle<()>>,
}

impl ForwardConnection {
    /// Creates a connection that opens its stream for the first request. `metadata` is sent when the stream opens.
    pub(super) fn new(client: PeerClient<Channel>, metadata: MetadataMap, runtime: &Handle) -> Self {
        let (jobs, waiting) = mpsc::channel(WAITING_MAX);
        let task = runtime.spawn(run(client, metadata, waiting));
        Self {
            jobs,
            _task: Arc::new(AbortOnDropHandle::new(task)),
        }
    }

    /// Sends a request and waits for its response. The request enters the queue during this call, not when the future
    /// is first polled.
    pub fn request(
        &self,
        term: Term,
        request: forward_request::Request,
        timeout: Duration,
    ) -> impl Future<Output = ForwardResult> + Send + use<> {
        let (answer, answered) = oneshot::channel();
        let state = Arc::new(AtomicU8::new(WAITING));
        let job = Job {
            term,
            request,
            state: Arc::clone(&state),
            answer,
        };
        let queued = self.jobs.try_send(job).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => PeerError::Full,
            mpsc::error::TrySendError::Closed(_) => PeerError::NotSent("the connection is closed".to_owned()),
        });
        async move {
            queued?;
            match tokio::time::timeout(timeout, answered).await {
                Ok(Ok(answer)) => answer,
                // The last handle to the connection was dropped, which aborts the task. The request may have been
                // sent before.
                Ok(Err(_task_ended)) => Err(give_up(&state, || PeerError::Broken)),
                Err(_elapsed) => Err(give_up(&state, || PeerError::TimedOut)),
            }
        }
    }
}

/// Returns the error for a caller that gives up. A request that hasn't been sent is withdrawn and is never sent.
fn give_up(state: &AtomicU8, if_sent: impl FnOnce() -> PeerError) -> PeerError {
    match state.compare_exchange(WAITING, WITHDRAWN, Ordering::AcqRel, Ordering::Acquire) {
        Ok(_) => PeerError::NotSent("no connection in time".to_owned()),
        Err(_) => if_sent(),
    }
}

async fn run(client: PeerClient<Channel>, metadata: MetadataMap, mut jobs: mpsc::Receiver<Job>) {
    let mut head = None;
    let mut seq = 0;
    let mut failed: Option<(Instant, PeerError)> = None;
    loop {
        let job = match head.take() {
            Some(job) => job,
            None => match jobs.recv().await {
                Some(job) => job,
                None => return,
            },
        };
        if let Some((at, error)) = &failed
            && at.elapsed() < REOPEN_DELAY
        {
            job.fail(error.clone());
            continue;
        }
        match open(client.clone(), &metadata).await {
            Ok((outbound, inbound)) => {
                failed = None;
                head = serve(job, &mut jobs, &mut seq, outbound, inbound).await;
            }
            Err(error) => {
                job.fail(error.clone());
                while let Ok(job) = jobs.try_recv() {
                    job.fail(error.clone());
                }
                failed = Some((Instant::now(), error));
            }
        }
    }
}

type Opened = (mpsc::Sender<ForwardRequest>, Streaming<ForwardResponse>);

/// Opens a stream. Requests are sent only after the other node has accepted it, so none has been sent if this fails.
async fn open(mut client: PeerClient<Channel>, metadata: &MetadataMap) -> Result<Opened, PeerError> {
    let (outbound, requests) = mpsc::channel(OUTBOUND_MAX);
    let request = Request::from_parts(metadata.clone(), Extensions::default(), ReceiverStream::new(requests));
    match tokio::time::timeout(OPEN_TIMEOUT, client.forward(request)).await {
        Ok(Ok(response)) => Ok((outbound, response.into_inner())),
        Ok(Err(status)) => Err(PeerError::NotSent(status.message().to_owned())),
        Err(_elapsed) => Err(PeerError::NotSent("timed out while opening the stream".to_owned())),
    }
}

/// Uses a stream until it breaks. If the next request was taken from the queue but not sent, returns it.
async fn serve(
    first: Job,
    jobs: &mut mpsc::Receiver<Job>,
    seq: &mut u64,
    outbound: mpsc::Sender<ForwardRequest>,
    mut inbound: Streaming<ForwardResponse>,
) -> Option<Job> {
    let mut head = Some(first);
    let mut pending: BTreeMap<u64, oneshot::Sender<ForwardResult>> = BTreeMap::new();
    loop {
        if pending.len() >= IN_FLIGHT_MAX {
            pending.retain(|_, answer| !answer.is_closed());
        }
        let has_capacity = pending.len() < IN_FLIGHT_MAX;
        tokio::select! {
            answered = inbound.message() => match answered {
                Ok(Some(ForwardResponse { seq, response, clock_ns })) => {
                    if let Some(answer) = pending.remove(&seq) {
                        let clock = Duration::from_nanos(clock_ns);
                        let forwarded = response.map(|response| Forwarded { response, clock });
                        // The outcome is unknown if this version doesn't know the kind of response.
                        let _left = answer.send(forwarded.ok_or(PeerError::Broken));
                    }
                }
                Ok(None) | Err(_) => break,
            },
            slot = outbound.reserve(), if head.is_some() && has_capacity => {
                let Ok(slot) = slot else { break };
                if let Some(job) = head.take().filter(Job::claim) {
                    *seq += 1;
                    let Job { term, request, answer, .. } = job;
                    pending.insert(*seq, answer);
                    slot.send(ForwardRequest { seq: *seq, term: term.0, request: Some(request) });
                }
            }
            job = jobs.recv(), if head.is_none() => match job {
                Some(job) => head = Some(job),
                // The last handle to the connection was dropped, so there are no more callers.
                None => break,
            },
        }
    }
    for answer in pending.into_values() {
        let _left = answer.send(Err(PeerError::Broken));
    }
    head
}
