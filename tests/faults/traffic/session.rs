//! Per-client state, and the logic for sending and retrying calls. Every attempt is recorded.

use std::time::Duration;

use rand::{Rng as _, RngCore as _, SeedableRng as _, rngs::StdRng};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use super::{
    Options, Target,
    classify::{GIVEN_UP, UNREACHABLE},
    send::{AttemptResult, send},
    target::NodeChannel,
    test_data,
    test_data::InstanceFields,
};
use crate::{
    history::{Call, CallResult, Event, Key, LeaseMode, Mark, Reply, Request, RunNanos, request_digest},
    recorder::Recorder,
};

/// The total time to keep retrying a write that has a request id. This value, [`ATTEMPT_TIMEOUT`] and
/// [`BACKOFF_BETWEEN_ROUNDS`] match the client library's retry policy (`crates/client/src/retry.rs`), without its
/// jitter.
const RETRY_DURATION: Duration = Duration::from_secs(10);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
const BACKOFF_BETWEEN_ROUNDS: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(25)..=Duration::from_millis(200);
/// Failures that are worth retrying on another node.
const RETRYABLE_REASONS: [&str; 7] = [
    "NO_LEADER",
    "NO_QUORUM",
    "LEADER_CHANGED",
    "SHUTTING_DOWN",
    "NOT_READY",
    "OVERLOADED",
    UNREACHABLE,
];
/// The backoff after a failed attempt.
const RETRY_BACKOFF: std::ops::Range<Duration> = Duration::from_millis(5)..Duration::from_millis(80);
/// The percentage of calls that use a [`LONG_TIMEOUT`].
const LONG_TIMEOUT_PERCENT: u32 = 12;
/// The range of long call timeouts. They exceed 5 s, so that the server's own timeout fires first.
const LONG_TIMEOUT: std::ops::Range<Duration> = Duration::from_secs(6)..Duration::from_secs(8);
/// A multiplier that maps consecutive client ids to well-separated RNG seeds.
const SEED_MULTIPLIER: u64 = 0x9E37_79B9_7F4A_7C15;

/// A call, which may have several attempts. All of them send the same request.
#[derive(Clone, Debug)]
pub(super) struct LogicalCall {
    id: u64,
    attempts: u32,
    /// The request id. All attempts send it.
    pub(super) request_id: Option<String>,
    pub(super) request: Request,
    /// The fields of the instances that the call registers or updates.
    pub(super) fields: InstanceFields,
    /// The page size of a list, or 0 for the server's default.
    pub(super) page_size: i32,
}

impl LogicalCall {
    /// Returns true if at least one attempt was made.
    pub(super) fn was_sent(&self) -> bool {
        self.attempts > 0
    }

    /// Returns the digest of the fields that the request sets.
    fn digest(&self) -> u64 {
        let instance = |key: &str, incarnation, mark: &str| {
            test_data::instance_digest_fields(&self.fields.instance(key, incarnation, mark))
        };
        match &self.request {
            Request::Register {
                key, incarnation, mark, ..
            } => request_digest([instance(key, *incarnation, mark)]),
            Request::BatchRegister {
                keys,
                incarnation,
                mark,
                ..
            } => request_digest(keys.iter().map(|key| instance(key, *incarnation, mark))),
            Request::Update {
                key, incarnation, mark, ..
            } => request_digest([test_data::update_digest_fields(&self.fields.update(
                key,
                *incarnation,
                mark,
            ))]),
            _ => 0,
        }
    }
}

/// The state of one test client: its connections, its RNG, and the recorder for its calls.
pub(super) struct Session {
    pub(super) client_id: u32,
    pub(super) options: Options,
    pub(super) recorder: Recorder,
    pub(super) stop: CancellationToken,
    pub(super) rng: StdRng,
    pub(super) target: Target,
    /// The highest revision that the client has received.
    pub(super) last_revision: i64,
    /// The cluster id, once the client has received it.
    pub(super) cluster_id: String,
    channels: Vec<NodeChannel>,
    node_index: usize,
    mark_count: u64,
}

impl Session {
    pub(super) fn new(
        client_id: u32,
        target: Target,
        options: Options,
        recorder: Recorder,
        stop: CancellationToken,
    ) -> Self {
        let mut rng = StdRng::seed_from_u64(options.seed ^ (u64::from(client_id) + 1).wrapping_mul(SEED_MULTIPLIER));
        let channels = NodeChannel::for_all_nodes(&target);
        let node_index = rng.random_range(0..channels.len());
        Self {
            client_id,
            options,
            recorder,
            stop,
            rng,
            target,
            last_revision: 0,
            cluster_id: String::new(),
            channels,
            node_index,
            mark_count: 0,
        }
    }

    /// Creates a second session for the same client, with its own connections and RNG, e.g. to run a stream
    /// concurrently. The new session must not send Registers or Updates, because it would tag them with the same
    /// [`Mark`]s as this session.
    pub(super) fn fork(&mut self) -> Self {
        Self {
            channels: NodeChannel::for_all_nodes(&self.target),
            ..self.fork_with_same_connections()
        }
    }

    /// Like [`Session::fork`], but the new session shares this session's connections.
    pub(super) fn fork_with_same_connections(&mut self) -> Self {
        let mut rng = StdRng::seed_from_u64(self.rng.next_u64());
        let node_index = rng.random_range(0..self.channels.len());
        Self {
            client_id: self.client_id,
            options: self.options.clone(),
            recorder: self.recorder.clone(),
            stop: self.stop.clone(),
            rng,
            target: self.target.clone(),
            last_revision: self.last_revision,
            cluster_id: self.cluster_id.clone(),
            channels: self.channels.clone(),
            node_index,
            mark_count: 0,
        }
    }

    /// Returns true if the client hasn't been stopped.
    pub(super) fn is_running(&self) -> bool {
        !self.stop.is_cancelled()
    }

    /// Sleeps for a random time between calls, or until the client is stopped.
    pub(super) async fn think(&mut self) {
        let pause = self.rng.random_range(self.options.think.clone());
        self.sleep(pause).await;
    }

    /// Sleeps for `pause`, or until the client is stopped.
    pub(super) async fn sleep(&self, pause: Duration) {
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = self.stop.cancelled() => {}
        }
    }

    /// Returns the name of the current node and the channel to it.
    pub(super) fn node(&self) -> (String, Channel) {
        let node_channel = &self.channels[self.node_index];
        (node_channel.name.clone(), node_channel.channel.clone())
    }

    /// Switches to another node, if there is one.
    pub(super) fn switch_node(&mut self) {
        let nodes = self.channels.len();
        if nodes > 1 {
            self.node_index = (self.node_index + self.rng.random_range(1..nodes)) % nodes;
        }
    }

    /// Switches to the node with the given index.
    pub(super) fn use_node(&mut self, node: usize) {
        self.node_index = node;
    }

    /// Opens a new connection to the current node, because some servers and proxies enforce per-connection limits.
    pub(super) fn reconnect(&mut self) {
        self.channels[self.node_index].reconnect();
    }

    /// Returns a random timeout for a call.
    pub(super) fn random_timeout(&mut self) -> Duration {
        if self.rng.random_ratio(LONG_TIMEOUT_PERCENT, 100) {
            return self.rng.random_range(LONG_TIMEOUT);
        }
        self.rng.random_range(self.options.deadline.clone())
    }

    /// Returns a random TTL in whole milliseconds.
    pub(super) fn random_ttl_ms(&mut self) -> u64 {
        let ttl = self.rng.random_range(self.options.ttl.clone());
        u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)
    }

    /// Returns a new incarnation, higher than any that a client has used so far.
    pub(super) fn next_incarnation(&self) -> i64 {
        i64::try_from(self.recorder.next_id()).unwrap_or(i64::MAX)
    }

    /// Returns a new mark: a unique tag in an instance's metadata that lets the checkers find the call in the Raft log.
    pub(super) fn next_mark(&mut self) -> Mark {
        self.mark_count += 1;
        format!("{}-{}", self.client_id, self.mark_count)
    }

    /// Creates a call without sending it. Two thirds of writes get a request id.
    pub(super) fn new_call(&mut self, request: Request) -> LogicalCall {
        let id = self.recorder.next_id();
        let is_write = !request.is_read() && !matches!(request, Request::Renew { .. });
        let has_id = is_write && self.rng.random_ratio(2, 3);
        LogicalCall {
            id,
            attempts: 0,
            request_id: has_id.then(|| format!("{}-{id}", self.client_id)),
            request,
            fields: InstanceFields::random(&mut self.rng),
            page_size: 0,
        }
    }

    /// Creates a new call with the same request as `call`. Used to renew a lease by resending its Register.
    pub(super) fn repeat_call(&mut self, call: &LogicalCall) -> LogicalCall {
        let new_call = self.new_call(call.request.clone());
        LogicalCall {
            fields: call.fields.clone(),
            ..new_call
        }
    }

    /// Creates a Register call, tagged with a unique [`Mark`], without sending it.
    pub(super) fn new_register(
        &mut self,
        key: &str,
        incarnation: i64,
        hold: LeaseMode,
        expected: Option<i64>,
    ) -> LogicalCall {
        let mark = self.next_mark();
        self.new_call(Request::Register {
            key: key.to_owned(),
            incarnation,
            hold,
            mark,
            expected,
        })
    }

    /// Creates a BatchRegister call, tagged with a unique [`Mark`], without sending it.
    pub(super) fn new_batch_register(&mut self, keys: Vec<Key>, incarnation: i64, hold: LeaseMode) -> LogicalCall {
        let mark = self.next_mark();
        self.new_call(Request::BatchRegister {
            keys,
            incarnation,
            hold,
            mark,
        })
    }

    /// Creates an Update call without sending it. The call carries a unique [`Mark`] that identifies it in the log.
    pub(super) fn new_update(&mut self, key: &str, incarnation: i64, expected: Option<i64>) -> LogicalCall {
        let mark = self.next_mark();
        self.new_call(Request::Update {
            key: key.to_owned(),
            incarnation,
            mark,
            expected,
        })
    }

    /// Makes one attempt. After a failure, the client usually switches to another node.
    pub(super) async fn attempt(&mut self, call: &mut LogicalCall) -> CallResult {
        let timeout = self.random_timeout();
        let answer = self.send(call, timeout).await;
        self.finish_attempt(has_failed(&answer)).await;
        answer
    }

    /// Chooses the node for the next call. Backs off after a failure, to avoid flooding an unavailable cluster.
    pub(super) async fn finish_attempt(&mut self, has_failed: bool) {
        self.choose_next_node(has_failed);
        if has_failed {
            let pause = self.rng.random_range(RETRY_BACKOFF);
            self.sleep(pause).await;
        }
    }

    async fn send(&mut self, call: &mut LogicalCall, timeout: Duration) -> CallResult {
        let (node, channel) = self.node();
        let open = self.begin_attempt(call, Some(node)).with_timeout(timeout);
        let AttemptResult { answer, cluster_id } = send(channel, call, timeout).await;
        open.end(answer.clone());
        if let Some(cluster_id) = cluster_id {
            self.cluster_id = cluster_id;
        }
        if let CallResult::Done { revision, .. } | CallResult::Rejected { revision, .. } = &answer {
            self.last_revision = self.last_revision.max(*revision);
        }
        answer
    }

    /// Retries a call on different nodes until its outcome is known. Calls without a request id are limited
    /// to `max_attempts`; pass 1 if the call isn't idempotent.
    pub(super) async fn call_with_retries(&mut self, call: &mut LogicalCall, max_attempts: u32) -> CallResult {
        if call.request_id.is_some() {
            return self.retry_round_robin(call).await;
        }
        let mut answer = self.attempt(call).await;
        for _ in 1..max_attempts {
            if matches!(answer, CallResult::Done { .. } | CallResult::Rejected { .. }) || !self.is_running() {
                break;
            }
            self.switch_node();
            answer = self.attempt(call).await;
        }
        answer
    }

    /// Retries a write that has a request id. Tries the nodes round-robin, backing off after each full round.
    async fn retry_round_robin(&mut self, call: &mut LogicalCall) -> CallResult {
        let until = Instant::now() + RETRY_DURATION;
        let (mut failed, mut pause) = (0, *BACKOFF_BETWEEN_ROUNDS.start());
        loop {
            let timeout = self.random_timeout().min(ATTEMPT_TIMEOUT);
            let answer = self.send(call, timeout).await;
            let is_retryable = match &answer {
                CallResult::Done { .. } | CallResult::Rejected { .. } => false,
                CallResult::Failed { reason } => RETRYABLE_REASONS.contains(&reason.as_str()),
                CallResult::Unknown { .. } => true,
            };
            if !is_retryable || !self.is_running() || Instant::now() >= until {
                self.choose_next_node(has_failed(&answer));
                return answer;
            }
            failed += 1;
            self.node_index = (self.node_index + 1) % self.channels.len();
            if failed % self.channels.len() == 0 {
                self.sleep(pause).await;
                pause = (pause * 2).min(*BACKOFF_BETWEEN_ROUNDS.end());
            }
        }
    }

    /// Starts recording an attempt. Dropping the returned guard writes the attempt to the history.
    pub(super) fn begin_attempt(&self, call: &mut LogicalCall, node: Option<String>) -> PendingAttempt {
        self.begin_attempt_at(call, node, self.recorder.now())
    }

    /// Starts recording an attempt that may have been sent as early as `sent`.
    pub(super) fn begin_attempt_at(
        &self,
        call: &mut LogicalCall,
        node: Option<String>,
        sent: RunNanos,
    ) -> PendingAttempt {
        let attempt = call.attempts;
        call.attempts += 1;
        PendingAttempt {
            recorder: self.recorder.clone(),
            call: Some(Call {
                id: call.id,
                attempt,
                client: self.client_id,
                sent,
                ended: sent,
                // `node` is `None` for calls through the client library, which generates its own request ids.
                request_id: call.request_id.clone().filter(|_| node.is_some()),
                deadline_ns: 0,
                node,
                request_digest: call.digest(),
                request: call.request.clone(),
                answer: CallResult::Unknown {
                    reason: GIVEN_UP.to_owned(),
                },
            }),
        }
    }

    /// Chooses the node for the next call.
    fn choose_next_node(&mut self, has_failed: bool) {
        if has_failed && self.rng.random_bool(0.8) {
            self.switch_node();
        }
        // Sometimes switch anyway, so that all nodes are used.
        if self.rng.random_bool(0.05) {
            self.switch_node();
        }
    }

    /// Returns a lease id that no other client uses.
    pub(super) fn next_lease_id(&self) -> i64 {
        test_data::lease_id(self.recorder.next_id())
    }
}

/// An in-flight attempt, written to the history on drop. If `end` isn't called, a write's outcome is unknown.
pub(super) struct PendingAttempt {
    recorder: Recorder,
    call: Option<Call>,
}

impl PendingAttempt {
    /// Records the timeout sent with the request.
    fn with_timeout(mut self, timeout: Duration) -> Self {
        if let Some(call) = &mut self.call {
            call.deadline_ns = u64::try_from(timeout.as_nanos()).unwrap_or(u64::MAX);
        }
        self
    }

    /// Ends the attempt with its result.
    pub(super) fn end(mut self, answer: CallResult) {
        if let Some(call) = &mut self.call {
            call.answer = answer;
        }
    }

    /// Returns the time at which the attempt was sent.
    pub(super) fn sent(&self) -> RunNanos {
        self.call.as_ref().map_or(0, |call| call.sent)
    }
}

impl Drop for PendingAttempt {
    fn drop(&mut self) {
        if let Some(mut call) = self.call.take() {
            call.ended = self.recorder.now();
            let is_read = call.request.is_read();
            if let (true, CallResult::Unknown { reason }) = (is_read, &mut call.answer) {
                let reason = std::mem::take(reason);
                call.answer = CallResult::Failed { reason };
            }
            self.recorder.record(Event::Call(call));
        }
    }
}

fn has_failed(answer: &CallResult) -> bool {
    matches!(answer, CallResult::Failed { .. } | CallResult::Unknown { .. })
}

/// Returns the first record in a response, if any.
pub(super) fn first_record(answer: &CallResult) -> Option<&crate::history::Record> {
    match answer {
        CallResult::Done {
            reply: Reply::Record(record),
            ..
        } => Some(record),
        CallResult::Done {
            reply: Reply::Read { records, .. },
            ..
        } => records.first(),
        _ => None,
    }
}

/// Returns true if the state machine rejected the call for this reason.
pub(super) fn is_rejected(answer: &CallResult, name: &str) -> bool {
    matches!(answer, CallResult::Rejected { reason, .. } if reason == name)
}
