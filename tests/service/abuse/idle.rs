//! Connections and streams that do nothing.

use std::time::Duration;

use futures_util::{FutureExt as _, future::join_all};

use super::{
    Abuse, BOTH, CLIENT, Port, Target,
    frames::{END_HEADERS, Ended, RawConnection, call, headers, initial_window},
};

/// The node must close a silent connection within this time.
const SILENT_TIMEOUT: Duration = Duration::from_secs(13);

pub(super) const ABUSES: &[Abuse] = &[
    Abuse {
        name: "connections that send nothing, or the preface too slowly",
        ports: BOTH,
        max_growth_mib: 48,
        run: |target| silent(target).boxed(),
    },
    Abuse {
        name: "connections that start HTTP/2 and then do nothing",
        ports: BOTH,
        max_growth_mib: 64,
        run: |target| idle_http2(target).boxed(),
    },
    Abuse {
        name: "thousands of idle streams",
        ports: CLIENT,
        max_growth_mib: 96,
        run: |target| streams(target).boxed(),
    },
];

async fn silent(target: Target) {
    let run_client = async |byte_interval: Option<Duration>| {
        // The node immediately closes connections above its limit. The client may notice that only when it sends.
        let Ok(mut wire) = RawConnection::open(target.address).await else {
            return Ended::Closed;
        };
        let Some(byte_interval) = byte_interval else {
            let ended = wire.until_closed(false, SILENT_TIMEOUT).await;
            if ended == Ended::Open {
                // When the accept queue overflows, the node may not see a connection until it sends data. Send a byte
                // to start the node's timeout, and wait again.
                let _result = wire.send(b"P").await;
                return wire.until_closed(false, SILENT_TIMEOUT).await;
            }
            return ended;
        };
        for byte in super::frames::PREFACE {
            if wire.send(&[*byte]).await.is_err() || wire.until_closed(false, byte_interval).await != Ended::Open {
                return Ended::Closed;
            }
        }
        Ended::Open
    };
    let silent = join_all((0..300).map(|_| run_client(None)));
    let slow = join_all((0..100).map(|_| run_client(Some(Duration::from_millis(600)))));
    let (silent, slow) = tokio::join!(silent, slow);
    let open = |ended: &[Ended]| ended.iter().filter(|ended| **ended == Ended::Open).count();
    let still_open = (open(&silent), open(&slow));
    assert_eq!(still_open, (0, 0), "silent and slow connections that are still open");
}

/// Opens HTTP/2 connections that only acknowledge pings. They stay below the port's connection limit, so the node
/// should keep them open.
async fn idle_http2(target: Target) {
    let count = match target.port {
        Port::Client => 2_000,
        // Leave some connections for the real peers.
        Port::Peer => 100,
    };
    let mut open = Vec::new();
    for _ in 0..count {
        open.push(
            RawConnection::open_http2(target.address)
                .await
                .expect("the node accepts connections"),
        );
    }
    let ended = join_all(open.iter_mut().map(|wire| wire.until_closed(true, target.duration))).await;
    let still_open = ended.iter().filter(|ended| **ended == Ended::Open).count();
    assert!(
        still_open >= count * 9 / 10,
        "only {still_open} of {count} well-behaved connections are still open"
    );
}

/// Exceeds the per-connection stream limit. The node rejects the excess streams, and the rest stall on a zero
/// flow-control window.
async fn streams(target: Target) {
    let run_client = async || {
        let mut wire = RawConnection::open_http2(target.address)
            .await
            .expect("the node accepts connections");
        wire.send(&initial_window(0)).await.expect("the connection is open");
        let block = call("/roster.v1.Leases/KeepAlive", &[]);
        let opened: Vec<u8> = (0..2_000_u32)
            .flat_map(|at| headers(at * 2 + 1, END_HEADERS, &block))
            .collect();
        // Above the limit, the node may close the connection.
        let _ignored = wire.send(&opened).await;
        wire.until_closed(true, target.duration).await
    };
    join_all((0..4).map(|_| run_client())).await;
}
