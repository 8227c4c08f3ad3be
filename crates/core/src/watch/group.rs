//! Watcher groups: the cursors of all watches with the same selector.
//!
//! Each change is matched against the selector once per group. Watchers at the same cursor share the same batch of
//! changes (a [`Step`]).

use std::{
    collections::{BTreeMap, HashSet, VecDeque},
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use slab::Slab;
use tokio::sync::Notify;

use super::{
    Changes, HubLimits, View, WatchOwner,
    filter::{self, Effect},
    history::{self, History, Offset},
};
use crate::{
    model::{MatchCost, Revision, Selector},
    registry::Change,
};

/// The minimum capacity that the `unread` queue shrinks to when it releases memory after a burst.
const IDLE_QUEUE_CAPACITY: usize = 64;

/// The id of a watcher within its group.
pub(super) type WatcherId = usize;

#[derive(Debug)]
pub(super) struct WatcherGroup {
    pub(super) selector: Arc<Selector>,
    /// Wakes the group's watchers when there are new changes.
    pub(super) notify: Arc<Notify>,
    /// Set once any watcher in the group has lagged. While it is false, `Watch::is_lagged` can skip the hub's lock.
    pub(super) has_lagged: Arc<AtomicBool>,
    pub(super) cost: MatchCost,
    watchers: Slab<Watcher>,
    cursors: BTreeMap<Offset, Cursor>,
    /// The matching changes that at least one watcher hasn't read yet. These changes are pinned in the history, so they
    /// survive compaction.
    unread: VecDeque<ChangeRef>,
    pub(super) unread_bytes: usize,
    /// The total size of the records, both old and new, that the unread changes reference.
    pinned_bytes: usize,
}

#[derive(Debug)]
struct Watcher {
    state: WatcherState,
    /// The watcher's position before its oldest unsent batch of changes or snapshot, or `None` if everything delivered
    /// to the watcher has been sent to the client.
    unsent_after: Option<Revision>,
    /// True if `Hub::count_watchers` includes this watcher. Watchers that don't send instances to their clients are
    /// excluded.
    is_counted: bool,
    owner: Option<WatchOwner>,
}

#[derive(Debug)]
pub(super) enum WatcherState {
    /// The watcher has received all matching changes before this offset.
    Active(Offset),
    /// The watcher fell too far behind, so its unread changes are no longer tracked.
    Lagged(ResumePoint),
}

/// The point up to which a watcher has received all matching changes.
#[derive(Clone, Debug)]
pub(super) struct ResumePoint {
    pub(super) revision: Revision,
    /// The state at `revision`, used as the base for a diff. Set only if the watcher's next unread change was caused by
    /// installing a Raft snapshot.
    pub(super) diff_base: Option<Arc<View>>,
}

impl ResumePoint {
    /// Returns the resume point just before `change`. If the change was caused by installing a Raft snapshot,
    /// `diff_base` is the state before the installation.
    pub(super) fn before(change: &Change, diff_base: Option<Arc<View>>) -> Self {
        let revision = match &diff_base {
            Some(view) => view.state.revision(),
            None => Revision(change.revision.0.saturating_sub(1)),
        };
        Self { revision, diff_base }
    }
}

#[derive(Debug, Default)]
struct Cursor {
    watchers: usize,
    cached_step: Option<Step>,
}

/// A reference to a change in the history that affects a group.
#[derive(Debug)]
pub(super) struct ChangeRef {
    offset: Offset,
    effect: Effect,
    /// The encoded size of the change in a watch response.
    bytes: u32,
    key_hash: u64,
    /// The state before a Raft snapshot was installed. Set only if that installation caused the change.
    pub(super) diff_base: Option<Arc<View>>,
}

impl ChangeRef {
    /// Creates a reference to `change`, or returns `None` if neither the old nor the new record matches the selector.
    /// The instance must be within the selector's namespace and scope.
    pub(super) fn new(selector: &Selector, offset: Offset, change: &Change, key_hash: u64) -> Option<Self> {
        let effect = filter::effect(selector, change.before.as_deref(), change.after.as_deref())?;
        let bytes = match (&change.after, effect) {
            (Some(instance), Effect::Put) => history::encoded_put_size(instance),
            _ => history::removal_bytes(change),
        };
        Some(Self {
            offset,
            effect,
            bytes: u32::try_from(bytes).unwrap_or(u32::MAX),
            key_hash,
            diff_base: None,
        })
    }
}

pub(super) fn key_hash(change: &Change) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(change.key())
}

/// A batch of changes that a watcher receives together. It consists of one or more whole revisions.
#[derive(Clone, Debug)]
pub(super) struct Step {
    pub(super) changes: Changes,
    pub(super) revision: Revision,
    /// True if this batch includes the group's newest change.
    pub(super) reaches_end: bool,
    last_offset: Offset,
}

impl WatcherGroup {
    pub(super) fn new(selector: Arc<Selector>) -> Self {
        Self {
            cost: selector.match_cost(),
            selector,
            notify: Arc::default(),
            has_lagged: Arc::default(),
            watchers: Slab::new(),
            cursors: BTreeMap::new(),
            unread: VecDeque::new(),
            unread_bytes: 0,
            pinned_bytes: 0,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.watchers.is_empty()
    }

    /// Returns true if at least one watcher isn't lagged.
    pub(super) fn has_active_watchers(&self) -> bool {
        !self.cursors.is_empty()
    }

    /// Adds a newly published change to the unread queue. The group must have at least one cursor.
    pub(super) fn push(&mut self, change: ChangeRef, history: &mut History) {
        self.pinned_bytes += history.pin(change.offset);
        self.unread_bytes += change.bytes as usize;
        self.unread.push_back(change);
    }

    /// Returns true if the group has an unread change at or after `offset`.
    pub(super) fn has_changes_from(&self, offset: Offset) -> bool {
        self.unread.back().is_some_and(|newest| newest.offset >= offset)
    }

    /// Returns a watcher's next batch of changes, if any, and advances its cursor. If the watcher has fallen too far
    /// behind, returns its resume point as the error.
    pub(super) fn next_step(
        &mut self,
        id: WatcherId,
        history: &mut History,
        limits: &HubLimits,
    ) -> Result<Option<Step>, ResumePoint> {
        let offset = match &self.watchers[id].state {
            WatcherState::Active(offset) if self.has_changes_from(*offset) => *offset,
            WatcherState::Active(_) => return Ok(None),
            WatcherState::Lagged(point) => return Err(point.clone()),
        };
        let step = match &self.cursors[&offset].cached_step {
            // Reuse the cached batch, unless it could now be extended with changes that arrived after it was built.
            Some(step) if !(step.reaches_end && self.has_changes_from(step.last_offset + 1)) => step.clone(),
            _ => {
                let step = self.build_step(offset, history, limits);
                self.cursors.entry(offset).or_default().cached_step = Some(step.clone());
                step
            }
        };
        self.set_state(id, WatcherState::Active(step.last_offset + 1), history);
        Ok(Some(step))
    }

    fn build_step(&self, offset: Offset, history: &History, limits: &HubLimits) -> Step {
        let start = self.index_of(offset);
        let end = self.step_end(start, history, limits);
        let read = |change: &ChangeRef| filter::to_watch_change(history.get(change.offset), change.effect);
        let changes: Vec<_> = self.unread.range(start..end).map(read).collect();
        let last = &self.unread[end - 1];
        Step {
            changes: Changes::new(changes, self.unread.range(start..end).map(|it| it.bytes as usize).sum()),
            revision: history.get(last.offset).revision,
            reaches_end: end == self.unread.len(),
            last_offset: last.offset,
        }
    }

    /// Returns the end (exclusive) of the batch of changes that begins at index `start` of `unread`. Whole revisions
    /// are added until the batch is full or would contain the same instance twice. Changes from an installed snapshot
    /// always form a separate batch.
    fn step_end(&self, start: usize, history: &History, limits: &HubLimits) -> usize {
        let len = self.unread.len();
        let revision = |index: usize| history.get(self.unread[index].offset).revision;
        let revision_end = |first| (first + 1..len).find(|&index| revision(index) != revision(first));
        let Some(mut end) = revision_end(start) else { return len };
        // Comparing key hashes instead of keys is safe, because a collision only makes this batch of changes smaller.
        let mut keys = HashSet::with_capacity(limits.step_changes.min(len - start));
        let mut can_merge = |change: &ChangeRef| change.diff_base.is_none() && keys.insert(change.key_hash);
        if !self.unread.range(start..end).all(&mut can_merge) {
            return end;
        }
        while end < len && end - start < limits.step_changes {
            let next_end = revision_end(end).unwrap_or(len);
            if !self.unread.range(end..next_end).all(&mut can_merge) {
                break;
            }
            end = next_end;
        }
        end
    }

    /// Returns the point from which a watcher would resume, just before its first unread change. Returns `None` if the
    /// watcher is up to date.
    pub(super) fn resume_point(&self, id: WatcherId, history: &History) -> Option<ResumePoint> {
        let next = match &self.watchers[id].state {
            WatcherState::Active(offset) => self.unread.get(self.index_of(*offset))?,
            WatcherState::Lagged(point) => return Some(point.clone()),
        };
        Some(ResumePoint::before(history.get(next.offset), next.diff_base.clone()))
    }

    /// Adds a watcher. `backlog` lists all matching changes from the watcher's start revision to the end of the
    /// history.
    pub(super) fn join(&mut self, backlog: Vec<ChangeRef>, history: &mut History) -> WatcherId {
        let offset = backlog.first().map_or(history.end, |first| first.offset);
        for change in backlog.into_iter().rev() {
            if self.unread.front().is_none_or(|oldest| change.offset < oldest.offset) {
                self.pinned_bytes += history.pin(change.offset);
                self.unread_bytes += change.bytes as usize;
                self.unread.push_front(change);
            }
        }
        self.cursors.entry(offset).or_default().watchers += 1;
        self.watchers.insert(Watcher {
            state: WatcherState::Active(offset),
            unsent_after: Some(Revision(0)),
            is_counted: true,
            owner: None,
        })
    }

    pub(super) fn leave(&mut self, id: WatcherId, history: &mut History) {
        if let WatcherState::Active(offset) = self.watchers.remove(id).state {
            self.release_cursor(offset, history);
        }
    }

    pub(super) fn set_state(&mut self, id: WatcherId, state: WatcherState, history: &mut History) {
        match state {
            WatcherState::Active(offset) => self.cursors.entry(offset).or_default().watchers += 1,
            WatcherState::Lagged(_) => self.has_lagged.store(true, Ordering::Relaxed),
        }
        if let WatcherState::Active(offset) = std::mem::replace(&mut self.watchers[id].state, state) {
            self.release_cursor(offset, history);
        }
    }

    pub(super) fn is_lagged(&self, id: WatcherId) -> bool {
        matches!(self.watchers[id].state, WatcherState::Lagged(_))
    }

    /// Marks all watchers as lagged. Those without unread changes resume from `point`. Returns the number of watchers
    /// that were active.
    pub(super) fn mark_all_lagged(&mut self, point: &ResumePoint, history: &mut History) -> u64 {
        let active = self.watchers.iter().map(|(id, _)| id).filter(|id| !self.is_lagged(*id));
        let active: Vec<_> = active.collect();
        for &id in &active {
            let point = self.resume_point(id, history).unwrap_or_else(|| point.clone());
            self.set_state(id, WatcherState::Lagged(point), history);
        }
        active.len() as u64
    }

    pub(super) fn set_unsent_after(&mut self, id: WatcherId, position: Option<Revision>) {
        self.watchers[id].unsent_after = position;
    }

    /// Returns true if a watcher has no unread change, and no delivery that it is still sending.
    pub(super) fn is_idle(&self, id: WatcherId) -> bool {
        let watcher = &self.watchers[id];
        watcher.unsent_after.is_none()
            && matches!(watcher.state, WatcherState::Active(offset) if !self.has_changes_from(offset))
    }

    pub(super) fn exclude_from_count(&mut self, id: WatcherId) {
        self.watchers[id].is_counted = false;
    }

    /// Yields one value for each watcher that has `is_counted` set. The value is true if all of the watcher's changes
    /// up to `revision` have been sent to its client. The revision must already be published.
    pub(super) fn sent_per_watcher(&self, revision: Revision, history: &History) -> impl Iterator<Item = bool> {
        let counted = self.watchers.iter().filter(|(_, watcher)| watcher.is_counted);
        counted.map(move |(id, watcher)| {
            let unread_after = self.resume_point(id, history).map(|point| point.revision);
            [watcher.unsent_after, unread_after]
                .into_iter()
                .flatten()
                .all(|after| after >= revision)
        })
    }

    pub(super) fn set_owner(&mut self, id: WatcherId, owner: WatchOwner) {
        self.watchers[id].owner = Some(owner);
    }

    pub(super) fn owners(&self) -> impl Iterator<Item = &WatchOwner> {
        self.watchers.iter().filter_map(|(_, watcher)| watcher.owner.as_ref())
    }

    /// Marks the slowest watchers as lagged until the unread changes are within the limits. Returns the number of
    /// watchers that were marked.
    pub(super) fn enforce_limits(&mut self, history: &mut History, limits: &HubLimits) -> u64 {
        let mut count = 0;
        while self.unread.len() > limits.queue_changes || self.unread_bytes > limits.queue_bytes {
            count += self.mark_lagged_through(self.unread[0].offset, history);
        }
        count
    }

    /// Marks a watcher as lagged if it has an unread change at or before `last`. Returns the number of watchers marked.
    pub(super) fn mark_lagged_through(&mut self, last: Offset, history: &mut History) -> u64 {
        let slowest: Vec<_> = self
            .watchers
            .iter()
            .filter(|(_, watcher)| matches!(watcher.state, WatcherState::Active(offset) if offset <= last))
            .filter_map(|(id, _)| Some((id, self.resume_point(id, history)?)))
            .collect();
        assert!(
            !slowest.is_empty(),
            "the oldest queued change must still be pending for an active watcher"
        );
        let count = slowest.len() as u64;
        for (id, point) in slowest {
            self.set_state(id, WatcherState::Lagged(point), history);
        }
        count
    }

    /// Releases the state from before an installed snapshot, so its watchers can no longer catch up with a diff against
    /// that state. Returns the number of watchers that this marks as lagged.
    pub(super) fn release_diff_base(&mut self, history: &mut History) -> u64 {
        let last = self.unread.iter().rfind(|change| change.diff_base.is_some());
        let last_offset = last.map(|change| change.offset);
        let count = last_offset.map_or(0, |offset| self.mark_lagged_through(offset, history));
        for (_, watcher) in &mut self.watchers {
            if let WatcherState::Lagged(point) = &mut watcher.state {
                point.diff_base = None;
            }
        }
        count
    }

    pub(super) fn unread_count(&self) -> usize {
        self.unread.len()
    }

    /// Returns an upper bound for the size of the compacted changes that this group keeps in memory.
    pub(super) fn retained_bytes(&self, history: &History) -> usize {
        match self.unread.front() {
            Some(oldest) if history.is_retained(oldest.offset) => self.pinned_bytes,
            _ => 0,
        }
    }

    /// Decrements the watcher count of the cursor at `offset`, and unpins the changes that all remaining watchers have
    /// read.
    fn release_cursor(&mut self, offset: Offset, history: &mut History) {
        let cursor = self.cursors.get_mut(&offset).expect("an active watcher has a cursor");
        cursor.watchers -= 1;
        if cursor.watchers > 0 {
            return;
        }
        self.cursors.remove(&offset);
        let oldest = self.cursors.keys().next().copied().unwrap_or(history.end);
        for change in self.unread.drain(..self.index_of(oldest)) {
            self.pinned_bytes -= history.unpin(change.offset);
            self.unread_bytes -= change.bytes as usize;
        }
        if self.unread.len() <= self.unread.capacity() / 4 {
            self.unread.shrink_to(IDLE_QUEUE_CAPACITY.max(2 * self.unread.len()));
        }
    }

    /// Returns the index in `unread` of the first change at or after `offset`.
    fn index_of(&self, offset: Offset) -> usize {
        self.unread.partition_point(|change| change.offset < offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::watch::fixture::{put, select_all};

    #[test]
    fn idle_group_releases_memory_after_burst() {
        let (mut group, mut history) = (WatcherGroup::new(select_all().into()), History::default());
        let id = group.join(Vec::new(), &mut history);
        let change = put(7, "web", "a", "z");
        for offset in 0..1_000 {
            history.append([change.clone().into()].into_iter());
            group.push(
                ChangeRef::new(&select_all(), offset, &change, offset).unwrap(),
                &mut history,
            );
        }
        let step = group
            .next_step(id, &mut history, &HubLimits::default())
            .unwrap()
            .unwrap();
        assert_eq!(step.changes.len(), 1_000);
        assert!(!step.changes.is_shared(), "the group must not keep the step cached");
        assert!(group.unread.capacity() <= IDLE_QUEUE_CAPACITY);
    }
}
