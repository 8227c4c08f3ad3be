//! Tests how reads behave when the read index request hangs.

use std::time::Duration;

use roster::node::NodeError;
use roster_core::{watch::HubLimits, wire::request::ReadOptions};
use tokio::time::Instant;

use super::fixture::{TIMEOUT, TestCluster, deadline_in, run_test};
use crate::cluster::harness::in_process::eventually;

/// The client's read timeout. Shorter than the read index timeout (1 s, plus a 0.5 s grace period for forwarding).
const READ_TIMEOUT: Duration = Duration::from_millis(200);
/// An upper bound on read latency: well above `READ_TIMEOUT` to allow for busy machines, but below the 1.5 s after
/// which a forwarded read index request times out.
const READ_DURATION_MAX: Duration = Duration::from_millis(1_200);
/// The time limit for a leadership transfer. A slower transfer would leave too little time to retry the read within
/// `READ_DURATION_MAX`.
const TRANSFER_DURATION_MAX: Duration = Duration::from_millis(700);
const TRANSFER_ATTEMPTS_MAX: usize = 10;

#[test]
#[ignore = "full tier: asserts a latency"]
fn read_honours_deadline_while_read_index_hangs() {
    run_test(3, HubLimits::default(), 2, async |cluster| {
        let (_leader, interceptor, follower) = cluster.leader_and_follower().await;
        interceptor.block_calls();
        let started_at = Instant::now();
        let result = follower.read(ReadOptions::default(), started_at + READ_TIMEOUT).await;
        let elapsed = started_at.elapsed();
        assert!(matches!(result, Err(NodeError::NoQuorum { .. })), "{result:?}");
        assert!(
            interceptor.blocked_reads() > 0,
            "the leader received no read index request"
        );
        assert!(
            (READ_TIMEOUT..READ_DURATION_MAX).contains(&elapsed),
            "a read with a deadline of {READ_TIMEOUT:?} took {elapsed:?}"
        );
    });
}

#[test]
#[ignore = "full tier: asserts a latency"]
fn pending_read_switches_to_new_leader() {
    // Retry if the leadership transfer is slow. In that case the test cannot tell whether the read switched to the new
    // leader promptly or only after a timeout.
    let conclusive = (0..TRANSFER_ATTEMPTS_MAX).any(|_| run_test(3, HubLimits::default(), 2, read_during_transfer));
    assert!(
        conclusive,
        "all {TRANSFER_ATTEMPTS_MAX} leadership transfers took longer than {TRANSFER_DURATION_MAX:?}"
    );
}

/// Transfers leadership during a read. Returns false if the transfer was too slow for a conclusive result.
async fn read_during_transfer(cluster: &TestCluster) -> bool {
    let (leader, interceptor, follower) = cluster.leader_and_follower().await;
    interceptor.block_calls();
    let reads_before = interceptor.blocked_reads();
    let started_at = Instant::now();
    let read = {
        let follower = follower.clone();
        tokio::spawn(async move { follower.read(ReadOptions::default(), deadline_in(TIMEOUT)).await })
    };
    eventually("the leader receives the request", async || {
        (interceptor.blocked_reads() > reads_before).then_some(())
    })
    .await;
    assert!(leader.raft().transfer_leadership(TIMEOUT).await);
    if started_at.elapsed() > TRANSFER_DURATION_MAX {
        return false;
    }
    let read = read.await.unwrap();
    let elapsed = started_at.elapsed();
    assert!(read.is_ok(), "{read:?}");
    assert!(
        elapsed < READ_DURATION_MAX,
        "the read waited for the old leader: {elapsed:?}"
    );
    true
}
