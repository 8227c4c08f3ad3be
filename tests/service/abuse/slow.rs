//! Clients that send slowly, or do not read.

use std::time::Duration;

use futures_util::{FutureExt as _, future::join_all};
use prost::Message as _;
use roster::wire::v1::{self, leases_client::LeasesClient};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use super::{
    Abuse, BOTH, CLIENT, Target,
    frames::{
        END_HEADERS, END_STREAM, Ended, RawConnection, call, continuation, data, headers, initial_window, message,
        window_update,
    },
};
use crate::support::list_all;

/// The node must close a connection with incomplete headers within this time. Its ping times out, because a client
/// can't acknowledge pings in the middle of a header block.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) const ABUSES: &[Abuse] = &[
    Abuse {
        name: "headers byte by byte",
        ports: BOTH,
        max_growth_mib: 32,
        run: |target| slow_headers(target).boxed(),
    },
    Abuse {
        name: "messages byte by byte",
        ports: BOTH,
        max_growth_mib: 64,
        run: |target| slow_messages(target).boxed(),
    },
    Abuse {
        name: "responses stalled by zero or tiny flow-control windows",
        ports: CLIENT,
        max_growth_mib: 192,
        run: |target| closed_windows(target).boxed(),
    },
    Abuse {
        name: "watches that are never read",
        ports: CLIENT,
        max_growth_mib: 128,
        run: |target| unread_watches(target).boxed(),
    },
    Abuse {
        name: "renewals whose responses are never read",
        ports: CLIENT,
        max_growth_mib: 192,
        run: |target| unread_renewals(target).boxed(),
    },
];

async fn slow_headers(target: Target) {
    let run_client = async || {
        let Ok(mut wire) = RawConnection::open_http2(target.address).await else {
            return Ended::Closed;
        };
        let block = call(target.method(), &[("x-slow", &"s".repeat(4_000))]);
        let (begin, rest) = block.split_at(block.len() - 3_900);
        if wire.send(&headers(1, 0, begin)).await.is_err() {
            return Ended::Closed;
        }
        let deadline = Instant::now() + HEADERS_TIMEOUT;
        for byte in rest.iter().take_while(|_| Instant::now() < deadline) {
            if wire.send(&continuation(1, 0, &[*byte])).await.is_err() {
                return Ended::Closed;
            }
            let ended = wire.until_closed(false, Duration::from_millis(500)).await;
            if ended != Ended::Open {
                return ended;
            }
        }
        Ended::Open
    };
    let ended = join_all((0..50).map(|_| run_client())).await;
    assert!(ended.iter().all(|ended| *ended != Ended::Open), "{ended:?}");
}

async fn slow_messages(target: Target) {
    let run_client = async || {
        let Ok(mut wire) = RawConnection::open_http2(target.address).await else {
            return;
        };
        let block = call(target.method(), &[]);
        let opened: Vec<u8> = (0..50_u32)
            .flat_map(|at| [headers(at * 2 + 1, END_HEADERS, &block), data(at * 2 + 1, 0, &[0])].concat())
            .collect();
        // If this fails, the next `send` fails, too.
        let _ignored = wire.send(&opened).await;
        let deadline = Instant::now() + target.duration;
        while Instant::now() < deadline && wire.send(&data(1, 0, &[0])).await.is_ok() {
            if wire.until_closed(true, Duration::from_millis(100)).await != Ended::Open {
                return;
            }
        }
    };
    join_all((0..50).map(|_| run_client())).await;
}

async fn closed_windows(target: Target) {
    let list = message(&list_all().encode_to_vec());
    let block = call("/roster.v1.Registry/List", &[]);
    let list_requests = |streams: std::ops::Range<u32>| -> Vec<u8> {
        streams
            .flat_map(|at| {
                let stream = at * 2 + 1;
                [headers(stream, END_HEADERS, &block), data(stream, END_STREAM, &list)].concat()
            })
            .collect()
    };
    let run_client = async |shrunk: bool| {
        let mut wire = RawConnection::open_http2(target.address)
            .await
            .expect("the node accepts connections");
        if !shrunk {
            wire.send(&initial_window(0)).await.expect("the connection is open");
        }
        wire.send(&list_requests(0..200)).await.expect("the connection is open");
        if shrunk {
            // Shrinking the initial window drives the windows of open streams negative.
            wire.send(&initial_window(1)).await.expect("the connection is open");
        }
        let deadline = Instant::now() + target.duration;
        while Instant::now() < deadline {
            let updates: Vec<u8> = (0..200_u32).flat_map(|at| window_update(at * 2 + 1, 1)).collect();
            if wire.send(&updates).await.is_err()
                || wire.until_closed(true, Duration::from_millis(50)).await != Ended::Open
            {
                return;
            }
        }
        // An increment of 0 is invalid, and so is a window above 2^31 - 1.
        let _ignored = wire
            .send(&[window_update(0, 0), window_update(0, 0x7fff_ffff)].concat())
            .await;
        let ended = wire.until_closed(false, Duration::from_secs(20)).await;
        assert_ne!(ended, Ended::Open, "the node accepted an invalid window");
    };
    join_all((0..20).map(|at| run_client(at % 2 == 0))).await;
}

async fn unread_watches(target: Target) {
    let watch = v1::WatchRequest {
        selector: list_all().selector,
        progress_interval: Some(prost_types::Duration {
            seconds: 0,
            nanos: 100_000_000,
        }),
        ..v1::WatchRequest::default()
    };
    let watch = message(&watch.encode_to_vec());
    let block = call("/roster.v1.Registry/Watch", &[]);
    let run_client = async || {
        let mut wire = RawConnection::open_http2(target.address)
            .await
            .expect("the node accepts connections");
        let opened: Vec<u8> = (0..500_u32)
            .flat_map(|at| {
                let stream = at * 2 + 1;
                [headers(stream, END_HEADERS, &block), data(stream, END_STREAM, &watch)].concat()
            })
            .collect();
        wire.send(&opened).await.expect("the connection is open");
        // The canary's writes generate watch events, which these clients never read.
        tokio::time::sleep(target.duration * 2).await;
    };
    join_all((0..4).map(|_| run_client())).await;
}

async fn unread_renewals(target: Target) {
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
