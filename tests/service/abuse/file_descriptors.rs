//! Floods a node with connections while its file descriptor limit is low. The node must keep descriptors in reserve: it
//! would exit if the database couldn't open a file, and drop out of the cluster if its peers couldn't connect.

use std::{net::SocketAddr, time::Duration};

use futures_util::future::join_all;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
    time::Instant,
};

use super::{canary::Canary, frames::RawConnection};
use crate::service::{
    harness::{
        poll,
        processes::{Cluster, Node, TIMEOUT},
    },
    support::list_all_request,
    tokens::SecuredCluster,
};

/// The file descriptor limit: enough for the database, peer connections and a few clients.
const FILE_DESCRIPTOR_LIMIT: u32 = 512;
/// The number of client connections that `FILE_DESCRIPTOR_LIMIT` leaves room for.
const CONNECTIONS_MAX: usize = 128;
/// The duration of the flood of connections that never send data.
const FLOOD_DURATION: Duration = Duration::from_secs(12);
/// The number of client connections, which exceeds `FILE_DESCRIPTOR_LIMIT`.
const FLOOD_CONNECTIONS: usize = 2_000;

/// Opens HTTP/2 connections that only acknowledge pings, and reconnects whenever one is closed.
async fn flood_with_pings(address: SocketAddr, duration: Duration) {
    let run_client = async || {
        let deadline = Instant::now() + duration;
        while Instant::now() < deadline {
            if let Ok(mut connection) = RawConnection::open_http2(address).await {
                connection.wait_for_close(true, deadline - Instant::now()).await;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    join_all((0..FLOOD_CONNECTIONS).map(|_| run_client())).await;
}

/// Waits until a node serves a call on a new connection.
async fn wait_for_new_client(node: &Node, timeout: Duration) {
    let list = async || node.registry().await.list(list_all_request()).await.ok();
    let attempt = async || tokio::time::timeout(Duration::from_secs(1), list()).await.ok()?;
    let response = poll(timeout, Duration::from_millis(20), attempt).await;
    assert!(
        response.is_some(),
        "the node doesn't accept new clients\n{}",
        node.log()
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: floods a node"]
async fn client_flood_does_not_exhaust_file_descriptors() {
    let mut cluster = Cluster::stopped(3);
    for node in &mut cluster.nodes {
        node.start_with_file_limit(FILE_DESCRIPTOR_LIMIT);
    }
    for node in &cluster.nodes {
        node.wait_ready().await;
    }
    let canary = Canary::start(&cluster).await;
    let node_index = cluster.leader().await;
    let client: SocketAddr = cluster.nodes[node_index].addresses.client;
    let flood = tokio::spawn(flood_with_pings(client, Duration::from_secs(4)));

    tokio::time::sleep(Duration::from_millis(500)).await;
    let open_files = std::fs::read_dir(format!("/proc/{}/fd", cluster.nodes[node_index].pid()))
        .expect("the node is running")
        .count();
    assert!(open_files > 100, "only {open_files} files are open");
    assert!(
        open_files < 400,
        "{open_files} of {FILE_DESCRIPTOR_LIMIT} files are open, so the node has too few left"
    );
    flood.await.expect("the task doesn't panic");
    let stats = canary.stop().await;
    println!("{open_files} of {FILE_DESCRIPTOR_LIMIT} files open; canary: {stats:?}");
    assert!(stats.failures.len() * 10 < stats.calls, "{:#?}", stats.failures);

    wait_for_new_client(&cluster.nodes[node_index], TIMEOUT).await;
    assert!(!cluster.logs().contains("cannot accept"), "{}", cluster.logs());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: floods a node"]
async fn node_rejoins_during_flood_of_silent_connections() {
    let mut cluster = Cluster::start(3).await;
    let node_index = cluster.leader().await;
    let other = (node_index + 1) % 3;
    let peer: SocketAddr = cluster.nodes[node_index].addresses.peer;
    // Exhaust the peer connection limit with silent connections, reconnecting whenever the node closes one.
    let flood_task = tokio::spawn(async move {
        let run_client = async || {
            let deadline = Instant::now() + FLOOD_DURATION;
            while Instant::now() < deadline {
                if let Ok(mut connection) = RawConnection::open(peer).await {
                    connection.wait_for_close(false, FLOOD_DURATION).await;
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        join_all((0..200).map(|_| run_client())).await;
    });
    tokio::time::sleep(Duration::from_millis(500)).await;
    cluster.nodes[other].kill();
    cluster.nodes[other].start();
    cluster.nodes[other].wait_ready().await;
    assert!(!flood_task.is_finished(), "the node was ready only after the flood");
    flood_task.await.expect("the task doesn't panic");
}

/// Sends an HTTP/1 request, and returns the status line and the open connection.
async fn http_get(address: SocketAddr, path: &str, accept: &str, token: &str) -> (String, BufReader<TcpStream>) {
    let mut stream = BufReader::new(TcpStream::connect(address).await.expect("the port is open"));
    let headers = format!("host: localhost\r\naccept: {accept}\r\nauthorization: Bearer {token}");
    let request = format!("GET {path} HTTP/1.1\r\n{headers}\r\n\r\n");
    stream
        .write_all(request.as_bytes())
        .await
        .expect("the connection is open");
    let mut status = String::new();
    stream.read_line(&mut status).await.expect("the node responds");
    (status.trim().to_owned(), stream)
}

/// Opens event streams until the node rejects one.
async fn open_event_streams(address: SocketAddr, token: &str, streams: &mut Vec<BufReader<TcpStream>>) {
    loop {
        let (status, stream) = http_get(address, "/v1/services/web", "text/event-stream", token).await;
        if status != "HTTP/1.1 200 OK" {
            return assert_eq!(status, "HTTP/1.1 429 Too Many Requests");
        }
        streams.push(stream);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: floods a node"]
async fn one_token_cannot_take_all_event_streams_or_connections() {
    let mut cluster = Cluster::stopped(1);
    cluster.nodes[0].start_with_file_limit(FILE_DESCRIPTOR_LIMIT);
    cluster.nodes[0].wait_ready().await;
    let secured = SecuredCluster::new(cluster).await;
    let [greedy, other] = ["greedy", "other"].map(|name| secured.create_token(name, &["--read=web"]));
    let (address, mut connections) = (secured.cluster.nodes[0].addresses.client, Vec::new());
    open_event_streams(address, &greedy, &mut connections).await;
    assert_eq!(connections.len(), CONNECTIONS_MAX / 4);

    // The admin's client has one connection.
    while connections.len() < CONNECTIONS_MAX - 2 {
        connections.push(http_get(address, "/v1/services/web", "*/*", &greedy).await.1);
    }
    // Stay below 10 s, after which the node would close the idle connections anyway.
    let (deadline, mut clients) = (Instant::now() + Duration::from_secs(8), Vec::new());
    while clients.len() < 8 {
        let client = secured.client(&other);
        let response = client.node_status().await;
        clients.extend(response.map(|_| client));
        assert!(Instant::now() < deadline, "the node doesn't accept new clients");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: floods a node"]
async fn event_streams_leave_connections_for_probes() {
    let mut cluster = Cluster::stopped(1);
    cluster.nodes[0].start_with_file_limit(FILE_DESCRIPTOR_LIMIT);
    cluster.nodes[0].wait_ready().await;
    let address = cluster.nodes[0].addresses.client;
    let open_stream = async || http_get(address, "/v1/services/web", "text/event-stream", "").await;
    let mut streams = Vec::new();
    open_event_streams(address, "", &mut streams).await;
    assert_eq!(streams.len(), CONNECTIONS_MAX / 2);
    assert_eq!(http_get(address, "/livez", "*/*", "").await.0, "HTTP/1.1 200 OK");

    streams.pop();
    let deadline = Instant::now() + TIMEOUT;
    while open_stream().await.0 != "HTTP/1.1 200 OK" {
        assert!(
            Instant::now() < deadline,
            "a closed stream still counts towards the limit"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: floods a node"]
async fn connections_without_calls_make_room_for_clients() {
    let mut cluster = Cluster::stopped(1);
    cluster.nodes[0].start_with_file_limit(FILE_DESCRIPTOR_LIMIT);
    cluster.nodes[0].wait_ready().await;
    let address = cluster.nodes[0].addresses.client;
    let (status, mut client) = http_get(address, "/v1/services/web", "text/event-stream", "").await;
    assert_eq!(status, "HTTP/1.1 200 OK");

    let mut unused_connections = Vec::new();
    for _ in 0..2 * CONNECTIONS_MAX {
        unused_connections.extend(RawConnection::open_http2(address).await);
    }
    cluster.nodes[0].wait_for_log("client limit reached").await;
    // Keep the timeout under 15 s. After that, the node would close the unused connections anyway, because they don't
    // respond to pings.
    wait_for_new_client(&cluster.nodes[0], Duration::from_secs(8)).await;
    // This connection is the oldest, so it would have been closed first if the node evicted connections by age alone.
    let is_open = tokio::time::timeout(Duration::from_millis(200), client.read_to_end(&mut Vec::new())).await;
    assert!(is_open.is_err(), "the node has closed an authenticated connection");
}
