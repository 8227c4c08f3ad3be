//! The hub, which publishes each new state with its changes, and opens watches.

mod idle_check;
mod key_signal;
mod owners;
mod watch;

use std::{
    cell::Cell,
    collections::BinaryHeap,
    ops::{Deref, DerefMut},
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering},
    },
};

use arc_swap::ArcSwap;
use parking_lot::{Mutex, MutexGuard};
use prost::Message as _;
use slab::Slab;
use tokio::sync::Notify;

pub use self::{
    idle_check::IdleCheck,
    key_signal::{ChangedSpan, KeySignal},
    watch::Watch,
};
use super::{
    Changes, DeletionCheckpoint, HubLimits, HubStats, KeyHistory, MountDeletions, ResetCounts, ResetReason, Start,
    WatchError, WatcherCount,
    delivery::View,
    filter,
    group::{ChangeRef, ResumePoint, WatcherGroup, WatcherState, key_hash},
    history::{Entry, History, HistoryRange, Offset},
    index::GroupIndex,
    key_waiters::KeyWaiters,
    saved_deletions::SavedDeletions,
};
use crate::{
    fair_queue::{FairQueue, with_priority},
    model::{InstanceKey, LogIndex, Revision, Selector},
    mount::Mounts,
    registry::{AccessRules, Change, KeyChange, State},
};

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
    /// Signals changes to the access rules. The signal is sent before any watch is woken.
    access_changed_tx: tokio::sync::watch::Sender<()>,
    scans: FairQueue,
}

#[derive(Debug, Default)]
struct Inner {
    history: History,
    groups: Slab<WatcherGroup>,
    index: GroupIndex,
    key_waiters: KeyWaiters,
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
        let mut to_wake = inner.index_changes(start, None, &self.limits);
        to_wake.extend(inner.key_waiters.mark(key_changes, self.limits.publish_cost));
        self.finish_publish(inner, View { state, applied }, to_wake);
    }

    /// Initializes the instance and key histories to start at the revision of a restored snapshot. Must be called
    /// before anything is published.
    pub fn start_history_at(&self, state: &State) {
        self.lock().history.compact_all(state.history_start());
        self.key_history.store(Arc::new(KeyHistory::starting_at(state)));
    }

    /// Adds changes to the history ahead of their state, which a later [`Self::publish`] brings. Only for a node that
    /// replays its log, and has no readers yet. Each published state would make it copy most of the next one.
    pub fn replay(&self, changes: Vec<Change>) {
        let history = &mut self.lock().history;
        history.append(changes.into_iter().map(Entry::from));
        history.compact(&self.limits);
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
        inner.history.compact_all(state.history_start());
        // Wake all groups, even those that the diff doesn't affect. The diff omits intermediate changes, so a watch
        // without coalescing must be reset.
        inner.replacements += 1;
        let mut to_wake = inner.key_waiters.mark_all(previous.state.revision());
        to_wake.extend(inner.groups.iter().map(|(_, group)| Arc::clone(&group.notify)));
        self.finish_publish(inner, View { state, applied }, to_wake);
    }

    fn finish_publish(&self, guard: InnerGuard<'_>, view: View, to_wake: Vec<Arc<Notify>>) {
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

    /// Waits until readers see the log format `number`, or a newer one. Cancel-safe.
    pub async fn wait_for_format(&self, number: u32) {
        let mut rx = self.applied_tx.subscribe();
        let result = rx.wait_for(|_| self.view.load().state.format().number >= number).await;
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
        for (offset, change) in range.covered_by(selector) {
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
            is_open: None,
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

    /// Returns an upper bound on the revision in which an instance last changed.
    pub fn instances_changed_at(&self) -> Revision {
        let history = &self.lock().history;
        match history.len {
            0 => history.compacted_revision,
            _ => history.get(history.end - 1).revision,
        }
    }

    pub fn watch_limit(&self) -> usize {
        self.limits.watches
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

impl Changes {
    /// Estimates each watcher's share of the memory that these changes retain, dividing the total evenly among the
    /// watchers that hold the changes. Instance records are counted only if the oldest change has been compacted from
    /// the hub's history.
    pub fn bytes_per_watcher(&self, hub: &Hub) -> usize {
        let is_compacted = self.first().is_some_and(|oldest| hub.is_compacted(oldest.revision));
        self.share_of_bytes(is_compacted)
    }
}

#[cfg(test)]
mod tests;
