//! Regression tests for bugs seen in other systems: snapshots corrupted or truncated in transit, and reads that return
//! uncommitted entries.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the output helps to debug failures"
)]

use std::{path::Path, time::Duration};

use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use prost::Message as _;
use rand::Rng as _;
use roster::{
    model::{LogIndex, NodeId, Scope, Selector, Term},
    peer::Consensus as _,
    watch::Start,
    wire::internal::{self, SnapshotChunk, SnapshotHead, snapshot_chunk::Chunk},
};

use crate::{
    harness::{
        in_process::{Cluster, Settings, eventually},
        seeded_rng,
    },
    writes::register_entry,
};

/// Makes the leader take a snapshot, and waits until its log is purged beyond `index`. Returns the last log index.
async fn purge_beyond(cluster: &Cluster, index: LogIndex) -> LogIndex {
    let (leader, _) = cluster.leader().await;
    let last = cluster.provoke_snapshot(leader).await;
    cluster.node(leader).wait_until_purged(index).await;
    last
}

/// Returns the bytes of the only snapshot in a data directory.
fn snapshot_in(directory: &Path) -> Vec<u8> {
    let files = std::fs::read_dir(directory.join("snapshots")).unwrap();
    let complete = files
        .map(|file| file.unwrap().path())
        .find(|path| path.extension().is_some_and(|it| it == "snapshot"));
    std::fs::read(complete.expect("snapshot exists")).unwrap()
}

/// Sends `bytes` as a snapshot from the leader, advertising `claimed` as its size. Returns true if the node accepts it.
async fn send(cluster: &Cluster, to: usize, from: NodeId, term: Term, bytes: &[u8], claimed: usize) -> bool {
    let length = u32::from_le_bytes(bytes[..4].try_into().unwrap()) as usize;
    let meta = internal::SnapshotMeta::decode(&bytes[4..4 + length]).ok();
    let head = SnapshotHead {
        vote: Some(internal::Vote {
            term: term.0,
            node_id: from.0,
            committed: true,
        }),
        meta,
        size_bytes: claimed as u64,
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
    cluster.provoke_snapshot(0).await;
    for node in cluster.running() {
        node.wait_until_purged(LogIndex(100)).await;
    }
    let (leader, term) = cluster.leader().await;
    let follower = cluster.follower().await;
    let sender = cluster.node(leader).node_id;
    let intact = snapshot_in(&cluster.folder(leader));
    let before = cluster.node(follower).content();

    let mut rng = seeded_rng();
    for _ in 0..40 {
        let mut damaged = intact.clone();
        // Leave the 4-byte length prefix intact: `send` needs it to extract the metadata.
        let at = rng.random_range(4..damaged.len());
        damaged[at] ^= 1 << rng.random_range(0..8);
        assert!(
            !send(&cluster, follower, sender, term, &damaged, intact.len()).await,
            "accepted a flipped bit in byte {at} of {}",
            intact.len()
        );
    }
    for _ in 0..10 {
        let cut = rng.random_range(2_000..intact.len());
        assert!(
            !send(&cluster, follower, sender, term, &intact[..cut], intact.len()).await,
            "accepted {cut} of {} bytes",
            intact.len()
        );
    }
    assert_eq!(cluster.node(follower).content(), before);
    assert!(
        send(&cluster, follower, sender, term, &intact, intact.len()).await,
        "rejected the intact snapshot"
    );
    let last = cluster.register(200..210).await;
    cluster.assert_equal_states_at(last).await;
}

#[tokio::test]
async fn killed_follower_never_mixes_two_states() {
    const ROUNDS: u64 = 15;
    const WRITES: u64 = 120;
    let mut rng = seeded_rng();
    let mut cluster = Cluster::with_settings(3, Settings::short_log(10)).await;
    let mut last = cluster.register(0..WRITES).await;
    cluster.assert_equal_states_at(last).await;
    let follower = cluster.follower().await;
    let mut installed = 0;
    for round in 1..=ROUNDS {
        let before = cluster.node(follower).hub.view().state.revision();
        cluster.kill(follower);
        last = cluster.register(round * WRITES..(round + 1) * WRITES).await;
        last = purge_beyond(&cluster, LogIndex(last.0 - 50)).await;
        cluster.start(follower).await;
        // Sleep for a random time, so that the next kill can land at any stage of the snapshot transfer or install.
        tokio::time::sleep(Duration::from_micros(rng.random_range(0..500_000))).await;
        let view = cluster.node(follower).hub.view();
        // Each registration adds one revision and one instance. If two states were mixed, the numbers would differ.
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
    let others: Vec<usize> = (0..3).filter(|&at| at != leader).collect();
    let node = cluster.node(leader);
    let (raft, hub) = (node.raft.clone(), node.hub.clone());
    let everything = Selector {
        namespace: None,
        scope: Scope::All,
        serving: false,
        matches: vec![],
    };
    let mut watch = hub.watch(everything, Start::Now).unwrap();
    others.iter().for_each(|&at| cluster.kill(at));
    // Only the leader appends these entries.
    let proposals: Vec<_> = (10..30)
        .map(|number| raft.propose(term, register_entry(number)))
        .collect();
    let before = hub.view();
    let appended = eventually("the leader appends the entries", async || {
        Some(raft.status().last_log_index).filter(|newest| *newest > last)
    })
    .await;
    let until = std::time::Instant::now() + Duration::from_secs(2);
    while std::time::Instant::now() < until {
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
    for at in others {
        cluster.start(at).await;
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
