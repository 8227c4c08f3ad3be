//! Tests that the leader doesn't serve a read based on acknowledgements sent before the read arrived
//! (docs/design/consensus.md).

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use roster_core::wire::internal::{AppendRequest, AppendResponse};
use roster_raft::raft::ReadIndexError;
use tokio::sync::Notify;

use super::fake_voter::{FakeVoter, WRITE_INDEX, acknowledgement, last_entry};
use crate::cluster::{
    harness::in_process::{Cluster, eventually},
    writes::registration_entry,
};

/// The delay before each acknowledgement is released, so that the leader can process the previous event. If the delay
/// is too short, the test may miss a bug, but won't fail spuriously.
const RELEASE_INTERVAL: Duration = Duration::from_millis(60);

#[tokio::test(flavor = "multi_thread")]
async fn stale_acks_cannot_confirm_read_with_three_voters() {
    assert_stale_acks_cannot_confirm_read(3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_acks_cannot_confirm_read_with_five_voters() {
    assert_stale_acks_cannot_confirm_read(5).await;
}

async fn assert_stale_acks_cannot_confirm_read(size: u64) {
    let mut cluster = Cluster::stopped(size);
    // Use long election timeouts, so that the leader doesn't step down during the partition.
    cluster.settings.timings.election_min = Duration::from_secs(500);
    cluster.settings.timings.election_max = Duration::from_secs(600);
    let mut voters = Vec::new();
    for member in &cluster.members()[1..] {
        voters.push(DelayingVoter::default().start(member).await);
    }
    cluster.start(0).await;
    let raft = &cluster.node(0).raft;
    raft.initialize(cluster.members()).await.unwrap();
    let (_, term) = cluster.leader().await;
    eventually("a read index", async || raft.read_index().await.ok()).await;

    let write = tokio::spawn(raft.propose(term, registration_entry(0)));
    eventually("all voters have the write", async || {
        voters.iter().all(FakeVoter::is_partitioned).then_some(())
    })
    .await;
    // The partitioned voters could have elected a new leader by now, so the read must fail. Start the read, then
    // release the delayed acks one by one. The first acks commit the write, and the leader queues messages with the new
    // commit index. A buggy leader would treat the remaining acks as responses to those messages and serve the read.
    let release = async {
        for voter in &voters {
            tokio::time::sleep(RELEASE_INTERVAL).await;
            voter.release.notify_one();
        }
    };
    let (index, ()) = tokio::join!(raft.read_index(), release);
    assert!(
        matches!(index, Err(ReadIndexError::NoQuorum)),
        "expected NoQuorum, because no voter was reachable after the read arrived, but got {index:?}"
    );
    eventually("the write commits", async || write.is_finished().then_some(())).await;
    write.await.unwrap().unwrap();
}

/// A voter that is partitioned from the leader right after it receives the first write.
#[derive(Clone, Default)]
struct DelayingVoter {
    is_partitioned: Arc<AtomicBool>,
    /// Delivers the delayed acknowledgement of the write.
    release: Arc<Notify>,
}

impl FakeVoter for DelayingVoter {
    async fn respond(self, request: AppendRequest) -> AppendResponse {
        if self.is_partitioned() {
            return pending().await;
        }
        let last = last_entry(request);
        if last.is_some_and(|last| last.index == WRITE_INDEX) {
            self.is_partitioned.store(true, Ordering::SeqCst);
            self.release.notified().await;
        }
        acknowledgement(last)
    }

    fn is_partitioned(&self) -> bool {
        self.is_partitioned.load(Ordering::SeqCst)
    }
}
