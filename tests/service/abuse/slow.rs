//! Clients that send slowly, or do not read.

use std::time::Duration;

use futures_util::{FutureExt as _, future::join_all};
use prost::Message as _;
use roster_core::wire::v1::{self, leases_client::LeasesClient};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use super::{
    BOTH_PORTS, CLIENT_PORT_ONLY, Scenario, Target,
    frames::{
        ConnectionState, END_HEADERS, END_STREAM, RawConnection, continuation, data, grpc_message, headers,
        initial_window_settings, request_headers, window_update,
    },
};
use crate::service::support::list_all_request;

/// The time within which the node must close a connection that never finishes its headers. HTTP/2 forbids other frames
/// inside a header block, so the client can't answer the node's keepalive ping.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "headers sent byte by byte",
        ports: BOTH_PORTS,
        max_memory_growth_mib: 32,
        run: |target| send_headers_slowly(target).boxed(),
    },
    Scenario {
        name: "messages sent byte by byte",
        ports: BOTH_PORTS,
        max_memory_growth_mib: 64,
        run: |target| send_messages_slowly(target).boxed(),
    },
    Scenario {
        name: "responses stalled by zero or tiny flow-control windows",
        ports: CLIENT_PORT_ONLY,
        max_memory_growth_mib: 192,
        run: |target| stall_flow_control(target).boxed(),
    },
    Scenario {
        name: "watches that are never read",
        ports: CLIENT_PORT_ONLY,
        max_memory_growth_mib: 128,
        run: |target| open_unread_watches(target).boxed(),
    },
    Scenario {
        name: "renewals whose responses are never read",
        ports: CLIENT_PORT_ONLY,
        max_memory_growth_mib: 192,
        run: |target| renew_without_reading(target).boxed(),
    },
];

async fn send_headers_slowly(target: Target) {
    let run_client = async || {
        let Ok(mut connection) = RawConnection::open_http2(target.address).await else {
            return ConnectionState::Closed;
        };
        let block = request_headers(target.method(), &[("x-slow", &"s".repeat(4_000))]);
        let (begin, rest) = block.split_at(block.len() - 3_900);
        if connection.send(&headers(1, 0, begin)).await.is_err() {
            return ConnectionState::Closed;
        }
        let deadline = Instant::now() + HEADERS_TIMEOUT;
        for byte in rest.iter().take_while(|_| Instant::now() < deadline) {
            if connection.send(&continuation(1, 0, &[*byte])).await.is_err() {
                return ConnectionState::Closed;
            }
            let state = connection.wait_for_close(false, Duration::from_millis(500)).await;
            if state != ConnectionState::Open {
                return state;
            }
        }
        ConnectionState::Open
    };
    let states = join_all((0..50).map(|_| run_client())).await;
    assert!(states.iter().all(|state| *state != ConnectionState::Open), "{states:?}");
}

async fn send_messages_slowly(target: Target) {
    let run_client = async || {
        let Ok(mut connection) = RawConnection::open_http2(target.address).await else {
            return;
        };
        let block = request_headers(target.method(), &[]);
        let frames: Vec<u8> = (0..50_u32)
            .flat_map(|index| {
                [
                    headers(index * 2 + 1, END_HEADERS, &block),
                    data(index * 2 + 1, 0, &[0]),
                ]
                .concat()
            })
            .collect();
        // Ignore errors here: the next `send` fails as well and ends the loop.
        let _ignored = connection.send(&frames).await;
        let deadline = Instant::now() + target.duration;
        while Instant::now() < deadline && connection.send(&data(1, 0, &[0])).await.is_ok() {
            if connection.wait_for_close(true, Duration::from_millis(100)).await != ConnectionState::Open {
                return;
            }
        }
    };
    join_all((0..50).map(|_| run_client())).await;
}

async fn stall_flow_control(target: Target) {
    let list = grpc_message(&list_all_request().encode_to_vec());
    let block = request_headers("/roster.v1.Registry/List", &[]);
    let list_requests = |streams: std::ops::Range<u32>| -> Vec<u8> {
        streams
            .flat_map(|index| {
                let stream = index * 2 + 1;
                [headers(stream, END_HEADERS, &block), data(stream, END_STREAM, &list)].concat()
            })
            .collect()
    };
    let run_client = async |shrink_window: bool| {
        let mut connection = RawConnection::open_http2(target.address)
            .await
            .expect("the node accepts connections");
        if !shrink_window {
            connection
                .send(&initial_window_settings(0))
                .await
                .expect("the connection is open");
        }
        connection
            .send(&list_requests(0..200))
            .await
            .expect("the connection is open");
        if shrink_window {
            // Shrinking the initial window drives the windows of open streams negative.
            connection
                .send(&initial_window_settings(1))
                .await
                .expect("the connection is open");
        }
        let deadline = Instant::now() + target.duration;
        while Instant::now() < deadline {
            let updates: Vec<u8> = (0..200_u32).flat_map(|index| window_update(index * 2 + 1, 1)).collect();
            if connection.send(&updates).await.is_err()
                || connection.wait_for_close(true, Duration::from_millis(50)).await != ConnectionState::Open
            {
                return;
            }
        }
        // Send two invalid window updates: an increment of 0, and one that grows the window beyond 2^31 - 1.
        let _ignored = connection
            .send(&[window_update(0, 0), window_update(0, 0x7fff_ffff)].concat())
            .await;
        let state = connection.wait_for_close(false, Duration::from_secs(20)).await;
        assert_ne!(state, ConnectionState::Open, "the node accepted an invalid window");
    };
    join_all((0..20).map(|index| run_client(index % 2 == 0))).await;
}

async fn open_unread_watches(target: Target) {
    let watch = v1::WatchRequest {
        selector: list_all_request().selector,
        progress_interval: Some(prost_types::Duration {
            seconds: 0,
            nanos: 100_000_000,
        }),
        ..v1::WatchRequest::default()
    };
    let watch = grpc_message(&watch.encode_to_vec());
    let block = request_headers("/roster.v1.Registry/Watch", &[]);
    let run_client = async || {
        let mut connection = RawConnection::open_http2(target.address)
            .await
            .expect("the node accepts connections");
        let frames: Vec<u8> = (0..500_u32)
            .flat_map(|index| {
                let stream = index * 2 + 1;
                [headers(stream, END_HEADERS, &block), data(stream, END_STREAM, &watch)].concat()
            })
            .collect();
        connection.send(&frames).await.expect("the connection is open");
        // The canary's writes generate watch events, which these clients never read.
        tokio::time::sleep(target.duration * 2).await;
    };
    join_all((0..4).map(|_| run_client())).await;
}

async fn renew_without_reading(target: Target) {
    let run_client = async || {
        let endpoint = format!("http://{}", target.address);
        let channel = Channel::from_shared(endpoint)
            .expect("a valid URL")
            .connect()
            .await
            .expect("the node accepts connections");
        let (send, receive) = tokio::sync::mpsc::channel(1);
        let mut leases = LeasesClient::new(channel);
        // The stream stays open, but is never read.
        let _responses = leases
            .keep_alive(ReceiverStream::new(receive))
            .await
            .expect("the stream opens");
        let mut count = 0;
        let sending = async {
            let lease_ids: Vec<i64> = (1..=10_000).collect();
            loop {
                let lease_ids = lease_ids.clone();
                if send.send(v1::RenewRequest { seq: count, lease_ids }).await.is_err() {
                    return;
                }
                count += 1;
            }
        };
        // Expect a timeout: the node applies backpressure while its responses go unread.
        let _timed_out = tokio::time::timeout(target.duration * 2, sending).await;
        count
    };
    let counts = join_all((0..8).map(|_| run_client())).await;
    assert!(
        counts.iter().all(|count| (1..1_000).contains(count)),
        "the node read {counts:?} messages"
    );
}
