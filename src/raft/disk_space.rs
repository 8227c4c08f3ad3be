//! Keeps nodes and leases working when disks fill up.
//!
//! A full disk must neither terminate a node nor block writes that shrink the registry. ADR 13 explains the rules.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use openraft::async_runtime::watch::WatchReceiver as _;
use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::watch, time::Instant};

use super::{Core, apply_progress::ApplyProgress, leadership::successor};
use crate::{model::NodeId, wire::internal::AppendResponse};

/// The interval at which a node with little space purges its log.
const PURGE_EVERY: Duration = Duration::from_secs(1);
/// A leader transfers its leadership after its disk has been full for this long. Disks often fill up together, and the
/// other nodes need time to report that.
const TRANSFER_AFTER: Duration = Duration::from_secs(3);
/// The delay before the leader retries a leadership transfer.
const TRANSFER_AGAIN_AFTER: Duration = Duration::from_secs(30);
/// Replaces both transfer delays if the leader can't write at all, because no write succeeds while it leads.
const TRANSFER_EXHAUSTED_AFTER: Duration = Duration::from_secs(1);

/// The space that is left on the disk with a node's data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskSpace {
    /// The disk has enough free space.
    #[default]
    Enough,
    /// The node takes snapshots early and purges all log records that they cover.
    Low,
    /// The disk counts as full. The leader rejects writes that add data unless a quorum of the voters has space.
    Full,
    /// Nothing can be written. The node doesn't count towards the write quorum.
    Exhausted,
}

/// The disk space of this node and, on the leader, of its peers.
#[derive(Debug)]
pub(super) struct Disks {
    own: watch::Sender<DiskSpace>,
    /// Reports that are older than this are outdated.
    silent_after: Duration,
    reports: Mutex<Reports>,
}

/// The other nodes' reports to the leader of one term.
#[derive(Debug)]
struct Reports {
    term: u64,
    since: Instant,
    nodes: BTreeMap<u64, Report>,
}

#[derive(Clone, Copy, Debug)]
struct Report {
    space: DiskSpace,
    at: Instant,
}

impl Reports {
    fn new(term: u64) -> Self {
        Self {
            term,
            since: Instant::now(),
            nodes: BTreeMap::new(),
        }
    }
}

impl Report {
    fn is_full(&self) -> bool {
        self.space >= DiskSpace::Full
    }
}

impl Disks {
    pub(super) fn new(silent_after: Duration) -> Self {
        Self {
            own: watch::Sender::default(),
            silent_after,
            reports: Mutex::new(Reports::new(0)),
        }
    }

    pub(super) fn own(&self) -> DiskSpace {
        *self.own.borrow()
    }

    pub(super) fn set_own(&self, space: DiskSpace) {
        self.own
            .send_if_modified(|known| std::mem::replace(known, space) != space);
    }

    /// Waits until nothing can be written to this node's disk.
    pub(super) async fn exhausted(&self) {
        let mut own = self.own.subscribe();
        let _sender_is_alive = own.wait_for(|space| *space == DiskSpace::Exhausted).await;
    }

    /// Adds this node's disk space to a response to the leader.
    pub(super) fn add_own_status(&self, response: AppendResponse) -> AppendResponse {
        AppendResponse {
            disk_full: self.own() >= DiskSpace::Full,
            ..response
        }
    }

    /// Records the disk space that a node reported to this node as the leader of `term`.
    pub(super) fn record(&self, term: u64, node_id: NodeId, space: DiskSpace) {
        let mut reports = self.lock();
        if term > reports.term {
            *reports = Reports::new(term);
        }
        if term == reports.term {
            let at = Instant::now();
            reports.nodes.insert(node_id.0, Report { space, at });
        }
    }

    /// Returns the voters with space, or `None` if no disk is known to be full. An unresponsive voter is excluded,
    /// because a voter with a full disk may have to store each write in its place.
    pub(super) fn with_space(&self, own: NodeId, voters: impl Iterator<Item = u64>) -> Option<BTreeSet<u64>> {
        let own_is_full = self.own() >= DiskSpace::Full;
        let reports = self.lock();
        let is_recent = |at: Instant| at.elapsed() <= self.silent_after;
        if !own_is_full
            && !reports
                .nodes
                .values()
                .any(|report| report.is_full() && is_recent(report.at))
        {
            return None;
        }
        let has_space = |id: &u64| match reports.nodes.get(id) {
            _ if *id == own.0 => !own_is_full,
            Some(report) => !report.is_full() && is_recent(report.at),
            // The voter may not have reported yet in this term.
            None => is_recent(reports.since),
        };
        Some(voters.filter(has_space).collect())
    }

    /// Returns the space that a node reported recently.
    pub(super) fn reported(&self, node_id: u64) -> Option<DiskSpace> {
        let reports = self.lock();
        let report = reports.nodes.get(&node_id)?;
        (report.at.elapsed() <= self.silent_after).then_some(report.space)
    }

    fn lock(&self) -> MutexGuard<'_, Reports> {
        self.reports.lock()
    }
}

/// While there is little space, purges the log behind the latest snapshot and transfers the leadership to a voter with
/// space. Returns when the node stops.
pub(super) async fn save_space(core: Core, disks: Arc<Disks>, progress: Arc<ApplyProgress>) {
    let mut own = disks.own.subscribe();
    let mut transferred: Option<Instant> = None;
    loop {
        progress.set_low_space(false);
        if own.wait_for(|space| *space >= DiskSpace::Low).await.is_err() {
            return;
        }
        progress.set_low_space(true);
        let mut full_since: Option<Instant> = None;
        while disks.own() >= DiskSpace::Low {
            let covered = {
                let metrics = core.metrics();
                let metrics = metrics.borrow_watched();
                metrics.snapshot.filter(|covered| Some(*covered) > metrics.purged)
            };
            if let Some(covered) = covered
                && core.trigger().purge_log(covered.index()).await.is_err()
            {
                return;
            }
            full_since = (disks.own() >= DiskSpace::Full).then(|| full_since.unwrap_or_else(Instant::now));
            let exhausted = disks.own() == DiskSpace::Exhausted;
            let (after, again_after) = match exhausted {
                true => (TRANSFER_EXHAUSTED_AFTER, TRANSFER_EXHAUSTED_AFTER),
                false => (TRANSFER_AFTER, TRANSFER_AGAIN_AFTER),
            };
            // Even a voter with a full disk can store removals and renewals.
            let is_better = |voter: &u64| {
                disks
                    .reported(*voter)
                    .is_some_and(|space| space < DiskSpace::Full || exhausted)
            };
            if full_since.is_some_and(|since| since.elapsed() >= after)
                && transferred.is_none_or(|at| at.elapsed() > again_after)
                && let Some(successor) = successor(&core, &disks).filter(is_better)
            {
                transferred = Some(Instant::now());
                tracing::warn!(to = successor, "low disk space: transferring leadership");
                if core.trigger().transfer_leader(successor).await.is_err() {
                    return;
                }
            }
            tokio::time::sleep(PURGE_EVERY).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        DiskSpace::{Enough, Full},
        *,
    };

    const SILENT_AFTER: Duration = Duration::from_secs(1);
    const OWN: NodeId = NodeId(1);

    fn respond(leader: &Disks, term: u64, node_id: u64, space: DiskSpace) {
        leader.record(term, NodeId(node_id), space);
    }

    fn with_space(disks: &Disks) -> Option<Vec<u64>> {
        Some(disks.with_space(OWN, 1..=3)?.into_iter().collect())
    }

    #[tokio::test(start_paused = true)]
    async fn only_voters_that_report_space_count() {
        let disks = Disks::new(SILENT_AFTER);
        respond(&disks, 1, 2, Enough);
        respond(&disks, 1, 3, Enough);
        assert_eq!(with_space(&disks), None);
        respond(&disks, 1, 3, Full);
        assert_eq!(with_space(&disks), Some(vec![1, 2]));
        disks.set_own(DiskSpace::Full);
        assert_eq!(with_space(&disks), Some(vec![2]));
        disks.set_own(DiskSpace::Low);
        tokio::time::advance(SILENT_AFTER * 2).await;
        respond(&disks, 1, 3, Full);
        assert_eq!(with_space(&disks), Some(vec![1]), "node 2 is silent");
    }

    #[tokio::test(start_paused = true)]
    async fn new_leader_gives_voters_time_to_report() {
        let disks = Disks::new(SILENT_AFTER);
        respond(&disks, 1, 2, Full);
        respond(&disks, 2, 3, Full);
        respond(&disks, 1, 3, Enough);
        assert_eq!(with_space(&disks), Some(vec![1, 2]));
        tokio::time::advance(SILENT_AFTER * 2).await;
        respond(&disks, 2, 3, Full);
        assert_eq!(with_space(&disks), Some(vec![1]));
    }
}
