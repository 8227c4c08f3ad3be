//! Tests renewals that reach the leader but never get a response.

use roster_core::{registry::RenewalOutcome, watch::HubLimits};

use super::fixture::{TIMEOUT, grant_lease, run_test};
use crate::cluster::harness::in_process::eventually;

#[test]
fn pending_renewal_switches_to_new_leader() {
    run_test(3, HubLimits::default(), 2, async |cluster| {
        let (leader, interceptor, follower) = cluster.leader_and_follower().await;
        let lease_id = grant_lease(leader).await;
        // Wait until the follower has applied the grant, because it derives the renewal timeout from the lease's TTL.
        eventually("the follower has the lease", async || {
            follower.state().lease(lease_id).map(drop)
        })
        .await;
        interceptor.block_calls();
        let renewal = {
            let follower = follower.clone();
            tokio::spawn(async move { follower.renew(vec![lease_id]).await })
        };
        eventually("the leader receives the renewal", async || {
            (interceptor.blocked_renewals() > 0).then_some(())
        })
        .await;
        assert!(leader.raft().transfer_leadership(TIMEOUT).await);
        let (_revision, results) = renewal.await.unwrap().unwrap();
        // If the follower kept waiting for the old leader, the renewal would time out.
        assert!(
            matches!(results.as_deref(), Some([RenewalOutcome::Renewed { .. }])),
            "the renewal wasn't sent to the new leader: {results:?}"
        );
    });
}

#[test]
fn unconfirmed_renewal_still_reaches_the_next_leader() {
    run_test(3, HubLimits::default(), 2, async |cluster| {
        let (leader, interceptor, follower) = cluster.leader_and_follower().await;
        let lease_id = grant_lease(leader).await;
        eventually("the follower has the lease", async || {
            follower.state().lease(lease_id).map(drop)
        })
        .await;
        interceptor.block_calls();
        let (_revision, results) = follower.renew(vec![lease_id]).await.unwrap();
        assert_eq!(results, None, "the renewal is unconfirmed");
        let remaining_before = follower.state().lease(lease_id).unwrap().remaining;
        assert!(leader.raft().transfer_leadership(TIMEOUT).await);
        eventually("the lease is renewed", async || {
            (follower.state().lease(lease_id)?.remaining > remaining_before).then_some(())
        })
        .await;
    });
}
