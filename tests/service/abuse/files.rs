//! Floods of connections to a node with a low file descriptor limit. If the database can't open its next file, the node
//! stops. If other nodes can't connect, the node drops out of the cluster.

use std::{net::SocketAddr, time::Duration};

use futures_util::future::join_all;
use tokio::time::Instant;

use super::{canary::Canary, frames::RawConnection};
use crate::harness::processes::{Cluster, TIMEOUT};

/// The file descriptor limit. It suffices for the database, the connections between nodes and some clients.
const FILES_MAX: u32 = 512;
/// The duration of the flood of silent connections.
const FLOOD_DURATION: Duration = Duration::from_secs(12);
/// The number of client connections, which exceeds `FILES_MAX`.
const CONNECTIONS: usize = 2_000;

/// Opens connections that start HTTP/2 and then only answer pings. Closed connections are opened again.
async fn flood_with_pings(address: SocketAddr, duration: Duration) {
    let one = async || {
        let until = Instant::now() + duration;
        while Instant::now() < until {
            if let Ok(mut connection) = RawConnection::open_http2(address).await {
                connection.until_closed(true, until - Instant::now()).await;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    join_all((0..CONNECTIONS).map(|_| one())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_flood_leaves_enough_files_for_node() {
    let mut cluster = Cluster::stopped(3);
    for node in &mut cluster.nodes {
        node.start_with_file_limit(FILES_MAX);
    }
    for node in &cluster.nodes {
        node.wait_ready().await;
    }
    let canary = Canary::start(&cluster).await;
    let at = cluster.leader().await;
    let client: SocketAddr = cluster.nodes[at].addresses.client;
    let pressing = tokio::spawn(flood_with_pings(client, Duration::from_secs(4)));

    tokio::time::sleep(Duration::from_millis(500)).await;
    let open = std::fs::read_dir(format!("/proc/{}/fd", cluster.nodes[at].pid()))
        .expect("the node is running")
        .count();
    assert!(open > 100, "only {open} files are open");
    assert!(
        open < 400,
        "{open} of {FILES_MAX} files are open, so the node has too few left"
    );
    pressing.await.expect("the task doesn't panic");
    let seen = canary.stop().await;
    println!("{open} of {FILES_MAX} files open; canary: {seen:?}");
    assert!(seen.failed.len() * 10 < seen.calls, "{:#?}", seen.failed);

    let until = Instant::now() + TIMEOUT;
    while cluster.nodes[at]
        .registry()
        .await
        .list(crate::support::list_all())
        .await
        .is_err()
    {
        assert!(
            Instant::now() < until,
            "the node accepts no new client\n{}",
            cluster.logs()
        );
    }
    assert!(!cluster.logs().contains("cannot accept"), "{}", cluster.logs());
}

#[tokio::test(flavor = "multi_thread")]
async fn node_rejoins_during_flood_of_silent_connections() {
    let mut cluster = Cluster::start(3).await;
    let at = cluster.leader().await;
    let other = (at + 1) % 3;
    let peer: SocketAddr = cluster.nodes[at].addresses.peer;
    // They occupy all peer connections until the node closes them, and then connect again.
    let silent = tokio::spawn(async move {
        let one = async || {
            let until = Instant::now() + FLOOD_DURATION;
            while Instant::now() < until {
                if let Ok(mut connection) = RawConnection::open(peer).await {
                    connection.until_closed(false, FLOOD_DURATION).await;
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        join_all((0..200).map(|_| one())).await;
    });
    tokio::time::sleep(Duration::from_millis(500)).await;
    cluster.nodes[other].kill();
    cluster.nodes[other].start();
    cluster.nodes[other].wait_ready().await;
    assert!(!silent.is_finished(), "the node was ready only after the flood");
    silent.await.expect("the task doesn't panic");
}
