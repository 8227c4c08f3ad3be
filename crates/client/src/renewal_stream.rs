//! A KeepAlive stream to one node, which the leases of a client share.
//!
//! A node works on a limited number of messages of one stream, so renewals that are waiting are merged. Only leases
//! with the same TTL share a message, because the shortest TTL in it decides how long the node waits for the commit.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use roster_api::v1::{self, leases_client::LeasesClient};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Status, transport::Channel};

use crate::stream::{next_message, stream_closed};

/// The number of unanswered messages at which further renewals wait. A node reads ahead twice as many.
const IN_FLIGHT_MAX: usize = 32;
/// The capacity of the queue, and the maximum number of leases in one message.
const BATCH_MAX: usize = 1_000;

/// Tells a node whether it may hold the renewals of a stream, so that many share a log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Urgency {
    /// The program may wait for a renewal, as a lock does for its first one.
    Prompt,
    Background,
}

#[derive(Debug)]
struct Renewal {
    lease_id: i64,
    ttl: Duration,
    reply: oneshot::Sender<v1::RenewResponse>,
}

/// A stream that stays open until it fails or is dropped.
#[derive(Debug)]
pub(crate) struct RenewalStream {
    queue: mpsc::Sender<Renewal>,
    failure: watch::Receiver<Option<Status>>,
    is_shared: AtomicBool,
    is_retired: AtomicBool,
    _task: AbortOnDropHandle<()>,
}

impl RenewalStream {
    /// Creates a stream, which is opened with the metadata of `request` at the first renewal.
    pub(crate) fn spawn(channel: Channel, request: Request<()>) -> Self {
        let (queue, renewals) = mpsc::channel(BATCH_MAX);
        let (report_failure, failure) = watch::channel(None);
        let task = tokio::spawn(async move {
            let Err(status) = exchange(channel, request, renewals).await;
            report_failure.send_replace(Some(status));
        });
        Self {
            queue,
            failure,
            is_shared: AtomicBool::new(false),
            is_retired: AtomicBool::new(false),
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Adds another lease to the stream's users. Returns false if the lease needs a new stream.
    pub(crate) fn try_share(&self) -> bool {
        let is_usable = !self.queue.is_closed() && !self.is_retired.load(Ordering::Relaxed);
        self.is_shared.fetch_or(is_usable, Ordering::Relaxed);
        is_usable
    }

    /// Returns true if an error of the stream may have been caused by another lease.
    pub(crate) fn is_shared(&self) -> bool {
        self.is_shared.load(Ordering::Relaxed)
    }

    /// Keeps further leases from joining the stream.
    pub(crate) fn retire(&self) {
        self.is_retired.store(true, Ordering::Relaxed);
    }

    /// Renews a lease. The response has no results of other leases.
    pub(crate) async fn renew(&self, lease_id: i64, ttl: Duration) -> Result<v1::RenewResponse, Status> {
        let (reply, response) = oneshot::channel();
        if self.queue.send(Renewal { lease_id, ttl, reply }).await.is_ok()
            && let Ok(response) = response.await
        {
            return Ok(response);
        }
        Err(self.failed().await)
    }

    /// Waits until the stream has failed, and returns the cause.
    pub(crate) async fn failed(&self) -> Status {
        let mut failure = self.failure.clone();
        let status = failure.wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
        status.unwrap_or_else(stream_closed)
    }
}

async fn exchange(
    channel: Channel,
    request: Request<()>,
    mut renewals: mpsc::Receiver<Renewal>,
) -> Result<Infallible, Status> {
    // `InFlight` bounds this channel.
    let (requests, outgoing) = mpsc::unbounded_channel();
    let mut in_flight = InFlight {
        requests,
        last_seq: 0,
        messages: BTreeMap::new(),
    };
    let mut waiting = Vec::new();
    // Queue a renewal first, because a node may wait for the first request before sending the response headers.
    renewals.recv_many(&mut waiting, BATCH_MAX).await;
    in_flight.send(&mut waiting)?;
    let request = request.map(|()| UnboundedReceiverStream::new(outgoing));
    let mut responses = LeasesClient::new(channel).keep_alive(request).await?.into_inner();
    loop {
        tokio::select! {
            biased;
            response = next_message(&mut responses) => in_flight.answer(&response?),
            1.. = renewals.recv_many(&mut waiting, BATCH_MAX), if in_flight.messages.len() < IN_FLIGHT_MAX => {
                in_flight.send(&mut waiting)?;
            }
        }
    }
}

/// The renewals that wait for a response, by the `seq` of their message.
struct InFlight {
    requests: mpsc::UnboundedSender<v1::RenewRequest>,
    last_seq: i64,
    messages: BTreeMap<i64, Vec<Renewal>>,
}

impl InFlight {
    fn send(&mut self, waiting: &mut Vec<Renewal>) -> Result<(), Status> {
        let mut by_ttl: BTreeMap<Duration, Vec<Renewal>> = BTreeMap::new();
        // A lease whose owner has stopped waiting may be meant to expire.
        for renewal in waiting.drain(..).filter(|renewal| !renewal.reply.is_closed()) {
            by_ttl.entry(renewal.ttl).or_default().push(renewal);
        }
        for renewals in by_ttl.into_values() {
            self.last_seq += 1;
            let request = v1::RenewRequest {
                seq: self.last_seq,
                lease_ids: renewals.iter().map(|renewal| renewal.lease_id).collect(),
            };
            self.requests.send(request).map_err(|_| stream_closed())?;
            self.messages.insert(self.last_seq, renewals);
        }
        Ok(())
    }

    /// Gives each renewal its result. The results are in the order of the request.
    fn answer(&mut self, response: &v1::RenewResponse) {
        let renewals = self.messages.remove(&response.seq).unwrap_or_default();
        for (index, renewal) in renewals.into_iter().enumerate() {
            // This fails if the owner has stopped waiting.
            let _ = renewal.reply.send(v1::RenewResponse {
                header: response.header.clone(),
                seq: response.seq,
                results: response.results.get(index).copied().into_iter().collect(),
                renew_after: response.renew_after,
            });
        }
    }
}
