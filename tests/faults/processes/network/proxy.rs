//! A TCP proxy for a single port.

use std::{net::SocketAddr, sync::PoisonError};

use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

use super::{LinkEnd, Links, Mode, Pids, socket_owner::find_connecting_node};
use crate::flow::{CopyOutcome, copy_bidirectional};

/// Forwards connections to `upstream`. Aborting the task closes all connections. `from` is the client that uses the
/// proxy. Pass `None` for a peer proxy, which looks up the source node of each connection.
pub(super) async fn run(
    listener: TcpListener,
    from: Option<LinkEnd>,
    to: LinkEnd,
    upstream: SocketAddr,
    links: Links,
    pids: Pids,
) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                // `accept` fails if the connection was already closed. Keep listening.
                let Ok((stream, peer_addr)) = accepted else { continue };
                let (links, pids) = (links.clone(), pids.clone());
                connections.spawn(async move {
                    match from.or_else(|| identify_source(&stream, peer_addr, &pids)) {
                        Some(from) => serve(stream, from, to, upstream, links).await,
                        None => reset([stream]),
                    }
                });
            }
            _ended = connections.join_next(), if !connections.is_empty() => {}
        }
    }
}

async fn serve(downstream: TcpStream, from: LinkEnd, to: LinkEnd, upstream: SocketAddr, links: Links) {
    let (mut forward, mut back) = links.open(&from, &to);
    // Emulate the TCP handshake: wait until the forward direction is open, and fail if either direction is cut.
    let handshake = async {
        while forward.borrow().mode != Mode::Open || back.borrow().mode == Mode::Cut {
            if forward.borrow().mode == Mode::Cut || back.borrow().mode == Mode::Cut {
                return false;
            }
            let changed =
                tokio::select! { changed = forward.changed() => changed, changed = back.changed() => changed };
            if changed.is_err() {
                return false;
            }
        }
        true
    };
    if !handshake.await {
        return reset([downstream]);
    }
    let Ok(upstream) = TcpStream::connect(upstream).await else {
        // The node is down. Emulate a refused connection.
        return reset([downstream]);
    };
    // Disable Nagle's algorithm, so that only injected faults delay data.
    let _nodelay = (downstream.set_nodelay(true), upstream.set_nodelay(true));
    let (mut downstream, mut upstream) = (downstream.into_split(), upstream.into_split());
    if copy_bidirectional(
        (&mut downstream.0, &mut upstream.1, forward),
        (&mut upstream.0, &mut downstream.1, back),
    )
    .await
        == CopyOutcome::Reset
    {
        for half in [downstream.1, upstream.1] {
            // Best effort: zero linger turns the close into a reset.
            let _linger = half.as_ref().set_zero_linger();
            half.forget();
        }
    }
}

fn identify_source(downstream: &TcpStream, peer_addr: SocketAddr, pids: &Pids) -> Option<LinkEnd> {
    let local = downstream.local_addr().ok()?;
    let pids = pids.lock().unwrap_or_else(PoisonError::into_inner).clone();
    tokio::task::block_in_place(|| find_connecting_node(peer_addr, local, &pids)).map(LinkEnd::Node)
}

/// Resets connections instead of closing them normally, like a machine that has crashed.
fn reset<const N: usize>(streams: [TcpStream; N]) {
    for stream in streams {
        // Best effort: zero linger turns the close into a reset.
        let _linger = stream.set_zero_linger();
    }
}
