//! A client that runs one watch at a time. When the stream ends, it resumes the watch on another node or starts a new
//! one.

use std::time::Duration;

use rand::Rng as _;
use roster_core::wire::{
    time::duration_to_proto,
    v1::{self, registry_client::RegistryClient, watch_request::Start as WireStart},
};
use tonic::{Status, Streaming};

use super::{
    classify::{DEADLINE, reason},
    session::Session,
    steps::{AssemblyResult, StepAssembler, WatchRecording},
    test_data::{random_selector, selector_to_wire},
};
use crate::history::{CallResult, Request, Selector, Start};

/// The base timeout for receiving the next message. [`WatchSpec::silence_timeout`] adds four progress intervals to it.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before the watch is resumed.
const RECONNECT_DELAY: std::ops::Range<Duration> = Duration::from_millis(5)..Duration::from_millis(150);
/// The maximum number of old resume positions to keep as starting points for new watches.
const OLD_POSITIONS_MAX: usize = 16;

/// The parameters of a logical watch, which may span several streams with the same watcher id.
pub(super) struct WatchSpec {
    pub(super) watcher: u64,
    pub(super) selector: Selector,
    pub(super) start: Start,
    max_age: Option<Duration>,
    progress_interval: Duration,
}

impl WatchSpec {
    /// Generates random parameters for a watch.
    pub(super) fn random(session: &mut Session) -> Self {
        let ms = Duration::from_millis;
        Self {
            watcher: session.recorder.next_id(),
            selector: random_selector(&mut session.rng, &session.options),
            start: if session.rng.random_bool(0.2) {
                Start::Now
            } else {
                Start::Snapshot
            },
            max_age: [None, None, Some(Duration::ZERO), Some(ms(1_000)), Some(ms(3_000))]
                [session.rng.random_range(0..5)],
            progress_interval: [ms(100), ms(500), ms(2_000)][session.rng.random_range(0..3)],
        }
    }

    /// Builds the watch request. `cluster_id` is used for the resume position.
    pub(super) fn to_wire(&self, cluster_id: &str) -> v1::WatchRequest {
        v1::WatchRequest {
            selector: Some(selector_to_wire(&self.selector)),
            start: Some(match self.start {
                Start::Snapshot => WireStart::Snapshot(true),
                Start::Now => WireStart::Now(true),
                Start::After(revision) => WireStart::After(v1::Position {
                    cluster_id: cluster_id.to_owned(),
                    revision,
                }),
            }),
            progress_interval: Some(duration_to_proto(self.progress_interval)),
            max_age: self.max_age.map(duration_to_proto),
        }
    }

    /// Starts recording a stream of this watch.
    pub(super) fn begin(&self, session: &Session) -> WatchRecording {
        let (node, _) = session.node();
        WatchRecording::begin(
            &session.recorder,
            self.watcher,
            Some(node),
            self.selector.clone(),
            self.start,
        )
        .with_max_age(
            self.max_age
                .map(|age| u64::try_from(age.as_nanos()).unwrap_or(u64::MAX)),
        )
    }

    /// Returns how long to wait for a message before abandoning the stream.
    pub(super) fn silence_timeout(&self) -> Duration {
        self.progress_interval * 4 + SILENCE_TIMEOUT
    }
}

/// Runs the client until it is stopped. A `slow` client sometimes stops reading for a while.
pub(super) async fn run(mut session: Session, slow: bool) {
    let mut old_positions: Vec<i64> = Vec::new();
    let mut spec = new_watch(&mut session, &old_positions).await;
    if slow {
        spec.start = Start::Now;
    }
    while session.is_running() {
        let position = run_stream(&mut session, &spec, slow).await;
        if let Some(position) = position {
            spec.start = Start::After(position);
            if old_positions.len() < OLD_POSITIONS_MAX && session.rng.random_bool(0.3) {
                old_positions.push(position);
            }
        }
        if session.rng.random_bool(0.15) {
            spec = new_watch(&mut session, &old_positions).await;
        }
        session.switch_node();
        let pause = session.rng.random_range(RECONNECT_DELAY);
        session.sleep(pause).await;
    }
}

/// Generates the parameters of a new watch. The watch starts from a snapshot, the current revision, a list's revision,
/// or an old resume position.
async fn new_watch(session: &mut Session, old_positions: &[i64]) -> WatchSpec {
    let mut spec = WatchSpec::random(session);
    match session.rng.random_range(0..10) {
        0..3 => {
            let stale = session.rng.random_bool(0.3);
            let mut list = session.new_call(Request::List {
                selector: spec.selector.clone(),
                stale,
                max_age_ns: None,
                min_revision: 0,
            });
            if let CallResult::Done { revision, .. } = session.attempt(&mut list).await {
                spec.start = Start::After(revision);
            }
        }
        3..5 if !old_positions.is_empty() && !session.cluster_id.is_empty() => {
            spec.start = Start::After(old_positions[session.rng.random_range(0..old_positions.len())]);
        }
        _ => {}
    }
    spec
}

/// Runs one stream until it ends or the client randomly disconnects. Returns the resume position.
async fn run_stream(session: &mut Session, spec: &WatchSpec, slow: bool) -> Option<i64> {
    let mut open = spec.begin(session).with_slow_reader(slow);
    let end = read_stream(session, spec, slow, &mut open).await;
    let position = open.position();
    match end {
        Some(reason) => open.end(reason),
        // Dropping the stream records it as still open at the end of the run.
        None => drop(open),
    }
    position
}

/// Reads the stream. Returns why it ended, or `None` if the run ended.
async fn read_stream(session: &mut Session, spec: &WatchSpec, slow: bool, open: &mut WatchRecording) -> Option<String> {
    let stop = session.stop.clone();
    let opened = tokio::select! {
        opened = open_stream(session, spec) => opened,
        () = stop.cancelled() => return None,
    };
    let mut messages = match opened {
        Ok(messages) => messages,
        Err(status) => return Some(reason(&status)),
    };
    let mut assembler = StepAssembler::default();
    loop {
        let message = tokio::select! {
            message = tokio::time::timeout(spec.silence_timeout(), messages.message()) => message,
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
        match assembler.add(message, session.recorder.now()) {
            AssemblyResult::Incomplete => {}
            AssemblyResult::Step(step) => open.add_step(step),
            AssemblyResult::Canceled(reason) => return Some(reason),
        }
        if session.rng.random_bool(0.004) {
            return Some("LEFT".to_owned());
        }
        if slow && session.rng.random_bool(0.02) {
            let pause = session.rng.random_range(session.options.slow_watcher_pause.clone());
            session.sleep(pause).await;
        }
    }
}

async fn open_stream(session: &mut Session, spec: &WatchSpec) -> Result<Streaming<v1::WatchResponse>, Status> {
    let (_, channel) = session.node();
    let mut registry = RegistryClient::new(channel);
    let opening = registry.watch(spec.to_wire(&session.cluster_id));
    match tokio::time::timeout(SILENCE_TIMEOUT + Duration::from_secs(1), opening).await {
        Ok(response) => response.map(tonic::Response::into_inner),
        Err(_elapsed) => Err(Status::deadline_exceeded("timed out opening the watch")),
    }
}
