//! A KeepAlive stream with pipelined renewals. Each of its messages is recorded as a call.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use rand::{Rng as _, seq::SliceRandom as _};
use roster_core::wire::v1::{self, leases_client::LeasesClient};
use tokio::{sync::mpsc, time::Instant};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use super::{
    classify::{DEADLINE, classify_write, reason},
    send::renew_results_from_wire,
    session::{PendingAttempt, Session},
};
use crate::history::{CallResult, RenewOutcome, Reply, Request};

/// The maximum number of in-flight messages per stream.
const IN_FLIGHT_MAX: usize = 48;
/// A stream is abandoned after waiting this long for any response. Nodes respond to each message within 5 s.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(6);
/// The interval for checking whether [`RESPONSE_TIMEOUT`] has elapsed.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The maximum number of leases in a message.
const LEASES_PER_MESSAGE_MAX: usize = 40;

/// The ids of the leases to keep alive, shared between a client and its renewal stream.
#[derive(Clone, Default)]
pub(super) struct ActiveLeases(Arc<Mutex<BTreeSet<i64>>>);

impl ActiveLeases {
    pub(super) fn add(&self, lease: i64) {
        self.lock().insert(lease);
    }

    /// Stops renewing a lease. Returns true if it was being renewed.
    pub(super) fn abandon(&self, lease: i64) -> bool {
        self.lock().remove(&lease)
    }

    pub(super) fn contains(&self, lease: i64) -> bool {
        self.lock().contains(&lease)
    }

    pub(super) fn all(&self) -> Vec<i64> {
        self.lock().iter().copied().collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<i64>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The reason why a stream ended.
enum StreamEnd {
    /// The client or its renewals were stopped.
    Stopped,
    /// The client decided to switch nodes, although the stream was healthy.
    SwitchedNode,
    /// The stream couldn't be opened. Holds the result to record for the messages that were already queued.
    Refused(CallResult),
    /// The stream failed with the given reason.
    Broken(String),
}

struct KeepAliveStream {
    requests: mpsc::Sender<v1::RenewRequest>,
    responses: Streaming<v1::RenewResponse>,
}

/// Renews all of `active_leases` every `period`, until cancelled.
pub(super) async fn renew(
    mut session: Session,
    active_leases: ActiveLeases,
    period: Duration,
    cancel: CancellationToken,
) {
    while !cancel.is_cancelled() && session.is_running() {
        let mut in_flight: BTreeMap<i64, PendingAttempt> = BTreeMap::new();
        let end = run_stream(&mut session, &active_leases, period, &cancel, &mut in_flight).await;
        let unknown = |reason: &str| CallResult::Unknown {
            reason: reason.to_owned(),
        };
        let answer = match end {
            StreamEnd::Stopped | StreamEnd::SwitchedNode => unknown("LEFT"),
            StreamEnd::Refused(answer) => answer,
            StreamEnd::Broken(reason) => unknown(&reason),
        };
        for open in in_flight.into_values() {
            open.end(answer.clone());
        }
        session.switch_node();
        session.reconnect();
        let pause = Duration::from_millis(session.rng.random_range(5..100));
        tokio::select! {
            () = session.sleep(pause) => {}
            () = cancel.cancelled() => {}
        }
    }
}

/// Runs a stream to one node until it fails or the client randomly switches nodes.
async fn run_stream(
    session: &mut Session,
    active_leases: &ActiveLeases,
    period: Duration,
    cancel: &CancellationToken,
    in_flight: &mut BTreeMap<i64, PendingAttempt>,
) -> StreamEnd {
    let (requests, outgoing) = mpsc::channel(IN_FLIGHT_MAX);
    let mut seq = 0;
    // Queue the first messages before opening the stream, because a node might not respond until it receives a message.
    send_renewals(session, active_leases, &requests, in_flight, &mut seq);
    let mut due = Instant::now() + period;
    let responses = tokio::select! {
        responses = open_stream(session, outgoing) => responses,
        () = cancel.cancelled() => return StreamEnd::Stopped,
        () = session.stop.cancelled() => return StreamEnd::Stopped,
    };
    let mut stream = match responses {
        Ok(responses) => KeepAliveStream { requests, responses },
        Err(status) => return StreamEnd::Refused(classify_write(&status)),
    };
    let mut last_activity = Instant::now();
    let stop = session.stop.clone();
    loop {
        let received = tokio::select! {
            message = stream.responses.message() => Some(message),
            () = tokio::time::sleep_until(due.min(Instant::now() + CHECK_INTERVAL)) => None,
            () = cancel.cancelled() => return StreamEnd::Stopped,
            () = stop.cancelled() => return StreamEnd::Stopped,
        };
        match received {
            Some(Ok(Some(response))) => {
                last_activity = Instant::now();
                handle_response(session, active_leases, response, in_flight);
            }
            Some(Ok(None)) => return StreamEnd::Broken("ENDED".to_owned()),
            Some(Err(status)) => return StreamEnd::Broken(reason(&status)),
            None => {}
        }
        if in_flight.is_empty() {
            last_activity = Instant::now();
        }
        if last_activity.elapsed() > RESPONSE_TIMEOUT {
            return StreamEnd::Broken(DEADLINE.to_owned());
        }
        if due <= Instant::now() {
            if session.rng.random_bool(0.03) {
                return StreamEnd::SwitchedNode;
            }
            send_renewals(session, active_leases, &stream.requests, in_flight, &mut seq);
            due = Instant::now() + period;
        }
    }
}

async fn open_stream(
    session: &Session,
    outgoing: mpsc::Receiver<v1::RenewRequest>,
) -> Result<Streaming<v1::RenewResponse>, Status> {
    let (_, channel) = session.node();
    let mut leases = LeasesClient::new(channel);
    let opening = leases.keep_alive(ReceiverStream::new(outgoing));
    match tokio::time::timeout(RESPONSE_TIMEOUT, opening).await {
        Ok(answer) => answer.map(tonic::Response::into_inner),
        Err(_elapsed) => Err(Status::deadline_exceeded("timed out opening the stream")),
    }
}

/// Sends renewals for all leases in randomly sized batches. Stops at the in-flight limit, leaving the remaining leases
/// for the next round.
fn send_renewals(
    session: &mut Session,
    active_leases: &ActiveLeases,
    requests: &mpsc::Sender<v1::RenewRequest>,
    in_flight: &mut BTreeMap<i64, PendingAttempt>,
    seq: &mut i64,
) {
    let mut all = active_leases.all();
    all.shuffle(&mut session.rng);
    let mut rest = all.as_slice();
    while !rest.is_empty() && in_flight.len() < IN_FLIGHT_MAX {
        let (chunk, others) = rest.split_at(session.rng.random_range(1..=LEASES_PER_MESSAGE_MAX).min(rest.len()));
        rest = others;
        *seq += 1;
        let mut call = session.new_call(Request::Renew {
            leases: chunk.to_vec(),
            stream: true,
        });
        let (node, _) = session.node();
        let open = session.begin_attempt(&mut call, Some(node));
        let message = v1::RenewRequest {
            seq: *seq,
            lease_ids: chunk.to_vec(),
        };
        match requests.try_send(message) {
            Ok(()) => {
                in_flight.insert(*seq, open);
            }
            Err(_full) => {
                open.end(CallResult::Failed {
                    reason: "NO_ROOM".to_owned(),
                });
                return;
            }
        }
    }
}

/// Records the response to a message. Ignores responses to messages that were never sent.
fn handle_response(
    session: &mut Session,
    active_leases: &ActiveLeases,
    response: v1::RenewResponse,
    in_flight: &mut BTreeMap<i64, PendingAttempt>,
) {
    let Some(open) = in_flight.remove(&response.seq) else {
        return;
    };
    let results = renew_results_from_wire(response.header.as_ref(), &response.results);
    for result in results.iter().filter(|result| result.outcome == RenewOutcome::NotFound) {
        active_leases.abandon(result.lease);
    }
    let header = response.header.unwrap_or_default();
    session.last_revision = session.last_revision.max(header.revision);
    open.end(CallResult::Done {
        revision: header.revision,
        term: header.term,
        reply: Reply::Renewed(results),
    });
}
