//! Tests of writes while disks are full.

use roster::{
    node::NodeError,
    raft::{DiskSpace, Role},
    watch::HubLimits,
};

use super::harness::{TIMEOUT, deadline_in, put, run_test};
use crate::{
    harness::eventually,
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

#[test]
fn full_disks_do_not_reject_repeated_writes() {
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
            let repeated = node.write(request("r1", 1), deadline_in(TIMEOUT)).await;
            assert_eq!(repeated.as_ref(), Ok(&first));
        }
    });
}
