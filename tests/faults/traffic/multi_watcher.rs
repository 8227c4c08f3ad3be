//! A client that multiplexes many watches on one stream. It occasionally cancels a watch and resumes it under a new id.

use std::{collections::BTreeMap, time::Duration};

use rand::Rng as _;
use roster_core::wire::v1::{self, registry_client::RegistryClient, watch_many_request::Request as StreamRequest};
use tokio::{sync::mpsc, time::Instant};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::{
    classify::{DEADLINE, reason},
    session::Session,
    steps::{AssemblyResult, StepAssembler, WatchRecording},
    watcher::WatchSpec,
};
use crate::history::{Start, Step, StepKind};

/// The number of watches per stream.
const WATCHES_PER_STREAM: std::ops::Range<i64> = 2..7;
/// The capacity of the outgoing request queue.
const REQUEST_QUEUE_CAPACITY: usize = 32;
/// The timeout for opening the stream and for receiving each message.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(12);
/// The time after which the client closes a stream that resumes no watch. Other streams only end by chance or because
/// of a fault, so without this limit, a short run might never resume a watch.
const FRESH_STREAM_DURATION: Duration = Duration::from_secs(3);
/// The pause before the next stream.
const RECONNECT_DELAY: std::ops::Range<Duration> = Duration::from_millis(20)..Duration::from_millis(300);

/// An active watch on the stream.
struct RunningWatch {
    spec: WatchSpec,
    open: WatchRecording,
    assembler: StepAssembler,
}

/// Runs the client until it is stopped. Each stream resumes the watches of the previous one.
pub(super) async fn run(mut session: Session) {
    let mut to_resume: Vec<WatchSpec> = Vec::new();
    while session.is_running() {
        while i64::try_from(to_resume.len()).unwrap_or(i64::MAX) < session.rng.random_range(WATCHES_PER_STREAM) {
            to_resume.push(WatchSpec::random(&mut session));
        }
        to_resume = run_stream(&mut session, to_resume).await;
        session.switch_node();
        let pause = session.rng.random_range(RECONNECT_DELAY);
        session.sleep(pause).await;
    }
}

/// Runs one stream on one node. Returns its watches, for the next stream to resume.
async fn run_stream(session: &mut Session, watches: Vec<WatchSpec>) -> Vec<WatchSpec> {
    let resumes = watches.iter().any(|spec| matches!(spec.start, Start::After(_)));
    let leave_at = (!resumes).then(|| Instant::now() + FRESH_STREAM_DURATION);
    let (requests, outgoing) = mpsc::channel(REQUEST_QUEUE_CAPACITY);
    let mut running: BTreeMap<i64, RunningWatch> = BTreeMap::new();
    let mut next_id = 1;
    for spec in watches {
        create_watch(session, &requests, &mut running, &mut next_id, spec);
    }
    let end = read_stream(session, requests, outgoing, &mut running, &mut next_id, leave_at).await;
    let mut to_resume = Vec::new();
    for (_, watch) in running {
        to_resume.push(finish_watch(watch, end.as_deref()));
    }
    to_resume
}

/// Records the end of a watch, and returns a spec that resumes where the watch left off.
fn finish_watch(watch: RunningWatch, end: Option<&str>) -> WatchSpec {
    let RunningWatch { mut spec, open, .. } = watch;
    if let Some(position) = open.position() {
        spec.start = Start::After(position);
    }
    match end {
        Some(reason) => open.end(reason),
        None => drop(open),
    }
    spec
}

fn create_watch(
    session: &Session,
    requests: &mpsc::Sender<v1::WatchManyRequest>,
    running: &mut BTreeMap<i64, RunningWatch>,
    next_id: &mut i64,
    spec: WatchSpec,
) {
    let watch_id = *next_id;
    *next_id += 1;
    let open = spec.begin(session);
    let create = v1::CreateWatch {
        watch_id,
        watch: Some(spec.to_wire(&session.cluster_id)),
    };
    let request = v1::WatchManyRequest {
        request: Some(StreamRequest::Create(create)),
    };
    if requests.try_send(request).is_err() {
        open.end("the request queue is full");
        return;
    }
    let assembler = StepAssembler::default();
    running.insert(watch_id, RunningWatch { spec, open, assembler });
}

/// Reads the stream. Returns why it ended, or `None` if the run ended.
async fn read_stream(
    session: &mut Session,
    requests: mpsc::Sender<v1::WatchManyRequest>,
    outgoing: mpsc::Receiver<v1::WatchManyRequest>,
    running: &mut BTreeMap<i64, RunningWatch>,
    next_id: &mut i64,
    leave_at: Option<Instant>,
) -> Option<String> {
    let stop = session.stop.clone();
    let opened = tokio::select! {
        opened = open_stream(session, outgoing) => opened,
        () = stop.cancelled() => return None,
    };
    let mut messages = match opened {
        Ok(messages) => messages,
        Err(status) => return Some(reason(&status)),
    };
    while !running.is_empty() {
        let message = tokio::select! {
            message = tokio::time::timeout(SILENCE_TIMEOUT, messages.message()) => message,
            () = stop.cancelled() => return None,
        };
        let message = match message {
            Ok(Ok(Some(message))) => message,
            Ok(Ok(None)) => return Some("ENDED".to_owned()),
            Ok(Err(status)) => return Some(reason(&status)),
            Err(_elapsed) => return Some(DEADLINE.to_owned()),
        };
        if let Some(header) = &message.header {
            session.cluster_id.clone_from(&header.cluster_id);
        }
        handle_message(session, message, running);
        if session.rng.random_bool(0.003) || leave_at.is_some_and(|at| Instant::now() >= at) {
            return Some("LEFT".to_owned());
        }
        replace_some_watches(session, &requests, running, next_id);
    }
    Some("ALL_CANCELED".to_owned())
}

async fn open_stream(
    session: &Session,
    outgoing: mpsc::Receiver<v1::WatchManyRequest>,
) -> Result<Streaming<v1::WatchResponse>, Status> {
    let (_, channel) = session.node();
    let mut registry = RegistryClient::new(channel);
    let opening = registry.watch_many(ReceiverStream::new(outgoing));
    match tokio::time::timeout(SILENCE_TIMEOUT, opening).await {
        Ok(response) => response.map(tonic::Response::into_inner),
        Err(_elapsed) => Err(Status::deadline_exceeded("timed out opening the stream")),
    }
}

fn handle_message(session: &Session, message: v1::WatchResponse, running: &mut BTreeMap<i64, RunningWatch>) {
    let (watch_id, at) = (message.watch_id, session.recorder.now());
    if watch_id == 0 {
        if let AssemblyResult::Step(step) = StepAssembler::default().add(message, at) {
            for watch in running.values_mut() {
                apply_progress(watch, &step);
            }
        }
        return;
    }
    // Messages for a watch may still arrive after it was canceled.
    let Some(watch) = running.get_mut(&watch_id) else {
        return;
    };
    match watch.assembler.add(message, at) {
        AssemblyResult::Incomplete => {}
        AssemblyResult::Step(step) => watch.open.add_step(step),
        AssemblyResult::Canceled(reason) => {
            if let Some(watch) = running.remove(&watch_id) {
                watch.open.end(reason);
            }
        }
    }
}

/// Applies a stream-wide progress message to one watch. The message carries the lowest revision among the stream's
/// watches, so a watch that is already past that revision ignores it.
fn apply_progress(watch: &mut RunningWatch, step: &Step) {
    if step.kind == StepKind::Progress && watch.open.position().is_none_or(|position| position <= step.revision) {
        watch.open.add_step(step.clone());
    }
}

/// Occasionally opens a new watch, or cancels an existing watch and possibly resumes it under a new id.
fn replace_some_watches(
    session: &mut Session,
    requests: &mpsc::Sender<v1::WatchManyRequest>,
    running: &mut BTreeMap<i64, RunningWatch>,
    next_id: &mut i64,
) {
    if running.len() > 1 && session.rng.random_bool(0.005) {
        let nth = session.rng.random_range(0..running.len());
        let Some((&watch_id, _)) = running.iter().nth(nth) else {
            return;
        };
        let cancel = v1::WatchManyRequest {
            request: Some(StreamRequest::Cancel(v1::CancelWatch { watch_id })),
        };
        // If the queue is full, skip the cancellation.
        if requests.try_send(cancel).is_ok() && session.rng.random_bool(0.5) {
            let mut spec = WatchSpec::random(session);
            if let Some(watch) = running.get(&watch_id)
                && let Some(position) = watch.open.position()
            {
                spec.selector.clone_from(&watch.spec.selector);
                spec.start = Start::After(position);
            }
            create_watch(session, requests, running, next_id, spec);
        }
    } else if running.len() < 4 && session.rng.random_bool(0.01) {
        let spec = WatchSpec::random(session);
        create_watch(session, requests, running, next_id, spec);
    }
}
