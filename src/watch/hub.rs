//! The hub, which makes new states readable and queues their changes for the watches.

use std::sync::{
    Arc, Mutex, MutexGuard, PoisonError,
    atomic::{AtomicU64, AtomicUsize, Ordering},
};

use arc_swap::ArcSwap;

use super::{
    backlog::{Backlog, Lag},
    counters::{Counters, HubStats},
    delivery::{ResetReason, Start, WatchChange, WatchError},
    filter::Filter,
    group::{Publication, WatcherGroup},
    history::History,
    index::Index,
    limits::HubLimits,
    record::Record,
    watcher::{Opening, Watch},
};
use crate::{
    model::{LogIndex, Revision, Selector},
    registry::{Change, State},
};

/// The registry's state, as this node's readers see it.
#[derive(Clone, Debug, Default)]
pub struct View {
    /// The registry's state.
    pub state: State,
    /// The log index of the last entry that the state contains.
    pub applied: LogIndex,
}

/// Publishes new states of the registry to readers and watches.
///
/// Only one task may publish. Any task may read and watch.
#[derive(Debug)]
pub struct Hub {
    limits: HubLimits,
    /// The state that readers see. It is written under the lock of `core`, and read without it.
    view: ArcSwap<View>,
    /// The last revision whose changes are queued for all watches that they match. It is written under the lock of
    /// `core`, after the view. It is read without that lock, but *before* the watch's queue.
    settled: AtomicU64,
    /// The number of open watches.
    open: AtomicUsize,
    core: Mutex<Core>,
    applied: tokio::sync::watch::Sender<LogIndex>,
    counters: Counters,
}

#[derive(Debug)]
struct Core {
    history: History,
    index: Index,
    /// The number to assign to the next watch.
    opened: u64,
    /// The number of publications so far.
    publications: u64,
}

impl Hub {
    /// Returns a hub with an empty registry and an empty history.
    #[must_use]
    pub fn new(limits: HubLimits) -> Arc<Self> {
        Arc::new(Self {
            limits,
            view: ArcSwap::default(),
            settled: AtomicU64::new(0),
            open: AtomicUsize::new(0),
            core: Mutex::new(Core {
                history: History::new(limits),
                index: Index::default(),
                opened: 0,
                publications: 0,
            }),
            applied: tokio::sync::watch::Sender::default(),
            counters: Counters::default(),
        })
    }

    /// Makes a state readable, queues its changes for the watches, and adds them to the history, in one critical
    /// section. Never waits for a watcher.
    ///
    /// `changes` must lead from the last published state to this one, in revision order and with whole revisions.
    pub fn publish(&self, state: State, applied: LogIndex, changes: Vec<Change>) {
        let records: Vec<_> = changes
            .into_iter()
            .map(|change| Arc::new(Record::new(change, None)))
            .collect();
        let view = Arc::new(View { state, applied });
        self.advance(self.lock(), view, Next::Changes(records));
    }

    /// Replaces the state with an installed snapshot. The history restarts at its revision, and open watches receive
    /// the difference as one step.
    pub fn replace(&self, state: State, applied: LogIndex) {
        let view = Arc::new(View { state, applied });
        // The difference may be large, so compute it before the critical section. It must be computed again if another
        // state was published in the meantime, which a single publisher rules out, or if the first watch was opened.
        // Without watches, as on a node that is starting, the difference isn't needed.
        let older = self.view();
        let watched = self.watches() > 0;
        let mut changes = if watched {
            view.state.changes_since(&older.state)
        } else {
            Vec::new()
        };
        let core = self.lock();
        let current = self.view();
        if core.index.len() > 0 && !(watched && Arc::ptr_eq(&older, &current)) {
            changes = view.state.changes_since(&current.state);
        }
        let records = changes
            .into_iter()
            .map(|change| Arc::new(Record::new(change, Some(Arc::clone(&current)))))
            .collect();
        self.advance(core, view, Next::Difference(records));
    }

    /// Returns the current view. The caller may keep it indefinitely.
    #[must_use]
    pub fn view(&self) -> Arc<View> {
        self.view.load_full()
    }

    /// Waits until `index` is applied and visible to readers. Cancel-safe.
    pub async fn wait_applied(&self, index: LogIndex) {
        let mut applied = self.applied.subscribe();
        let reached = applied.wait_for(|applied| *applied >= index).await;
        drop(reached.expect("`self` holds the sender"));
    }

    /// Opens a watch. Dropping the watch closes it.
    ///
    /// # Errors
    /// The node has reached its limit of watches, or hasn't reached the start revision.
    pub fn watch(self: &Arc<Self>, selector: Selector, start: Start) -> Result<Watch, WatchError> {
        let filter = Filter::new(selector);
        let reset = match start {
            Start::After(revision) => return self.resume(filter, revision),
            Start::Now => {
                let mut core = self.lock();
                let present = self.view().state.revision();
                return self.open(&mut core, filter, Backlog::default(), Opening::at(present));
            }
            Start::Snapshot => None,
            Start::OtherCluster => Some(ResetReason::OtherCluster),
        };
        let mut core = self.lock();
        let opening = Opening::with_snapshot(Revision(0), self.view(), reset);
        self.open(&mut core, filter, Backlog::default(), opening)
    }

    /// Returns the number of open watches.
    #[must_use]
    pub fn watches(&self) -> usize {
        self.open.load(Ordering::Relaxed)
    }

    /// Returns the hub's metrics.
    #[must_use]
    pub fn stats(&self) -> HubStats {
        let core = self.lock();
        HubStats {
            watches: core.index.len(),
            lagged: self.counters.lagged(),
            resets: self.counters.resets(),
            queued_bytes: self.counters.queued_bytes(),
            history_changes: core.history.changes(),
            history_bytes: core.history.bytes(),
            history_floor: core.history.floor(),
        }
    }

    /// Makes `view` current, queues its changes and wakes the affected watchers.
    fn advance(&self, mut core: MutexGuard<'_, Core>, view: Arc<View>, next: Next) {
        let applied = view.applied;
        let revision = view.state.revision();
        // Update the view first: a watcher that receives a revision must find it in the view.
        let older = self.view.swap(view);
        debug_assert!(older.state.revision() <= revision, "revisions never go back");
        core.publications += 1;
        let mut publication = Publication {
            number: core.publications,
            limits: &self.limits,
            counters: &self.counters,
            touched: Vec::new(),
        };
        let gone = match next {
            Next::Changes(records) => {
                core.index.offer(&records, &mut publication);
                core.history.append(records)
            }
            Next::Difference(records) => {
                core.index.offer(&records, &mut publication);
                core.history.restart(revision)
            }
        };
        self.settled.store(revision.0, Ordering::Release);
        drop(core);
        self.applied.send_replace(applied);
        for group in publication.touched {
            group.wake();
        }
        // Dropping large values takes time, so do it after releasing the lock and waking the watchers.
        drop((older, gone));
    }

    /// Opens a watch after a revision. Scans the history without the lock, then takes the lock to add the changes
    /// published meanwhile and to join the group, so that no change is missed.
    fn resume(self: &Arc<Self>, filter: Filter, after: Revision) -> Result<Watch, WatchError> {
        let (range, scanned) = {
            let mut core = self.lock();
            self.check_watch_limit(&core)?;
            let view = self.view();
            let present = view.state.revision();
            if after > present {
                return Err(WatchError::RevisionInFuture { asked: after, present });
            }
            match core.history.since(after) {
                Some(range) => (range, present),
                None => {
                    let opening = Opening::with_snapshot(after, view, Some(ResetReason::Compacted));
                    return self.open(&mut core, filter, Backlog::default(), opening);
                }
            }
        };
        let mut backlog = Backlog::default();
        let missed = range.records().filter(|record| filter.covers(record.key()));
        backlog.offer(&filter, missed, &self.limits);

        let mut core = self.lock();
        match core.history.since(scanned) {
            Some(rest) => {
                let missed = rest.records().filter(|record| filter.covers(record.key()));
                backlog.offer(&filter, missed, &self.limits);
            }
            None => backlog = Backlog::lagged(after),
        }
        self.open(&mut core, filter, backlog, Opening::at(after))
    }

    fn check_watch_limit(&self, core: &Core) -> Result<(), WatchError> {
        let limit = self.limits.watches;
        if core.index.len() < limit {
            Ok(())
        } else {
            Err(WatchError::TooMany { limit })
        }
    }

    fn open(
        self: &Arc<Self>,
        core: &mut Core,
        filter: Filter,
        backlog: Backlog,
        opening: Opening,
    ) -> Result<Watch, WatchError> {
        self.check_watch_limit(core)?;
        self.counters.queued(backlog.size().bytes);
        if backlog.is_lagged() {
            self.counters.count_lagged(1);
        }
        if opening.is_reset() {
            self.counters.count_reset();
        }
        let number = core.opened;
        core.opened += 1;
        let group = core.index.insert(number, filter, backlog);
        self.open.store(core.index.len(), Ordering::Relaxed);
        Ok(Watch::new(Arc::clone(self), number, group, opening))
    }

    pub(super) fn close(&self, number: u64, group: &WatcherGroup) {
        let mut core = self.lock();
        core.index.remove(number, group, &self.counters);
        self.open.store(core.index.len(), Ordering::Relaxed);
    }

    /// Advances a lagged watch to the current state, and returns that state with the changes that the watcher missed.
    /// The changes come from the history or, after compaction, from a diff against a state that the watcher has
    /// received. Without such a state, the changes are `None` and the watcher needs a snapshot.
    pub(super) fn catch_up(
        &self,
        number: u64,
        group: &WatcherGroup,
        lag: Lag,
        sent: Option<Arc<View>>,
    ) -> (Arc<View>, Option<Vec<WatchChange>>) {
        let (view, range) = {
            let core = self.lock();
            group.skip_to_end(number);
            (self.view(), core.history.since(lag.after))
        };
        let changes = match (range, lag.since.or(sent)) {
            (Some(range), _) => Some(group.filter.coalesce(range.records())),
            (None, Some(older)) => Some(group.filter.to_watch_changes(&view.state.changes_since(&older.state))),
            (None, None) => {
                self.counters.count_reset();
                None
            }
        };
        (view, changes)
    }

    /// Returns the last revision whose changes are queued for all watches that they match.
    pub(super) fn settled(&self) -> Revision {
        Revision(self.settled.load(Ordering::Acquire))
    }

    pub(super) fn counters(&self) -> &Counters {
        &self.counters
    }

    fn lock(&self) -> MutexGuard<'_, Core> {
        // No code under this lock panics in the middle of a change, so the data is consistent even if a thread has
        // panicked.
        self.core.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The changes from the current state to the next one.
enum Next {
    /// The changes of applied entries, which are also appended to the history.
    Changes(Vec<Arc<Record>>),
    /// The difference to an installed snapshot. The revisions in between are unknown, so the history restarts.
    Difference(Vec<Arc<Record>>),
}
