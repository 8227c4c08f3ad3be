//! Moves xDS clients from a stale node to another one (docs/design/api.md).
//!
//! Ending a stream isn't enough, because gRPC opens the next one on the same connection. Closing the connection isn't
//! enough either, because gRPC dials the addresses of a name in order, and may find this node again. The node therefore
//! also delays the client's next connections, so that the attempt on the following address completes first.

use std::{collections::HashSet, net::IpAddr, time::Duration};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::{
    node::Node,
    service::{
        limits::connection::{Connection, Origin},
        shared::watches::{age_check_delay, check_age},
    },
    wire::{ApiError, Reason},
};

/// The age at which a node disconnects its xDS clients. Slow disks, slow links and elections must stay below it.
const STATE_MAX_AGE: Duration = Duration::from_secs(10);
/// The time for which a stale node serves a new stream. If no node has a quorum, new clients still get the last known
/// state, and the others don't reconnect in a busy loop.
pub(super) const STREAM_MIN_DURATION: Duration = Duration::from_secs(5);
/// gRPC dials another address every 250 ms, so this delay lets it pass two stale nodes. It is below 1 s, which is a
/// common timeout for liveness probes.
const CONNECTION_DELAY: Duration = Duration::from_millis(750);
const ADDRESSES_MAX: usize = 20_000;

/// Waits until a stream that starts now must move to another node, and returns its final status.
pub(super) async fn wait_until_stale(node: &Node) -> Status {
    sleep(STREAM_MIN_DURATION).await;
    loop {
        match check_age(node, Some(STATE_MAX_AGE)) {
            Ok(remaining) => sleep(age_check_delay(remaining)).await,
            Err(error) => return error.into_status(),
        }
    }
}

/// Returns the final status of a stream that needs another member's mirror.
pub(super) fn better_mirror_elsewhere() -> Status {
    let message = "this node has lost contact with a remote datacenter, but another node hasn't: use that one";
    ApiError::new(Reason::TooStale, message).into_status()
}

/// Tracks the xDS clients that this node has disconnected since it was last up to date.
#[derive(Default)]
pub(in crate::service) struct Failover(Mutex<Option<Disconnected>>);

struct Disconnected {
    addresses: HashSet<IpAddr>,
    latest_at: Instant,
}

impl Failover {
    /// Disconnects a client if its stream has failed because this node isn't up to date.
    pub(in crate::service) fn on_error(&self, connection: &Connection, status: &Status) {
        let reason = ApiError::from_status(status).map(|error| error.reason);
        if matches!(
            reason,
            Some(Reason::NoLeader | Reason::NoQuorum | Reason::NotReady | Reason::TooStale)
        ) {
            self.disconnect(connection);
        }
    }

    fn disconnect(&self, connection: &Connection) {
        let Origin::Client(address) = connection.origin else {
            return;
        };
        let mut disconnected = self.0.lock();
        let mut addresses = disconnected.take().map(|it| it.addresses).unwrap_or_default();
        if addresses.len() < ADDRESSES_MAX {
            addresses.insert(address);
        }
        let latest_at = Instant::now();
        *disconnected = Some(Disconnected { addresses, latest_at });
        connection.request_close();
    }

    /// Returns the delay for a new connection from `address`, given the `age` of the node's state.
    pub(in crate::service) fn connection_delay(&self, address: IpAddr, age: Option<Duration>) -> Option<Duration> {
        let mut disconnected = self.0.lock();
        let since_latest = disconnected.as_ref()?.latest_at.elapsed();
        if age.is_some_and(|age| age < since_latest) {
            *disconnected = None;
        }
        disconnected
            .as_ref()?
            .addresses
            .contains(&address)
            .then_some(CONNECTION_DELAY)
    }
}
