//! A wrapper around Raft's side of the peer port. It adds every message to the trace, delivers some messages a second
//! time, even after their stream has ended, and checks that a node has synced what it acknowledges.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::{StreamExt as _, future::BoxFuture, stream};
use prost::Message;
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use roster::{
    model::NodeId,
    peer::{Consensus, MessageStream},
    raft::Raft,
    wire::internal::{
        AppendRequest, AppendResponse, LogId, LogRecord, SnapshotChunk, SnapshotResponse, TransferLeaderRequest,
        TransferLeaderResponse, Vote, VoteRequest, VoteResponse, append_response,
    },
};
use tonic::Status;

use super::{
    disk::{Disk, DurableRecord},
    member::Machine,
    trace::{Trace, digest},
};
use crate::{
    history::{Event, Fault},
    overlapping::Overlapping,
    recorder::Recorder,
};

/// The maximum delay of a repeated message.
const LATE_MAX_MS: u64 = 2_000;

/// The rate at which messages are repeated, and the number of snapshots sent.
#[derive(Clone, Debug, Default)]
pub(super) struct MessageRepeats(Arc<Counted>);

#[derive(Debug, Default)]
struct Counted {
    repeats_per_million: Mutex<Overlapping<u64>>,
    snapshots: AtomicU64,
}

impl MessageRepeats {
    /// Sets how many of a million messages are repeated. Returns a number with which [`MessageRepeats::end_twice`] undoes it.
    pub(super) fn begin_repeating(&self, per_million: u64) -> u64 {
        self.repeat_rates().begin(per_million)
    }

    /// Undoes one call of [`MessageRepeats::begin_twice`].
    pub(super) fn end_repeating(&self, number: u64) {
        self.repeat_rates().end(number);
    }

    fn repeat_rates(&self) -> MutexGuard<'_, Overlapping<u64>> {
        self.0
            .repeats_per_million
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of snapshots that nodes began to send to each other.
    pub(super) fn snapshots_sent(&self) -> u64 {
        self.0.snapshots.load(Ordering::Relaxed)
    }
}

/// The wrapper for one process lifetime of one node.
#[derive(Clone)]
pub(super) struct PeerWrapper {
    name: Arc<str>,
    raft: Raft,
    trace: Trace,
    repeats: MessageRepeats,
    disk: Disk,
    violation: FirstViolation,
    recorder: Recorder,
    rng: Arc<Mutex<StdRng>>,
}

/// The first violation that a [`PeerWrapper`] found. Later ones are ignored.
#[derive(Clone, Debug, Default)]
pub(super) struct FirstViolation(Arc<Mutex<Option<String>>>);

impl FirstViolation {
    fn set(&self, problem: String) {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .get_or_insert(problem);
    }

    /// Returns the first violation.
    pub(super) fn get(&self) -> Option<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl PeerWrapper {
    pub(super) fn new(machine: &Machine, raft: Raft, life: u64) -> Self {
        let seed = machine.seed ^ life;
        Self {
            name: machine.name.as_str().into(),
            raft,
            trace: machine.trace.clone(),
            repeats: machine.repeats.clone(),
            disk: machine.disk.clone(),
            violation: machine.violation.clone(),
            recorder: machine.recorder.clone(),
            rng: Arc::new(Mutex::new(StdRng::seed_from_u64(seed))),
        }
    }

    fn note(&self, what: &str, from: NodeId, message: &impl Message) {
        let bytes = message.encode_to_vec();
        self.trace.note(format_args!(
            "{} receives {what} from {from}: {:016x}",
            self.name,
            digest(&bytes)
        ));
    }

    /// Checks that a vote was synced before it was granted.
    fn check_vote(&self, granted: Option<Vote>) {
        let key = |vote: Option<Vote>| vote.map(|vote| (vote.term, vote.node_id));
        let kept = self.disk.durable_vote();
        let elected = kept.is_some_and(|vote| vote.committed);
        let (granted, kept) = (key(granted), key(kept));
        let terms = (kept.map(|(term, _)| term), granted.map(|(term, _)| term));
        // The disk may already contain something newer: a later term, or the leader that won this one.
        let since = terms.0 > terms.1 || (terms.0 == terms.1 && elected);
        if granted != kept && !since {
            self.report_violation(format!(
                "D1: {} granted the vote {granted:?}, but its disk contains {kept:?}",
                self.name
            ));
        }
    }

    /// Checks that a record was synced before it was acknowledged to the leader of term `to`. The disk must contain
    /// this very record, not another one with the same index.
    fn check_append(&self, response: &Result<AppendResponse, Status>, to: u64) {
        let Ok(AppendResponse {
            result: Some(append_response::Result::Matched(LogId { term, index, .. })),
            ..
        }) = response
        else {
            return;
        };
        let held = match self.disk.durable_record(*index) {
            DurableRecord::Record(bytes) => match LogRecord::decode(bytes.as_ref()) {
                Ok(held) if held.term == *term => return,
                Ok(held) => format!("a record of term {}", held.term),
                Err(error) => format!("an invalid record ({error})"),
            },
            DurableRecord::Purged => return,
            DurableRecord::Nothing => "no record".to_owned(),
        };
        // The leader of a later term may have replaced the record before this response was sent.
        let since = self.disk.term_in_view() > to;
        if !since && !self.covers(*index) {
            self.report_violation(format!(
                "D1: {} acknowledged the record of term {term} at index {index} to the leader of term {to}, but its \
                 disk contains {held} there",
                self.name
            ));
        }
    }

    /// Returns whether an installed snapshot covers the index. The log may not be purged yet.
    fn covers(&self, index: u64) -> bool {
        self.raft
            .status()
            .snapshot_index
            .is_some_and(|covered| covered.0 >= index)
    }

    /// Records that the node installed a snapshot. The checkers know that this kind of fault does no harm.
    fn note_installed(&self) {
        let now = self.recorder.now();
        self.recorder.record(Event::Fault(Fault {
            kind: "snapshot_installed".to_owned(),
            nodes: vec![self.name.to_string()],
            hit_leader: false,
            majority_left: true,
            from: now,
            until: Some(now),
            client_impact: Default::default(),
            details: String::new(),
        }));
    }

    fn report_violation(&self, problem: String) {
        self.trace.note(&problem);
        self.violation.set(problem);
    }

    /// Returns the delay after which to repeat a message; `None` = it isn't repeated.
    fn repeat_delay(&self) -> Option<Duration> {
        let per_million = self.repeats.repeat_rates().current().copied().unwrap_or(0);
        let mut rng = self.rng.lock().unwrap_or_else(PoisonError::into_inner);
        let comes = per_million > 0 && rng.random_range(0..1_000_000) < per_million;
        comes.then(|| Duration::from_millis(rng.random_range(0..LATE_MAX_MS)))
    }

    /// Notes an append request, and may deliver it once more on a stream of its own.
    fn note_append(&self, from: NodeId, request: &AppendRequest) {
        self.note("append", from, request);
        if let Some(later) = self.repeat_delay() {
            let (courier, request) = (self.clone(), request.clone());
            tokio::spawn(async move {
                tokio::time::sleep(later).await;
                courier.note("repeated append", from, &request);
                let mut responses = courier.raft.append(from, stream::iter([Ok(request)]).boxed());
                // Read the responses to the end, so that the request is processed.
                while responses.next().await.is_some() {}
            });
        }
    }
}

impl Consensus for PeerWrapper {
    fn vote(&self, from: NodeId, request: VoteRequest) -> BoxFuture<'static, Result<VoteResponse, Status>> {
        self.note("vote", from, &request);
        if let Some(later) = self.repeat_delay() {
            let courier = self.clone();
            tokio::spawn(async move {
                tokio::time::sleep(later).await;
                courier.note("repeated vote", from, &request);
                // The candidate never sees this response.
                let _unseen = courier.raft.vote(from, request).await;
            });
        }
        let (courier, response) = (self.clone(), self.raft.vote(from, request));
        Box::pin(async move {
            let response = response.await?;
            if response.granted && !request.pre_vote {
                courier.check_vote(request.vote);
            }
            Ok(response)
        })
    }

    fn append(&self, from: NodeId, requests: MessageStream<AppendRequest>) -> MessageStream<AppendResponse> {
        // A stream carries the requests of one leadership only.
        let (courier, begun) = (self.clone(), Arc::<OnceLock<u64>>::default());
        let term = Arc::clone(&begun);
        let requests = requests.inspect(move |request| {
            if let Ok(request) = request {
                term.get_or_init(|| request.vote.map_or(0, |vote| vote.term));
                courier.note_append(from, request);
            }
        });
        let courier = self.clone();
        let responses = self.raft.append(from, requests.boxed());
        let checked = responses.inspect(move |response| {
            if let Some(term) = begun.get() {
                courier.check_append(response, *term);
            }
        });
        checked.boxed()
    }

    fn install_snapshot(
        &self,
        from: NodeId,
        chunks: MessageStream<SnapshotChunk>,
    ) -> BoxFuture<'static, Result<SnapshotResponse, Status>> {
        self.repeats.0.snapshots.fetch_add(1, Ordering::Relaxed);
        let courier = self.clone();
        let chunks = chunks.inspect(move |chunk| {
            if let Ok(chunk) = chunk {
                courier.note("snapshot", from, chunk);
            }
        });
        let (courier, response) = (self.clone(), self.raft.install_snapshot(from, chunks.boxed()));
        Box::pin(async move {
            let response = response.await?;
            courier.note_installed();
            Ok(response)
        })
    }

    fn greeted(&self, from: NodeId) -> BoxFuture<'static, ()> {
        self.raft.greeted(from)
    }

    fn transfer_leader(
        &self,
        from: NodeId,
        request: TransferLeaderRequest,
    ) -> BoxFuture<'static, Result<TransferLeaderResponse, Status>> {
        self.note("transfer", from, &request);
        self.raft.transfer_leader(from, request)
    }
}
