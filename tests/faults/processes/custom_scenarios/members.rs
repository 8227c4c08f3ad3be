//! Scenarios that change the cluster's membership while clients are sending requests.

use std::io;

use rand::{Rng as _, rngs::StdRng, seq::IndexedRandom as _};

use super::{
    FAULT_INTERVAL, kill_nodes, leader_and_followers,
    member_changes::{
        Interruption, add_voters, move_nodes, remove_voter, replace_disk, roll_back_disk, transfer_leadership,
    },
    restart_nodes,
};
use crate::processes::test_run::TestRun;

/// Replaces the disk of each voter in turn. Two of the new nodes must then form a quorum on their own.
pub(crate) async fn replace_disks(test: &mut TestRun) -> io::Result<()> {
    let (leader, follower, other) = leader_and_followers(test).await;
    for node in [follower, leader, other] {
        replace_disk(test, node).await?;
        test.wait(FAULT_INTERVAL).await;
    }
    check_quorum_without(test, &[other]).await
}

/// Grows from three voters to five, which must then tolerate the loss of two of the original three.
pub(crate) async fn grow(test: &mut TestRun) -> io::Result<()> {
    let spares: Vec<usize> = test.cluster.spares.iter().copied().collect();
    add_voters(test, &spares, Interruption::None).await?;
    test.wait(FAULT_INTERVAL).await;
    check_quorum_without(test, &[0, 1]).await
}

/// Shrinks from five voters to three, which must then tolerate the loss of one.
pub(crate) async fn shrink(test: &mut TestRun) -> io::Result<()> {
    for interruption in [Interruption::LeaderFails, Interruption::None] {
        let (_, follower, _) = leader_and_followers(test).await;
        remove_voter(test, follower, interruption).await?;
        test.wait(FAULT_INTERVAL).await;
    }
    let (leader, ..) = leader_and_followers(test).await;
    check_quorum_without(test, &[leader]).await
}

/// Changes the peer address of a follower, then of the leader, and then of all nodes at once.
pub(crate) async fn move_all(test: &mut TestRun) -> io::Result<()> {
    let (leader, follower, _) = leader_and_followers(test).await;
    for nodes in [vec![follower], vec![leader], test.cluster.all_nodes()] {
        move_nodes(test, &nodes).await?;
        test.wait(FAULT_INTERVAL).await;
    }
    Ok(())
}

/// Removes the current leader from the cluster and then adds that server back as a voter. Does this twice.
pub(crate) async fn remove_leader(test: &mut TestRun) -> io::Result<()> {
    for _ in 0..2 {
        let (leader, ..) = leader_and_followers(test).await;
        remove_voter(test, leader, Interruption::None).await?;
        test.wait(FAULT_INTERVAL).await;
        add_voters(test, &[leader], Interruption::None).await?;
        test.wait(FAULT_INTERVAL).await;
    }
    Ok(())
}

/// Makes one random membership change or leadership transfer, leaving the cluster with three to five voters. Must not
/// be called while a fault is active.
pub(crate) async fn change_members_randomly(test: &mut TestRun, rng: &mut StdRng) -> io::Result<()> {
    let (leader, follower, _) = leader_and_followers(test).await;
    let node = if rng.random() { leader } else { follower };
    let interruption = *[Interruption::None, Interruption::LeaderFails]
        .choose(rng)
        .expect("never empty");
    let (voters, spares) = (test.cluster.all_nodes(), Vec::from_iter(test.cluster.spares.clone()));
    let grows = voters.len() <= 3 || !spares.is_empty() && rng.random();
    match rng.random_range(0..10) {
        0..5 if grows => add_voters(test, &spares[..rng.random_range(1..=spares.len())], interruption).await,
        0..5 => remove_voter(test, node, interruption).await,
        5 => replace_disk(test, node).await,
        6 => roll_back_disk(test, follower).await,
        7 => move_nodes(test, &[node]).await,
        8 => move_nodes(test, &voters).await,
        _ => transfer_leadership(test, follower).await,
    }
}

/// Kills `nodes`, checks that the remaining nodes still have a quorum, and restarts the killed nodes.
async fn check_quorum_without(test: &mut TestRun, nodes: &[usize]) -> io::Result<()> {
    let fault = kill_nodes(test, "kill", nodes).await;
    let mut survivors = test.cluster.all_nodes();
    survivors.retain(|node| !nodes.contains(node));
    if let Err(reason) = test.cluster.wait_ready(&survivors, FAULT_INTERVAL * 15).await {
        test.results.add_violation("M6", reason);
    }
    test.wait(FAULT_INTERVAL * 3).await;
    restart_nodes(test, nodes, fault).await
}
