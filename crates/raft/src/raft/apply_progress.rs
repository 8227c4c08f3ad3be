//! Tracks the progress of the state machine: the applied index, the latest term, the next lease deadline, and whether a
//! snapshot is needed.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, oneshot, watch},
    time::Instant,
};

use super::{RaftStats, log_retention::LogRetention, types::TermStart};
use crate::{
    model::{LeaseTime, LogIndex, Term},
    registry::{Registry, State},
};

/// The number of renewals that triggers a snapshot. Renewals take up little space in the log, but are slow to replay.
const SNAPSHOT_AFTER_RENEWALS: u64 = 5_000_000;
/// The number of changes that triggers a snapshot once writes are quiet. A restart loads a snapshot on all cores, but
/// replays the log on one.
const SNAPSHOT_AFTER_CHANGES: u64 = 100_000;
/// Writes are quiet if a period of this length has fewer than [`QUIET_CHANGES`].
pub(super) const QUIET_PERIOD: Duration = Duration::from_secs(5);
const QUIET_CHANGES: u64 = 500;
/// When disk space is low, a snapshot is taken early if it would free enough space. The threshold is the larger of this
/// value and `last_snapshot_bytes / RECLAIM_MIN_DIVISOR`.
const RECLAIM_MIN_BYTES: u64 = 4 << 20;
const RECLAIM_MIN_DIVISOR: u64 = 16;
/// The delay before retrying a snapshot that didn't fit on the disk.
pub(super) const SNAPSHOT_NO_SPACE_BACKOFF: Duration = Duration::from_secs(5);
const STATE_WAITERS_MAX: usize = 64;
const NO_DEADLINE: u64 = u64::MAX;

/// The progress of the state machine, shared with the other Raft tasks.
#[derive(Debug)]
pub(super) struct ApplyProgress {
    /// The latest term whose first entry has been applied.
    pub(super) term_start: watch::Sender<Option<TermStart>>,
    /// The value of [`Raft::next_expiry`](super::Raft::next_expiry), or `NO_DEADLINE` if there is none.
    next_expiry: AtomicU64,
    /// Likewise for `Raft::next_history_tick`.
    next_history_tick: AtomicU64,
    /// The start of the work on the entries that are being applied.
    pub(super) applying_since: Mutex<Option<Instant>>,
    growth: Mutex<LogGrowth>,
    snapshot_due: Notify,
    state_waiters: Mutex<StateWaiters>,
    pub(super) stats: RaftStats,
}

/// The log growth since the last snapshot was started. It determines when the next snapshot is needed.
#[derive(Debug, Default)]
struct LogGrowth {
    /// The minimum log growth that triggers a snapshot. The effective threshold is the larger of this value and the
    /// size of the last snapshot.
    threshold_bytes: u64,
    log_retention: LogRetention,
    current: GrowthCounters,
    /// The value of `current` when the in-progress snapshot started, or `None` if no snapshot is in progress.
    in_progress: Option<GrowthCounters>,
    last_snapshot_bytes: u64,
    last_snapshot: GrowthCounters,
    /// The size of a snapshot from the leader that was rejected for lack of disk space. Reset to 0 once this node
    /// catches up.
    rejected_snapshot_bytes: u64,
    low_space: bool,
    changes_in_period: u64,
    was_quiet: bool,
    /// The end of the backoff after a snapshot ran out of disk space.
    backoff_until: Option<Instant>,
}

/// A point-in-time sample of the state's size and of the log's growth since the previous snapshot.
#[derive(Clone, Copy, Debug, Default)]
struct GrowthCounters {
    entries: u64,
    log_bytes: u64,
    renewals: u64,
    /// The changes of instances and keys.
    changes: u64,
    instances: usize,
    dedup_bytes: u64,
    key_bytes: u64,
}

impl LogGrowth {
    fn is_snapshot_due(&self) -> bool {
        if self.in_progress.is_some() {
            return false;
        }
        let mut threshold = self.threshold_bytes.max(self.last_snapshot_bytes);
        let mut reclaimable_bytes = self.current.log_bytes;
        if self.low_space {
            threshold = threshold.min(RECLAIM_MIN_BYTES.max(self.last_snapshot_bytes / RECLAIM_MIN_DIVISOR));
            reclaimable_bytes += self.obsolete_bytes();
        }
        let is_quiet = self.was_quiet && self.changes_in_period < QUIET_CHANGES;
        reclaimable_bytes > threshold
            || self.current.renewals >= SNAPSHOT_AFTER_RENEWALS
            || (is_quiet && self.current.changes >= SNAPSHOT_AFTER_CHANGES)
    }

    /// Estimates how many bytes of the last snapshot are obsolete: removed instances and keys, and expired request ids.
    fn obsolete_bytes(&self) -> u64 {
        let (before, now) = (self.last_snapshot, self.current);
        let removed = before.instances.saturating_sub(now.instances) as u128;
        let instance_bytes = u128::from(self.last_snapshot_bytes) * removed / before.instances.max(1) as u128;
        let request_bytes = before.dedup_bytes.saturating_sub(now.dedup_bytes);
        let key_bytes = before.key_bytes.saturating_sub(now.key_bytes);
        (request_bytes + key_bytes).saturating_add(u64::try_from(instance_bytes).unwrap_or(u64::MAX))
    }
}

#[derive(Debug, Default)]
struct StateWaiters {
    applied: Option<u64>,
    waiters: BTreeMap<u64, Vec<oneshot::Sender<State>>>,
}

impl ApplyProgress {
    pub(super) fn new(snapshot_after_bytes: u64) -> Self {
        let growth = LogGrowth {
            threshold_bytes: snapshot_after_bytes,
            ..LogGrowth::default()
        };
        Self {
            term_start: watch::Sender::new(None),
            next_expiry: AtomicU64::new(NO_DEADLINE),
            next_history_tick: AtomicU64::new(NO_DEADLINE),
            applying_since: Mutex::default(),
            growth: Mutex::new(growth),
            snapshot_due: Notify::new(),
            state_waiters: Mutex::default(),
            stats: RaftStats::default(),
        }
    }

    /// Waits until the first entry of `term`, or of a later term, has been applied.
    pub(super) async fn wait_for_term(&self, term: Term) {
        let has_started = |start: &Option<TermStart>| start.is_some_and(|start| start.term >= term);
        // The channel can't close, because `self` owns the sender.
        let _ = self.term_start.subscribe().wait_for(has_started).await;
    }

    /// Sets the applied index, and sends the state to the callers waiting for exactly this index.
    pub(super) fn set_applied(&self, index: u64, state: impl FnOnce() -> State) {
        let ready = {
            let mut guard = self.state_waiters.lock();
            guard.applied = Some(index);
            if guard.waiters.is_empty() {
                return;
            }
            let later = guard.waiters.split_off(&(index + 1));
            let mut ready = std::mem::replace(&mut guard.waiters, later);
            // Installing a snapshot may have skipped earlier indexes that callers are waiting for. Dropping the senders
            // for those indexes wakes the callers with an error.
            ready.remove(&index)
        };
        if let Some(waiters) = ready {
            let state = state();
            for waiter in waiters {
                let _ = waiter.send(state.clone());
            }
        }
    }

    /// Returns a receiver for the state at exactly `index`. Returns `None` if a later index has been applied, or if too
    /// many callers are waiting.
    pub(super) fn state_at(
        &self,
        index: LogIndex,
        current: impl FnOnce() -> (LogIndex, State),
    ) -> Option<oneshot::Receiver<State>> {
        let (sender, receiver) = oneshot::channel();
        let mut guard = self.state_waiters.lock();
        if guard.applied.is_some_and(|applied| applied >= index.0) {
            drop(guard);
            // The published state can lag behind the applied index by one batch, so check that it is at exactly
            // `index`.
            let (applied, state) = current();
            let _ = sender.send(state);
            return (applied == index).then_some(receiver);
        }
        for waiters in guard.waiters.values_mut() {
            waiters.retain(|waiter| !waiter.is_closed());
        }
        guard.waiters.retain(|_, waiters| !waiters.is_empty());
        if guard.waiters.values().map(Vec::len).sum::<usize>() >= STATE_WAITERS_MAX {
            return None;
        }
        guard.waiters.entry(index.0).or_default().push(sender);
        Some(receiver)
    }

    /// Records the next expiry time, and the sizes of the stored keys and of the request deduplication table.
    pub(super) fn update_from_registry(&self, registry: &mut Registry) {
        let mut growth = self.growth.lock();
        let state = registry.state();
        growth.current.dedup_bytes = state.dedup_bytes();
        growth.current.key_bytes = state.keys().size_bytes() + state.key_versions().size_bytes() as u64;
        let tick = state.service_history().next_tick(state.clock());
        self.next_history_tick
            .store(tick.map_or(NO_DEADLINE, |it| it.0), Ordering::Relaxed);
        let worth_reclaiming = state.dedup_bytes().max(growth.last_snapshot.dedup_bytes) > RECLAIM_MIN_BYTES;
        // Request ids expire on the same replicated clock as leases, and an idle cluster only advances that clock while
        // a deadline is pending. Report the request ids' expiry time as a deadline, so that they are evicted even when
        // there are no leases.
        let requests_expire_at = state.dedup_expires_at().filter(|_| worth_reclaiming);
        let deadline = registry.next_deadline().or(requests_expire_at);
        self.next_expiry
            .store(deadline.map_or(NO_DEADLINE, |deadline| deadline.0), Ordering::Relaxed);
        self.notify_if_due(&growth);
    }

    pub(super) fn next_history_tick(&self) -> Option<LeaseTime> {
        let time = self.next_history_tick.load(Ordering::Relaxed);
        (time != NO_DEADLINE).then_some(LeaseTime(time))
    }

    pub(super) fn next_expiry(&self) -> Option<LeaseTime> {
        let deadline = self.next_expiry.load(Ordering::Relaxed);
        (deadline != NO_DEADLINE).then_some(LeaseTime(deadline))
    }

    /// Accounts for an applied entry. `instances` is the instance count after applying it.
    pub(super) fn record_growth(&self, log_bytes: usize, renewals: usize, instances: usize) {
        let mut growth = self.growth.lock();
        let snapshot_bytes = growth.last_snapshot_bytes;
        growth.log_retention.push(log_bytes as u64, snapshot_bytes);
        growth.current.entries += 1;
        growth.current.log_bytes += log_bytes as u64;
        growth.current.renewals += renewals as u64;
        growth.current.instances = instances;
        growth.rejected_snapshot_bytes = 0;
        self.notify_if_due(&growth);
    }

    /// Accounts for an applied entry's changes of instances and keys.
    pub(super) fn record_changes(&self, changes: usize) {
        let mut growth = self.growth.lock();
        growth.current.changes += changes as u64;
        growth.changes_in_period += changes as u64;
    }

    /// Must be called once in each [`QUIET_PERIOD`].
    pub(super) fn end_period(&self) {
        let mut growth = self.growth.lock();
        growth.was_quiet = std::mem::take(&mut growth.changes_in_period) < QUIET_CHANGES;
        self.notify_if_due(&growth);
    }

    /// Returns the number of log entries to retain, or `None` if the log's size doesn't require an early purge.
    pub(super) fn take_entry_limit(&self) -> Option<u64> {
        self.growth.lock().log_retention.take_entry_limit()
    }

    /// Marks a snapshot as in progress and resets the growth counters.
    pub(super) fn snapshot_started(&self, instances: usize) {
        let mut growth = self.growth.lock();
        growth.current.instances = instances;
        growth.in_progress = Some(growth.current);
        (
            growth.current.entries,
            growth.current.log_bytes,
            growth.current.renewals,
            growth.current.changes,
        ) = (0, 0, 0, 0);
    }

    pub(super) fn snapshot_finished(&self, bytes: u64) {
        let mut growth = self.growth.lock();
        growth.last_snapshot_bytes = bytes;
        if let Some(counters) = growth.in_progress.take() {
            growth.last_snapshot = counters;
        }
        self.notify_if_due(&growth);
    }

    /// Records that a snapshot ran out of disk space. Restores the log growth counters and defers the next attempt.
    pub(super) fn snapshot_aborted(&self) {
        let mut growth = self.growth.lock();
        let counters = growth.in_progress.take().unwrap_or_default();
        growth.current.entries += counters.entries;
        growth.current.log_bytes += counters.log_bytes;
        growth.current.renewals += counters.renewals;
        growth.current.changes += counters.changes;
        growth.backoff_until = Some(Instant::now() + SNAPSHOT_NO_SPACE_BACKOFF);
        self.notify_if_due(&growth);
    }

    /// Records the size of a snapshot from the leader that didn't fit on the disk. Pass 0 once a snapshot has been
    /// installed.
    pub(super) fn set_rejected_snapshot_bytes(&self, bytes: u64) {
        self.growth.lock().rejected_snapshot_bytes = bytes;
    }

    /// Returns a rough upper bound on the next snapshot's size: the size of the last snapshot plus the log written
    /// since. If this node has rejected a larger snapshot from the leader for lack of space, returns the size of the
    /// rejected snapshot instead.
    pub(super) fn next_snapshot_bytes(&self) -> u64 {
        let growth = self.growth.lock();
        let in_progress = growth.in_progress.map_or(0, |counters| counters.log_bytes);
        let own_bytes = growth.last_snapshot_bytes + growth.current.log_bytes + in_progress;
        own_bytes.max(growth.rejected_snapshot_bytes)
    }

    /// Sets whether disk space is low, which lowers the snapshot threshold.
    pub(super) fn set_low_space(&self, low: bool) {
        let mut growth = self.growth.lock();
        growth.low_space = low;
        self.notify_if_due(&growth);
    }

    fn notify_if_due(&self, growth: &LogGrowth) {
        if growth.is_snapshot_due() {
            self.snapshot_due.notify_one();
        }
    }

    /// Waits until a snapshot is due. Keeps returning immediately until that snapshot has been started.
    pub(super) async fn snapshot_due(&self) {
        while !self.growth.lock().is_snapshot_due() {
            self.snapshot_due.notified().await;
        }
        let backoff_until = self.growth.lock().backoff_until.take();
        if let Some(backoff_until) = backoff_until {
            tokio::time::sleep_until(backoff_until).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::{super::SNAPSHOT_AFTER_BYTES, *};
    use crate::{
        model::{LeaseId, RequestId},
        registry::{Command, Entry, Request},
    };

    fn register_waiter(progress: &ApplyProgress, index: u64) -> Option<oneshot::Receiver<State>> {
        progress.state_at(LogIndex(index), || (LogIndex(0), State::default()))
    }

    #[test]
    fn snapshot_is_due_after_many_changes_and_a_quiet_period() {
        let progress = ApplyProgress::new(SNAPSHOT_AFTER_BYTES);
        let is_due_after = |changes| {
            progress.record_changes(changes);
            progress.end_period();
            progress.snapshot_due().now_or_never().is_some()
        };
        assert_eq!([99_000, 0, 2_000, 100].map(is_due_after), [false, false, false, true]);
        progress.snapshot_started(1);
        progress.snapshot_finished(100 << 20);
        assert!(!is_due_after(0));
    }

    #[test]
    fn snapshot_is_due_by_log_size_or_renewals() {
        let progress = ApplyProgress::new(SNAPSHOT_AFTER_BYTES);
        let due = || progress.snapshot_due().now_or_never().is_some();
        progress.record_growth(8 << 20, 0, 1);
        assert!(!due());
        progress.record_growth(1, 0, 1);
        assert!(due());
        assert!(due(), "the snapshot stays due until it is started");
        progress.snapshot_started(1);
        progress.snapshot_finished(100 << 20);
        progress.record_growth(100 << 20, 0, 1);
        assert!(!due(), "the log must outgrow the last snapshot");
        progress.record_growth(1, 0, 1);
        assert!(due());
        progress.snapshot_started(1);
        progress.snapshot_finished(100 << 20);
        progress.record_growth(10, 4_999_999, 1);
        assert!(!due());
        progress.record_growth(10, 1, 1);
        assert!(due());
        progress.record_growth(10, 1, 1);
        progress.snapshot_started(1);
        assert!(!due(), "a snapshot was started in the meantime");
    }

    #[tokio::test(start_paused = true)]
    async fn snapshot_without_disk_space_is_deferred() {
        let progress = ApplyProgress::new(SNAPSHOT_AFTER_BYTES);
        let due = || progress.snapshot_due().now_or_never().is_some();
        progress.record_growth(9 << 20, 0, 1);
        progress.snapshot_started(1);
        progress.record_growth(1 << 20, 0, 1);
        assert!(!due());
        assert_eq!(progress.next_snapshot_bytes(), 10 << 20);
        progress.snapshot_aborted();
        let aborted_at = Instant::now();
        progress.snapshot_due().await;
        assert!(aborted_at.elapsed() >= SNAPSHOT_NO_SPACE_BACKOFF);
        assert_eq!(progress.next_snapshot_bytes(), 10 << 20);
    }

    #[test]
    fn removed_instances_make_snapshot_due_when_space_is_low() {
        let progress = ApplyProgress::new(SNAPSHOT_AFTER_BYTES);
        let due = || progress.snapshot_due().now_or_never().is_some();
        progress.snapshot_started(1_000);
        progress.snapshot_finished(100 << 20);
        progress.record_growth(1 << 20, 0, 500);
        assert!(!due());
        progress.set_low_space(true);
        assert!(due());
        progress.snapshot_started(500);
        progress.snapshot_finished(50 << 20);
        progress.record_growth(1 << 20, 0, 495);
        assert!(!due(), "a snapshot would free too little");
    }

    #[test]
    fn expired_request_ids_trigger_snapshot_on_idle_node() {
        let (progress, mut registry) = (ApplyProgress::new(SNAPSHOT_AFTER_BYTES), Registry::new());
        let request = |number: u128| Request {
            id: Some(RequestId(number.to_le_bytes())),
            ..Command::RevokeLease { lease_id: LeaseId(1) }.into()
        };
        let mut apply = |seconds: u64, numbers: std::ops::Range<u128>| {
            let stamp = LeaseTime(0).after(Duration::from_secs(seconds));
            registry.apply(&Entry {
                stamp,
                requests: numbers.map(request).collect(),
                ..Entry::default()
            });
            progress.update_from_registry(&mut registry);
        };
        apply(0, 0..50_000);
        apply(30, 50_000..100_000);
        progress.set_low_space(true);
        progress.snapshot_started(0);
        progress.snapshot_finished(6 << 20);
        apply(70, 0..0);
        assert!(progress.snapshot_due().now_or_never().is_none());
        assert!(
            progress.next_expiry().is_some(),
            "lease time must advance without leases"
        );
        apply(100, 0..0);
        assert!(progress.snapshot_due().now_or_never().is_some());
        assert_eq!(progress.next_expiry(), None);
    }

    #[test]
    fn no_snapshot_is_due_while_one_is_being_built() {
        let progress = ApplyProgress::new(SNAPSHOT_AFTER_BYTES);
        progress.set_low_space(true);
        progress.snapshot_started(1_000);
        progress.snapshot_finished(100 << 20);
        progress.record_growth(1, 0, 500);
        assert!(progress.snapshot_due().now_or_never().is_some());
        progress.snapshot_started(500);
        let mut next = std::pin::pin!(progress.snapshot_due());
        assert!(next.as_mut().now_or_never().is_none());
        progress.record_growth(200 << 20, 0, 500);
        assert!(next.as_mut().now_or_never().is_none());
        progress.snapshot_finished(50 << 20);
        assert!(next.now_or_never().is_some());
    }

    #[test]
    fn waiter_receives_state_at_exact_index_or_nothing() {
        let progress = ApplyProgress::new(SNAPSHOT_AFTER_BYTES);
        let (mut five, mut six, mut nine) = (
            register_waiter(&progress, 5).unwrap(),
            register_waiter(&progress, 6).unwrap(),
            register_waiter(&progress, 9).unwrap(),
        );
        progress.set_applied(5, State::default);
        assert!(five.try_recv().is_ok());
        assert!(six.try_recv().is_err());
        progress.set_applied(8, State::default);
        assert_eq!(six.try_recv().err(), Some(oneshot::error::TryRecvError::Closed));
        assert_eq!(nine.try_recv().err(), Some(oneshot::error::TryRecvError::Empty));
        assert!(
            register_waiter(&progress, 7).is_none(),
            "a later index has been applied"
        );
        let current = progress.state_at(LogIndex(8), || (LogIndex(8), State::default()));
        assert!(current.unwrap().try_recv().is_ok());
    }

    #[test]
    fn only_active_state_waiters_count_towards_limit() {
        let progress = ApplyProgress::new(SNAPSHOT_AFTER_BYTES);
        let waiters: Vec<_> = (0..STATE_WAITERS_MAX as u64)
            .map(|index| register_waiter(&progress, index).unwrap())
            .collect();
        assert!(register_waiter(&progress, 1_000).is_none());
        drop(waiters);
        assert!(register_waiter(&progress, 1_000).is_some());
    }

    #[test]
    fn size_estimate_includes_rejected_snapshot_until_caught_up() {
        let progress = ApplyProgress::new(SNAPSHOT_AFTER_BYTES);
        progress.set_rejected_snapshot_bytes(500);
        assert_eq!(progress.next_snapshot_bytes(), 500);
        progress.record_growth(10, 0, 1);
        assert_eq!(progress.next_snapshot_bytes(), 10, "a new leader sent entries instead");
        progress.set_rejected_snapshot_bytes(500);
        progress.snapshot_started(1);
        progress.snapshot_finished(300);
        assert_eq!(
            progress.next_snapshot_bytes(),
            500,
            "the node's own snapshot doesn't help it catch up"
        );
    }
}
