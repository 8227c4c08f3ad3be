//! Tracks the progress of the state machine: the applied index, the latest term, the next lease deadline, and whether a
//! snapshot is due.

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

use crate::{
    model::{LeaseTime, LogIndex, Term},
    registry::{Registry, State},
};

/// The number of renewals that triggers a snapshot. Renewals are small in the log but slow to replay.
const SNAPSHOT_AFTER_RENEWALS: u64 = 5_000_000;
/// While disk space is low, a snapshot is due as soon as it would free this many bytes, or the size of the last
/// snapshot divided by [`WORTH_FREEING_PART`], whichever is more.
const WORTH_FREEING_BYTES: u64 = 4 << 20;
const WORTH_FREEING_PART: u64 = 16;
/// The pause before a snapshot that doesn't fit on the disk is tried again.
pub(super) const SNAPSHOT_DEFERRED_FOR: Duration = Duration::from_secs(5);
/// The maximum number of callers that wait for the state at an index.
const STATE_WAITERS_MAX: usize = 64;
const NO_DEADLINE: u64 = u64::MAX;

/// The progress of the state machine. The state machine updates it, and the rest of this module reads it.
#[derive(Debug)]
pub(super) struct ApplyProgress {
    /// The latest term whose first entry has been applied, and the lease time at that entry.
    opened: watch::Sender<Option<(Term, LeaseTime)>>,
    next_deadline: AtomicU64,
    growth: Mutex<Growth>,
    snapshot_due: Notify,
    at: Mutex<AppliedIndex>,
}

/// The log growth since the last snapshot was started. It determines when the next one is due.
#[derive(Debug, Default)]
struct Growth {
    /// The number of bytes of log after which a snapshot is due, unless the last snapshot is larger.
    due_bytes: u64,
    log_bytes: u64,
    renewals: u64,
    instances: usize,
    remembered_bytes: u64,
    /// The growth that is covered by the snapshot being built, if there is one.
    building: Option<Covered>,
    last_snapshot_bytes: u64,
    last_snapshot: Covered,
    /// Set while the disk has little space.
    low_space: bool,
    /// The earliest time of the next snapshot, if the last one ran out of disk space.
    not_before: Option<Instant>,
}

/// The log growth that a snapshot covers.
#[derive(Clone, Copy, Debug, Default)]
struct Covered {
    log_bytes: u64,
    renewals: u64,
    instances: usize,
    remembered_bytes: u64,
}

impl Growth {
    fn is_due(&self) -> bool {
        if self.building.is_some() {
            return false;
        }
        let usual = self.due_bytes.max(self.last_snapshot_bytes);
        let (due, freed) = if self.low_space {
            let worth = WORTH_FREEING_BYTES.max(self.last_snapshot_bytes / WORTH_FREEING_PART);
            (usual.min(worth), self.log_bytes + self.removed_bytes())
        } else {
            (usual, self.log_bytes)
        };
        freed > due || self.renewals >= SNAPSHOT_AFTER_RENEWALS
    }

    /// Estimates by how much the next snapshot is smaller than the last one because instances were removed or
    /// remembered request ids expired.
    fn removed_bytes(&self) -> u64 {
        let before = self.last_snapshot.instances as u64;
        let removed = before.saturating_sub(self.instances as u64);
        let part = u128::from(self.last_snapshot_bytes) * u128::from(removed) / u128::from(before.max(1));
        let forgotten = self
            .last_snapshot
            .remembered_bytes
            .saturating_sub(self.remembered_bytes);
        u64::try_from(part).unwrap_or(u64::MAX).saturating_add(forgotten)
    }
}

#[derive(Debug, Default)]
struct AppliedIndex {
    applied: Option<u64>,
    waiting: BTreeMap<u64, Vec<oneshot::Sender<State>>>,
}

impl ApplyProgress {
    /// Creates the progress of an empty state machine. A snapshot is due after `snapshot_after_bytes` of log, or after
    /// the size of the last snapshot if that is larger.
    pub(super) fn new(snapshot_after_bytes: u64) -> Self {
        let growth = Growth {
            due_bytes: snapshot_after_bytes,
            ..Growth::default()
        };
        Self {
            opened: watch::Sender::new(None),
            next_deadline: AtomicU64::new(NO_DEADLINE),
            growth: Mutex::new(growth),
            snapshot_due: Notify::new(),
            at: Mutex::default(),
        }
    }

    /// Records that the first entry of a term was applied at lease time `clock`.
    pub(super) fn term_opened(&self, term: Term, clock: LeaseTime) {
        self.opened.send_replace(Some((term, clock)));
    }

    pub(super) fn opened(&self) -> watch::Receiver<Option<(Term, LeaseTime)>> {
        self.opened.subscribe()
    }

    /// Sets the applied index, and sends the state to the callers that wait for exactly this index.
    pub(super) fn applied(&self, index: u64, state: impl FnOnce() -> State) {
        let reached = {
            let mut at = self.at.lock();
            at.applied = Some(index);
            if at.waiting.is_empty() {
                return;
            }
            let later = at.waiting.split_off(&(index + 1));
            let mut reached = std::mem::replace(&mut at.waiting, later);
            // Callers that wait for an earlier index, which a snapshot skipped, find their channel closed.
            reached.remove(&index)
        };
        if let Some(waiting) = reached {
            let state = state();
            for waiter in waiting {
                let _left = waiter.send(state.clone());
            }
        }
    }

    /// Returns the state at exactly `index`, or a receiver for it if the index hasn't been applied yet. There is no
    /// state if the index has passed, or if too many callers are waiting.
    pub(super) fn state_at(&self, index: LogIndex, now: impl FnOnce() -> (LogIndex, State)) -> StateAt {
        let mut at = self.at.lock();
        if at.applied.is_some_and(|applied| applied >= index.0) {
            drop(at);
            // The published state is never ahead of the applied one. It may be behind by the current batch.
            let (applied, state) = now();
            return StateAt::Known((applied == index).then(|| Box::new(state)));
        }
        for waiting in at.waiting.values_mut() {
            waiting.retain(|waiter| !waiter.is_closed());
        }
        at.waiting.retain(|_, waiting| !waiting.is_empty());
        if at.waiting.values().map(Vec::len).sum::<usize>() >= STATE_WAITERS_MAX {
            return StateAt::Known(None);
        }
        let (sender, receiver) = oneshot::channel();
        at.waiting.entry(index.0).or_default().push(sender);
        StateAt::Awaited(receiver)
    }

    /// Records the registry's next deadline and the size of its remembered requests.
    pub(super) fn observe(&self, registry: &mut Registry) {
        let mut growth = self.growth.lock();
        growth.remembered_bytes = registry.state().remembered_bytes();
        let remembered_bytes = growth.remembered_bytes.max(growth.last_snapshot.remembered_bytes);
        // Lease time only advances while there is a deadline, and requests are forgotten by lease time.
        let forgotten_at = registry
            .state()
            .remembered_until()
            .filter(|_| remembered_bytes > WORTH_FREEING_BYTES);
        let deadline = registry.next_deadline().or(forgotten_at);
        self.next_deadline
            .store(deadline.map_or(NO_DEADLINE, |deadline| deadline.0), Ordering::Relaxed);
        self.notify_if_due(&growth);
    }

    pub(super) fn next_deadline(&self) -> Option<LeaseTime> {
        let deadline = self.next_deadline.load(Ordering::Relaxed);
        (deadline != NO_DEADLINE).then_some(LeaseTime(deadline))
    }

    /// Records that an entry was applied, with its size in the log, its renewals, and the number of instances after it.
    pub(super) fn record_growth(&self, log_bytes: usize, renewals: usize, instances: usize) {
        let mut growth = self.growth.lock();
        growth.log_bytes += log_bytes as u64;
        growth.renewals += renewals as u64;
        growth.instances = instances;
        self.notify_if_due(&growth);
    }

    /// Records that a snapshot with this number of instances was started. Resets the growth counters.
    pub(super) fn snapshot_begun(&self, instances: usize) {
        let mut growth = self.growth.lock();
        growth.instances = instances;
        growth.building = Some(Covered {
            log_bytes: std::mem::take(&mut growth.log_bytes),
            renewals: std::mem::take(&mut growth.renewals),
            instances,
            remembered_bytes: growth.remembered_bytes,
        });
    }

    /// Records that a snapshot of this size was completed.
    pub(super) fn snapshot_built(&self, bytes: u64) {
        let mut growth = self.growth.lock();
        growth.last_snapshot_bytes = bytes;
        if let Some(covered) = growth.building.take() {
            growth.last_snapshot = covered;
        }
        self.notify_if_due(&growth);
    }

    /// Records that a snapshot ran out of disk space. Restores the growth counters and defers the next attempt.
    pub(super) fn snapshot_given_up(&self) {
        let mut growth = self.growth.lock();
        let covered = growth.building.take().unwrap_or_default();
        growth.log_bytes += covered.log_bytes;
        growth.renewals += covered.renewals;
        growth.not_before = Some(Instant::now() + SNAPSHOT_DEFERRED_FOR);
        self.notify_if_due(&growth);
    }

    /// Returns the size of the last snapshot and of the log since then. This is roughly the maximum size of the next
    /// snapshot.
    pub(super) fn next_snapshot_bytes(&self) -> u64 {
        let growth = self.growth.lock();
        let building = growth.building.map_or(0, |covered| covered.log_bytes);
        growth.last_snapshot_bytes + growth.log_bytes + building
    }

    /// Sets whether disk space is low, which makes snapshots due earlier.
    pub(super) fn set_low_space(&self, low: bool) {
        let mut growth = self.growth.lock();
        growth.low_space = low;
        self.notify_if_due(&growth);
    }

    fn notify_if_due(&self, growth: &Growth) {
        if growth.is_due() {
            self.snapshot_due.notify_one();
        }
    }

    /// Waits until a snapshot is due. Until one is started, further calls return immediately.
    pub(super) async fn snapshot_due(&self) {
        while !self.growth.lock().is_due() {
            self.snapshot_due.notified().await;
        }
        let not_before = self.growth.lock().not_before.take();
        if let Some(not_before) = not_before {
            tokio::time::sleep_until(not_before).await;
        }
    }
}

/// The state at an index, or a receiver for it.
pub(super) enum StateAt {
    Known(Option<Box<State>>),
    Awaited(oneshot::Receiver<State>),
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::{super::SNAPSHOT_AFTER_BYTES, *};
    use crate::{
        model::{LeaseId, RequestId},
        registry::{Command, Entry, Request},
    };

    fn awaited(progress: &ApplyProgress, index: u64) -> Option<oneshot::Receiver<State>> {
        match progress.state_at(LogIndex(index), || (LogIndex(0), State::default())) {
            StateAt::Awaited(state) => Some(state),
            StateAt::Known(_) => None,
        }
    }

    #[test]
    fn snapshot_is_due_by_log_size_or_renewals() {
        let progress = ApplyProgress::new(SNAPSHOT_AFTER_BYTES);
        let due = || progress.snapshot_due().now_or_never().is_some();
        progress.record_growth(8 << 20, 0, 1);
        assert!(!due());
        progress.record_growth(1, 0, 1);
        assert!(due());
        assert!(due(), "due until one is started");
        progress.snapshot_begun(1);
        progress.snapshot_built(100 << 20);
        progress.record_growth(100 << 20, 0, 1);
        assert!(!due(), "the log must outgrow the last snapshot");
        progress.record_growth(1, 0, 1);
        assert!(due());
        progress.snapshot_begun(1);
        progress.snapshot_built(100 << 20);
        progress.record_growth(10, 4_999_999, 1);
        assert!(!due());
        progress.record_growth(10, 1, 1);
        assert!(due());
        progress.record_growth(10, 1, 1);
        progress.snapshot_begun(1);
        assert!(!due(), "one was started in the meantime");
    }

    #[tokio::test(start_paused = true)]
    async fn snapshot_without_disk_space_is_deferred() {
        let progress = ApplyProgress::new(SNAPSHOT_AFTER_BYTES);
        let due = || progress.snapshot_due().now_or_never().is_some();
        progress.record_growth(9 << 20, 0, 1);
        progress.snapshot_begun(1);
        progress.record_growth(1 << 20, 0, 1);
        assert!(!due());
        assert_eq!(progress.next_snapshot_bytes(), 10 << 20);
        progress.snapshot_given_up();
        let given_up = Instant::now();
        progress.snapshot_due().await;
        assert!(given_up.elapsed() >= SNAPSHOT_DEFERRED_FOR);
        assert_eq!(progress.next_snapshot_bytes(), 10 << 20);
    }

    #[test]
    fn removed_instances_make_snapshot_due_when_space_is_low() {
        let progress = ApplyProgress::new(SNAPSHOT_AFTER_BYTES);
        let due = || progress.snapshot_due().now_or_never().is_some();
        progress.snapshot_begun(1_000);
        progress.snapshot_built(100 << 20);
        progress.record_growth(1 << 20, 0, 500);
        assert!(!due());
        progress.set_low_space(true);
        assert!(due());
        progress.snapshot_begun(500);
        progress.snapshot_built(50 << 20);
        progress.record_growth(1 << 20, 0, 495);
        assert!(!due(), "a snapshot would free too little");
    }

    #[test]
    fn idle_node_frees_space_of_forgotten_requests() {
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
            progress.observe(&mut registry);
        };
        apply(0, 0..50_000);
        apply(30, 50_000..100_000);
        progress.set_low_space(true);
        progress.snapshot_begun(0);
        progress.snapshot_built(6 << 20);
        apply(70, 0..0);
        assert!(progress.snapshot_due().now_or_never().is_none());
        assert!(
            progress.next_deadline().is_some(),
            "lease time must advance without leases"
        );
        apply(100, 0..0);
        assert!(progress.snapshot_due().now_or_never().is_some());
        assert_eq!(progress.next_deadline(), None);
    }

    #[test]
    fn no_snapshot_is_due_while_one_is_being_built() {
        let progress = ApplyProgress::new(SNAPSHOT_AFTER_BYTES);
        progress.set_low_space(true);
        progress.snapshot_begun(1_000);
        progress.snapshot_built(100 << 20);
        progress.record_growth(1, 0, 500);
        assert!(progress.snapshot_due().now_or_never().is_some());
        progress.snapshot_begun(500);
        let mut next = std::pin::pin!(progress.snapshot_due());
        assert!(next.as_mut().now_or_never().is_none());
        progress.record_growth(200 << 20, 0, 500);
        assert!(next.as_mut().now_or_never().is_none());
        progress.snapshot_built(50 << 20);
        assert!(next.now_or_never().is_some());
    }

    #[test]
    fn waiter_receives_state_at_exact_index_or_nothing() {
        let progress = ApplyProgress::new(SNAPSHOT_AFTER_BYTES);
        let (mut five, mut six, mut nine) = (
            awaited(&progress, 5).unwrap(),
            awaited(&progress, 6).unwrap(),
            awaited(&progress, 9).unwrap(),
        );
        progress.applied(5, State::default);
        assert!(five.try_recv().is_ok());
        assert!(six.try_recv().is_err());
        progress.applied(8, State::default);
        assert_eq!(six.try_recv().err(), Some(oneshot::error::TryRecvError::Closed));
        assert_eq!(nine.try_recv().err(), Some(oneshot::error::TryRecvError::Empty));
        assert!(awaited(&progress, 7).is_none(), "the index has passed");
        let present = progress.state_at(LogIndex(8), || (LogIndex(8), State::default()));
        assert!(matches!(present, StateAt::Known(Some(_))));
    }

    #[test]
    fn only_active_state_waiters_count_towards_limit() {
        let progress = ApplyProgress::new(SNAPSHOT_AFTER_BYTES);
        let waiting: Vec<_> = (0..STATE_WAITERS_MAX as u64)
            .map(|index| awaited(&progress, index).unwrap())
            .collect();
        assert!(awaited(&progress, 1_000).is_none());
        drop(waiting);
        assert!(awaited(&progress, 1_000).is_some());
    }
}
