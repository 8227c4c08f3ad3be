//! Tests of membership changes that need control over the nodes' disks.

use std::time::Duration;

use roster_raft::raft::MembershipError;
use tokio::time::Instant;

use crate::cluster::{
    harness::in_process::{Cluster, eventually},
    writes::registration_entry,
};

#[tokio::test(flavor = "multi_thread")]
async fn voter_that_cannot_catch_up_prevents_a_removal() {
    let cluster = Cluster::with_size(3).await;
    let (leader, term) = cluster.leader().await;
    let [leader, full, removed] = [0, 1, 2].map(|offset| cluster.node((leader + offset) % 3));
    // This node still responds to heartbeats, but stores no more entries.
    full.set_disk_full(true);
    leader.raft.propose(term, registration_entry(1)).await.unwrap();
    let remove = async || {
        let change = leader
            .raft
            .begin_change(Instant::now() + Duration::from_secs(5))
            .await?;
        change.remove(removed.node_id, false).await
    };
    assert!(matches!(remove().await, Err(MembershipError::QuorumAtRisk { .. })));
    full.set_disk_full(false);
    eventually("the removal", async || remove().await.ok()).await;
}
