//! Keeps nodes running and leases renewable when disks fill up.
//!
//! A full disk must neither terminate a node nor block writes that shrink the registry. docs/design/storage.md explains
//! the rules.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};

use crate::model::NodeId;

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
    pub(super) local: watch::Sender<DiskSpace>,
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
