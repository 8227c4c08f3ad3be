//! Reports that the cluster's disks or its key quota are full (docs/design/storage.md).

use std::time::Duration;

use tokio::time::Instant;

use super::{AlarmKind, Node};
use crate::{
    model::{NodeId, limits::MESSAGE_MAX_BYTES},
    raft::DiskSpace,
    registry::State,
    wire::{
        internal::{ClusterRequest, cluster_request::Request as ClusterCall},
        v1,
    },
};

/// The time for which a follower relies on the leader's answer.
const REPORT_MAX_AGE: Duration = Duration::from_secs(1);
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason why the cluster rejects writes that add data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shortage {
    Disks,
    KeyQuota,
}

impl Node {
    /// Returns what the cluster lacks, if anything.
    pub(crate) async fn shortage(&self) -> Option<Shortage> {
        if self.are_disks_full().await {
            return Some(Shortage::Disks);
        }
        is_key_quota_reached(&self.state()).then_some(Shortage::KeyQuota)
    }

    /// Only the leader knows about all disks. If it doesn't respond, this node's own disk decides.
    async fn are_disks_full(&self) -> bool {
        let is_own_disk_full = || self.raft().disk_space() >= DiskSpace::Full;
        let Some(leader) = self.leader_id() else {
            return is_own_disk_full();
        };
        if leader == self.node_id() {
            return self.health().alarms.iter().any(|it| it.kind == AlarmKind::DiskFull);
        }
        let mut report = self.0.disk_report.0.lock().await;
        if let Some((_, are_full)) = report.filter(|(at, _)| at.elapsed() < REPORT_MAX_AGE) {
            return are_full;
        }
        let are_full = self.ask_for_disk_alarm(leader).await.unwrap_or_else(is_own_disk_full);
        *report = Some((Instant::now(), are_full));
        are_full
    }

    async fn ask_for_disk_alarm(&self, leader: NodeId) -> Option<bool> {
        let request = ClusterRequest {
            request: Some(ClusterCall::NodeStatus(v1::GetNodeStatusRequest {})),
            timeout_ms: REPORT_TIMEOUT.as_secs() * 1_000,
        };
        let response = self.peers().forward_cluster_call(leader, request, REPORT_TIMEOUT).await;
        let alarms = response.ok()?.node_status?.alarms;
        Some(alarms.iter().any(|alarm| alarm.kind == AlarmKind::DiskFull.name()))
    }
}

/// Returns true if the largest request no longer fits, and less than a tenth of the quota is free.
fn is_key_quota_reached(state: &State) -> bool {
    let limit = state.settings().max_total_key_bytes;
    limit.saturating_sub(state.keys().size_bytes()) < (limit / 10).min(MESSAGE_MAX_BYTES as u64)
}
