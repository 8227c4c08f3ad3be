//! The leader's proposer, which [batches](super::batch) waiting writes and renewals into log entries.
//!
//! Each entry carries a lease timestamp, read from the lease clock *after* the entry's last call was collected. A
//! *tick entry* contains no calls and only advances lease time. Entries are proposed for the current term
//! only ([`Raft::propose`]).
//!
//! The proposer only proposes while it has heard from a quorum within the election timeout. Otherwise, calls stay
//! queued, and fail without being proposed when their deadline passes.

use std::{
    cell::Cell,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::{StreamExt as _, future::BoxFuture};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, oneshot},
    time::Instant,
};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use super::{
    Clock,
    batch::{self, BatchThreshold, Batcher, Call, NextAction, Queue, Sender},
    error::Failure,
    full_disks::FullDiskGate,
};
use crate::{
    lease_clock::{LeaseClock, TickSchedule},
    metrics::Stage,
    model::{LeaseId, LogIndex, Revision, Term},
    raft::{CommittedEntry, Leadership, Raft},
    registry::{Command, CommandReply, RenewalOutcome},
    watch::Hub,
    wire::{command::Write, log::Proposal},
};

/// The maximum number of entries in flight. A higher limit would only produce smaller batches.
const IN_FLIGHT_MAX: usize = 2;
const WRITE_THRESHOLDS: &[BatchThreshold; IN_FLIGHT_MAX] =
    &[BatchThreshold::new(256, Duration::from_millis(2)).growing_to(Duration::from_millis(5)); IN_FLIGHT_MAX];
/// Renewals get a longer window than writes, because they arrive continuously and aren't latency-sensitive.
const RENEWAL_THRESHOLDS: &[BatchThreshold; IN_FLIGHT_MAX] = &[
    BatchThreshold::new(256, Duration::from_millis(20)),
    BatchThreshold::new(ENTRY_MAX_RENEWALS, Duration::from_millis(20)),
];
const WRITE_QUEUE_CAPACITY: usize = 16_384;
/// The maximum encoded size of the writes that are waiting or in flight.
const PENDING_WRITES_MAX_BYTES: usize = 32 << 20;
const RENEWAL_QUEUE_CAPACITY: usize = 4_096;
/// The maximum encoded size of an entry's writes (2.5 MiB). A single write may exceed it.
const ENTRY_MAX_BYTES: usize = 2_560 << 10;
/// The maximum number of writes in an entry. Each instance in a batch command counts as a write, because it takes as
/// long to apply as a separate write.
const ENTRY_MAX_WRITES: usize = 4_096;
/// The minimum number of bytes counted towards `ENTRY_MAX_BYTES` for each write. Smaller writes are rounded up, so that
/// the limit on an entry's size also enforces `ENTRY_MAX_WRITES`.
const MIN_BYTES_COUNTED_PER_WRITE: usize = ENTRY_MAX_BYTES / ENTRY_MAX_WRITES;
/// The maximum number of renewals in an entry. A call is never split, so one large call can exceed this limit.
pub(super) const ENTRY_MAX_RENEWALS: usize = 100_000;
/// The polling interval while calls wait for a quorum. After a failed proposal, it is also the delay before the next
/// empty entry is proposed to advance the replicated clock.
const QUORUM_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// The outcomes of a batch of renewals, and the revision at which they were applied.
pub(super) type RenewalResults = (Vec<RenewalOutcome>, Revision);
type WriteResult = (LogIndex, CommandReply);
/// A write's result, and the time at which the write was proposed.
type TimedWriteResult = (WriteResult, Instant);
type WaitingWrite = (Write, Caller<TimedWriteResult>, OwnedSemaphorePermit);
type WaitingRenewals = (Vec<LeaseId>, Caller<RenewalResults>);

impl Call for WaitingWrite {}

impl Call for WaitingRenewals {
    fn size(&self) -> usize {
        self.0.len()
    }
}

/// Returns the number of bytes to count towards [`ENTRY_MAX_BYTES`] for a write.
fn counted_bytes(write: &Write) -> usize {
    let count = match &write.request.command {
        Command::BatchRegister(batch) => batch.instances.len(),
        Command::BatchDeregister(batch) => batch.len(),
        // These may visit all instances.
        Command::SetRule { .. } | Command::ClearRule { .. } => ENTRY_MAX_WRITES / 4,
        _ => 1,
    };
    write.encoded.len().max(count * MIN_BYTES_COUNTED_PER_WRITE)
}

/// A queued call's preconditions and response channel.
struct Caller<T> {
    /// If set, the call is proposed only while this node is leader in this term.
    term: Option<Term>,
    /// The deadline on the node's [`Clock`], which keeps running while the host is suspended.
    propose_by: Duration,
    /// True once the [`FullDiskGate`] has counted the call.
    is_admitted: Cell<bool>,
    reply: oneshot::Sender<Result<T, Failure>>,
}

impl<T> Caller<T> {
    fn new(term: Option<Term>, propose_by: Duration) -> (Self, oneshot::Receiver<Result<T, Failure>>) {
        let (reply, response) = oneshot::channel();
        let caller = Self {
            term,
            propose_by,
            is_admitted: Cell::new(false),
            reply,
        };
        (caller, response)
    }

    /// Checks the call's term and deadline. Returns a failure if the call can no longer be proposed.
    fn precondition_failure(&self, leader_term: Option<Term>, now: Duration) -> Option<Failure> {
        if leader_term.is_none() || self.term.is_some_and(|term| Some(term) != leader_term) {
            return Some(Failure::NotLeader);
        }
        (self.propose_by <= now).then_some(Failure::NoQuorum)
    }

    fn respond(self, result: Result<T, Failure>) {
        let _ = self.reply.send(result);
    }
}

/// The state that the proposer reports to the rest of the node.
#[derive(Default)]
struct ProposerStatus {
    clock_running: AtomicBool,
    iterations: AtomicU64,
}

pub(super) struct ProposerHandle {
    writes: Sender<WaitingWrite>,
    renewals: Sender<WaitingRenewals>,
    free_bytes: Arc<Semaphore>,
    status: Arc<ProposerStatus>,
}

impl ProposerHandle {
    /// Queues a write for [`Proposer::propose_entry`], and returns the reply once the write is applied. The write is
    /// only proposed if the deadline `propose_by` hasn't passed and this node is the leader. If `term` is set, the node
    /// must be the leader in that term.
    pub(super) async fn write(
        &self,
        write: Write,
        term: Option<Term>,
        propose_by: Duration,
    ) -> Result<WriteResult, Failure> {
        let bytes = u32::try_from(write.encoded.len()).unwrap_or(u32::MAX);
        let Ok(permit) = self.free_bytes.clone().try_acquire_many_owned(bytes) else {
            return Err(Failure::Overloaded);
        };
        let (caller, response) = Caller::new(term, propose_by);
        let mut stage = Stage::Commit.start();
        self.writes.send((write, caller, permit))?;
        // The channel only closes if the proposer was dropped, possibly after it had proposed the write.
        let (result, proposed_at) = response.await.unwrap_or(Err(Failure::Unknown))?;
        stage.split_off(Stage::Queue, proposed_at);
        Ok(result)
    }

    /// Renews leases. `term` and `propose_by` restrict when the renewals may be proposed, as in `write`. The results
    /// are in the order of `ids`.
    pub(super) async fn renew(
        &self,
        ids: Vec<LeaseId>,
        term: Option<Term>,
        propose_by: Duration,
    ) -> Result<RenewalResults, Failure> {
        let (caller, response) = Caller::new(term, propose_by);
        self.renewals.send((ids, caller))?;
        response.await.unwrap_or(Err(Failure::Unknown))
    }

    /// Returns true if this node is the leader and its lease clock is running.
    pub(super) fn clock_running(&self) -> bool {
        self.status.clock_running.load(Ordering::Relaxed)
    }

    pub(super) fn iterations(&self) -> u64 {
        self.status.iterations.load(Ordering::Relaxed)
    }
}

/// The proposer's state for a term in which this node is the leader.
struct LeaderState {
    term: Term,
    clock: LeaseClock,
    ticks: TickSchedule,
}

/// The result of a proposal, and the callers waiting for it.
pub(super) struct FinishedEntry {
    writes: Vec<(Caller<TimedWriteResult>, OwnedSemaphorePermit)>,
    renewals: Vec<WaitingRenewals>,
    ids: Vec<LeaseId>,
    proposed_at: Instant,
    result: Result<CommittedEntry, Failure>,
}

pub(super) struct Proposer {
    raft: Raft,
    hub: Arc<Hub>,
    full_disk_gate: FullDiskGate,
    clock: Arc<dyn Clock>,
    /// Entries are proposed only while the last quorum acknowledgement is at most this old.
    quorum_timeout: Duration,
    status: Arc<ProposerStatus>,
    lead: Option<LeaderState>,
    writes: Queue<WaitingWrite>,
    renewals: Queue<WaitingRenewals>,
    /// The time of the last failed proposal.
    last_failure: Option<Instant>,
}

impl Batcher for Proposer {
    type Output = FinishedEntry;

    async fn receive(&mut self) {
        tokio::select! {
            () = self.writes.receive() => {}
            () = self.renewals.receive() => {}
        }
    }

    fn next(&mut self, in_flight: usize) -> NextAction<FinishedEntry> {
        self.status.iterations.fetch_add(1, Ordering::Relaxed);
        self.writes.receive_ready();
        self.renewals.receive_ready();
        let last_ack = self.lead.as_ref().and_then(|_| self.raft.last_quorum_ack());
        let has_quorum = last_ack.is_some_and(|ack| ack.elapsed() <= self.quorum_timeout);
        self.reject_ineligible_calls(has_quorum);
        self.advance_lease_clock();

        let now = Instant::now();
        if !has_quorum || in_flight >= IN_FLIGHT_MAX {
            if self.writes.calls().next().is_some() || self.renewals.calls().next().is_some() {
                return NextAction::Wait(Some(now + QUORUM_RETRY_INTERVAL));
            }
            return NextAction::Wait(Some(now + LeaseClock::STEP_INTERVAL));
        }
        let due = [
            self.writes.next_batch_at(in_flight),
            self.renewals.next_batch_at(in_flight),
        ];
        let due = due.into_iter().flatten().min();
        if due.is_some_and(|due| due <= now) || self.tick_is_due(in_flight) {
            return NextAction::Batch(self.propose_entry());
        }
        let expiry = self.time_to_next_expiry().filter(|_| in_flight == 0);
        let step = expiry
            .unwrap_or(Duration::MAX)
            .clamp(Duration::from_millis(1), LeaseClock::STEP_INTERVAL);
        NextAction::Wait(due.into_iter().chain([now + step]).min())
    }

    fn finish(&mut self, entry: FinishedEntry) {
        if entry.result.is_err() {
            self.last_failure = Some(Instant::now());
        }
        self.writes.record_completion(entry.writes.len());
        self.renewals
            .record_completion(entry.renewals.iter().map(Call::size).sum());
        entry.respond();
    }

    fn leadership_changed(&mut self, leadership: &Leadership) {
        let Some(lead) = leadership.lead else {
            self.lead = None;
            self.status.clock_running.store(false, Ordering::Relaxed);
            return;
        };
        if self.lead.as_ref().is_none_or(|current| current.term != lead.term) {
            let (base, now) = (lead.base, self.clock.now());
            self.lead = Some(LeaderState {
                term: lead.term,
                clock: LeaseClock::new(base, now),
                ticks: TickSchedule::default(),
            });
        }
    }
}

impl Proposer {
    pub(super) fn new(
        raft: Raft,
        hub: Arc<Hub>,
        clock: Arc<dyn Clock>,
        quorum_timeout: Duration,
    ) -> (Self, ProposerHandle) {
        let (writes, write_sender) = Queue::new(WRITE_QUEUE_CAPACITY, WRITE_THRESHOLDS);
        let (renewals, renewal_sender) = Queue::new(RENEWAL_QUEUE_CAPACITY, RENEWAL_THRESHOLDS);
        let handle = ProposerHandle {
            writes: write_sender,
            renewals: renewal_sender,
            free_bytes: Arc::new(Semaphore::new(PENDING_WRITES_MAX_BYTES)),
            status: Arc::default(),
        };
        let proposer = Self {
            raft,
            hub,
            full_disk_gate: FullDiskGate::new(),
            clock,
            quorum_timeout,
            status: handle.status.clone(),
            lead: None,
            writes,
            renewals,
            last_failure: None,
        };
        (proposer, handle)
    }

    /// Runs until `stop` is cancelled, then rejects queued calls and drains the entries in flight.
    pub(super) async fn run(mut self, stop: CancellationToken) {
        let leadership = self.raft.leadership();
        let mut in_flight = batch::run(&mut self, leadership, stop).await;
        for (_, caller, _) in self.writes.close() {
            caller.respond(Err(Failure::ShuttingDown));
        }
        for (_, caller) in self.renewals.close() {
            caller.respond(Err(Failure::ShuttingDown));
        }
        while let Some(entry) = in_flight.next().await {
            entry.respond();
        }
    }

    /// Rejects queued calls whose preconditions no longer hold.
    fn reject_ineligible_calls(&mut self, has_quorum: bool) {
        let (leader_term, now) = (self.lead.as_ref().map(|lead| lead.term), self.clock.now());
        // Report `DiskFull` only while this node is in contact with a quorum. Otherwise, the peers' disk reports may be
        // outdated, and this node may have been deposed.
        let quorum_lacks_space = has_quorum && self.writes.calls().next().is_some() && !self.raft.quorum_has_space();
        let view = quorum_lacks_space.then(|| self.hub.view());
        let rejected = self.writes.extract_if(|(write, caller, _)| {
            caller.precondition_failure(leader_term, now).or_else(|| {
                let state = &view.as_ref()?.state;
                let is_admitted = caller.is_admitted.get() || self.full_disk_gate.admit(write, state);
                caller.is_admitted.set(is_admitted);
                (!is_admitted).then_some(Failure::DiskFull)
            })
        });
        for ((_, caller, _), failure) in rejected {
            caller.respond(Err(failure));
        }
        self.renewals
            .extract_if(|(_, caller)| caller.reply.is_closed().then_some(()));
        for ((_, caller), failure) in self
            .renewals
            .extract_if(|(_, caller)| caller.precondition_failure(leader_term, now))
        {
            caller.respond(Err(failure));
        }
    }

    /// Advances the lease clock if this node is the leader.
    fn advance_lease_clock(&mut self) {
        let Some(lead) = &mut self.lead else { return };
        // Read `now` first, so that the acknowledgement's age is never underestimated.
        let now = self.clock.now();
        let ack = self
            .raft
            .last_quorum_ack()
            .map_or(Duration::ZERO, |ack| now.saturating_sub(ack.elapsed()));
        lead.clock.set_slowed(self.raft.has_backlog());
        // Owners wait for the answers to their renewals while a long entry is applied, as they do without a quorum.
        lead.clock
            .step(now, ack.min(now.saturating_sub(self.raft.time_in_apply())));
        self.status
            .clock_running
            .store(lead.clock.is_running(now, ack), Ordering::Relaxed);
    }

    /// Returns true if an empty entry is needed to advance the replicated clock that expires leases.
    fn tick_is_due(&self, in_flight: usize) -> bool {
        // Back off after a failure to avoid a busy loop: Raft may reject every proposal immediately while still
        // reporting this node as the leader.
        if self.last_failure.is_some_and(|at| at.elapsed() < QUORUM_RETRY_INTERVAL) {
            return false;
        }
        let Some(lead) = &self.lead else { return false };
        let reading = lead.clock.reading();
        // A pending deadline causes regular ticks, which the history doesn't need.
        let overdue_history = || self.raft.next_history_tick().filter(|time| *time < reading);
        let deadline = self.raft.next_expiry().or_else(overdue_history);
        lead.ticks.is_due(self.clock.now(), reading, deadline, in_flight > 0)
    }

    fn time_to_next_expiry(&self) -> Option<Duration> {
        Some(self.raft.next_expiry()?.since(self.lead.as_ref()?.clock.reading()))
    }

    /// Batches queued calls into one entry with a lease timestamp, and passes the entry to [`Raft::propose`].
    ///
    /// Once the entry is committed, every node calls [`Registry::apply`](crate::registry::Registry::apply) and
    /// [`Hub::publish`](crate::watch::Hub::publish). [`FinishedEntry::respond`] then sends the replies.
    fn propose_entry(&mut self) -> BoxFuture<'static, FinishedEntry> {
        let renewals = self.renewals.take(ENTRY_MAX_RENEWALS, Call::size);
        let ids = merge_ids(renewals.iter().map(|(ids, _)| ids));
        let waiting = self.writes.take(ENTRY_MAX_BYTES, |(write, ..)| counted_bytes(write));
        let (writes, callers) = waiting
            .into_iter()
            .map(|(write, caller, bytes)| (write, (caller, bytes)))
            .unzip();

        self.advance_lease_clock();
        let lead = self
            .lead
            .as_mut()
            .expect("batches are only proposed while this node is the leader");
        let stamp = lead.clock.reading();
        lead.ticks.record_proposal(self.clock.now(), stamp);
        let proposal = Proposal::new(stamp, self.clock.wall_ms(), ids.clone(), writes);
        let span = tracing::debug_span!("commit", writes = proposal.entry.requests.len(), renewals = ids.len());
        let proposed_at = Instant::now();
        let committed = self.raft.propose(lead.term, proposal).instrument(span);
        Box::pin(async move {
            FinishedEntry {
                writes: callers,
                renewals,
                ids,
                proposed_at,
                result: committed.await.map_err(Failure::from),
            }
        })
    }
}

impl FinishedEntry {
    fn respond(self) {
        let result = self.result.as_ref().map_err(|failure| *failure);
        for (ids, caller) in self.renewals {
            let applied = result.map(|committed| &committed.applied);
            caller.respond(applied.map(|applied| (outcomes_for(&ids, &self.ids, &applied.renewals), applied.revision)));
        }
        for (index, (caller, _)) in self.writes.into_iter().enumerate() {
            let result = result.map(|committed| (committed.index, committed.applied.replies[index].clone()));
            caller.respond(result.map(|result| (result, self.proposed_at)));
        }
    }
}

/// Merges lists of lease ids into a sorted, deduplicated list.
pub(super) fn merge_ids<'a>(lists: impl Iterator<Item = &'a Vec<LeaseId>>) -> Vec<LeaseId> {
    let mut merged = Vec::new();
    lists.for_each(|ids| merged.extend_from_slice(ids));
    merged.sort_unstable();
    merged.dedup();
    merged
}

/// Returns the outcome for each lease in `ids`. `merged` must be sorted, and `outcomes[i]` is the outcome for
/// `merged[i]`.
pub(super) fn outcomes_for(ids: &[LeaseId], merged: &[LeaseId], outcomes: &[RenewalOutcome]) -> Vec<RenewalOutcome> {
    if ids == merged && ids.len() == outcomes.len() {
        return outcomes.to_vec();
    }
    let outcome = |id| outcomes.get(merged.binary_search(id).ok()?).copied();
    ids.iter()
        .map(|id| outcome(id).unwrap_or(RenewalOutcome::NotFound))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{command::WriteRequest, v1};

    #[test]
    fn entry_holds_few_batches_however_small_their_encoding() {
        let instance = |number: u32| v1::Instance {
            key: Some(v1::InstanceKey {
                service: "web".into(),
                id: number.to_string(),
                ..Default::default()
            }),
            address: "host".into(),
            ..Default::default()
        };
        let request = WriteRequest::BatchRegister(v1::BatchRegisterRequest {
            instances: (0..1_000).map(instance).collect(),
            hold: Some(v1::batch_register_request::Hold::Permanent(true)),
            ..Default::default()
        });
        let write = Write::new(request, || unreachable!("all instances have ids")).unwrap();
        assert_eq!(ENTRY_MAX_BYTES / counted_bytes(&write), 4);
    }
}
