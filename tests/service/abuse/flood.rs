//! Clients that flood the node with traffic.

use std::{fmt::Write as _, time::Duration};

use futures_util::{FutureExt as _, future::join_all};
use roster_core::wire::v1::{RenewRequest, leases_client::LeasesClient};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use super::{
    BOTH_PORTS, CLIENT_PORT_ONLY, Port, Scenario, Target,
    frames::{
        ConnectionState, END_HEADERS, END_STREAM, PREFACE, RawConnection, continuation, data, grpc_message,
        header_field, headers, initial_window_settings, ping, ping_ack, request_headers, rst_stream, settings,
    },
};
use crate::service::harness::processes::{Cluster, TIMEOUT};

/// The number of connections that flood at the same time.
const FLOOD_CONNECTIONS: usize = 4;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "rapid resets",
        ports: BOTH_PORTS,
        max_memory_growth_mib: 64,
        run: |target| send_rapid_resets(target).boxed(),
    },
    Scenario {
        name: "endless continuations",
        ports: BOTH_PORTS,
        max_memory_growth_mib: 32,
        run: |target| send_endless_continuations(target).boxed(),
    },
    Scenario {
        name: "pings and settings whose acknowledgements are never read",
        ports: BOTH_PORTS,
        max_memory_growth_mib: 64,
        run: |target| send_pings_and_settings(target).boxed(),
    },
    Scenario {
        name: "huge headers, and too many headers",
        ports: BOTH_PORTS,
        max_memory_growth_mib: 64,
        run: |target| send_oversized_headers(target).boxed(),
    },
    Scenario {
        name: "requests that aren't gRPC",
        ports: BOTH_PORTS,
        max_memory_growth_mib: 32,
        run: |target| send_invalid_requests(target).boxed(),
    },
    Scenario {
        name: "messages marked as compressed",
        ports: BOTH_PORTS,
        max_memory_growth_mib: 32,
        run: |target| send_compressed_messages(target).boxed(),
    },
    Scenario {
        name: "flood of requests with 10,000 renewals each",
        ports: CLIENT_PORT_ONLY,
        max_memory_growth_mib: 192,
        run: |target| send_bulk_renewals(target).boxed(),
    },
];

/// Sends `initial_frames`, then keeps sending frames from `next_frames` for `target.duration`, reconnecting as needed.
/// Returns the number of connections closed by the node.
async fn flood(target: Target, initial_frames: &[u8], next_frames: impl Fn(u32) -> Vec<u8>) -> usize {
    let deadline = Instant::now() + target.duration;
    let mut closed = 0;
    while Instant::now() < deadline {
        let Ok(mut connection) = RawConnection::open_http2(target.address).await else {
            closed += 1;
            continue;
        };
        let mut round = 0;
        let mut sent = connection.send(initial_frames).await;
        while sent.is_ok() && Instant::now() < deadline {
            sent = connection.send(&next_frames(round)).await;
            round += 1;
        }
        closed +=
            usize::from(connection.wait_for_close(false, Duration::from_millis(500)).await != ConnectionState::Open);
    }
    closed
}

/// Opens streams and resets them before they are served (CVE-2023-44487).
async fn send_rapid_resets(target: Target) {
    let block = request_headers(target.method(), &[]);
    let run_client = || {
        flood(target, &[], |round| {
            (0..500)
                .flat_map(|index| {
                    let stream = (round * 500 + index) * 2 + 1;
                    [headers(stream, END_HEADERS, &block), rst_stream(stream)].concat()
                })
                .collect()
        })
    };
    let closed = join_all((0..FLOOD_CONNECTIONS).map(|_| run_client())).await;
    // The client port paces this input like any flood of calls, so fewer resets are pending than a pause may leave.
    assert!(
        target.port == Port::Client || !closed.contains(&0),
        "the node never closed a connection during the flood of resets: {closed:?}"
    );
}

/// Sends endless header blocks, using both empty and large CONTINUATION frames (CVE-2024-27316 and similar).
async fn send_endless_continuations(target: Target) {
    let block = request_headers(target.method(), &[]);
    let begin = headers(1, 0, &block);
    let empty = || flood(target, &begin, |_| continuation(1, 0, &[]).repeat(1_000));
    let filler = header_field("x-filler", &"f".repeat(4_000));
    let full = || flood(target, &begin, |_| continuation(1, 0, &filler).repeat(10));
    let closed = join_all([empty().boxed(), full().boxed(), empty().boxed(), full().boxed()]).await;
    assert!(
        !closed.contains(&0),
        "the node never closed a connection during the flood of continuations: {closed:?}"
    );
}

async fn send_pings_and_settings(target: Target) {
    let pings = || flood(target, &[], |_| ping().repeat(1_000));
    // Acknowledge pings that the node never sent. This could flood the log if the HTTP/2 library logged each one.
    let ping_acks = || flood(target, &[], |_| ping_ack().repeat(1_000));
    let settings_flood = || {
        flood(target, &[], |round| {
            [settings(&[]), initial_window_settings(round)].concat().repeat(500)
        })
    };
    join_all([
        pings().boxed(),
        settings_flood().boxed(),
        ping_acks().boxed(),
        ping_acks().boxed(),
    ])
    .await;
}

async fn send_oversized_headers(target: Target) {
    let deadline = Instant::now() + target.duration;
    let run_client = async || {
        while Instant::now() < deadline {
            let Ok(mut connection) = RawConnection::open_http2(target.address).await else {
                return;
            };
            // Send one request with a 1 MiB header, and another with 16,000 headers encoded in one byte each.
            let giant = request_headers(target.method(), &[("x-giant", &"g".repeat(1 << 20))]);
            let many = [request_headers(target.method(), &[]), vec![0x90; 16_000]].concat();
            for (stream, block) in [(1, giant), (3, many)] {
                let mut pieces = block.chunks(16_000).peekable();
                let first_chunk = pieces.next().expect("the header block isn't empty");
                let flags = |last: bool| if last { END_HEADERS } else { 0 };
                let mut sent = headers(stream, flags(pieces.peek().is_none()) | END_STREAM, first_chunk);
                while let Some(chunk) = pieces.next() {
                    sent.extend(continuation(stream, flags(pieces.peek().is_none()), chunk));
                }
                // The node may close the connection at any time.
                let _ignored = connection.send(&sent).await;
            }
            connection.wait_for_close(false, Duration::from_millis(50)).await;
        }
    };
    join_all((0..FLOOD_CONNECTIONS).map(|_| run_client())).await;
}

/// Sends requests that aren't gRPC: TLS, HTTP/1, unsupported content types and garbage.
async fn send_invalid_requests(target: Target) {
    let mut tls = vec![0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3];
    tls.extend((0..512_u32).map(|index| (index.wrapping_mul(2_654_435_761) >> 24).to_le_bytes()[0]));
    let mut long = String::from("GET /livez HTTP/1.1\r\nHost: n\r\n");
    for index in 0..2_000 {
        write!(long, "X-{index}: y\r\n").expect("writing to a string can't fail");
    }
    let payloads: Vec<Vec<u8>> = vec![
        tls,
        long.into_bytes(),
        b"GET /../../etc/passwd HTTP/1.1\r\nHost: n\r\n\r\n".to_vec(),
        b"POST /roster.v1.Registry/Register HTTP/1.1\r\nHost: n\r\nTransfer-Encoding: chunked\r\nContent-Length: 5\r\n\r\nzz\r\n".to_vec(),
        b"GET / HTTP/0.9\r\n\r\n".to_vec(),
        b"\r\n\r\n\r\n".to_vec(),
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\r".to_vec(),
        [PREFACE, &[0xff; 9_000]].concat(),
        [PREFACE, &data(1, END_STREAM, b"no headers before")].concat(),
        [PREFACE, &headers(2, END_HEADERS, &request_headers(target.method(), &[]))].concat(),
        vec![0; 100_000],
    ];
    for payload in payloads {
        let Ok(mut connection) = RawConnection::open(target.address).await else {
            continue;
        };
        // The node may close the connection before everything is sent.
        let _ignored = connection.send(&payload).await;
        connection.read_text(Duration::from_millis(200)).await;
    }
    for content_type in [
        "application/grpc-web",
        "application/json",
        "text/html",
        "",
        "application/grpc+json",
    ] {
        let mut connection = RawConnection::open_http2(target.address)
            .await
            .expect("the node accepts connections");
        let block = request_headers(target.method(), &[("content-type", content_type)]);
        let bytes_to_send = [headers(1, END_HEADERS, &block), data(1, END_STREAM, &grpc_message(&[]))].concat();
        connection.send(&bytes_to_send).await.expect("the connection is open");
        connection.read_text(Duration::from_millis(100)).await;
    }
    if target.port == Port::Client {
        let mut connection = RawConnection::open(target.address)
            .await
            .expect("the node accepts connections");
        connection
            .send(b"GET /livez HTTP/1.1\r\nHost: n\r\nConnection: close\r\n\r\n")
            .await
            .expect("the connection is open");
        let text = connection.read_text(Duration::from_secs(10)).await;
        assert!(text.starts_with("HTTP/1.1 200"), "{text:?}");
    }
}

/// Returns an empty message, compressed with gzip.
fn gzip_message() -> Vec<u8> {
    let mut bytes = grpc_message(&[0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 2, 0xff, 3, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    // The first byte of a message marks it as compressed.
    bytes[0] = 1;
    bytes
}

/// Rejecting compressed requests protects the node from decompression bombs.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: floods a node"]
async fn compressed_request_is_rejected() {
    let cluster = Cluster::start(1).await;
    for (encoding, request, is_served) in [("identity", grpc_message(&[]), true), ("gzip", gzip_message(), false)] {
        let mut connection = RawConnection::open_http2(cluster.nodes[0].addresses.client)
            .await
            .expect("the node accepts connections");
        let block = request_headers("/roster.v1.Registry/ListNamespaces", &[("grpc-encoding", encoding)]);
        let frames = [headers(1, END_HEADERS, &block), data(1, END_STREAM, &request)];
        connection.send(&frames.concat()).await.expect("the connection is open");
        let result = tokio::time::timeout(TIMEOUT, connection.response_has_message()).await;
        assert_eq!(result, Ok(is_served), "{encoding}");
    }
}

/// Sends messages that are marked as compressed. The node must reject them without trying to decompress them.
async fn send_compressed_messages(target: Target) {
    let deadline = Instant::now() + target.duration;
    while Instant::now() < deadline {
        for encoding in ["gzip", "deflate", "zstd", "identity", "br"] {
            let Ok(mut connection) = RawConnection::open_http2(target.address).await else {
                return;
            };
            let block = request_headers(target.method(), &[("grpc-encoding", encoding)]);
            // The length prefix claims 4 GiB, which the node must not allocate.
            let claimed = [0, 0xff, 0xff, 0xff, 0xff, 1, 2, 3];
            let bytes_to_send = [
                headers(1, END_HEADERS, &block),
                data(1, END_STREAM, &gzip_message()),
                headers(3, END_HEADERS, &request_headers(target.method(), &[])),
                data(3, 0, &claimed),
            ];
            // The node may close the connection.
            let _ignored = connection.send(&bytes_to_send.concat()).await;
            connection.wait_for_close(true, Duration::from_millis(20)).await;
        }
    }
}

/// Floods the node with renewals of nonexistent leases. Every request must still get a response.
async fn send_bulk_renewals(target: Target) {
    let run_client = async |from: i64| {
        let endpoint = format!("http://{}", target.address);
        let channel = Channel::from_shared(endpoint)
            .expect("a valid URL")
            .connect()
            .await
            .expect("the node accepts connections");
        let mut leases = LeasesClient::new(channel);
        let (send, receive) = tokio::sync::mpsc::channel(16);
        let mut responses = leases
            .keep_alive(ReceiverStream::new(receive))
            .await
            .expect("the stream opens")
            .into_inner();
        let lease_ids: Vec<i64> = (from..from + 10_000).collect();
        let deadline = Instant::now() + target.duration;
        let sending = tokio::spawn(async move {
            let mut seq = 0;
            while Instant::now() < deadline {
                let lease_ids = lease_ids.clone();
                if send.send(RenewRequest { seq, lease_ids }).await.is_err() {
                    return seq;
                }
                seq += 1;
            }
            seq
        });
        let mut answered = 0;
        while let Some(response) = responses.message().await.expect("the stream is open") {
            assert_eq!(response.results.len(), 10_000);
            answered += 1;
        }
        assert_eq!(sending.await.expect("the task doesn't panic"), answered);
        answered
    };
    let counts = join_all((0..2).map(|index| run_client(index * 10_000 + 1))).await;
    assert!(counts.iter().all(|count| *count > 0), "{counts:?}");
}
