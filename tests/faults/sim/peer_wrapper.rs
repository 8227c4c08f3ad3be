//! Wraps a node's Raft RPC handlers to trace every message, inject duplicates, and check that the node syncs data
//! before acknowledging it. A duplicate may arrive after the original stream has closed.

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
use roster_core::{
    model::NodeId,
    wire::internal::{
        AppendRequest, AppendResponse, LogId, LogRecord, SnapshotChunk, SnapshotResponse, TransferLeaderRequest,
        TransferLeaderResponse, Vote, VoteRequest, VoteResponse, append_response,
    },
};
use roster_raft::{
    peer::{Consensus, LogReport, MessageStream, Voters},
    raft::Raft,
};
use tonic::Status;

use super::{
    disk::{Disk, DurableRecord},
    machine::Machine,
    trace::{Trace, digest},
};
use crate::{
    history::{Event, Fault},
    overlapping::OverlappingFaults,
    recorder::Recorder,
};

/// The maximum delay before a duplicate is delivered.
const DUPLICATE_DELAY_MAX_MS: u64 = 2_000;

/// The rate at which messages are duplicated, shared by all nodes. Also holds the count of snapshot transfers.
#[derive(Clone, Debug, Default)]
pub(super) struct MessageDuplication(Arc<DuplicationState>);

#[derive(Debug, Default)]
struct DuplicationState {
    rates_per_million: Mutex<OverlappingFaults<u64>>,
    snapshots: AtomicU64,
}

impl MessageDuplication {
    /// Starts duplicating messages at the given rate. Returns an id for [`Self::stop`].
    pub(super) fn start(&self, per_million: u64) -> u64 {
        self.lock_rates().begin(per_million)
    }

    /// Undoes one call to [`Self::start`].
    pub(super) fn stop(&self, id: u64) {
        self.lock_rates().end(id);
    }

    fn lock_rates(&self) -> MutexGuard<'_, OverlappingFaults<u64>> {
        self.0.rates_per_million.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of snapshot transfers started.
    pub(super) fn snapshots_sent(&self) -> u64 {
        self.0.snapshots.load(Ordering::Relaxed)
    }
}

/// Wraps one node's Raft RPC handlers. Recreated on every restart.
#[derive(Clone)]
pub(super) struct PeerWrapper {
    name: Arc<str>,
    raft: Raft,
    trace: Trace,
    duplication: MessageDuplication,
    disk: Disk,
    violation: FirstViolation,
    recorder: Recorder,
    rng: Arc<Mutex<StdRng>>,
}

/// The first violation that a [`PeerWrapper`] found. Later ones are ignored.
#[derive(Clone, Debug, Default)]
pub(super) struct FirstViolation(Arc<Mutex<Option<String>>>);

impl FirstViolation {
    fn set(&self, violation: String) {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .get_or_insert(violation);
    }

    /// Returns the first violation.
    pub(super) fn get(&self) -> Option<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl PeerWrapper {
    pub(super) fn new(machine: &Machine, raft: Raft, restart_count: u64) -> Self {
        let seed = machine.seed ^ restart_count;
        Self {
            name: machine.name.as_str().into(),
            raft,
            trace: machine.trace.clone(),
            duplication: machine.duplication.clone(),
            disk: machine.disk.clone(),
            violation: machine.violation.clone(),
            recorder: machine.recorder.clone(),
            rng: Arc::new(Mutex::new(StdRng::seed_from_u64(seed))),
        }
    }

    fn trace_message(&self, kind: &str, from: NodeId, message: &impl Message) {
        let bytes = message.encode_to_vec();
        self.trace.record(format_args!(
            "{} receives {kind} from {from}: {:016x}",
            self.name,
            digest(&bytes)
        ));
    }

    /// Checks that a vote was synced before it was granted.
    fn check_vote(&self, granted: Option<Vote>) {
        let key = |vote: Option<Vote>| vote.map(|vote| (vote.term, vote.node_id));
        let durable = self.disk.durable_vote();
        let elected = durable.is_some_and(|vote| vote.committed);
        let (granted, durable) = (key(granted), key(durable));
        let terms = (durable.map(|(term, _)| term), granted.map(|(term, _)| term));
        // After granting the vote, the node may have stored a newer vote: either in a later term, or for the elected
        // leader of this term.
        let superseded = terms.0 > terms.1 || (terms.0 == terms.1 && elected);
        if granted != durable && !superseded {
            self.report_violation(format!(
                "D1: {} granted the vote {granted:?}, but its disk contains {durable:?}",
                self.name
            ));
        }
    }

    /// Checks that an entry was synced before it was acknowledged to the leader. The entry on disk must match in both
    /// index and term.
    fn check_append(&self, response: &Result<AppendResponse, Status>, leader_term: u64) {
        let Ok(AppendResponse {
            result: Some(append_response::Result::Matched(LogId { term, index, .. })),
            ..
        }) = response
        else {
            return;
        };
        let on_disk = match self.disk.durable_record(*index) {
            DurableRecord::Record(bytes) => match LogRecord::decode(bytes.as_ref()) {
                Ok(on_disk) if on_disk.term == *term => return,
                Ok(on_disk) => format!("an entry of term {}", on_disk.term),
                Err(error) => format!("an invalid entry ({error})"),
            },
            DurableRecord::Purged => return,
            DurableRecord::Missing => "no entry".to_owned(),
        };
        // A newer leader may have overwritten the entry before this response was sent.
        let superseded = self.disk.current_term() > leader_term;
        if !superseded && !self.snapshot_covers(*index) {
            self.report_violation(format!(
                "D1: {} acknowledged the entry of term {term} at index {index} to the leader of term {leader_term}, \
                 but its disk contains {on_disk} there",
                self.name
            ));
        }
    }

    /// Returns true if an installed snapshot covers the index. The log may not be purged yet.
    fn snapshot_covers(&self, index: u64) -> bool {
        self.raft
            .status()
            .snapshot_index
            .is_some_and(|covered| covered.0 >= index)
    }

    /// Records a snapshot installation in the history. It is stored as a fault, but the checkers treat it as harmless.
    fn record_snapshot_install(&self) {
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

    fn report_violation(&self, violation: String) {
        self.trace.record(&violation);
        self.violation.set(violation);
    }

    /// Decides whether to duplicate a message, and if so returns the delay for the duplicate.
    fn duplicate_delay(&self) -> Option<Duration> {
        let per_million = self.duplication.lock_rates().current().copied().unwrap_or(0);
        let mut rng = self.rng.lock().unwrap_or_else(PoisonError::into_inner);
        let duplicate = per_million > 0 && rng.random_range(0..1_000_000) < per_million;
        duplicate.then(|| Duration::from_millis(rng.random_range(0..DUPLICATE_DELAY_MAX_MS)))
    }

    /// Traces an append request, and may deliver a duplicate on a separate stream.
    fn trace_and_maybe_duplicate_append(&self, from: NodeId, request: &AppendRequest) {
        self.trace_message("append", from, request);
        if let Some(delay) = self.duplicate_delay() {
            let (wrapper, request) = (self.clone(), request.clone());
            tokio::spawn(async move {
                tokio::time::sleep(delay).await;
                wrapper.trace_message("repeated append", from, &request);
                let mut responses = wrapper.raft.append(from, stream::iter([Ok(request)]).boxed());
                // Drain the responses so that the request is processed.
                while responses.next().await.is_some() {}
            });
        }
    }
}

impl Consensus for PeerWrapper {
    fn vote(&self, from: NodeId, request: VoteRequest) -> BoxFuture<'static, Result<VoteResponse, Status>> {
        self.trace_message("vote", from, &request);
        if let Some(delay) = self.duplicate_delay() {
            let wrapper = self.clone();
            tokio::spawn(async move {
                tokio::time::sleep(delay).await;
                wrapper.trace_message("repeated vote", from, &request);
                // Discard the response, because the candidate didn't send this duplicate.
                let _response = wrapper.raft.vote(from, request).await;
            });
        }
        let (wrapper, response) = (self.clone(), self.raft.vote(from, request));
        Box::pin(async move {
            let response = response.await?;
            if response.granted && !request.pre_vote {
                wrapper.check_vote(request.vote);
            }
            Ok(response)
        })
    }

    fn append(&self, from: NodeId, requests: MessageStream<AppendRequest>) -> MessageStream<AppendResponse> {
        // All requests on a stream have the same leader and term.
        let (wrapper, stream_term) = (self.clone(), Arc::<OnceLock<u64>>::default());
        let term = Arc::clone(&stream_term);
        let requests = requests.inspect(move |request| {
            if let Ok(request) = request {
                term.get_or_init(|| request.vote.map_or(0, |vote| vote.term));
                wrapper.trace_and_maybe_duplicate_append(from, request);
            }
        });
        let wrapper = self.clone();
        let responses = self.raft.append(from, requests.boxed());
        let checked = responses.inspect(move |response| {
            if let Some(term) = stream_term.get() {
                wrapper.check_append(response, *term);
            }
        });
        checked.boxed()
    }

    fn install_snapshot(
        &self,
        from: NodeId,
        chunks: MessageStream<SnapshotChunk>,
    ) -> BoxFuture<'static, Result<SnapshotResponse, Status>> {
        self.duplication.0.snapshots.fetch_add(1, Ordering::Relaxed);
        let wrapper = self.clone();
        let chunks = chunks.inspect(move |chunk| {
            if let Ok(chunk) = chunk {
                wrapper.trace_message("snapshot", from, chunk);
            }
        });
        let (wrapper, response) = (self.clone(), self.raft.install_snapshot(from, chunks.boxed()));
        Box::pin(async move {
            let response = response.await?;
            wrapper.record_snapshot_install();
            Ok(response)
        })
    }

    fn peer_started(&self, from: NodeId) -> BoxFuture<'static, ()> {
        self.raft.peer_started(from)
    }

    fn exchange_reports(&self, from: NodeId, report: LogReport) -> LogReport {
        self.trace_message("report", from, &report);
        self.raft.exchange_reports(from, report)
    }

    fn check_voters(&self, from: NodeId, voters: &Voters) -> Result<(), Status> {
        self.raft.check_voters(from, voters)
    }

    fn transfer_leader(
        &self,
        from: NodeId,
        request: TransferLeaderRequest,
    ) -> BoxFuture<'static, Result<TransferLeaderResponse, Status>> {
        self.trace_message("transfer", from, &request);
        self.raft.transfer_leader(from, request)
    }
}
