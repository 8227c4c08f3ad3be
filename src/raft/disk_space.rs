//! Keeps nodes running and leases renewable when disks fill up.
//!
//! A full disk must neither terminate a node nor block writes that shrink the registry. ADR 13 explains the rules.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};

use super::{handle::SharedState, leadership::best_successor};
use crate::model::NodeId;

/// The interval at which a node that is low on disk space purges its Raft log.
const PURGE_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before a leader with a full disk transfers leadership. Disks often fill up together, so this gives the
/// followers time to report that theirs are full too.
const TRANSFER_DELAY: Duration = Duration::from_secs(3);
const TRANSFER_RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// The delay before a leadership transfer, and between retries, if the leader can't write at all. It is short because
/// all writes fail until another node takes over.
const NO_SPACE_TRANSFER_DELAY: Duration = Duration::from_secs(1);

/// The free space level of a node's data disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskSpace {
    #[default]
    Enough,
    /// The node takes snapshots early and purges all log entries that they cover.
    Low,
    /// The disk is nearly full. The leader rejects writes that add data unless a quorum of the voters has space.
    Full,
    /// Nothing can be written. The node doesn't count towards the write quorum.
    Exhausted,
}

/// The disk space of this node and, on the leader, of its peers.
#[derive(Debug)]
pub(super) struct DiskSpaceTracker {
    local: watch::Sender<DiskSpace>,
    /// The age at which a peer's report becomes stale.
    report_ttl: Duration,
    reports: Mutex<FollowerReports>,
}

/// The disk space that followers have reported in one term.
#[derive(Debug)]
struct FollowerReports {
    term: u64,
    term_started_at: Instant,
    /// Each follower's latest report, and when it arrived.
    nodes: BTreeMap<u64, (DiskSpace, Instant)>,
}

impl FollowerReports {
    fn new(term: u64) -> Self {
        Self {
            term,
            term_started_at: Instant::now(),
            nodes: BTreeMap::new(),
        }
    }
}

impl DiskSpaceTracker {
    pub(super) fn new(report_ttl: Duration) -> Self {
        Self {
            local: watch::Sender::default(),
            report_ttl,
            reports: Mutex::new(FollowerReports::new(0)),
        }
    }

    pub(super) fn local(&self) -> DiskSpace {
        *self.local.borrow()
    }

    pub(super) fn set_local(&self, space: DiskSpace) {
        self.local
            .send_if_modified(|current| std::mem::replace(current, space) != space);
    }

    pub(super) async fn wait_until_exhausted(&self) {
        let mut local = self.local.subscribe();
        let _ = local.wait_for(|space| *space == DiskSpace::Exhausted).await;
    }

    /// Records a follower's disk space report. Reports from earlier terms are ignored.
    pub(super) fn record(&self, term: u64, node_id: NodeId, space: DiskSpace) {
        let mut reports = self.reports.lock();
        if term > reports.term {
            *reports = FollowerReports::new(term);
        }
        if term == reports.term {
            reports.nodes.insert(node_id.0, (space, Instant::now()));
        }
    }

    /// Returns the voters that have free disk space, or `None` if no disk is known to be full. Unresponsive voters are
    /// excluded: they can't acknowledge writes, so their free space doesn't help.
    pub(super) fn voters_with_space(
        &self,
        local_id: NodeId,
        voters: impl Iterator<Item = u64>,
    ) -> Option<BTreeSet<u64>> {
        let local_is_full = self.local() >= DiskSpace::Full;
        let reports = self.reports.lock();
        let is_recent = |at: Instant| at.elapsed() <= self.report_ttl;
        let is_full = |&(space, at): &(DiskSpace, Instant)| space >= DiskSpace::Full && is_recent(at);
        if !local_is_full && !reports.nodes.values().any(is_full) {
            return None;
        }
        let has_space = |id: &u64| match reports.nodes.get(id) {
            _ if *id == local_id.0 => !local_is_full,
            Some(&(space, at)) => space < DiskSpace::Full && is_recent(at),
            // Early in a term, assume that a voter has space until it reports otherwise.
            None => is_recent(reports.term_started_at),
        };
        Some(voters.filter(has_space).collect())
    }

    /// Returns a node's last reported disk space, unless the report is stale.
    pub(super) fn reported_space(&self, node_id: u64) -> Option<DiskSpace> {
        let (space, at) = *self.reports.lock().nodes.get(&node_id)?;
        (at.elapsed() <= self.report_ttl).then_some(space)
    }
}

/// While disk space is low, purges the log up to the latest snapshot and transfers the leadership to a voter with
/// space. Returns when the node stops.
pub(super) async fn handle_low_space(raft: Arc<SharedState>) {
    let (core, disks, progress) = (&raft.core, &raft.disks, &raft.progress);
    let mut local = disks.local.subscribe();
    let mut last_transfer: Option<Instant> = None;
    loop {
        progress.set_low_space(false);
        if local.wait_for(|space| *space >= DiskSpace::Low).await.is_err() {
            return;
        }
        progress.set_low_space(true);
        let mut full_since: Option<Instant> = None;
        while disks.local() >= DiskSpace::Low {
            if let Some(snapshot) = raft.metrics(|metrics| metrics.snapshot.filter(|id| Some(*id) > metrics.purged))
                && core.trigger().purge_log(snapshot.index()).await.is_err()
            {
                return;
            }
            full_since = (disks.local() >= DiskSpace::Full).then(|| full_since.unwrap_or_else(Instant::now));
            let exhausted = disks.local() == DiskSpace::Exhausted;
            let (delay, retry_interval) = match exhausted {
                true => (NO_SPACE_TRANSFER_DELAY, NO_SPACE_TRANSFER_DELAY),
                false => (TRANSFER_DELAY, TRANSFER_RETRY_INTERVAL),
            };
            if full_since.is_some_and(|since| since.elapsed() >= delay)
                && last_transfer.is_none_or(|at| at.elapsed() > retry_interval)
                && let Some(successor) = best_successor(&raft)
                // A node with a `Full` disk can still write to its log, but a node with an `Exhausted` disk can't. An
                // `Exhausted` leader therefore also accepts a `Full` successor.
                && disks.reported_space(successor).is_some_and(|space| space < DiskSpace::Full || exhausted)
            {
                last_transfer = Some(Instant::now());
                tracing::warn!(to = successor, "low disk space: transferring leadership");
                if core.trigger().transfer_leader(successor).await.is_err() {
                    return;
                }
            }
            tokio::time::sleep(PURGE_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        DiskSpace::{Enough, Full},
        *,
    };

    const REPORT_TTL: Duration = Duration::from_secs(1);
    const LOCAL_ID: NodeId = NodeId(1);

    fn report(leader: &DiskSpaceTracker, term: u64, node_id: u64, space: DiskSpace) {
        leader.record(term, NodeId(node_id), space);
    }

    fn voters_with_space(disks: &DiskSpaceTracker) -> Option<Vec<u64>> {
        Some(disks.voters_with_space(LOCAL_ID, 1..=3)?.into_iter().collect())
    }

    #[tokio::test(start_paused = true)]
    async fn full_and_unresponsive_voters_are_excluded() {
        let disks = DiskSpaceTracker::new(REPORT_TTL);
        report(&disks, 1, 2, Enough);
        report(&disks, 1, 3, Enough);
        assert_eq!(voters_with_space(&disks), None);
        report(&disks, 1, 3, Full);
        assert_eq!(voters_with_space(&disks), Some(vec![1, 2]));
        disks.set_local(DiskSpace::Full);
        assert_eq!(voters_with_space(&disks), Some(vec![2]));
        disks.set_local(DiskSpace::Low);
        tokio::time::advance(REPORT_TTL * 2).await;
        report(&disks, 1, 3, Full);
        assert_eq!(voters_with_space(&disks), Some(vec![1]), "node 2 is unresponsive");
    }

    #[tokio::test(start_paused = true)]
    async fn new_leader_gives_voters_time_to_report() {
        let disks = DiskSpaceTracker::new(REPORT_TTL);
        report(&disks, 1, 2, Full);
        report(&disks, 2, 3, Full);
        report(&disks, 1, 3, Enough);
        assert_eq!(voters_with_space(&disks), Some(vec![1, 2]));
        tokio::time::advance(REPORT_TTL * 2).await;
        report(&disks, 2, 3, Full);
        assert_eq!(voters_with_space(&disks), Some(vec![1]));
    }
}
