//! Tests of writes while disks are full.

use roster::{
    node::NodeError,
    raft::{DiskSpace, Role},
    watch::HubLimits,
};

use super::fixture::{TIMEOUT, deadline_in, put, run_test};
use crate::{
    harness::in_process::eventually,
    writes::{instance, register},
};

#[test]
fn exhausted_leader_forwards_writes_to_its_successor() {
    run_test(3, HubLimits::default(), 2, async |nodes| {
        let (former, _, _) = nodes.leader_and_follower().await;
        nodes.exhaust_disk(former);
        eventually("the former leader knows its successor", async || {
            let leader = former.raft().leadership().borrow().leader;
            leader.filter(|leader| *leader != former.node_id())
        })
        .await;
        assert_eq!(former.raft().status().role, Role::Follower);
        put(former, 1, "forwarded").await;
    });
}

/// A deduplicated retry is a no-op, but would still consume log space that is needed for removals.
#[test]
fn repeated_write_is_rejected_until_disks_have_space() {
    run_test(3, HubLimits::default(), 2, async |nodes| {
        let (leader, _, follower) = nodes.leader_and_follower().await;
        let request = |id, number| register(instance(number), id);
        let first = leader.write(request("r1", 1), deadline_in(TIMEOUT)).await.unwrap();
        for node in &nodes.nodes {
            node.raft().set_disk_space(DiskSpace::Full);
        }
        eventually("the leader knows that the disks are full", async || {
            (!leader.raft().quorum_has_space()).then_some(())
        })
        .await;
        for node in [leader, follower] {
            let new = node.write(request("r2", 2), deadline_in(TIMEOUT)).await;
            assert_eq!(new, Err(NodeError::DiskFull));
            let retry = node.write(request("r1", 1), deadline_in(TIMEOUT)).await;
            assert_eq!(retry, Err(NodeError::DiskFull));
        }
        for node in &nodes.nodes {
            node.raft().set_disk_space(DiskSpace::Enough);
        }
        let retry = eventually("the write is accepted", async || {
            follower.write(request("r1", 1), deadline_in(TIMEOUT)).await.ok()
        });
        assert_eq!(retry.await, first);
    });
}

/// Clients try another node after `NO_QUORUM`, but not after `DISK_FULL`.
#[test]
fn isolated_leader_with_full_disk_reports_no_quorum() {
    run_test(3, HubLimits::default(), 2, async |nodes| {
        let (leader, _, _) = nodes.leader_and_follower().await;
        for follower in nodes.nodes.iter().filter(|node| node.node_id() != leader.node_id()) {
            follower.raft().shutdown().await;
        }
        leader.raft().set_disk_space(DiskSpace::Full);
        eventually("the leader reports the missing quorum", async || {
            let written = leader.write(register(instance(1), ""), deadline_in(TIMEOUT)).await;
            matches!(written, Err(NodeError::NoQuorum { .. })).then_some(())
        })
        .await;
    });
}
