//! Takes a follower's data back to an earlier image among other faults, and checks that the node is quarantined (D3).
//!
//! Raft can't survive every such fault. Roster does if the node can reach the leader when it restarts
//! (docs/design/members.md), so the rollback waits until it can, and no new fault begins until the node has been told.

use std::{fs, io, path::PathBuf, time::Duration};

use roster_core::wire::v1::{ListMembersRequest, cluster_client::ClusterClient};
use tokio::time::{Instant, timeout};

use super::{
    fault_kind::{ActiveFault, FaultKind, InjectionResult, Targets},
    network::LinkEnd,
    server::Server,
    shell,
    test_run::TestRun,
};

const DETECTION_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const CALL_TIMEOUT: Duration = Duration::from_millis(500);

/// A copy of a node's data directory, as a disk snapshot would have it.
#[derive(Clone, Copy)]
pub(super) struct Image {
    pub(super) node: usize,
    /// An upper bound on the last index of its log.
    last_index: i64,
}

pub(super) fn image_dir(server: &Server) -> PathBuf {
    server.log_path.with_extension("image")
}

impl Image {
    /// Copies the data of a running node. Returns `None` if the node doesn't respond afterwards.
    pub(super) async fn take(test: &mut TestRun, node: usize) -> io::Result<Option<Self>> {
        let from = test.recorder.now();
        let server = &mut test.cluster.servers[node];
        let (data, image) = (server.disk.data_dir(), image_dir(server));
        if image.exists() {
            fs::remove_dir_all(&image)?;
        }
        server.pause_and_wait()?;
        let copied = shell::run("cp", &[std::path::Path::new("-a"), &data, &image]);
        server.resume();
        copied?;
        test.record_injection_period("pause", &[node], from);
        let status = test.cluster.status(node).await;
        Ok(status.map(|status| Self {
            node,
            last_index: status.log_index,
        }))
    }

    /// Returns true if the node has acknowledged entries that this image lacks, and can reach the leader that knows.
    pub(super) async fn has_witness(self, test: &TestRun) -> bool {
        let Some(leader) = test.cluster.leader().await.filter(|leader| *leader != self.node) else {
            return false;
        };
        let ends = [LinkEnd::Node(leader), LinkEnd::Node(self.node)];
        let mut changed_links = test.link_changes.iter().flat_map(|(_, changes)| changes);
        if changed_links.any(|((from, to), _)| ends.contains(from) && ends.contains(to))
            || [leader, self.node]
                .iter()
                .any(|node| test.reserved_nodes.contains(node))
            || test.cluster.resolver.has_fault()
        {
            return false;
        }
        acknowledged_index(test, leader, self.node).await > Some(self.last_index)
    }

    /// Restarts the node on this image, and waits until it is quarantined. Reverting gives it its own data back.
    pub(super) async fn roll_back(self, test: &mut TestRun) -> io::Result<Option<ActiveFault>> {
        let kind = FaultKind::RollBack(Targets::Node(self.node));
        let InjectionResult::Injected(fault) = ActiveFault::inject(test, kind).await? else {
            return Ok(None);
        };
        expect_quarantine(test, self.node).await;
        Ok(Some(fault))
    }
}

/// Returns a lower bound on the last index that `node` has acknowledged to `leader`.
async fn acknowledged_index(test: &TestRun, leader: usize, node: usize) -> Option<i64> {
    let log_index = test.cluster.status(leader).await?.log_index;
    let mut client = ClusterClient::new(test.cluster.channel(leader));
    let response = timeout(
        CALL_TIMEOUT,
        client.list_members(ListMembersRequest {
            local: true,
            ..Default::default()
        }),
    )
    .await;
    let mut members = response.ok()?.ok()?.into_inner().members.into_iter();
    Some(log_index - members.find(|it| it.name == test.cluster.servers[node].name)?.lag?)
}

/// Records a violation unless the node soon reports that it is quarantined.
async fn expect_quarantine(test: &mut TestRun, node: usize) {
    let deadline = Instant::now() + DETECTION_TIMEOUT;
    while Instant::now() < deadline {
        let alarms = test.cluster.status(node).await.unwrap_or_default().alarms;
        if alarms.iter().any(|alarm| alarm.kind == "MEMBER_QUARANTINED") {
            return;
        }
        test.wait(POLL_INTERVAL).await;
    }
    let server = &test.cluster.servers[node];
    let (name, log) = (&server.name, server.log_tail());
    let description = format!("{name} has lost acknowledged entries, but isn't quarantined: {log}");
    test.results.add_violation("D3", description);
}
