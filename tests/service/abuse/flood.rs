//! Clients that flood the node with traffic.

use std::{fmt::Write as _, time::Duration};

use futures_util::{FutureExt as _, future::join_all};
use roster::wire::v1::{RenewRequest, leases_client::LeasesClient};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use super::{
    Abuse, BOTH, CLIENT, Port, Target,
    frames::{
        END_HEADERS, END_STREAM, Ended, PREFACE, RawConnection, call, continuation, data, field, headers,
        initial_window, message, ping, pong, reset, settings,
    },
};
use crate::harness::processes::{Cluster, TIMEOUT};

/// The number of connections that flood at the same time.
const CONNECTIONS: usize = 4;

pub(super) const ABUSES: &[Abuse] = &[
    Abuse {
        name: "rapid resets",
        ports: BOTH,
        max_growth_mib: 64,
        run: |target| rapid_resets(target).boxed(),
    },
    Abuse {
        name: "endless continuations",
        ports: BOTH,
        max_growth_mib: 32,
        run: |target| continuations(target).boxed(),
    },
    Abuse {
        name: "pings and settings whose acknowledgements are never read",
        ports: BOTH,
        max_growth_mib: 64,
        run: |target| pings_and_settings(target).boxed(),
    },
    Abuse {
        name: "huge headers, and too many headers",
        ports: BOTH,
        max_growth_mib: 64,
        run: |target| giant_headers(target).boxed(),
    },
    Abuse {
        name: "requests that aren't gRPC",
        ports: BOTH,
        max_growth_mib: 32,
        run: |target| invalid_calls(target).boxed(),
    },
    Abuse {
        name: "messages marked as compressed",
        ports: BOTH,
        max_growth_mib: 32,
        run: |target| compressed_messages(target).boxed(),
    },
    Abuse {
        name: "10,000 renewals in each message, as fast as they are answered",
        ports: CLIENT,
        max_growth_mib: 192,
        run: |target| renewals(target).boxed(),
    },
];

/// Sends `first`, then the output of `next_frames` in a loop for the target's duration, reconnecting as needed. Returns
/// the number of connections that the node closed.
async fn flood(target: Target, first: &[u8], next_frames: impl Fn(u32) -> Vec<u8>) -> usize {
    let deadline = Instant::now() + target.duration;
    let mut closed = 0;
    while Instant::now() < deadline {
        let Ok(mut wire) = RawConnection::open_http2(target.address).await else {
            closed += 1;
            continue;
        };
        let mut round = 0;
        let mut sent = wire.send(first).await;
        while sent.is_ok() && Instant::now() < deadline {
            sent = wire.send(&next_frames(round)).await;
            round += 1;
        }
        closed += usize::from(wire.until_closed(false, Duration::from_millis(500)).await != Ended::Open);
    }
    closed
}

/// Opens streams and resets them before they are served (CVE-2023-44487).
async fn rapid_resets(target: Target) {
    let block = call(target.method(), &[]);
    let run_client = || {
        flood(target, &[], |round| {
            (0..500)
                .flat_map(|at| {
                    let stream = (round * 500 + at) * 2 + 1;
                    [headers(stream, END_HEADERS, &block), reset(stream)].concat()
                })
                .collect()
        })
    };
    let closed = join_all((0..CONNECTIONS).map(|_| run_client())).await;
    assert!(
        !closed.contains(&0),
        "the node never closed a connection during the flood of resets: {closed:?}"
    );
}

/// Sends header blocks that never end, in empty and in full frames (CVE-2024-27316 and similar).
async fn continuations(target: Target) {
    let block = call(target.method(), &[]);
    let begin = headers(1, 0, &block);
    let empty = || flood(target, &begin, |_| continuation(1, 0, &[]).repeat(1_000));
    let filler = field("x-filler", &"f".repeat(4_000));
    let full = || flood(target, &begin, |_| continuation(1, 0, &filler).repeat(10));
    let closed = join_all([empty().boxed(), full().boxed(), empty().boxed(), full().boxed()]).await;
    assert!(
        !closed.contains(&0),
        "the node never closed a connection during the flood of continuations: {closed:?}"
    );
}

async fn pings_and_settings(target: Target) {
    let pings = || flood(target, &[], |_| ping().repeat(1_000));
    // Acknowledgements of pings that the node never sent. An HTTP/2 library may log each of them.
    let responses = || flood(target, &[], |_| pong().repeat(1_000));
    let settings_flood = || {
        flood(target, &[], |round| {
            [settings(&[]), initial_window(round)].concat().repeat(500)
        })
    };
    join_all([
        pings().boxed(),
        settings_flood().boxed(),
        responses().boxed(),
        responses().boxed(),
    ])
    .await;
}

async fn giant_headers(target: Target) {
    let deadline = Instant::now() + target.duration;
    let run_client = async || {
        while Instant::now() < deadline {
            let Ok(mut wire) = RawConnection::open_http2(target.address).await else {
                return;
            };
            // One 1 MiB header, and 16,000 one-byte references to HPACK's static table.
            let giant = call(target.method(), &[("x-giant", &"g".repeat(1 << 20))]);
            let many = [call(target.method(), &[]), vec![0x90; 16_000]].concat();
            for (stream, block) in [(1, giant), (3, many)] {
                let mut pieces = block.chunks(16_000).peekable();
                let first = pieces.next().expect("the header block isn't empty");
                let flags = |last: bool| if last { END_HEADERS } else { 0 };
                let mut sent = headers(stream, flags(pieces.peek().is_none()) | END_STREAM, first);
                while let Some(chunk) = pieces.next() {
                    sent.extend(continuation(stream, flags(pieces.peek().is_none()), chunk));
                }
                // The node may close the connection at any time.
                let _ignored = wire.send(&sent).await;
            }
            wire.until_closed(false, Duration::from_millis(50)).await;
        }
    };
    join_all((0..CONNECTIONS).map(|_| run_client())).await;
}

/// Sends other protocols, other content types, and garbage.
async fn invalid_calls(target: Target) {
    let mut tls = vec![0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3];
    tls.extend((0..512_u32).map(|at| (at.wrapping_mul(2_654_435_761) >> 24).to_le_bytes()[0]));
    let mut long = String::from("GET /livez HTTP/1.1\r\nHost: n\r\n");
    for at in 0..2_000 {
        write!(long, "X-{at}: y\r\n").expect("writing to a string can't fail");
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
        [PREFACE, &headers(2, END_HEADERS, &call(target.method(), &[]))].concat(),
        vec![0; 100_000],
    ];
    for payload in payloads {
        let Ok(mut wire) = RawConnection::open(target.address).await else {
            continue;
        };
        // The node may close the connection before everything is sent.
        let _ignored = wire.send(&payload).await;
        wire.text(Duration::from_millis(200)).await;
    }
    for kind in [
        "application/grpc-web",
        "application/json",
        "text/html",
        "",
        "application/grpc+json",
    ] {
        let mut wire = RawConnection::open_http2(target.address)
            .await
            .expect("the node accepts connections");
        let block = call(target.method(), &[("content-type", kind)]);
        let bytes_to_send = [headers(1, END_HEADERS, &block), data(1, END_STREAM, &message(&[]))].concat();
        wire.send(&bytes_to_send).await.expect("the connection is open");
        wire.text(Duration::from_millis(100)).await;
    }
    if target.port == Port::Client {
        let mut wire = RawConnection::open(target.address)
            .await
            .expect("the node accepts connections");
        wire.send(b"GET /livez HTTP/1.1\r\nHost: n\r\nConnection: close\r\n\r\n")
            .await
            .expect("the connection is open");
        let text = wire.text(Duration::from_secs(10)).await;
        assert!(text.starts_with("HTTP/1.1 200"), "{text:?}");
    }
}

/// Returns an empty message, compressed with gzip.
fn gzip_message() -> Vec<u8> {
    let mut bytes = message(&[0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 2, 0xff, 3, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    // The first byte of a message marks it as compressed.
    bytes[0] = 1;
    bytes
}

/// Rejecting compressed requests protects the node from decompression bombs.
#[tokio::test(flavor = "multi_thread")]
async fn compressed_request_is_rejected() {
    let cluster = Cluster::start(1).await;
    for (encoding, request, is_served) in [("identity", message(&[]), true), ("gzip", gzip_message(), false)] {
        let mut connection = RawConnection::open_http2(cluster.nodes[0].addresses.client)
            .await
            .expect("the node accepts connections");
        let block = call("/roster.v1.Registry/ListNamespaces", &[("grpc-encoding", encoding)]);
        let frames = [headers(1, END_HEADERS, &block), data(1, END_STREAM, &request)];
        connection.send(&frames.concat()).await.expect("the connection is open");
        let result = tokio::time::timeout(TIMEOUT, connection.receives_message()).await;
        assert_eq!(result, Ok(is_served), "{encoding}");
    }
}

/// Sends messages that are marked as compressed. The node must reject them without trying to decompress them.
async fn compressed_messages(target: Target) {
    let deadline = Instant::now() + target.duration;
    while Instant::now() < deadline {
        for encoding in ["gzip", "deflate", "zstd", "identity", "br"] {
            let Ok(mut wire) = RawConnection::open_http2(target.address).await else {
                return;
            };
            let block = call(target.method(), &[("grpc-encoding", encoding)]);
            // The length prefix claims 4 GiB, which the node must not allocate.
            let claimed = [0, 0xff, 0xff, 0xff, 0xff, 1, 2, 3];
            let bytes_to_send = [
                headers(1, END_HEADERS, &block),
                data(1, END_STREAM, &gzip_message()),
                headers(3, END_HEADERS, &call(target.method(), &[])),
                data(3, 0, &claimed),
            ];
            // The node may close the connection.
            let _ignored = wire.send(&bytes_to_send.concat()).await;
            wire.until_closed(true, Duration::from_millis(20)).await;
        }
    }
}

/// Floods the node with renewals of nonexistent leases. Every request must still get a response.
async fn renewals(target: Target) {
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
    let counts = join_all((0..2).map(|at| run_client(at * 10_000 + 1))).await;
    assert!(counts.iter().all(|count| *count > 0), "{counts:?}");
}
