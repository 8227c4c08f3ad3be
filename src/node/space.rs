//! Decides which writes a cluster with full disks accepts, and reports that it is full (ADR 13, ADR 47).

use std::time::Duration;

use tokio::{sync::Mutex, time::Instant};

use super::{AlarmKind, Node};
use crate::{
    model::{NodeId, limits::MESSAGE_MAX_BYTES},
    raft::DiskSpace,
    registry::{Command, KeyWrite, State},
    throttle::Throttle,
    wire::{
        command::Write,
        internal::{ClusterRequest, cluster_request::Request as ClusterCall},
        v1,
    },
};

/// The maximum encoded size of a write that replaces data.
const REPLACEMENT_MAX_BYTES: usize = 16 << 10;
/// Replacements are counted in blocks of this size.
const BLOCK_BYTES: usize = 256;
const BLOCKS_PER_SECOND: u32 = 1_024;
/// The time for which a follower relies on the leader's answer.
const REPORT_MAX_AGE: Duration = Duration::from_secs(1);
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Admits writes while too few voters have disk space.
pub(super) struct FullDiskGate {
    /// A write that replaces data still takes space in the log, which renewals and removals need.
    blocks: Throttle,
}

impl FullDiskGate {
    pub(super) fn new() -> Self {
        Self {
            blocks: Throttle::with_burst(Duration::from_secs(1), BLOCKS_PER_SECOND),
        }
    }

    /// Returns true if the write may be proposed, and counts it.
    pub(super) fn admit(&self, write: &Write, state: &State) -> bool {
        let (command, bytes) = (&write.request.command, write.encoded.len());
        if !command.adds_data() {
            return true;
        }
        if bytes > REPLACEMENT_MAX_BYTES || state.grows_with(command) {
            return false;
        }
        !carries_data(command) || (0..bytes.div_ceil(BLOCK_BYTES)).all(|_| self.blocks.allow())
    }
}

/// Returns false for a new session and for the release of a lock, which other writes must not crowd out.
fn carries_data(command: &Command) -> bool {
    let has_value = |write: &KeyWrite| match write {
        KeyWrite::Put(put) => put.value.as_ref().is_some_and(|value| !value.is_empty()),
        KeyWrite::Delete(_) | KeyWrite::Nested(_) => false,
    };
    match command {
        Command::GrantLease { .. } | Command::GrantOwnedLease { .. } => false,
        Command::Txn(txn) => txn.all_writes().any(has_value),
        _ => true,
    }
}

/// The reason why the cluster rejects writes that add data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shortage {
    Disks,
    KeyQuota,
}

/// The time of the leader's last answer, and whether the disks were full.
#[derive(Default)]
pub(super) struct DiskReport(Mutex<Option<(Instant, bool)>>);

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        registry::{Entry, Registry},
        wire::{command::WriteRequest, internal},
    };

    fn put(value: Option<Vec<u8>>) -> Write {
        let put = internal::PutKey {
            key: b"key".into(),
            value,
            lease_id: Some(0),
            ..Default::default()
        };
        let write = Some(internal::key_write::Write::Put(put));
        let txn = internal::Txn {
            success: vec![internal::KeyWrite { write }],
            ..Default::default()
        };
        Write::new(WriteRequest::Txn(txn), || unreachable!("keys need no instance id")).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn replacements_are_limited_but_releases_are_not() {
        let (gate, mut registry) = (FullDiskGate::new(), Registry::new());
        let replacement = put(Some(vec![1; 1_000]));
        assert!(!gate.admit(&replacement, registry.state()));
        registry.apply(&Entry {
            requests: vec![(*replacement.request).clone()],
            ..Default::default()
        });
        let admitted = (0..1_000).filter(|_| gate.admit(&replacement, registry.state()));
        assert_eq!(admitted.count(), 256);
        assert!(gate.admit(&put(None), registry.state()));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(gate.admit(&replacement, registry.state()));
    }
}
