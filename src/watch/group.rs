//! Watcher groups. Watches with the same selector share one queue, in which each watcher has a cursor.
//!
//! Most services have many watchers that select the same instances. Each change is filtered, queued and measured once
//! for the whole group. Changes are delivered in *steps* of one or more whole revisions, and watchers at the same
//! cursor share a step.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Waker},
};

use super::{
    backlog::{Backlog, Lag, Queue, Size, exceeds},
    counters::Counters,
    delivery::Changes,
    filter::Filter,
    limits::HubLimits,
    record::Record,
};
use crate::model::Revision;

/// The watches with one selector, and their queue.
///
/// The lock is held only for a few instructions, or while a step is built, and never across an await point. It may be
/// taken while the hub's lock is held, but not the other way around.
#[derive(Debug)]
pub(super) struct WatcherGroup {
    /// The number of the group, in order of creation.
    pub(super) number: u64,
    pub(super) filter: Filter,
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    /// The watchers, by the number of their watch.
    watchers: HashMap<u64, Watcher>,
    /// The changes that at least one watcher hasn't received yet.
    queue: Queue,
    /// The number of watchers at each position of the queue, without lagged ones.
    cursors: BTreeMap<u64, usize>,
    /// Watchers that joined with `missed` changes. Entries are removed lazily once those are delivered.
    resuming: Vec<u64>,
    /// The wakers of the watchers that wait for changes.
    wakers: HashMap<u64, Waker>,
    /// The last step, cached for other watchers at the same cursor.
    last_step: Option<LastStep>,
    /// The number of the last publication that added changes to the queue.
    touched: u64,
}

#[derive(Debug)]
struct Watcher {
    /// The changes from before the watcher joined, which are delivered first, or a marker that the watcher is lagged.
    missed: Backlog,
    /// The watcher's cursor: its position in the queue.
    cursor: u64,
}

/// A cached step, valid until more changes are queued.
#[derive(Debug)]
struct LastStep {
    from: u64,
    to: u64,
    settled: Revision,
    join_max: usize,
    step: Step,
}

/// The changes of one step, and the revision that it leads to.
#[derive(Clone, Debug)]
pub(super) struct Step {
    pub(super) changes: Changes,
    pub(super) revision: Revision,
    /// Whether no more changes are waiting for the watcher after this step.
    pub(super) drains: bool,
}

/// The context for queueing the changes of one published state.
#[derive(Debug)]
pub(super) struct Publication<'a> {
    /// The number of the publication, starting at 1.
    pub(super) number: u64,
    pub(super) limits: &'a HubLimits,
    pub(super) counters: &'a Counters,
    /// The groups that have new changes, without duplicates. They are woken at the end of the publication.
    pub(super) touched: Vec<Arc<WatcherGroup>>,
}

impl WatcherGroup {
    pub(super) fn new(number: u64, filter: Filter) -> Self {
        Self {
            number,
            filter,
            inner: Mutex::default(),
        }
    }

    /// Adds a watch. It receives `missed` before all later changes.
    pub(super) fn join(&self, watch: u64, missed: Backlog) {
        let mut inner = self.lock();
        let cursor = inner.queue.end();
        if !missed.is_lagged() {
            *inner.cursors.entry(cursor).or_default() += 1;
        }
        if missed.size() != Size::default() {
            inner.resuming.push(watch);
        }
        inner.watchers.insert(watch, Watcher { missed, cursor });
    }

    /// Removes a watch, and returns whether the group is empty now.
    pub(super) fn leave(&self, watch: u64, counters: &Counters) -> bool {
        let mut inner = self.lock();
        if let Some(watcher) = inner.watchers.remove(&watch) {
            counters.dequeued(inner.size(&watcher).bytes);
            if !watcher.missed.is_lagged() {
                inner.release_cursor(watcher.cursor);
            }
        }
        inner.wakers.remove(&watch);
        inner.resuming.retain(|other| *other != watch);
        inner.remove_delivered();
        inner.watchers.is_empty()
    }

    /// Queues the records that change the view of this group. All records must belong to one service.
    pub(super) fn offer(self: &Arc<Self>, records: &[Arc<Record>], publication: &mut Publication<'_>) {
        let mut inner = self.lock();
        let mut added = false;
        for record in records {
            let Some(effect) = self.filter.effect_of(record) else {
                continue;
            };
            let keeping_up: usize = inner.cursors.values().sum();
            if keeping_up == 0 {
                // Lagged watchers catch up from the history.
                break;
            }
            added = true;
            let bytes = inner.queue.push(record, effect);
            publication.counters.queued(bytes.saturating_mul(keeping_up as u64));
            inner.drop_slow_watchers(publication);
        }
        if !added {
            return;
        }
        inner.last_step = None;
        if inner.touched != publication.number {
            inner.touched = publication.number;
            publication.touched.push(Arc::clone(self));
        }
    }

    /// Wakes the waiting watchers. The hub must update `settled` before it calls this. A watcher that read the old
    /// value did so under the lock, so it has stored its waker by the time this function gets the lock.
    pub(super) fn wake(&self) {
        let wakers: Vec<Waker> = self.lock().wakers.drain().map(|(_, waker)| waker).collect();
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Takes the next step of a watch: the changes of the first revision, and those of later revisions as long as there
    /// are fewer than `join_max` changes and no instance changes twice. Returns `None` if no changes are ready, and
    /// wakes the task of `cx` when there are new ones.
    pub(super) fn take_step(
        &self,
        watch: u64,
        settled: impl FnOnce() -> Revision,
        counters: &Counters,
        join_max: usize,
        cx: &mut Context<'_>,
    ) -> Result<Option<Step>, Lag> {
        let mut inner = self.lock();
        // Read `settled` under the lock, or a publication between the read and the lock would cause a lost wakeup.
        let settled = settled();
        let step = inner.take_step(watch, settled, counters, join_max)?;
        if step.is_none() {
            match inner.wakers.get_mut(&watch) {
                Some(waker) => waker.clone_from(cx.waker()),
                None => drop(inner.wakers.insert(watch, cx.waker().clone())),
            }
        }
        Ok(step)
    }

    /// Returns the revision through which a watcher has received everything. Returns `None` if no changes are waiting
    /// for it, because the revision depends on the hub then.
    pub(super) fn complete_through(&self, watch: u64) -> Option<Revision> {
        let inner = self.lock();
        let watcher = inner.watchers.get(&watch)?;
        match &watcher.missed {
            Backlog::Lagged(lag) => Some(lag.after),
            Backlog::Queue(missed) => {
                let missed = missed.complete_through(missed.first());
                missed.or_else(|| inner.queue.complete_through(watcher.cursor))
            }
        }
    }

    /// Moves the cursor of a lagged watch to the end of the queue. The caller delivers everything before that.
    pub(super) fn skip_to_end(&self, watch: u64) {
        let mut inner = self.lock();
        let end = inner.queue.end();
        let Some(watcher) = inner.watchers.get_mut(&watch) else {
            return;
        };
        if watcher.missed.is_lagged() {
            watcher.missed = Backlog::default();
            watcher.cursor = end;
            *inner.cursors.entry(end).or_default() += 1;
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // No code under this lock panics in the middle of a change, so the data is consistent even if a thread has
        // panicked.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inner {
    /// Returns the size of the changes that are waiting for a watcher.
    fn size(&self, watcher: &Watcher) -> Size {
        if watcher.missed.is_lagged() {
            Size::default()
        } else {
            watcher.missed.size() + self.queue.size_after(watcher.cursor)
        }
    }

    fn take_step(
        &mut self,
        watch: u64,
        settled: Revision,
        counters: &Counters,
        join_max: usize,
    ) -> Result<Option<Step>, Lag> {
        let Some(watcher) = self.watchers.get_mut(&watch) else {
            return Ok(None);
        };
        let missed = match &mut watcher.missed {
            Backlog::Lagged(lag) => return Err(lag.clone()),
            Backlog::Queue(missed) => missed,
        };
        if !missed.is_empty() {
            let from = missed.first();
            let to = missed.step(from, settled, join_max);
            if to == from {
                return Ok(None);
            }
            let (changes, revision) = missed.changes(from, to);
            let before = missed.size_after(from).bytes;
            missed.remove_before(to);
            counters.dequeued(before - missed.size_after(to).bytes);
            return Ok(Some(Step {
                changes: changes.into(),
                revision,
                drains: missed.is_empty() && watcher.cursor == self.queue.end(),
            }));
        }
        let from = watcher.cursor;
        let known = self
            .last_step
            .as_ref()
            .filter(|latest| (latest.from, latest.settled, latest.join_max) == (from, settled, join_max));
        let (to, step) = match known {
            Some(latest) => (latest.to, latest.step.clone()),
            None => {
                let to = self.queue.step(from, settled, join_max);
                if to == from {
                    return Ok(None);
                }
                let (changes, revision) = self.queue.changes(from, to);
                let step = Step {
                    changes: changes.into(),
                    revision,
                    drains: to == self.queue.end(),
                };
                self.last_step = Some(LastStep {
                    from,
                    to,
                    settled,
                    join_max,
                    step: step.clone(),
                });
                (to, step)
            }
        };
        watcher.cursor = to;
        counters.dequeued(self.queue.size_after(from).bytes - self.queue.size_after(to).bytes);
        self.release_cursor(from);
        *self.cursors.entry(to).or_default() += 1;
        self.remove_delivered();
        Ok(Some(step))
    }

    fn release_cursor(&mut self, cursor: u64) {
        if let Some(watchers) = self.cursors.get_mut(&cursor) {
            *watchers -= 1;
            if *watchers == 0 {
                self.cursors.remove(&cursor);
            }
        }
    }

    /// Removes the changes that all watchers have received.
    fn remove_delivered(&mut self) {
        let slowest = self.cursors.first_key_value().map(|(cursor, _)| *cursor);
        self.queue.remove_before(slowest.unwrap_or(self.queue.end()));
        // Only a watcher at the start of the last step can take the same step.
        if self
            .last_step
            .as_ref()
            .is_some_and(|latest| !self.cursors.contains_key(&latest.from))
        {
            self.last_step = None;
        }
    }

    /// Marks watchers as lagged if too many changes are waiting for them.
    fn drop_slow_watchers(&mut self, publication: &Publication<'_>) {
        let at_first = self.cursors.first_key_value().map(|(cursor, _)| *cursor);
        let too_slow = at_first.is_some_and(|cursor| exceeds(self.queue.size_after(cursor), publication.limits));
        if !too_slow && self.resuming.is_empty() {
            return;
        }
        let watchers = &self.watchers;
        self.resuming.retain(|watch| {
            let watcher = watchers.get(watch);
            watcher.is_some_and(|watcher| watcher.missed.size() != Size::default())
        });
        let over = |member: &Watcher| exceeds(self.size(member), publication.limits);
        let dropped: Vec<u64> = if too_slow {
            let over = self.watchers.iter().filter(|(_, watcher)| over(watcher));
            over.map(|(watch, _)| *watch).collect()
        } else {
            let resuming = self.resuming.iter().copied();
            resuming
                .filter(|watch| self.watchers.get(watch).is_some_and(over))
                .collect()
        };
        for watch in dropped {
            self.mark_lagged(watch, publication.counters);
        }
        self.remove_delivered();
    }

    fn mark_lagged(&mut self, watch: u64, counters: &Counters) {
        let Some(watcher) = self.watchers.get_mut(&watch) else {
            return;
        };
        let Backlog::Queue(missed) = &watcher.missed else {
            return;
        };
        let cursor = watcher.cursor;
        let Some(lag) = missed.lag_at(missed.first()).or_else(|| self.queue.lag_at(cursor)) else {
            return;
        };
        counters.dequeued(missed.size_after(missed.first()).bytes + self.queue.size_after(cursor).bytes);
        counters.count_lagged(1);
        watcher.missed = Backlog::Lagged(lag);
        self.release_cursor(cursor);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::watch::sample::{LIMITS, all, put, record};

    struct Harness {
        group: Arc<WatcherGroup>,
        counters: Counters,
        publications: u64,
    }

    impl Harness {
        fn with(watches: impl IntoIterator<Item = u64>) -> Self {
            let group = Arc::new(WatcherGroup::new(1, Filter::new(all())));
            for watch in watches {
                group.join(watch, Backlog::default());
            }
            Self {
                group,
                counters: Counters::default(),
                publications: 0,
            }
        }

        fn publish(&mut self, revisions: impl IntoIterator<Item = u64>) -> usize {
            let put = |revision| record(put(revision, "web", &format!("i{revision}"), "z"));
            let records: Vec<_> = revisions.into_iter().map(put).collect();
            self.publications += 1;
            let mut publication = Publication {
                number: self.publications,
                limits: &LIMITS,
                counters: &self.counters,
                touched: Vec::new(),
            };
            self.group.offer(&records, &mut publication);
            publication.touched.len()
        }

        fn take(&self, watch: u64, settled: u64) -> Result<Option<Step>, Lag> {
            let mut cx = Context::from_waker(Waker::noop());
            self.group
                .take_step(watch, || Revision(settled), &self.counters, 100, &mut cx)
        }

        /// Returns the revisions in the next step of a watch.
        fn step(&self, watch: u64, settled: u64) -> Vec<u64> {
            let step = self.take(watch, settled).expect("not lagged");
            let changes = step.into_iter().flat_map(|step| step.changes.to_vec());
            changes.map(|change| change.revision.0).collect()
        }
    }

    /// Guards against a lost wakeup: if a watcher read `settled` before taking the lock, a publication could complete
    /// in between, and the watcher would store its waker too late.
    #[test]
    fn settled_revision_is_read_under_lock() {
        let Harness { group, counters, .. } = Harness::with([1]);
        let mut cx = Context::from_waker(Waker::noop());
        let mut publisher_was_kept_out = false;
        let settled = || {
            publisher_was_kept_out = group.inner.try_lock().is_err();
            Revision(1)
        };
        let step = group.take_step(1, settled, &counters, 1, &mut cx).expect("not lagged");
        assert!(step.is_none());
        assert!(publisher_was_kept_out);
        assert!(group.lock().wakers.contains_key(&1));
        group.wake();
        assert!(group.lock().wakers.is_empty());
    }

    #[test]
    fn watchers_with_same_cursor_share_step() {
        let mut harness = Harness::with([1, 2, 3]);
        assert_eq!(harness.publish([5]), 1);
        assert_eq!(harness.step(3, 5), [5]);
        assert_eq!(harness.publish([6]), 1);
        let [one, two] = [1, 2].map(|watch| harness.take(watch, 6).expect("not lagged").expect("a step is ready"));
        assert_eq!(one.changes.len(), 2);
        assert!(std::ptr::eq(&*one.changes, &*two.changes));
        assert_eq!((two.revision, two.drains), (Revision(6), true));
        assert_eq!(harness.step(3, 6), [6]);
        assert!(harness.step(1, 9).is_empty());
        assert_eq!(harness.counters.queued_bytes(), 0);
        let inner = harness.group.lock();
        assert!(
            inner.queue.is_empty() && inner.last_step.is_none(),
            "delivered changes are removed"
        );
    }

    #[test]
    fn step_is_shared_only_for_same_settled_revision() {
        let mut harness = Harness::with([1, 2]);
        harness.publish([5, 6]);
        assert_eq!(harness.step(1, 5), [5]);
        assert_eq!(harness.step(2, 6), [5, 6]);
        assert_eq!(harness.step(1, 6), [6]);
    }

    #[test]
    fn slow_watcher_lags_without_affecting_others() {
        let mut harness = Harness::with([1, 2]);
        harness.publish([5, 6]);
        assert_eq!(harness.step(2, 6), [5, 6]);
        harness.publish([7, 8]);
        assert_eq!(harness.take(1, 8).expect_err("lagged").after, Revision(4));
        assert_eq!(harness.group.complete_through(1), Some(Revision(4)));
        assert_eq!(harness.group.complete_through(2), Some(Revision(6)));
        assert_eq!(harness.step(2, 8), [7, 8]);
        assert_eq!((harness.counters.lagged(), harness.counters.queued_bytes()), (1, 0));
        harness.publish([9]);
        assert!(harness.take(1, 9).is_err(), "a lagged watcher gets no changes");
        harness.group.skip_to_end(1);
        assert!(harness.step(1, 9).is_empty());
        harness.publish([10]);
        assert_eq!(harness.step(1, 10), [10]);
        assert_eq!(harness.step(2, 10), [9, 10]);
    }

    #[test]
    fn nothing_is_queued_if_all_watchers_lag() {
        let mut harness = Harness::with([1]);
        assert_eq!(harness.publish([5, 6, 7, 8]), 1);
        assert!(harness.take(1, 8).is_err());
        assert_eq!(harness.publish([9]), 0);
        assert!(harness.group.lock().queue.is_empty());
    }

    #[test]
    fn missed_changes_come_first_and_count() {
        let mut harness = Harness::with([1]);
        let missed = |revisions: &[u64]| {
            let records = revisions.iter().map(|&revision| record(put(revision, "web", "a", "z")));
            let mut missed = Backlog::default();
            missed.offer(&Filter::new(all()), &records.collect::<Vec<_>>(), &LIMITS);
            harness.counters.queued(missed.size().bytes);
            missed
        };
        let (two, three) = (missed(&[3, 4]), missed(&[2, 3, 4]));
        harness.group.join(2, two);
        harness.group.join(3, three);
        harness.publish([5]);
        assert_eq!(harness.take(3, 5).expect_err("lagged").after, Revision(1));
        assert_eq!(harness.group.complete_through(2), Some(Revision(2)));
        assert_eq!(harness.step(2, 5), [3], "the same instance changes twice");
        assert_eq!(harness.step(2, 5), [4]);
        assert_eq!(harness.step(2, 5), [5]);
        assert_eq!(harness.step(1, 5), [5]);
        assert_eq!(harness.counters.queued_bytes(), 0);
        harness.publish([6]);
        assert!(harness.group.lock().resuming.is_empty());
    }

    #[test]
    fn leaving_watcher_releases_its_changes() {
        let mut harness = Harness::with([1, 2]);
        harness.publish([5]);
        assert_eq!(harness.step(2, 5), [5]);
        assert!(!harness.group.leave(1, &harness.counters));
        assert!(harness.group.lock().queue.is_empty());
        assert_eq!(harness.counters.queued_bytes(), 0);
        assert!(harness.group.leave(2, &harness.counters));
    }
}
