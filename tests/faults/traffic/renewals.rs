//! A KeepAlive stream with pipelined renewals. Each of its messages is recorded as a call.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use rand::{Rng as _, seq::SliceRandom as _};
use roster::wire::v1::{self, leases_client::LeasesClient};
use tokio::{sync::mpsc, time::Instant};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use super::{
    classify::{DEADLINE, classify_write, reason},
    send::renewed,
    session::{OpenCall, Session},
};
use crate::history::{Answer, RenewOutcome, Reply, Request};

/// The maximum number of in-flight messages per stream.
const IN_FLIGHT_MAX: usize = 48;
/// A stream is abandoned after waiting this long for any response. Nodes respond to each message within 5 s.
const SILENCE_MAX: Duration = Duration::from_secs(6);
/// The interval for checking [`RESPONSE_TIMEOUT`].
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The maximum number of leases in a message.
const CHUNK_MAX: usize = 40;

/// The ids of the leases to keep alive, shared between a client and its renewal stream.
#[derive(Clone, Default)]
pub(super) struct KeptLeases(Arc<Mutex<BTreeSet<i64>>>);

impl KeptLeases {
    pub(super) fn add(&self, lease: i64) {
        self.set().insert(lease);
    }

    /// Stops renewing a lease. Returns true if it was being renewed.
    pub(super) fn abandon(&self, lease: i64) -> bool {
        self.set().remove(&lease)
    }

    pub(super) fn contains(&self, lease: i64) -> bool {
        self.set().contains(&lease)
    }

    pub(super) fn all(&self) -> Vec<i64> {
        self.set().iter().copied().collect()
    }

    fn set(&self) -> MutexGuard<'_, BTreeSet<i64>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The reason why a stream ended.
enum End {
    /// The client or its renewals were stopped.
    Stopped,
    /// The client decided to switch nodes, although the stream was healthy.
    Left,
    /// The stream couldn't be opened. Holds the result to record for the messages that were already queued.
    Refused(Answer),
    /// The stream failed with the given reason.
    Broken(String),
}

struct Stream {
    requests: mpsc::Sender<v1::RenewRequest>,
    answers: Streaming<v1::RenewResponse>,
}

/// Renews all of `active_leases` every `period`, until cancelled.
pub(super) async fn renew(mut session: Session, kept: KeptLeases, period: Duration, until: CancellationToken) {
    while !until.is_cancelled() && session.is_running() {
        let mut under_way: BTreeMap<i64, OpenCall> = BTreeMap::new();
        let end = one_stream(&mut session, &kept, period, &until, &mut under_way).await;
        let unknown = |reason: &str| Answer::Unknown {
            reason: reason.to_owned(),
        };
        let answer = match end {
            End::Stopped | End::Left => unknown("LEFT"),
            End::Refused(answer) => answer,
            End::Broken(reason) => unknown(&reason),
        };
        for open in under_way.into_values() {
            open.end(answer.clone());
        }
        session.switch_node();
        session.reconnect();
        let pause = Duration::from_millis(session.rng.random_range(5..100));
        tokio::select! {
            () = session.sleep(pause) => {}
            () = until.cancelled() => {}
        }
    }
}

/// Runs a stream to one node until it fails or the client randomly switches nodes.
async fn one_stream(
    session: &mut Session,
    kept: &KeptLeases,
    period: Duration,
    until: &CancellationToken,
    under_way: &mut BTreeMap<i64, OpenCall>,
) -> End {
    let (requests, outgoing) = mpsc::channel(IN_FLIGHT_MAX);
    let mut seq = 0;
    // Queue the first messages before opening the stream, because a node might not respond until it receives a message.
    send_all(session, kept, &requests, under_way, &mut seq);
    let mut due = Instant::now() + period;
    let answers = tokio::select! {
        answers = open(session, outgoing) => answers,
        () = until.cancelled() => return End::Stopped,
        () = session.stop.cancelled() => return End::Stopped,
    };
    let mut stream = match answers {
        Ok(answers) => Stream { requests, answers },
        Err(status) => return End::Refused(classify_write(&status)),
    };
    let mut heard = Instant::now();
    let stop = session.stop.clone();
    loop {
        let woken = tokio::select! {
            message = stream.answers.message() => Some(message),
            () = tokio::time::sleep_until(due.min(Instant::now() + CHECK_INTERVAL)) => None,
            () = until.cancelled() => return End::Stopped,
            () = stop.cancelled() => return End::Stopped,
        };
        match woken {
            Some(Ok(Some(response))) => {
                heard = Instant::now();
                take(session, kept, response, under_way);
            }
            Some(Ok(None)) => return End::Broken("ENDED".to_owned()),
            Some(Err(status)) => return End::Broken(reason(&status)),
            None => {}
        }
        if under_way.is_empty() {
            heard = Instant::now();
        }
        if heard.elapsed() > SILENCE_MAX {
            return End::Broken(DEADLINE.to_owned());
        }
        if due <= Instant::now() {
            if session.rng.random_bool(0.03) {
                return End::Left;
            }
            send_all(session, kept, &stream.requests, under_way, &mut seq);
            due = Instant::now() + period;
        }
    }
}

async fn open(
    session: &Session,
    outgoing: mpsc::Receiver<v1::RenewRequest>,
) -> Result<Streaming<v1::RenewResponse>, Status> {
    let (_, channel) = session.node();
    let mut leases = LeasesClient::new(channel);
    let opening = leases.keep_alive(ReceiverStream::new(outgoing));
    match tokio::time::timeout(SILENCE_MAX, opening).await {
        Ok(answer) => answer.map(tonic::Response::into_inner),
        Err(_elapsed) => Err(Status::deadline_exceeded("timed out opening the stream")),
    }
}

/// Sends renewals for all leases in randomly sized batches. Stops at the in-flight limit, leaving the remaining leases
/// for the next round.
fn send_all(
    session: &mut Session,
    kept: &KeptLeases,
    requests: &mpsc::Sender<v1::RenewRequest>,
    under_way: &mut BTreeMap<i64, OpenCall>,
    seq: &mut i64,
) {
    let mut all = kept.all();
    all.shuffle(&mut session.rng);
    let mut rest = all.as_slice();
    while !rest.is_empty() && under_way.len() < IN_FLIGHT_MAX {
        let (chunk, others) = rest.split_at(session.rng.random_range(1..=CHUNK_MAX).min(rest.len()));
        rest = others;
        *seq += 1;
        let mut call = session.call(Request::Renew {
            leases: chunk.to_vec(),
            stream: true,
        });
        let (node, _) = session.node();
        let open = session.begin(&mut call, Some(node));
        let message = v1::RenewRequest {
            seq: *seq,
            lease_ids: chunk.to_vec(),
        };
        match requests.try_send(message) {
            Ok(()) => {
                under_way.insert(*seq, open);
            }
            Err(_full) => {
                open.end(Answer::Failed {
                    reason: "NO_ROOM".to_owned(),
                });
                return;
            }
        }
    }
}

/// Records the response to a message. Ignores responses to messages that were never sent.
fn take(
    session: &mut Session,
    kept: &KeptLeases,
    response: v1::RenewResponse,
    under_way: &mut BTreeMap<i64, OpenCall>,
) {
    let Some(open) = under_way.remove(&response.seq) else {
        return;
    };
    let results = renewed(response.header.as_ref(), &response.results);
    for result in results.iter().filter(|result| result.outcome == RenewOutcome::NotFound) {
        kept.abandon(result.lease);
    }
    let header = response.header.unwrap_or_default();
    session.last_revision = session.last_revision.max(header.revision);
    open.end(Answer::Done {
        revision: header.revision,
        term: header.term,
        reply: Reply::Renewed(results),
    });
}
