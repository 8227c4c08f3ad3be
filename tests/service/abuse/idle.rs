//! Clients that hold connections and streams open without using them.

use std::time::Duration;

use futures_util::{FutureExt as _, future::join_all};

use super::{
    BOTH_PORTS, CLIENT_PORT_ONLY, Port, Scenario, Target,
    frames::{ConnectionState, END_HEADERS, RawConnection, headers, initial_window_settings, request_headers},
};

/// The time within which the node must close a connection that sends no data.
const SILENT_CONNECTION_TIMEOUT: Duration = Duration::from_secs(23);

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "connections that send nothing, or send the preface too slowly",
        ports: BOTH_PORTS,
        max_memory_growth_mib: 48,
        run: |target| open_silent_connections(target).boxed(),
    },
    Scenario {
        name: "connections that start HTTP/2 and then do nothing",
        ports: BOTH_PORTS,
        max_memory_growth_mib: 64,
        run: |target| open_idle_connections(target).boxed(),
    },
    Scenario {
        name: "thousands of idle streams",
        ports: CLIENT_PORT_ONLY,
        max_memory_growth_mib: 96,
        run: |target| open_idle_streams(target).boxed(),
    },
];

async fn open_silent_connections(target: Target) {
    let run_client = async |byte_interval: Option<Duration>| {
        // The node closes excess connections right away, but the client may not notice until it writes.
        let Ok(mut connection) = RawConnection::open(target.address).await else {
            return ConnectionState::Closed;
        };
        let Some(byte_interval) = byte_interval else {
            let state = connection.wait_for_close(false, SILENT_CONNECTION_TIMEOUT).await;
            if state == ConnectionState::Open {
                // When the accept queue overflows, the node may not see a connection until the client sends data. Send
                // a byte to start the node's timeout, and wait again.
                let _result = connection.send(b"P").await;
                return connection.wait_for_close(false, SILENT_CONNECTION_TIMEOUT).await;
            }
            return state;
        };
        for byte in super::frames::PREFACE {
            if connection.send(&[*byte]).await.is_err()
                || connection.wait_for_close(false, byte_interval).await != ConnectionState::Open
            {
                return ConnectionState::Closed;
            }
        }
        ConnectionState::Open
    };
    let silent = join_all((0..300).map(|_| run_client(None)));
    let slow = join_all((0..100).map(|_| run_client(Some(Duration::from_millis(1100)))));
    let (silent, slow) = tokio::join!(silent, slow);
    let open = |states: &[ConnectionState]| states.iter().filter(|state| **state == ConnectionState::Open).count();
    let still_open = (open(&silent), open(&slow));
    assert_eq!(still_open, (0, 0), "the node left silent or slow connections open");
}

/// Opens HTTP/2 connections that only acknowledge pings. Their number stays below the port's connection limit, so the
/// node should keep them open.
async fn open_idle_connections(target: Target) {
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
    let states = join_all(
        open.iter_mut()
            .map(|connection| connection.wait_for_close(true, target.duration)),
    )
    .await;
    let still_open = states.iter().filter(|state| **state == ConnectionState::Open).count();
    assert!(
        still_open >= count * 9 / 10,
        "only {still_open} of {count} well-behaved connections are still open"
    );
}

/// Exceeds the per-connection stream limit. The node rejects the excess streams, and the rest stall on a zero
/// flow-control window.
async fn open_idle_streams(target: Target) {
    let run_client = async || {
        let mut connection = RawConnection::open_http2(target.address)
            .await
            .expect("the node accepts connections");
        connection
            .send(&initial_window_settings(0))
            .await
            .expect("the connection is open");
        let block = request_headers("/roster.v1.Leases/KeepAlive", &[]);
        let frames: Vec<u8> = (0..2_000_u32)
            .flat_map(|index| headers(index * 2 + 1, END_HEADERS, &block))
            .collect();
        // The node may close the connection once the stream limit is exceeded.
        let _ignored = connection.send(&frames).await;
        connection.wait_for_close(true, target.duration).await
    };
    join_all((0..4).map(|_| run_client())).await;
}
