//! Regression tests for bugs seen in other systems: snapshots corrupted or truncated in transit, and reads that return
//! uncommitted entries.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the output helps debug failures"
)]

use std::{path::Path, time::Duration};

use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use prost::Message as _;
use rand::Rng as _;
use roster_core::{
    model::{LogIndex, NodeId, Scope, Selector, Term},
    watch::Start,
    wire::internal::{self, SnapshotChunk, SnapshotHead, snapshot_chunk::Chunk},
};
use roster_raft::peer::Consensus as _;

use crate::cluster::{
    harness::{
        in_process::{Cluster, Settings, eventually},
        seeded_rng,
    },
    writes::registration_entry,
};

/// Makes the leader take a snapshot, and waits until its log is purged beyond `index`. Returns the last log index.
async fn snapshot_and_purge(cluster: &Cluster, index: LogIndex) -> LogIndex {
    let (leader, _) = cluster.leader().await;
    let last = cluster.trigger_snapshot(leader).await;
    cluster.node(leader).wait_until_purged(index).await;
    last
}

/// Returns the bytes of the only snapshot in a data directory.
fn read_snapshot(directory: &Path) -> Vec<u8> {
    let files = std::fs::read_dir(directory.join("snapshots")).unwrap();
    let complete = files
        .map(|file| file.unwrap().path())
        .find(|path| path.extension().is_some_and(|it| it == "snapshot"));
    std::fs::read(complete.expect("snapshot exists")).unwrap()
}

/// Sends `bytes` to node `to` as a snapshot of `claimed_size` bytes. Returns true if the node accepts it.
async fn send_snapshot(
    cluster: &Cluster,
    to: usize,
    from: NodeId,
    term: Term,
    bytes: &[u8],
    claimed_size: usize,
) -> bool {
    let length = u32::from_le_bytes(bytes[..4].try_into().unwrap()) as usize;
    let meta = internal::SnapshotMeta::decode(&bytes[4..4 + length]).ok();
    let head = SnapshotHead {
        vote: Some(internal::Vote {
            term: term.0,
            node_id: from.0,
            committed: true,
        }),
        meta,
        size_bytes: claimed_size as u64,
    };
    let pieces = bytes
        .chunks(10_000)
        .map(|piece| Chunk::Data(Bytes::copy_from_slice(piece)));
    let chunks: Vec<_> = [Chunk::Head(head)]
        .into_iter()
        .chain(pieces)
        .map(|chunk| Ok(SnapshotChunk { chunk: Some(chunk) }))
        .collect();
    let result = cluster
        .node(to)
        .raft
        .install_snapshot(from, stream::iter(chunks).boxed())
        .await;
    result.is_ok()
}

#[tokio::test]
async fn damaged_snapshot_is_rejected() {
    let cluster = Cluster::with_settings(3, Settings::short_log(10)).await;
    let last = cluster.register(0..200).await;
    cluster.assert_equal_states_at(last).await;
    cluster.trigger_snapshot(0).await;
    for node in cluster.running_nodes() {
        node.wait_until_purged(LogIndex(100)).await;
    }
    let (leader, term) = cluster.leader().await;
    let follower = cluster.follower().await;
    let sender = cluster.node(leader).node_id;
    let intact = read_snapshot(&cluster.data_dir_path(leader));
    let before = cluster.node(follower).serialized_state();

    let mut rng = seeded_rng();
    for _ in 0..40 {
        let mut damaged = intact.clone();
        // Leave the 4-byte length prefix intact: `send_snapshot` needs it to extract the metadata.
        let offset = rng.random_range(4..damaged.len());
        damaged[offset] ^= 1 << rng.random_range(0..8);
        assert!(
            !send_snapshot(&cluster, follower, sender, term, &damaged, intact.len()).await,
            "accepted a flipped bit in byte {offset} of {}",
            intact.len()
        );
    }
    for _ in 0..10 {
        let truncated_len = rng.random_range(2_000..intact.len());
        assert!(
            !send_snapshot(&cluster, follower, sender, term, &intact[..truncated_len], intact.len()).await,
            "accepted {truncated_len} of {} bytes",
            intact.len()
        );
    }
    assert_eq!(cluster.node(follower).serialized_state(), before);
    assert!(
        send_snapshot(&cluster, follower, sender, term, &intact, intact.len()).await,
        "rejected the intact snapshot"
    );
    let last = cluster.register(200..210).await;
    cluster.assert_equal_states_at(last).await;
}

#[tokio::test]
async fn snapshot_install_is_atomic_across_kills() {
    const ROUNDS: u64 = 15;
    const WRITES_PER_ROUND: u64 = 120;
    let mut rng = seeded_rng();
    let mut cluster = Cluster::with_settings(3, Settings::short_log(10)).await;
    let mut last = cluster.register(0..WRITES_PER_ROUND).await;
    cluster.assert_equal_states_at(last).await;
    let follower = cluster.follower().await;
    let mut installed = 0;
    for round in 1..=ROUNDS {
        let before = cluster.node(follower).hub.view().state.revision();
        cluster.kill(follower);
        last = cluster
            .register(round * WRITES_PER_ROUND..(round + 1) * WRITES_PER_ROUND)
            .await;
        last = snapshot_and_purge(&cluster, LogIndex(last.0 - 50)).await;
        cluster.start(follower).await;
        // Sleep for a random time, so that the next kill can land at any stage of the snapshot transfer or install.
        tokio::time::sleep(Duration::from_micros(rng.random_range(0..500_000))).await;
        let view = cluster.node(follower).hub.view();
        // Each registration adds one revision and one instance, so the two counts match unless a snapshot was partially
        // installed.
        assert_eq!(
            view.state.instance_count() as u64,
            view.state.revision().0,
            "round {round}"
        );
        installed += u64::from(view.state.revision() > before);
    }
    println!("the snapshot was installed before the kill in {installed} of {ROUNDS} rounds");
    cluster.assert_equal_states_at(last).await;
}

#[tokio::test]
async fn uncommitted_entries_are_never_visible() {
    let mut cluster = Cluster::with_size(3).await;
    let last = cluster.register(0..10).await;
    cluster.assert_equal_states_at(last).await;
    let (leader, term) = cluster.leader().await;
    let others: Vec<usize> = (0..3).filter(|&node_index| node_index != leader).collect();
    let node = cluster.node(leader);
    let (raft, hub) = (node.raft.clone(), node.hub.clone());
    let everything = Selector {
        namespace: None,
        scope: Scope::All,
        serving: false,
        matches: vec![],
    };
    let mut watch = hub.watch(everything, Start::Now).unwrap();
    others.iter().for_each(|&node_index| cluster.kill(node_index));
    // Only the leader appends these entries.
    let proposals: Vec<_> = (10..30)
        .map(|number| raft.propose(term, registration_entry(number)))
        .collect();
    let before = hub.view();
    let appended = eventually("the leader appends the entries", async || {
        Some(raft.status().last_log_index).filter(|newest| *newest > last)
    })
    .await;
    let deadline = std::time::Instant::now() + Duration::from_secs(2);
    while std::time::Instant::now() < deadline {
        assert_eq!(
            hub.view().state.revision(),
            before.state.revision(),
            "a read returned an uncommitted entry"
        );
        assert!(
            watch.next().now_or_never().is_none(),
            "a watch delivered an uncommitted entry"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    for node_index in others {
        cluster.start(node_index).await;
    }
    let last = cluster.register(30..31).await;
    cluster.assert_equal_states_at(last).await;
    let mut committed = 0;
    for proposal in proposals {
        committed += u64::from(proposal.await.is_ok());
    }
    let instances = hub.view().state.instance_count() as u64;
    println!("appended through {appended}, {committed} of 20 entries committed, {instances} instances");
    assert!(instances >= 11 + committed, "an acknowledged entry is missing");
}
