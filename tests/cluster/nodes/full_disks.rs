//! Tests of writes while disks are full.

use roster::node::NodeError;
use roster_core::watch::HubLimits;
use roster_raft::raft::{DiskSpace, Role};

use super::fixture::{TIMEOUT, deadline_in, put, run_test};
use crate::cluster::{
    harness::in_process::eventually,
    writes::{instance, register},
};

#[test]
fn leader_without_disk_space_forwards_writes_to_successor() {
    run_test(3, HubLimits::default(), 2, async |cluster| {
        let (old_leader, _, _) = cluster.leader_and_follower().await;
        cluster.fill_disk(old_leader);
        eventually("the former leader knows its successor", async || {
            let leader = old_leader.raft().leadership().borrow().leader;
            leader.filter(|leader| *leader != old_leader.node_id())
        })
        .await;
        assert_eq!(old_leader.raft().status().role, Role::Follower);
        put(old_leader, 1, "forwarded").await;
    });
}

/// A write that adds nothing still appends a log entry. It is only accepted if it is small, because the space left on a
/// full disk is reserved for removals.
#[test]
fn full_disks_only_accept_small_replacements() {
    run_test(3, HubLimits::default(), 2, async |cluster| {
        let (leader, _, follower) = cluster.leader_and_follower().await;
        let request = |id, number| register(instance(number), id);
        let large = |id| {
            let metadata = (0..6).map(|number| (format!("filler-{number}"), "x".repeat(4_000)));
            let mut instance = instance(3);
            instance.metadata.extend(metadata);
            register(instance, id)
        };
        let small = leader.write(request("r1", 1), None, deadline_in(TIMEOUT)).await;
        let first = leader.write(large("r3"), None, deadline_in(TIMEOUT)).await.unwrap();
        for node in &cluster.nodes {
            node.raft().set_disk_space(DiskSpace::Full);
        }
        eventually("the leader knows that the disks are full", async || {
            (!leader.raft().quorum_has_space()).then_some(())
        })
        .await;
        for node in [leader, follower] {
            let new = node.write(request("r2", 2), None, deadline_in(TIMEOUT)).await;
            assert_eq!(new, Err(NodeError::DiskFull));
            let retry = node.write(request("r1", 1), None, deadline_in(TIMEOUT)).await;
            assert_eq!(retry, Ok(small.clone().unwrap()));
            let retry = node.write(large("r3"), None, deadline_in(TIMEOUT)).await;
            assert_eq!(retry, Err(NodeError::DiskFull));
        }
        for node in &cluster.nodes {
            node.raft().set_disk_space(DiskSpace::Enough);
        }
        let retry = eventually("the write is accepted", async || {
            follower.write(large("r3"), None, deadline_in(TIMEOUT)).await.ok()
        });
        assert_eq!(retry.await, first);
    });
}

/// The leader must report `NO_QUORUM` rather than `DISK_FULL`, because only `NO_QUORUM` makes clients try another node.
#[test]
fn isolated_leader_with_full_disk_reports_no_quorum() {
    run_test(3, HubLimits::default(), 2, async |cluster| {
        let (leader, _, _) = cluster.leader_and_follower().await;
        for follower in cluster.nodes.iter().filter(|node| node.node_id() != leader.node_id()) {
            follower.raft().shutdown().await;
        }
        leader.raft().set_disk_space(DiskSpace::Full);
        eventually("the leader reports the missing quorum", async || {
            let result = leader
                .write(register(instance(1), ""), None, deadline_in(TIMEOUT))
                .await;
            matches!(result, Err(NodeError::NoQuorum { .. })).then_some(())
        })
        .await;
    });
}
