//! The hub, which publishes each new state with its changes, and the watches that read those changes.

use std::{
    cell::Cell,
    collections::BinaryHeap,
    fmt,
    ops::{Deref, DerefMut},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use arc_swap::ArcSwap;
use parking_lot::{Mutex, MutexGuard};
use prost::Message as _;
use slab::Slab;
use tokio::sync::Notify;

use super::{
    DeletionCheckpoint, Delivery, HubLimits, HubStats, KeyHistory, MountDeletions, ResetCounts, ResetReason, Start,
    WatchError, WatcherCount, filter,
    group::{ChangeRef, ResumePoint, WatcherGroup, WatcherId, WatcherState, key_hash},
    history::{Entry, History, HistoryRange, Offset},
    index::{GroupId, GroupIndex},
    saved_deletions::SavedDeletions,
};
use crate::{
    fair_queue::{FairQueue, with_priority},
    model::{InstanceKey, LogIndex, Revision, Selector},
    mount::Mounts,
    registry::{AccessRules, Change, KeyChange, State},
};

/// The factor by which [`HubLimits::catch_up_cost`] is raised for a watcher that fell behind while receiving a snapshot
/// or catching up. The higher limit prevents the watcher from being reset repeatedly, and is enough to evaluate a
/// typical selector against every change in a full history.
const REPEATED_CATCH_UP_FACTOR: usize = 10;

/// The registry's state as published to readers, with the log index that it reflects.
#[derive(Clone, Debug, Default)]
pub struct View {
    pub state: State,
    /// The index of the last log entry that was applied to the state.
    pub applied: LogIndex,
}

/// A consistent copy of all that a node knows about the past of some instances.
#[derive(Debug)]
pub struct InstanceHistory {
    pub compacted_revision: Revision,
    /// The deletions up to and including `compacted_revision`.
    pub deletions: MountDeletions,
    /// The changes between `compacted_revision` and `state`.
    pub changes: Vec<Change>,
    pub state: State,
}

/// Publishes each new version of the registry's state to readers and watches.
///
/// Only one task may publish. Any task may read and watch.
#[derive(Debug, Default)]
pub struct Hub {
    limits: HubLimits,
    /// The current state. Written only while `inner` is locked.
    view: ArcSwap<View>,
    /// The number of open watches. Written only while `inner` is locked.
    watch_count: AtomicUsize,
    /// Nothing can be published while this lock is held, so slow work (history scans, diffs and encoding) must be done
    /// without the lock.
    inner: Mutex<Inner>,
    applied_tx: tokio::sync::watch::Sender<LogIndex>,
    /// Updated before `view`, so that the key history always includes all changes up to the published revision.
    key_history: ArcSwap<KeyHistory>,
    /// Signals changes to `key_history`. The signal is sent only after `view` has also been updated.
    keys_changed_tx: tokio::sync::watch::Sender<()>,
    /// Signals changes to the access rules. The signal is sent before any watch is woken.
    access_changed_tx: tokio::sync::watch::Sender<()>,
    scans: FairQueue,
}

#[derive(Debug, Default)]
struct Inner {
    history: History,
    groups: Slab<WatcherGroup>,
    index: GroupIndex,
    overflows: u64,
    resets: ResetCounts,
    delivered_changes: u64,
    /// The number of times that an installed snapshot has replaced the state.
    replacements: u64,
    /// The state from before the latest installed snapshot. It lives as long as a watcher needs it for a diff.
    diff_base: Weak<View>,
}

/// The hub's lock. It keeps [`Inner::diff_base`] alive until the lock is released, because freeing a large state can
/// take seconds.
struct InnerGuard<'a> {
    // Fields are dropped in declaration order.
    inner: MutexGuard<'a, Inner>,
    old_state: Option<Arc<View>>,
}

impl Deref for InnerGuard<'_> {
    type Target = Inner;

    fn deref(&self) -> &Inner {
        &self.inner
    }
}

impl DerefMut for InnerGuard<'_> {
    fn deref_mut(&mut self) -> &mut Inner {
        &mut self.inner
    }
}

impl Hub {
    pub fn new(limits: HubLimits) -> Arc<Self> {
        Arc::new(Self {
            limits,
            ..Self::default()
        })
    }

    /// Creates a hub that also records the deletions in the etcd mounts.
    pub fn with_mounts(limits: HubLimits, mounts: &Mounts) -> Arc<Self> {
        let hub = Self::new(limits);
        hub.lock().history.deletions = MountDeletions::new(mounts);
        hub
    }

    /// Publishes a state, and wakes the affected watchers that are waiting in [`Watch::next`].
    ///
    /// `changes` and `key_changes` must be all changes since the last published state, in revision order.
    pub fn publish(&self, state: State, applied: LogIndex, changes: Vec<Change>, key_changes: &[KeyChange]) {
        if !key_changes.is_empty() {
            let mut history = KeyHistory::clone(&self.key_history.load());
            history.append(&state, key_changes, &self.limits);
            self.key_history.store(Arc::new(history));
        }
        let mut inner = self.lock();
        let start = inner.history.end;
        inner.history.append(changes.into_iter().map(Entry::from));
        let to_wake = inner.index_changes(start, None, &self.limits);
        self.finish_publish(inner, View { state, applied }, to_wake, !key_changes.is_empty());
    }

    /// Initializes the instance and key histories to start at the revision of a restored snapshot. Must be called
    /// before anything is published.
    pub fn start_history_at(&self, state: &State) {
        self.lock().history.compact_all(state.revision());
        self.key_history.store(Arc::new(KeyHistory::starting_at(state)));
    }

    /// Returns the deletions to save along with a snapshot of the published state.
    pub fn checkpoint_deletions(&self) -> DeletionCheckpoint {
        let history = &self.lock().history;
        DeletionCheckpoint {
            revision: self.revision(),
            keys: self.key_history(),
            mounts: history.deletions.clone(),
            instance_changes: history.uncompacted(),
        }
    }

    /// Restores an encoded checkpoint, directly after [`Self::start_history_at`]. Ignores a checkpoint that is older
    /// than the snapshot, which is the case if a leader sent the snapshot or an earlier release wrote it.
    pub fn restore_deletions(&self, checkpoint: &[u8]) -> Result<(), prost::DecodeError> {
        let mut saved = SavedDeletions::decode(checkpoint)?;
        let mut keys = KeyHistory::clone(&self.key_history());
        if Revision(saved.revision) < keys.compacted_revision() {
            return Ok(());
        }
        if let Some(record) = saved.stored_keys {
            keys.deletions = record.into_deletions();
            self.key_history.store(Arc::new(keys));
        }
        for (mount, deletions) in &mut self.lock().history.deletions.0 {
            if let Some(record) = saved.mounts.remove(&mount.config_text()) {
                *deletions = record.into_deletions();
            }
        }
        Ok(())
    }

    /// Publishes the state from an installed snapshot. Clears the history, and delivers the diff from the previous
    /// state to open watches in a single batch.
    pub fn replace(&self, state: State, applied: LogIndex) {
        self.key_history.store(Arc::new(KeyHistory::starting_at(&state)));
        let previous = self.view();
        let mut diff = Vec::new();
        let mut inner = self.lock();
        if !inner.groups.is_empty() {
            drop(inner);
            diff.extend(state.changes_since(&previous.state).into_iter().map(Entry::from));
            inner = self.lock();
        }
        // The groups keep only the state from before this snapshot. Otherwise, they could retain one per snapshot.
        let Inner { groups, history, .. } = &mut *inner;
        let release = |(_, group): (_, &mut WatcherGroup)| group.release_diff_base(history);
        let lagged: u64 = groups.iter_mut().map(release).sum();
        inner.overflows += lagged;
        inner.diff_base = Arc::downgrade(&previous);
        let start = inner.history.end;
        inner.history.append(diff.into_iter());
        inner.index_changes(start, Some(&previous), &self.limits);
        inner.history.compact_all(state.revision());
        // Wake all groups, even those that the diff doesn't affect. The diff omits intermediate changes, so a watch
        // without coalescing must be reset.
        inner.replacements += 1;
        let groups = inner.groups.iter();
        let to_wake = groups.map(|(_, group)| Arc::clone(&group.notify)).collect();
        self.finish_publish(inner, View { state, applied }, to_wake, true);
    }

    fn finish_publish(&self, guard: InnerGuard<'_>, view: View, to_wake: Vec<Arc<Notify>>, keys_changed: bool) {
        let InnerGuard { mut inner, old_state } = guard;
        let (applied, revision) = (view.applied, view.state.revision());
        let previous = self.view.swap(Arc::new(view));
        debug_assert!(previous.state.revision() <= revision, "the revision must not decrease");
        let segments = inner.history.compact(&self.limits);
        inner.enforce_total_limits(&self.limits);
        drop(inner);
        if !Arc::ptr_eq(previous.state.access(), self.view.load().state.access()) {
            self.access_changed_tx.send_replace(());
        }
        self.applied_tx.send_replace(applied);
        for notify in to_wake {
            notify.notify_waiters();
        }
        if keys_changed {
            self.keys_changed_tx.send_replace(());
        }
        // Freeing memory can be slow, so readers and watchers are woken first.
        drop((previous, segments, old_state));
    }

    /// Returns the most recently published state. The caller may keep it indefinitely.
    pub fn view(&self) -> Arc<View> {
        self.view.load_full()
    }

    /// Waits until `index` is applied and visible to readers. Cancel-safe.
    pub async fn wait_applied(&self, index: LogIndex) {
        let mut rx = self.applied_tx.subscribe();
        let result = rx.wait_for(|applied| *applied >= index).await;
        drop(result.expect("the channel should stay open while `self` holds its sender"));
    }

    /// Waits until the published access rules meet a condition.
    pub async fn wait_for_access(&self, condition: impl Fn(&AccessRules) -> bool) {
        let mut rx = self.access_changed_tx.subscribe();
        let result = rx.wait_for(|()| condition(self.view.load().state.access())).await;
        drop(result.expect("the channel should stay open while `self` holds its sender"));
    }

    /// Waits until `revision` is visible to readers. Cancel-safe.
    pub async fn wait_for_revision(&self, revision: Revision) {
        let mut rx = self.applied_tx.subscribe();
        let result = rx.wait_for(|_| self.revision() >= revision).await;
        drop(result.expect("the channel should stay open while `self` holds its sender"));
    }

    /// Returns the change history of the stored keys. The history is at least as up to date as any revision that the
    /// caller observed before this call.
    pub fn key_history(&self) -> Arc<KeyHistory> {
        self.key_history.load_full()
    }

    /// Returns a receiver that is notified when stored keys have changed.
    pub fn subscribe_to_keys(&self) -> tokio::sync::watch::Receiver<()> {
        self.keys_changed_tx.subscribe()
    }

    /// Waits in a fair queue until a watch may scan the history. Yields to the runtime's other tasks between scans.
    pub async fn wait_for_scan_turn(&self) {
        let _turn = self.scans.turn().await;
        with_priority(tokio::task::yield_now()).await;
    }

    /// Opens a watch. Fails if the node has reached its limit of watches, or hasn't reached the start revision.
    pub fn watch(self: &Arc<Self>, selector: Selector, start: Start) -> Result<Watch, WatchError> {
        let inner = self.lock_for_new_watch()?;
        let current = self.revision();
        let (position, reset) = match start {
            Start::Now => return Ok(self.add_watch(inner, selector, current, Some(Vec::new()))),
            Start::Snapshot => (Revision(0), None),
            Start::OtherCluster => (Revision(0), Some(ResetReason::OtherCluster)),
            Start::After(requested) if requested > current => {
                return Err(WatchError::RevisionInFuture { requested, current });
            }
            Start::After(after) => match inner.history.since(after) {
                Some(range) => {
                    // Scan the history without the lock, then add the changes that were published during the scan.
                    drop(inner);
                    let backlog = self.scan(&selector, &range, Vec::new());
                    drop(range);
                    return self.resume(selector, after, backlog, current);
                }
                None => (after, Some(ResetReason::Compacted)),
            },
        };
        let view = self.view();
        let mut watch = self.add_watch(inner, selector, position, Some(Vec::new()));
        watch.initial_snapshot = Some((view, reset));
        Ok(watch)
    }

    /// Resumes a watch after revision `after`. `backlog` holds the matching changes up to and including revision
    /// `scanned`, or is `None` if there were too many.
    fn resume(
        self: &Arc<Self>,
        selector: Selector,
        after: Revision,
        backlog: Option<Vec<ChangeRef>>,
        scanned: Revision,
    ) -> Result<Watch, WatchError> {
        let inner = self.lock_for_new_watch()?;
        // The backlog isn't pinned yet, so a compaction during the scan may have freed its changes.
        if after < inner.history.compacted_revision {
            drop(inner);
            return self.watch(selector, Start::After(after));
        }
        let tail = inner.history.since(scanned);
        let backlog = tail.and_then(|tail| self.scan(&selector, &tail, backlog?));
        Ok(self.add_watch(inner, selector, after, backlog))
    }

    /// Appends the matching changes in `range` to `backlog`. Returns `None` if the backlog exceeds the per-watcher
    /// limit, or if the cost of evaluating the selector exceeds `catch_up_cost`.
    fn scan(&self, selector: &Selector, range: &HistoryRange, mut backlog: Vec<ChangeRef>) -> Option<Vec<ChangeRef>> {
        let (cost, mut total_cost) = (selector.match_cost(), 0);
        for (offset, change) in range.iter().filter(|(_, change)| selector.covers(change.key())) {
            total_cost += cost.for_tag_count(filter::tag_count(change));
            backlog.extend(ChangeRef::new(selector, offset, change, key_hash(change)));
            if backlog.len() > self.limits.queue_changes || total_cost > self.limits.catch_up_cost {
                return None;
            }
        }
        Some(backlog)
    }

    /// Adds a watch to the group for its selector. If `backlog` is `None`, the watcher is marked as lagged and will
    /// catch up from `position`.
    fn add_watch(
        self: &Arc<Self>,
        mut inner: InnerGuard<'_>,
        selector: Selector,
        position: Revision,
        backlog: Option<Vec<ChangeRef>>,
    ) -> Watch {
        let inner = &mut *inner;
        let group_id = inner.index.get(&selector).unwrap_or_else(|| {
            let selector = Arc::new(selector);
            let id = inner.groups.insert(WatcherGroup::new(Arc::clone(&selector)));
            inner.index.insert(selector, id);
            id
        });
        let (group, history) = (&mut inner.groups[group_id], &mut inner.history);
        let is_lagged = backlog.is_none();
        let id = group.join(backlog.unwrap_or_default(), history);
        if is_lagged {
            let point = ResumePoint {
                revision: position,
                diff_base: None,
            };
            group.set_state(id, WatcherState::Lagged(point), history);
            inner.overflows += 1;
        }
        inner.overflows += group.enforce_limits(history, &self.limits);
        inner.enforce_total_limits(&self.limits);
        let group = &inner.groups[group_id];
        self.watch_count.fetch_add(1, Ordering::Relaxed);
        Watch {
            hub: Arc::clone(self),
            group_id,
            id,
            selector: Arc::clone(&group.selector),
            notify: Arc::clone(&group.notify),
            group_has_lagged: Arc::clone(&group.has_lagged),
            position,
            lagged_after: Revision(0),
            initial_snapshot: None,
            diff_base: None,
            reached_end: false,
            coalesces: true,
            replacements: inner.replacements,
            unsent_after: Some(Revision(0)),
        }
    }

    /// Returns up to `limit` changes whose keys satisfy `is_selected`, newest first. Also returns the compaction
    /// revision: the history contains only changes after that revision.
    pub fn recent_changes(&self, is_selected: impl Fn(&InstanceKey) -> bool, limit: usize) -> (Vec<Change>, Revision) {
        let (range, since) = {
            let history = &self.lock().history;
            (history.since(history.compacted_revision), history.compacted_revision)
        };
        let changes = range.iter().flat_map(HistoryRange::newest_first);
        let changes = changes.filter(|change| is_selected(change.key())).take(limit);
        (changes.cloned().collect(), since)
    }

    /// Returns the changes made after revision `after` to the keys that `selector` covers, along with the resulting
    /// state. If any change after that revision has been compacted, returns the compaction revision as the error.
    pub fn changes_after(&self, after: Revision, selector: &Selector) -> Result<(Vec<Change>, State), Revision> {
        let (range, view) = {
            let history = &self.lock().history;
            (history.since(after).ok_or(history.compacted_revision)?, self.view())
        };
        let changes = range
            .iter()
            .map(|(_, change)| change)
            .filter(|change| selector.covers(change.key()));
        Ok((changes.cloned().collect(), view.state.clone()))
    }

    /// Returns the whole history of the instances that `selector` covers.
    pub fn instance_history(&self, selector: &Selector) -> InstanceHistory {
        let inner = self.lock();
        let range = inner.history.uncompacted();
        let mut history = InstanceHistory {
            compacted_revision: inner.history.compacted_revision,
            deletions: inner.history.deletions.clone(),
            changes: Vec::new(),
            state: self.view().state.clone(),
        };
        drop(inner);
        let changes = range.iter().map(|(_, change)| change);
        history.changes = changes
            .filter(|change| selector.covers(change.key()))
            .cloned()
            .collect();
        history
    }

    /// Returns the approximate number of changes after a revision, or 0 if any of them have been compacted.
    pub fn history_len_after(&self, after: Revision) -> usize {
        let range = self.lock().history.since(after);
        range.map_or(0, |range| range.approximate_len())
    }

    /// Counts the watchers whose selectors match an instance, ignoring its status. If the instance doesn't exist,
    /// counts the watchers of its service. Returns `None` if `revision` hasn't been published yet.
    pub fn count_watchers(&self, key: &InstanceKey, revision: Revision) -> Option<WatcherCount> {
        let view = Some(self.view()).filter(|view| view.state.revision() >= revision)?;
        let record = view.state.instance(key);
        let groups: Vec<_> = {
            let inner = self.lock();
            let search_cost = Cell::new(0);
            let groups = inner.index.candidates(key, &search_cost).map(|id| &inner.groups[id]);
            groups
                .map(|group| {
                    (
                        Arc::clone(&group.selector),
                        Vec::from_iter(group.sent_per_watcher(revision, &inner.history)),
                    )
                })
                .collect()
        };
        // Matching the selectors can take as long as a second, so do it without holding the lock.
        let selected = groups
            .into_iter()
            .filter(|(selector, _)| record.is_none_or(|record| selector.selects_with_any_status(record)));
        let mut count = WatcherCount::default();
        for has_sent in selected.flat_map(|(_, watchers)| watchers) {
            count.watchers += 1;
            count.seen += u32::from(has_sent);
        }
        Some(count)
    }

    /// Returns true if the changes of a revision are no longer in the history.
    pub fn is_compacted(&self, revision: Revision) -> bool {
        revision <= self.lock().history.compacted_revision
    }

    pub fn watch_count(&self) -> usize {
        self.watch_count.load(Ordering::Relaxed)
    }

    pub fn stats(&self) -> HubStats {
        let inner = self.lock();
        HubStats {
            watches: self.watch_count(),
            overflows: inner.overflows,
            resets: inner.resets,
            delivered_changes: inner.delivered_changes,
            queued_bytes: inner.groups.iter().map(|(_, group)| group.unread_bytes as u64).sum(),
            history_changes: inner.history.len,
            history_bytes: inner.history.bytes,
            compacted_revision: inner.history.compacted_revision,
        }
    }

    fn revision(&self) -> Revision {
        self.view.load().state.revision()
    }

    fn lock(&self) -> InnerGuard<'_> {
        let inner = self.inner.lock();
        let old_state = inner.diff_base.upgrade();
        InnerGuard { inner, old_state }
    }

    fn lock_for_new_watch(&self) -> Result<InnerGuard<'_>, WatchError> {
        let (inner, limit) = (self.lock(), self.limits.watches);
        if self.watch_count() >= limit {
            return Err(WatchError::TooManyWatches { limit });
        }
        Ok(inner)
    }
}

impl Inner {
    /// Limits the memory used by unread changes across all groups. The per-group limits alone would allow many
    /// gigabytes.
    fn enforce_total_limits(&mut self, limits: &HubLimits) {
        self.drop_largest_queues(
            limits.total_queue_changes,
            |history| history.pins,
            |group, _| group.unread_count(),
        );
        self.drop_largest_queues(
            limits.retained_bytes,
            |history| history.retained_bytes,
            WatcherGroup::retained_bytes,
        );
    }

    /// If `total` exceeds `limit`, marks the watchers of the largest groups as lagged until `total` is at most 7/8 of
    /// `limit`. These watchers need no wakeup, because their unread changes have already woken them.
    fn drop_largest_queues(
        &mut self,
        limit: usize,
        total: fn(&History) -> usize,
        size: fn(&WatcherGroup, &History) -> usize,
    ) {
        let history = &mut self.history;
        if total(history) <= limit {
            return;
        }
        let mut groups: BinaryHeap<_> = self
            .groups
            .iter()
            .map(|(id, group)| (size(group, history), id))
            .collect();
        while total(history) > limit - limit / 8
            && let Some((1.., id)) = groups.pop()
        {
            self.overflows += self.groups[id].mark_lagged_through(history.end, history);
        }
    }

    /// Adds each change at or after `start` to the groups that it affects. Returns the notifiers of those groups.
    fn index_changes(&mut self, start: Offset, diff_base: Option<&Arc<View>>, limits: &HubLimits) -> Vec<Arc<Notify>> {
        let mut to_wake = Vec::new();
        if self.groups.is_empty() {
            return to_wake;
        }
        let history = &mut self.history;
        let (mut group_ids, mut cost) = (Vec::new(), 0);
        for offset in start..history.end {
            // Consecutive changes often belong to the same service, so the previous lookup can be reused.
            let key = history.get(offset).key();
            let previous = (offset > start).then(|| history.get(offset - 1).key());
            if previous.is_none_or(|previous| previous.service != key.service || previous.namespace != key.namespace) {
                group_ids.clear();
                let search_cost = Cell::new(0);
                let candidates = self.index.candidates(key, &search_cost).inspect(|_| cost += 1);
                group_ids.extend(candidates.filter(|&id| self.groups[id].has_active_watchers()));
                cost += search_cost.get();
            }
            // If the index lookups push the cost of publishing far beyond its limit, give up and mark all groups as
            // lagged.
            let gives_up = cost > 4 * limits.publish_cost;
            if gives_up {
                // Skip empty selectors, which belong to watches on stored keys only. These watches never catch up, so
                // once marked as lagged, they would retain their resume points forever.
                let groups = self.groups.iter().filter(|(_, group)| !group.selector.covers_nothing());
                group_ids = groups.map(|(id, _)| id).collect();
            }
            if group_ids.is_empty() {
                continue;
            }
            let key_hash = key_hash(history.get(offset));
            let tag_count = filter::tag_count(history.get(offset));
            for &id in &group_ids {
                let group = &mut self.groups[id];
                if !group.has_active_watchers() {
                    continue;
                }
                if cost > limits.publish_cost {
                    let point = ResumePoint::before(history.get(offset), diff_base.cloned());
                    self.overflows += group.mark_all_lagged(&point, history);
                    to_wake.push(Arc::clone(&group.notify));
                    continue;
                }
                cost += group.cost.for_tag_count(tag_count);
                if let Some(mut change) = ChangeRef::new(&group.selector, offset, history.get(offset), key_hash) {
                    if !group.has_changes_from(start) {
                        to_wake.push(Arc::clone(&group.notify));
                    }
                    change.diff_base = diff_base.cloned();
                    group.push(change, history);
                    self.overflows += group.enforce_limits(history, limits);
                }
            }
            if gives_up {
                break;
            }
            if cost > limits.publish_cost {
                group_ids.retain(|&id| self.groups[id].has_active_watchers());
            }
        }
        to_wake
    }
}

/// An open watch. Dropping it closes the watch.
pub struct Watch {
    hub: Arc<Hub>,
    group_id: GroupId,
    id: WatcherId,
    selector: Arc<Selector>,
    notify: Arc<Notify>,
    group_has_lagged: Arc<AtomicBool>,
    /// The revision of the last delivery, or the start revision if nothing has been delivered yet.
    position: Revision,
    lagged_after: Revision,
    initial_snapshot: Option<(Arc<View>, Option<ResetReason>)>,
    /// The state that the last snapshot or catch-up was built from. If the history is compacted while that delivery is
    /// being sent, the watcher receives a diff against this state instead of another snapshot.
    diff_base: Option<Arc<View>>,
    reached_end: bool,
    coalesces: bool,
    /// The value of `Inner::replacements` when this watch last read from the hub. Used to detect installed snapshots.
    replacements: u64,
    /// The watch's position just before its oldest unsent delivery, or `None` if all deliveries have been sent. The
    /// watcher group stores a copy of this value. The watch updates that copy only when it already holds the hub's lock
    /// for another reason.
    unsent_after: Option<Revision>,
}

impl Watch {
    /// Makes the watch deliver a snapshot instead of coalesced changes after it has lagged, or after the node has
    /// installed a Raft snapshot. Use this if the watcher also reads the state directly. Coalescing omits a record that
    /// was created and then removed, so a watcher that had read the record would miss its removal.
    #[must_use]
    pub fn without_coalescing(mut self) -> Self {
        self.coalesces = false;
        self
    }

    /// Excludes the watch from [`Hub::count_watchers`]. Use this for watches that only serve to detect that something
    /// has changed.
    #[must_use]
    pub fn uncounted(self) -> Self {
        self.hub.lock().groups[self.group_id].exclude_from_count(self.id);
        self
    }

    /// Records that all deliveries so far have been sent to the client. [`Self::next`] calls this automatically.
    pub fn mark_sent(&mut self) {
        self.unsent_after = None;
    }

    /// Waits for the next delivery. Call this only after sending the previous delivery to the client. Cancel-safe.
    ///
    /// `RunningWatch::serve` (in `service/watch.rs`) calls this in a loop and writes each delivery to the gRPC stream.
    pub async fn next(&mut self) -> Delivery {
        let notify = Arc::clone(&self.notify);
        loop {
            // Subscribe before reading, so that no wakeup is lost.
            let notification = notify.notified();
            self.mark_sent();
            if self.is_lagged() {
                Box::pin(self.hub.wait_for_scan_turn()).await;
            }
            if let Some(delivery) = self.try_next() {
                return delivery;
            }
            // A catch-up that finds no changes leaves `unsent_after` set. In that case, loop again instead of waiting,
            // so that the watcher group's copy of `unsent_after` is cleared.
            if self.unsent_after.is_none() {
                notification.await;
            }
        }
    }

    /// Waits until there is an unread change, without building a delivery. Cancel-safe.
    pub async fn changed(&self) {
        loop {
            let notification = self.notify.notified();
            if !self.is_up_to_date() {
                return;
            }
            notification.await;
        }
    }

    /// Returns true if the watcher has fallen behind. Building its next delivery then requires a catch-up, which may be
    /// slow.
    pub fn is_lagged(&self) -> bool {
        self.group_has_lagged.load(Ordering::Relaxed) && self.hub.lock().groups[self.group_id].is_lagged(self.id)
    }

    /// Returns the next delivery if one is ready. Call this only after sending the previous delivery to the client.
    pub fn try_next(&mut self) -> Option<Delivery> {
        self.reached_end = false;
        if let Some((view, reset)) = self.initial_snapshot.take() {
            self.unsent_after = Some(Revision(0));
            return Some(self.snapshot_delivery(&view, reset));
        }
        let diff_base = self.diff_base.take();
        let result = {
            let inner = &mut *self.hub.lock();
            let is_replaced = std::mem::replace(&mut self.replacements, inner.replacements) < inner.replacements;
            let result = if is_replaced && !self.coalesces {
                Err(ResumePoint {
                    revision: self.position,
                    diff_base: None,
                })
            } else {
                let result = inner.groups[self.group_id].next_step(self.id, &mut inner.history, &self.hub.limits);
                if let Ok(Some(step)) = &result {
                    inner.delivered_changes += step.changes.len() as u64;
                }
                result
            };
            if !matches!(result, Ok(None)) {
                self.unsent_after.get_or_insert(self.position);
            }
            inner.groups[self.group_id].set_unsent_after(self.id, self.unsent_after);
            result
        };
        let step = match result {
            Ok(step) => step?,
            Err(point) => return self.catch_up(point.revision, point.diff_base.or(diff_base)),
        };
        self.position = step.revision;
        self.reached_end = step.reaches_end;
        Some(Delivery::Changes {
            changes: step.changes,
            revision: step.revision,
        })
    }

    /// Brings a lagged watcher up to date, using coalesced changes if possible and a snapshot otherwise. Returns `None`
    /// if the watcher's view is unchanged.
    fn catch_up(&mut self, after: Revision, diff_base: Option<Arc<View>>) -> Option<Delivery> {
        let (view, range) = {
            let Inner { groups, history, .. } = &mut *self.hub.lock();
            groups[self.group_id].set_state(self.id, WatcherState::Active(history.end), history);
            (self.hub.view(), history.since(after))
        };
        // Limit the cost of coalescing only if the selector has conditions. Without conditions, coalescing is cheaper
        // than sending a snapshot.
        let (selector, has_conditions) = (&self.selector, !self.selector.matches.is_empty());
        let limit = if has_conditions {
            let factor = diff_base.as_ref().map_or(1, |_| REPEATED_CATCH_UP_FACTOR);
            self.hub.limits.catch_up_cost.saturating_mul(factor)
        } else {
            usize::MAX
        };
        self.lagged_after = after;
        let changes = match (range, diff_base) {
            _ if !self.coalesces => None,
            (Some(range), _) => filter::coalesce(selector, range.iter().map(|(_, change)| change), limit),
            (None, Some(base)) => filter::coalesce(selector, &view.state.changes_since(&base.state), limit),
            (None, None) => None,
        };
        let Some(changes) = changes else {
            return Some(self.snapshot_delivery(&view, Some(ResetReason::Lagged)));
        };
        self.position = view.state.revision();
        if changes.is_empty() {
            return None;
        }
        self.hub.lock().delivered_changes += changes.len() as u64;
        self.pin(&view);
        Some(Delivery::Changes {
            changes: changes.into(),
            revision: self.position,
        })
    }

    fn snapshot_delivery(&mut self, view: &View, reset: Option<ResetReason>) -> Delivery {
        if let Some(reason) = reset {
            let resets = &mut self.hub.lock().resets;
            match reason {
                ResetReason::Compacted => resets.compacted += 1,
                ResetReason::Lagged => resets.lagged += 1,
                ResetReason::OtherCluster => resets.other_cluster += 1,
            }
        }
        let state = Box::new(view.state.clone().trim_for_listing());
        self.pin(view);
        self.position = state.revision();
        Delivery::Snapshot { state, reset }
    }

    /// Retains the instances of `view` until the next delivery, as the base for a diff. A watch without coalescing
    /// never builds a diff, and its owner doesn't check [`Self::replaced_bytes`], so it must not retain the state.
    fn pin(&mut self, view: &View) {
        if self.coalesces {
            let (state, applied) = (view.state.clone().trim_for_listing(), view.applied);
            self.diff_base = Some(Arc::new(View { state, applied }));
        }
    }

    /// Returns the size of the records that have been replaced since this watch pinned its state, or 0 if no state is
    /// pinned.
    pub fn replaced_bytes(&self) -> u64 {
        let pinned = self.diff_base.as_ref();
        pinned.map_or(0, |pinned| self.hub.view().state.replaced_bytes_since(&pinned.state))
    }

    /// Returns the revision up to which the watcher has received all matching changes, or 0 before its first snapshot.
    /// Writes that don't match the selector also advance the position, and it never decreases.
    pub fn position(&self) -> Revision {
        if self.initial_snapshot.is_some() {
            return self.position;
        }
        let inner = self.hub.lock();
        let point = inner.groups[self.group_id].resume_point(self.id, &inner.history);
        let revision = point.map_or_else(|| self.hub.revision(), |point| point.revision);
        revision.max(self.position)
    }

    /// Returns true if the watcher has received all matching changes that were published before this call.
    pub fn is_up_to_date(&self) -> bool {
        let current = self.hub.revision();
        // Fast path: the cached position can be checked without taking the hub's lock.
        self.position >= current || self.position() >= current
    }

    /// Returns the position from which the watcher last had to catch up, or 0 if there has been no catch-up. The
    /// watcher had received all matching changes up to that revision.
    pub fn lagged_after(&self) -> Revision {
        self.lagged_after
    }

    /// Returns true if no unread changes remained after the last delivery. Always false after a snapshot or a catch-up.
    pub fn reached_end(&self) -> bool {
        self.reached_end
    }

    pub fn selector(&self) -> &Arc<Selector> {
        &self.selector
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let mut inner = self.hub.lock();
        let Inner { groups, history, .. } = &mut *inner;
        let group = &mut groups[self.group_id];
        group.leave(self.id, history);
        if group.is_empty() {
            groups.remove(self.group_id);
            inner.index.remove(&self.selector, self.group_id);
        }
        self.hub.watch_count.fetch_sub(1, Ordering::Relaxed);
    }
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch")
            .field("selector", &self.selector)
            .field("position", &self.position)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::{
        model::{InstanceSpec, LeaseMode, Match, MatchField, MatchOp, Text},
        registry::{self, Command, Register, Registry},
        watch::fixture::{in_zone, put, select_all, services, spec},
    };

    #[test]
    fn match_cost_depends_on_actual_tag_count() {
        let op = MatchOp::In((0..24).map(|tag| tag.to_string()).collect());
        let selector = Selector {
            matches: vec![Match {
                field: MatchField::Tag,
                op,
            }],
            ..select_all()
        };
        for (tags, is_reset) in [(1, false), (crate::model::limits::TAGS_MAX, true)] {
            let tagged = |revision: u64| {
                let mut change = put(revision, "web", &revision.to_string(), "z1");
                let record = change.after.as_mut().and_then(Arc::get_mut).unwrap();
                record.spec.tags = (0..tags).map(|tag| Text::from(tag.to_string().as_str())).collect();
                change
            };
            let hub = Hub::new(HubLimits::default());
            let live = hub.watch(selector.clone(), Start::Now).unwrap();
            hub.publish(State::default(), LogIndex(0), (1..2_000).map(tagged).collect(), &[]);
            let resumed = hub.watch(selector.clone(), Start::After(Revision(0))).unwrap();
            for mut watch in [live, resumed] {
                assert_eq!(matches!(watch.try_next().unwrap(), Delivery::Snapshot { .. }), is_reset);
            }
        }
    }

    #[test]
    fn compaction_during_a_resume_resets_the_watch() {
        let hub = Hub::new(HubLimits {
            history_changes: 1_000,
            ..HubLimits::default()
        });
        let publish = |revisions: std::ops::Range<u64>| {
            let changes = revisions.map(|revision| put(revision, "web", "a", "z1")).collect();
            hub.publish(State::default(), LogIndex(0), changes, &[]);
        };
        publish(1..1_001);
        let range = hub.lock().history.since(Revision(0)).unwrap();
        let backlog = hub.scan(&select_all(), &range, Vec::new());
        publish(1_001..1_500);

        let mut watch = hub.resume(select_all(), Revision(0), backlog, Revision(1_000)).unwrap();
        let Some(Delivery::Snapshot { reset, .. }) = watch.try_next() else {
            panic!("expected a snapshot")
        };
        assert_eq!(reset, Some(ResetReason::Compacted));
    }

    #[test]
    fn expensive_matching_is_left_to_the_watchers() {
        // Matching a change costs 2 per selector, so a `publish_cost` limit of 9 is exceeded partway through the second
        // revision.
        for (publish_cost, catch_up_cost, overflows, is_reset) in
            [(99, 99, 0, false), (9, 99, 2, false), (9, 7, 2, true)]
        {
            let hub = Hub::new(HubLimits {
                publish_cost,
                catch_up_cost,
                ..HubLimits::default()
            });
            let mut watches = ["z1", "z2"].map(|zone| hub.watch(in_zone(zone), Start::Now).unwrap());
            let _unrelated = hub.watch(services(&["api"]), Start::Now).unwrap();
            let changes = [(1, "a", "z1"), (2, "b", "z1"), (2, "c", "z1"), (2, "d", "z2")];
            let changes = changes.map(|(revision, id, zone)| put(revision, "web", id, zone));
            hub.publish(State::default(), LogIndex(0), changes.into(), &[]);
            assert_eq!(hub.stats().overflows, overflows);
            let lengths = watches.each_mut().map(|watch| match watch.try_next().unwrap() {
                Delivery::Changes { changes, .. } => Some(changes.len()),
                Delivery::Snapshot { .. } => None,
            });
            assert_eq!(lengths, [Some(3).filter(|_| !is_reset), Some(1)]);
        }
    }

    #[test]
    fn expensive_resume_resets_the_watch() {
        let hub = Hub::new(HubLimits {
            catch_up_cost: 5,
            ..HubLimits::default()
        });
        let changes = ["a", "b", "c"].map(|id| put(1, "web", id, "z1"));
        hub.publish(State::default(), LogIndex(0), changes.into(), &[]);
        let mut watch = hub.watch(in_zone("z2"), Start::After(Revision(0))).unwrap();
        assert!(watch.is_lagged());
        assert!(matches!(watch.try_next(), Some(Delivery::Snapshot { .. })));
    }

    #[test]
    fn expensive_catch_up_does_not_reset_twice_in_a_row() {
        let hub = Hub::new(HubLimits {
            publish_cost: 0,
            catch_up_cost: 5,
            ..HubLimits::default()
        });
        let publish = |revision| {
            let changes = ["a", "b", "c"].map(|id| put(revision, "web", id, "z1"));
            hub.publish(State::default(), LogIndex(0), changes.into(), &[]);
        };
        let mut watch = hub.watch(in_zone("z1"), Start::Now).unwrap();
        publish(7);
        assert!(matches!(watch.try_next(), Some(Delivery::Snapshot { .. })));
        assert_eq!(watch.lagged_after(), Revision(6));
        publish(8);
        assert!(matches!(watch.try_next(), Some(Delivery::Changes { .. })));
    }

    /// Publishes a registration of `web/a` in zone `a` with this weight.
    fn publish_weight(hub: &Hub, registry: &mut Registry, weight: u32) {
        let register = Command::Register(Register {
            instance: InstanceSpec {
                weight,
                ..spec("web", "a", "a")
            },
            lease_mode: LeaseMode::Permanent,
            expected_mod_revision: None,
        });
        let requests = vec![register.into()];
        let applied = registry.apply(&registry::Entry {
            requests,
            ..Default::default()
        });
        hub.publish(registry.state().clone(), LogIndex(0), applied.changes, &[]);
    }

    fn count(hub: &Hub, revision: u64) -> Option<(u32, u32)> {
        let count = hub.count_watchers(&spec("web", "a", "a").key, Revision(revision))?;
        Some((count.seen, count.watchers))
    }

    #[test]
    fn watcher_has_seen_a_change_only_after_sending_it() {
        let (hub, mut registry) = (Hub::new(HubLimits::default()), Registry::new());
        publish_weight(&hub, &mut registry, 1);
        let serving = Selector {
            serving: true,
            ..select_all()
        };
        let mut watch = hub.watch(serving, Start::Snapshot).unwrap();
        let _unrelated = [in_zone("b"), services(&["api"])].map(|selector| hub.watch(selector, Start::Now).unwrap());
        let _signal = hub.watch(select_all(), Start::Now).unwrap().uncounted();
        assert!(watch.next().now_or_never().is_some());
        assert_eq!(count(&hub, 1), Some((0, 1)), "the snapshot is being sent");
        assert!(watch.next().now_or_never().is_none());
        assert_eq!((count(&hub, 1), count(&hub, 2)), (Some((1, 1)), None));

        publish_weight(&hub, &mut registry, 0);
        assert_eq!(count(&hub, 2), Some((0, 1)), "the change is unread");
        assert!(watch.try_next().is_some() && watch.try_next().is_none());
        assert_eq!(count(&hub, 2), Some((0, 1)), "the change is read, but not sent");
        publish_weight(&hub, &mut registry, 1);
        assert!(watch.next().now_or_never().is_some());
        assert_eq!((count(&hub, 2), count(&hub, 3)), (Some((1, 1)), Some((0, 1))));
    }

    #[test]
    fn lagged_watcher_has_seen_changes_that_cancel_out() {
        let limits = HubLimits {
            queue_changes: 1,
            ..HubLimits::default()
        };
        let (hub, mut registry) = (Hub::new(limits), Registry::new());
        let mut watch = hub
            .watch(
                Selector {
                    serving: true,
                    ..select_all()
                },
                Start::Now,
            )
            .unwrap();
        assert!(watch.next().now_or_never().is_none());
        publish_weight(&hub, &mut registry, 1);
        publish_weight(&hub, &mut registry, 0);
        assert_eq!((count(&hub, 2), hub.stats().overflows), (Some((0, 1)), 1));
        // The first poll only waits in the history scan queue. The second poll catches up.
        let mut next = std::pin::pin!(watch.next());
        assert!(next.as_mut().now_or_never().is_none() && next.now_or_never().is_none());
        assert_eq!(count(&hub, 2), Some((1, 1)));
    }

    #[test]
    fn snapshot_with_an_empty_diff_wakes_a_watch_without_coalescing() {
        let hub = Hub::new(HubLimits::default());
        let mut coalescing = hub.watch(select_all(), Start::Now).unwrap();
        let mut exact = hub.watch(select_all(), Start::Now).unwrap().without_coalescing();
        let notify = Arc::clone(&exact.notify);
        let wakeup = notify.notified();
        hub.replace(State::default(), LogIndex(9));

        assert!(wakeup.now_or_never().is_some());
        assert!(matches!(exact.try_next(), Some(Delivery::Snapshot { .. })));
        assert!(
            exact.diff_base.is_none(),
            "a slow client would keep old records in memory"
        );
        assert!(exact.try_next().is_none());
        assert!(coalescing.try_next().is_none());
    }

    #[test]
    fn unread_changes_of_all_groups_share_a_limit() {
        let limits = HubLimits {
            history_changes: 10,
            ..HubLimits::default()
        };
        let by_size = HubLimits {
            retained_bytes: 300_000,
            ..limits
        };
        let by_count = HubLimits {
            total_queue_changes: 300,
            ..limits
        };
        for limits in [by_size, by_count] {
            let hub = Hub::new(limits);
            let mut revision = 0;
            let watches = [("quiet", 1), ("a", 200), ("b", 190), ("c", 180)].map(|(service, count)| {
                let watch = hub.watch(services(&[service]), Start::Now).unwrap();
                for _ in 0..count {
                    revision += 1;
                    let change = put(revision, service, "a", &"z".repeat(1_000));
                    hub.publish(State::default(), LogIndex(0), vec![change], &[]);
                }
                watch
            });
            assert_eq!(watches.map(|watch| watch.is_lagged()), [false, true, true, false]);
            let history = &hub.lock().history;
            assert_eq!((history.pins, history.retained_bytes), (0, 0));
        }
    }

    #[test]
    fn old_state_is_not_freed_under_the_lock() {
        let (hub, mut registry) = (Hub::new(HubLimits::default()), Registry::new());
        let watch = hub.watch(select_all(), Start::Now).unwrap();
        let (old_state, leader) = (Arc::downgrade(&hub.view()), Hub::new(HubLimits::default()));
        publish_weight(&leader, &mut registry, 1);
        hub.replace(leader.view().state.clone(), leader.view().applied);

        let mut guard = hub.lock();
        let Inner { groups, history, .. } = &mut *guard;
        groups[watch.group_id].set_state(watch.id, WatcherState::Active(history.end), history);
        assert_eq!(old_state.strong_count(), 1, "only the guard should hold the old state");
        drop(guard);
        assert_eq!(old_state.strong_count(), 0);
    }

    #[test]
    fn counting_watchers_does_not_match_under_the_lock() {
        let (hub, mut registry) = (Hub::new(HubLimits::default()), Registry::new());
        publish_weight(&hub, &mut registry, 1);
        let matches = vec![in_zone("a").matches.remove(0); 20_000];
        let watch = hub
            .watch(
                Selector {
                    matches,
                    ..select_all()
                },
                Start::Now,
            )
            .unwrap();
        let holders = Arc::strong_count(watch.selector());
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let counter = scope.spawn(|| {
                (0..50_000)
                    .take_while(|_| !is_done.load(Ordering::Relaxed))
                    .for_each(|_| assert_eq!(count(&hub, 1), Some((0, 1))));
            });
            // While the `counter` thread is matching, it holds a clone of the selector's `Arc`, so the reference count
            // is higher.
            while hub
                .inner
                .try_lock()
                .is_none_or(|_inner| Arc::strong_count(watch.selector()) == holders)
            {
                assert!(!counter.is_finished(), "the lock was never free during a match");
            }
            is_done.store(true, Ordering::Relaxed);
        });
    }
}
