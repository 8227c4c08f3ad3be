//! Tests a cluster of Raft nodes in one process, with real sockets and disks.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the output helps debug failures"
)]

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use rand::Rng as _;
use roster_core::model::{LogIndex, NodeId, Revision, Term};
use roster_raft::{
    peer::Consensus as _,
    raft::{DiskSpace, ProposeError, ReadIndexError, Role},
};

use crate::cluster::{
    harness::{
        copy_dir,
        in_process::{Cluster, Settings, eventually},
        seeded_rng,
    },
    writes::registration_entry,
};

/// The number of times the test measures how quickly the leader reconnects to a restarted peer.
const RECONNECT_SAMPLES: usize = 21;

#[tokio::test]
async fn all_nodes_apply_the_same_entries() {
    let cluster = Cluster::with_size(3).await;
    let start = Instant::now();
    let last = cluster.register(0..1_000).await;
    println!("1,000 entries in {:?}", start.elapsed());
    cluster.assert_equal_states_at(last).await;
    for node in cluster.running_nodes() {
        assert_eq!(node.hub.view().state.instance_count(), 1_000);
        assert_eq!(node.hub.view().state.revision(), Revision(1_000));
        assert_eq!(node.raft.members(), cluster.members());
    }
}

#[tokio::test]
async fn restarted_follower_catches_up_from_log() {
    let mut cluster = Cluster::with_size(3).await;
    let before = cluster.register(0..300).await;
    cluster.assert_equal_states_at(before).await;
    let follower = cluster.follower().await;
    cluster.kill(follower);
    let last = cluster.register(300..600).await;
    cluster.start(follower).await;
    cluster.assert_equal_states_at(last).await;
    assert_eq!(
        cluster.node(follower).raft.status().snapshot_index,
        None,
        "the follower should have caught up without a snapshot"
    );
}

#[tokio::test]
async fn unreachable_node_is_retried_with_backoff() {
    let mut cluster = Cluster::with_size(3).await;
    cluster.register(0..10).await;
    let follower = cluster.follower().await;
    cluster.kill(follower);
    cluster.register(10..20).await;
    let before = cluster.connection_attempts.load(Ordering::Relaxed);
    tokio::time::sleep(Duration::from_secs(2)).await;
    let attempts = cluster.connection_attempts.load(Ordering::Relaxed) - before;
    // Expect a connection attempt every 100 ms for heartbeats and every 200 ms for replication, plus a few for
    // forwarding and elections.
    assert!(attempts < 100, "{attempts} connection attempts within two seconds");
    cluster.start(follower).await;
    let last = cluster.register(20..30).await;
    cluster.assert_equal_states_at(last).await;
}

#[tokio::test]
#[ignore = "full tier: asserts a latency"]
async fn leader_reconnects_immediately_when_peer_starts() {
    let mut cluster = Cluster::with_size(3).await;
    cluster.register(0..10).await;
    let follower = cluster.follower().await;
    cluster.kill(follower);
    cluster.register(10..20).await;
    let (leader, _) = cluster.leader().await;
    let (leader, follower_id) = (&cluster.node(leader).raft, cluster.members()[follower].node_id);
    let mut latencies = Vec::new();
    for _ in 0..RECONNECT_SAMPLES {
        let (before, started_at) = (cluster.connection_attempts.load(Ordering::Relaxed), Instant::now());
        leader.peer_started(follower_id).await;
        eventually("heartbeats and the log stream connect", async || {
            (cluster.connection_attempts.load(Ordering::Relaxed) >= before + 2).then_some(())
        })
        .await;
        latencies.push(started_at.elapsed());
    }
    // If the leader ignored `peer_started`, it would take up to 100 ms to reconnect for heartbeats, and 50 to 200 ms
    // for replication.
    latencies.sort();
    assert!(
        latencies[RECONNECT_SAMPLES / 2] < Duration::from_millis(30),
        "{latencies:?}"
    );
}

#[tokio::test]
async fn peer_startup_triggers_election_if_leaderless() {
    let mut settings = Settings::default();
    // No election timeout expires during the test.
    settings.timings.election_min = Duration::from_secs(3_600);
    settings.timings.election_max = Duration::from_secs(4_000);
    let mut cluster = Cluster::with_settings(3, settings).await;
    let last = cluster.register(0..10).await;
    cluster.assert_equal_states_at(last).await;
    for node_index in 0..3 {
        cluster.kill(node_index);
    }
    for node_index in [2, 1] {
        cluster.start(node_index).await;
    }
    assert_eq!(cluster.node(2).raft.leadership().borrow().leader, None);
    cluster.node(2).raft.peer_started(NodeId(2)).await;
    // Both first wait for the third voter's report on their logs, so either may win.
    let (leader, term) = cluster.leader().await;

    // `peer_started` must not trigger an election while there is a leader.
    cluster.start(0).await;
    for node_index in [0, 1, 2] {
        cluster.node(node_index).raft.peer_started(NodeId(1)).await;
    }
    let last = cluster.register(10..20).await;
    cluster.assert_equal_states_at(last).await;
    assert_eq!(cluster.leader().await, (leader, term));
}

#[tokio::test]
async fn follower_behind_purged_log_receives_snapshot() {
    let mut cluster = Cluster::with_settings(3, Settings::short_log(10)).await;
    let before = cluster.register(0..100).await;
    cluster.assert_equal_states_at(before).await;
    let follower = cluster.follower().await;
    cluster.kill(follower);

    cluster.register(100..1_000).await;
    let (leader, _) = cluster.leader().await;
    let last = cluster.trigger_snapshot(leader).await;
    cluster.node(leader).wait_until_purged(before).await;
    cluster.start(follower).await;
    cluster.assert_equal_states_at(last).await;
    eventually("the follower reports its snapshot", async || {
        cluster
            .node(follower)
            .raft
            .status()
            .snapshot_index
            .filter(|installed| *installed > before)
    })
    .await;

    // The node restarts from the snapshot that it has installed.
    cluster.kill(follower);
    let last = cluster.register(1_000..1_100).await;
    cluster.start(follower).await;
    cluster.assert_equal_states_at(last).await;

    // A leaked file descriptor would keep a replaced snapshot's disk space from being freed.
    cluster.trigger_snapshot(follower).await;
    eventually("a newer snapshot", async || {
        let newest = cluster.node(follower).raft.status().snapshot_index;
        newest.filter(|newest| *newest >= last)
    })
    .await;
    eventually("deleted snapshots are closed", async || {
        deleted_files_still_open(&cluster.data_dir_path(follower).join("snapshots"))
            .is_empty()
            .then_some(())
    })
    .await;
}

/// Returns the deleted files under `directory` that this process still has open.
fn deleted_files_still_open(directory: &Path) -> Vec<PathBuf> {
    let open = std::fs::read_dir("/proc/self/fd").unwrap();
    // Skip descriptors that are closed while we iterate.
    let files = open.filter_map(|descriptor| std::fs::read_link(descriptor.ok()?.path()).ok());
    files
        .filter(|file| file.starts_with(directory) && file.to_string_lossy().ends_with(" (deleted)"))
        .collect()
}

#[tokio::test]
async fn acknowledged_writes_survive_killing_all_nodes() {
    let mut cluster = Cluster::with_size(3).await;
    let last = cluster.register(0..200).await;
    (0..3).for_each(|node_index| cluster.kill(node_index));
    for node_index in 0..3 {
        cluster.start(node_index).await;
    }
    cluster.leader().await;
    cluster.assert_equal_states_at(last).await;
    let last = cluster.register(200..210).await;
    cluster.assert_equal_states_at(last).await;
    assert_eq!(cluster.node(0).hub.view().state.instance_count(), 210);
}

#[tokio::test]
#[ignore = "full tier: asserts a latency"]
async fn killed_leader_is_replaced_quickly() {
    let mut cluster = Cluster::with_size(3).await;
    cluster.register(0..50).await;
    let (leader, term) = cluster.leader().await;
    cluster.kill(leader);
    let killed = Instant::now();
    let (_, next) = cluster.leader().await;
    let duration = killed.elapsed();
    println!("elected a new leader after {duration:?}");
    assert!(next > term);
    // Failover takes about half a second on an idle machine. The limit allows for a heavily loaded one.
    assert!(duration < Duration::from_secs(5), "{duration:?}");
    let last = cluster.register(50..60).await;
    cluster.assert_equal_states_at(last).await;
}

#[tokio::test]
async fn proposal_for_another_term_is_rejected() {
    let cluster = Cluster::with_size(3).await;
    let (leader, term) = cluster.leader().await;
    for other in [Term(term.0 - 1), Term(term.0 + 1)] {
        let rejected = cluster
            .node(leader)
            .raft
            .propose(other, registration_entry(7))
            .await
            .unwrap_err();
        assert!(matches!(rejected, ProposeError::NotLeader), "{rejected:?}");
    }
    let follower = cluster.follower().await;
    let rejected = cluster
        .node(follower)
        .raft
        .propose(term, registration_entry(7))
        .await
        .unwrap_err();
    assert_eq!(rejected, ProposeError::NotLeader);
    let last = cluster.register(0..1).await;
    cluster.assert_equal_states_at(last).await;
    assert_eq!(cluster.node(0).hub.view().state.instance_count(), 1);
}

#[tokio::test]
async fn entries_are_appended_in_call_order() {
    let cluster = Cluster::with_size(1).await;
    let (leader, term) = cluster.leader().await;
    let raft = &cluster.node(leader).raft;
    let proposals: Vec<_> = (0..20)
        .map(|number| raft.propose(term, registration_entry(number)))
        .collect();
    let mut indexes = Vec::new();
    for proposal in proposals.into_iter().rev() {
        indexes.push(proposal.await.unwrap().index);
    }
    assert!(
        indexes.is_sorted_by(|later, earlier| later.0 == earlier.0 + 1),
        "{indexes:?}"
    );
    // A single node is always its own quorum.
    assert!(
        raft.last_quorum_ack()
            .is_some_and(|ack| ack.elapsed() < Duration::from_secs(1))
    );
}

#[tokio::test]
async fn abandoned_proposal_is_still_applied() {
    let cluster = Cluster::with_size(1).await;
    let (leader, term) = cluster.leader().await;
    drop(cluster.node(leader).raft.propose(term, registration_entry(1)));
    eventually("the entry is applied", async || {
        (cluster.node(leader).hub.view().state.instance_count() == 1).then_some(())
    })
    .await;
}

#[tokio::test]
async fn leader_without_quorum_rejects_proposals_and_reads() {
    let mut cluster = Cluster::with_size(3).await;
    cluster.register(0..10).await;
    let (leader, term) = cluster.leader().await;
    let raft = cluster.node(leader).raft.clone();
    let index = raft.read_index().await.unwrap();
    assert!(index >= LogIndex(10));
    for node_index in (0..3).filter(|&node_index| node_index != leader) {
        cluster.kill(node_index);
    }
    eventually("the last quorum acknowledgement is stale", async || {
        raft.last_quorum_ack()
            .is_none_or(|ack| ack.elapsed() > Duration::from_secs(1))
            .then_some(())
    })
    .await;
    let rejected = raft.propose(term, registration_entry(99)).await.unwrap_err();
    assert!(
        matches!(rejected, ProposeError::NoQuorum | ProposeError::NotLeader),
        "{rejected:?}"
    );
    let rejected = raft.read_index().await.unwrap_err();
    assert!(
        matches!(rejected, ReadIndexError::NoQuorum | ReadIndexError::NotLeader),
        "{rejected:?}"
    );

    for node_index in (0..3).filter(|&node_index| node_index != leader) {
        cluster.start(node_index).await;
    }
    let last = cluster.register(10..20).await;
    cluster.assert_equal_states_at(last).await;
    assert_eq!(
        cluster.node(0).hub.view().state.instance_count(),
        20,
        "a rejected entry was applied"
    );
}

#[tokio::test]
async fn requesting_follower_counts_towards_read_quorum() {
    let mut cluster = Cluster::with_size(3).await;
    // Write several batches, so that the followers acknowledge entries after these have been committed.
    for numbers in [0..10, 10..20] {
        let last = cluster.register(numbers).await;
        cluster.assert_equal_states_at(last).await;
    }
    let last = cluster.register(20..21).await;
    cluster.assert_equal_states_at(last).await;
    let (leader, term) = cluster.leader().await;
    let follower = cluster.follower().await;
    let (raft, id) = (cluster.node(leader).raft.clone(), cluster.node(leader).node_id);
    let (other, other_id) = (&cluster.node(follower).raft, cluster.node(follower).node_id);
    assert!(other.confirm_leader(term, id) >= Some(last));
    assert!(raft.confirm_leader(term, id).is_some(), "a leader confirms itself");
    assert_eq!(
        other.confirm_leader(term, other_id),
        None,
        "the follower voted for another leader"
    );
    assert_eq!(other.confirm_leader(Term(term.0 - 1), id), None);
    assert_eq!(other.confirm_leader(Term(term.0 + 1), id), None);
    // A follower can apply entries before it has synced and acknowledged them.
    eventually("the leader has recorded the follower's acknowledgements", async || {
        (!raft.is_log_intact(other_id, LogIndex(1))).then_some(())
    })
    .await;

    // By requesting a read index, a follower also confirms that it still recognizes the leader. That follower and the
    // leader form a quorum, so the request succeeds even though the leader can't contact any follower.
    for node_index in (0..3).filter(|&node_index| node_index != leader) {
        cluster.kill(node_index);
    }
    assert!(raft.read_index_for(other_id, term, last).await.unwrap() >= last);
    for (term, voter) in [
        (Term(term.0 + 1), other_id),
        (Term(term.0 - 1), other_id),
        (term, id),
        (term, NodeId(9)),
    ] {
        let rejected = raft.read_index_for(voter, term, last).await.unwrap_err();
        assert!(
            matches!(rejected, ReadIndexError::NoQuorum | ReadIndexError::NotLeader),
            "term {term}, voter {voter}: {rejected:?}"
        );
    }
    // A follower that is missing entries it had acknowledged has lost data. The leader must not count that follower
    // towards the quorum.
    raft.read_index_for(other_id, term, LogIndex(1)).await.unwrap_err();
    assert!(raft.read_index_for(other_id, term, last).await.unwrap() >= last);

    cluster.start(follower).await;
    let confirmed = eventually("the follower has checked its log", async || {
        cluster.node(follower).raft.confirm_leader(term, id)
    });
    assert!(confirmed.await >= last, "the vote survived the restart");
}

#[tokio::test]
async fn voters_reject_old_leader_after_election() {
    let cluster = Cluster::with_size(3).await;
    let last = cluster.register(0..10).await;
    cluster.assert_equal_states_at(last).await;
    let (old_leader, term) = cluster.leader().await;
    let (raft, id) = (&cluster.node(old_leader).raft, cluster.node(old_leader).node_id);
    assert!(raft.transfer_leadership(Duration::from_secs(10)).await);
    let (_, later) = cluster.leader().await;
    assert!(later > term, "{later}");
    // The two nodes that elected the new leader must reject the old one. The third node may not know the new term yet.
    let rejecting = cluster
        .running_nodes()
        .filter(|node| node.raft.confirm_leader(term, id).is_none());
    assert!(rejecting.count() >= 2);
    for voter in cluster.running_nodes().filter(|node| node.node_id != id) {
        match raft.read_index_for(voter.node_id, term, last).await {
            Err(rejected) => assert!(matches!(rejected, ReadIndexError::NotLeader), "{rejected:?}"),
            // On a busy machine, the former leader may have been elected again.
            Ok(index) => assert!(
                raft.leadership().borrow().lead.is_some_and(|lead| lead.term > term),
                "{index:?}"
            ),
        }
    }
}

/// Returns the number in an instance's id.
fn instance_number(id: impl AsRef<str>) -> u64 {
    id.as_ref().trim_start_matches('i').parse().unwrap()
}

/// The number of times nodes are killed mid-write and restarted.
const KILL_ROUNDS: u64 = 12;
/// The number of entries that are proposed in each round.
const WRITES_PER_ROUND: u64 = 60;

#[tokio::test]
async fn acknowledged_writes_survive_random_kills() {
    let mut rng = seeded_rng();
    // The threshold is low enough that several of the rounds below trigger a snapshot.
    let settings = Settings {
        snapshot_after_bytes: 4_096,
        ..Settings::short_log(40)
    };
    let mut cluster = Cluster::with_settings(3, settings).await;
    let mut acknowledged = BTreeSet::new();
    let mut rejected = BTreeSet::new();
    for round in 0..KILL_ROUNDS {
        let numbers = round * WRITES_PER_ROUND..(round + 1) * WRITES_PER_ROUND;
        let (leader, term) = cluster.leader().await;
        let raft = cluster.node(leader).raft.clone();
        let proposals: Vec<_> = numbers
            .map(|number| (number, raft.propose(term, registration_entry(number))))
            .collect();
        // Kill up to two nodes while the proposals are in flight.
        let wait = Duration::from_micros(rng.random_range(0..8_000));
        tokio::time::sleep(wait).await;
        drop(raft);
        let killed_nodes = BTreeSet::from([rng.random_range(0..3), rng.random_range(0..3)]);
        killed_nodes.iter().for_each(|&node_index| cluster.kill(node_index));
        for (number, proposal) in proposals {
            match tokio::time::timeout(Duration::from_millis(100), proposal).await {
                Ok(Ok(_committed)) => drop(acknowledged.insert(number)),
                Ok(Err(ProposeError::NotLeader | ProposeError::NoQuorum)) => drop(rejected.insert(number)),
                Ok(Err(ProposeError::Unknown | ProposeError::ShuttingDown)) | Err(_) => {}
            }
        }
        for node_index in killed_nodes {
            cluster.start(node_index).await;
        }
    }
    let end = KILL_ROUNDS * WRITES_PER_ROUND;
    let last = cluster.register(end..end + 1).await;
    cluster.assert_equal_states_at(last).await;
    let registered: BTreeSet<u64> = cluster.node(0).instance_ids().map(instance_number).collect();
    println!(
        "{} acknowledged, {} rejected, {} registered",
        acknowledged.len(),
        rejected.len(),
        registered.len()
    );
    assert!(
        acknowledged.is_subset(&registered),
        "acknowledged but lost: {:?}",
        acknowledged.difference(&registered)
    );
    assert!(
        rejected.is_disjoint(&registered),
        "rejected but applied: {:?}",
        rejected.intersection(&registered)
    );
}

#[tokio::test]
async fn leadership_is_transferred_on_request() {
    let cluster = Cluster::with_size(3).await;
    cluster.register(0..10).await;
    let (leader, term) = cluster.leader().await;
    assert!(
        cluster
            .node(leader)
            .raft
            .transfer_leadership(Duration::from_secs(20))
            .await
    );
    let (next, later) = eventually("another node becomes leader", async || {
        let (node_index, current_term) = cluster.leader().await;
        (current_term > term).then_some((node_index, current_term))
    })
    .await;
    assert!(next != leader && later > term);
    let last = cluster.register(10..20).await;
    cluster.assert_equal_states_at(last).await;
}

#[tokio::test]
async fn leader_tracks_disk_space_of_voters() {
    let cluster = Cluster::with_size(3).await;
    cluster.register(0..10).await;
    let (leader, _) = cluster.leader().await;
    let leader = &cluster.node(leader).raft;
    let followers: Vec<_> = cluster
        .running_nodes()
        .filter(|node| node.raft.status().role != Role::Leader)
        .collect();
    assert!(leader.quorum_has_space());
    followers[0].raft.set_disk_space(DiskSpace::Full);
    followers[1].raft.set_disk_space(DiskSpace::Full);
    eventually("no quorum has space", async || {
        (!leader.quorum_has_space()).then_some(())
    })
    .await;
    followers[0].raft.set_disk_space(DiskSpace::Low);
    eventually("a quorum has space", async || leader.quorum_has_space().then_some(())).await;

    assert!(leader.transfer_leadership(Duration::from_secs(20)).await);
    eventually("the voter with free disk space becomes leader", async || {
        (followers[0].raft.status().role == Role::Leader).then_some(())
    })
    .await;
}

#[tokio::test]
async fn node_without_disk_space_is_excluded_from_quorum() {
    let mut cluster = Cluster::with_size(3).await;
    let last = cluster.register(0..10).await;
    cluster.assert_equal_states_at(last).await;
    let (leader, _) = cluster.leader().await;
    let [exhausted, other] = [1, 2].map(|offset| (leader + offset) % 3);
    cluster.node(exhausted).raft.set_disk_space(DiskSpace::Exhausted);
    let last = cluster.register(10..20).await;
    cluster.node(other).wait_until_applied(last).await;
    cluster.kill(other);
    let leader = &cluster.node(leader).raft;
    eventually("the last quorum acknowledgement is stale", async || {
        let ack = leader.last_quorum_ack();
        ack.is_none_or(|ack| ack.elapsed() > Duration::from_secs(1))
            .then_some(())
    })
    .await;
}

#[tokio::test]
async fn follower_without_disk_space_does_not_block_log_purge() {
    let cluster = Cluster::with_settings(3, Settings::short_log(1)).await;
    let last = cluster.register(0..10).await;
    cluster.assert_equal_states_at(last).await;
    let (leader, _) = cluster.leader().await;
    let exhausted = cluster.node(cluster.follower().await);
    exhausted.set_disk_full(true);
    let unconfirmed = cluster.register(10..20).await;
    eventually("the follower has entries that it can't store", async || {
        (exhausted.raft.status().last_log_index >= unconfirmed).then_some(())
    })
    .await;
    exhausted.raft.set_disk_space(DiskSpace::Exhausted);

    cluster.register(20..100).await;
    let last = cluster.trigger_snapshot(leader).await;
    cluster.node(leader).wait_until_purged(unconfirmed).await;

    exhausted.set_disk_full(false);
    exhausted.raft.set_disk_space(DiskSpace::Enough);
    cluster.assert_equal_states_at(last).await;
}

#[tokio::test]
async fn leader_that_cannot_write_steps_down_even_if_all_disks_are_full() {
    let cluster = Cluster::with_size(3).await;
    let last = cluster.register(0..10).await;
    cluster.assert_equal_states_at(last).await;
    let (old_leader, term) = cluster.leader().await;
    for node_index in 0..3 {
        cluster.node(node_index).raft.set_disk_space(DiskSpace::Full);
    }
    cluster.node(old_leader).raft.set_disk_space(DiskSpace::Exhausted);
    eventually("another node becomes leader", async || {
        let (leader, later) = cluster.leader().await;
        (leader != old_leader && later > term).then_some(())
    })
    .await;
}

#[tokio::test]
async fn leader_with_full_disk_transfers_its_leadership() {
    let cluster = Cluster::with_size(3).await;
    let last = cluster.register(0..10).await;
    cluster.assert_equal_states_at(last).await;
    let (old_leader, term) = cluster.leader().await;
    cluster.node(old_leader).raft.set_disk_space(DiskSpace::Full);
    eventually("another node becomes leader", async || {
        let (leader, later) = cluster.leader().await;
        (leader != old_leader && later > term).then_some(())
    })
    .await;
    let last = cluster.register(10..20).await;
    cluster.assert_equal_states_at(last).await;
}

#[tokio::test]
async fn follower_that_lost_entries_is_quarantined() {
    let mut cluster = Cluster::with_size(3).await;
    let backup_index = cluster.register(0..20).await;
    cluster.assert_equal_states_at(backup_index).await;
    let (leader, term) = cluster.leader().await;
    let follower = cluster.follower().await;
    cluster.kill(follower);
    let backup = cluster.data_dir_path(follower).with_extension("backup");
    drop(cluster.open_data_dir(follower).await);
    copy_dir(&cluster.data_dir_path(follower), &backup).unwrap();
    cluster.start(follower).await;
    let acknowledged_index = cluster.register(20..200).await;
    cluster.assert_equal_states_at(acknowledged_index).await;
    // The follower may apply an entry before its acknowledgement reaches the leader.
    let id = cluster.node(follower).node_id;
    eventually("the leader receives the acknowledgement", async || {
        let (leader, _) = cluster.leader().await;
        let matched = cluster.node(leader).raft.status().matched_indexes.remove(&id);
        (matched >= Some(acknowledged_index)).then_some(())
    })
    .await;

    cluster.kill(follower);
    drop(cluster.open_data_dir(follower).await);
    std::fs::remove_dir_all(cluster.data_dir_path(follower)).unwrap();
    copy_dir(&backup, &cluster.data_dir_path(follower)).unwrap();
    cluster.start(follower).await;
    // The other nodes carry on, and the leader stops replicating to the follower.
    let last = cluster.register(200..300).await;
    let (current_leader, current_term) = cluster.leader().await;
    for node_index in (0..3).filter(|&node_index| node_index != follower) {
        cluster.node(node_index).wait_until_applied(last).await;
    }
    if (current_leader, current_term) == (leader, term) {
        assert!(
            cluster.node(follower).applied_index() <= backup_index,
            "{:?}",
            cluster.node(follower).raft.status()
        );
    }
}

#[tokio::test]
async fn member_that_missed_bootstrap_votes_once_reachable() {
    let mut cluster = Cluster::stopped(3);
    for node_index in 0..2 {
        cluster.start(node_index).await;
    }
    let members = cluster.members().to_vec();
    cluster.node(0).raft.initialize(&members).await.unwrap();
    cluster.register(0..10).await;
    let (leader, _) = cluster.leader().await;
    cluster.kill(leader);
    cluster.start(2).await;
    let last = cluster.register(10..20).await;
    cluster.assert_equal_states_at(last).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_initial_election_is_retried() {
    let mut cluster = Cluster::stopped(3);
    cluster.settings.timings.election_min = Duration::from_secs(500);
    cluster.settings.timings.election_max = Duration::from_secs(600);
    cluster.start(0).await;
    cluster.node(0).raft.initialize(cluster.members()).await.unwrap();
    eventually("the first two elections fail", async || {
        (cluster.connection_attempts.load(Ordering::Relaxed) >= 4).then_some(())
    })
    .await;
    cluster.start(1).await;
    assert_eq!(cluster.leader().await.0, 0);
}
