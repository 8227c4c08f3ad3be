//! Chooses the connections to close when a node reaches its connection limit or its limit on connection memory.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Weak, atomic::Ordering::Relaxed},
    time::Duration,
};

use tokio::time::Instant;

use super::{CHARGED_MAX_BYTES, Connection, Connections, Origin};

/// The grace period in which a new connection can make its first call without being evicted. Without a grace period,
/// new connections could keep evicting each other.
const EVICTION_MIN_AGE: Duration = Duration::from_secs(1);
/// Limits the eviction of authenticated connections. They are only evicted to make room for new connections while new,
/// unauthenticated connections account for less than `1 / NEW_CONNECTIONS_DIVISOR` of the connection limit.
const NEW_CONNECTIONS_DIVISOR: usize = 8;

/// The connections that may be evicted to make room for new ones. Without eviction, unauthenticated clients or the
/// clients of a single token could exhaust the connection limit.
#[derive(Default)]
pub struct EvictionQueue {
    /// The connections that might still be unauthenticated, oldest first.
    unchecked: VecDeque<(Instant, Weak<Connection>)>,
    /// The authenticated connections that exceed their token's share of the connection limit, roughly oldest first.
    surplus: Vec<Weak<Connection>>,
}

impl EvictionQueue {
    pub fn push(&mut self, connection: &Arc<Connection>) {
        if self.unchecked.len() == self.unchecked.capacity() {
            self.unchecked
                .retain(|(_, it)| Self::upgrade_if_evictable(it).is_some());
            self.unchecked.reserve(self.unchecked.len());
            self.surplus.retain(|it| Self::upgrade_if_evictable(it).is_some());
        }
        self.unchecked.push_back((Instant::now(), Arc::downgrade(connection)));
    }

    /// Closes the oldest connection that hasn't made an authenticated call. If there is none, closes the newest
    /// connection that exceeds its token's share of the connection limit. Returns the origin of the closed connection.
    pub fn evict(&mut self, limit: usize) -> Option<Origin> {
        let connection = self.pop_unauthenticated().or_else(|| self.pop_surplus(limit))?;
        connection.evict();
        Some(connection.origin)
    }

    fn pop_unauthenticated(&mut self) -> Option<Arc<Connection>> {
        while let Some((_, oldest)) = (self.unchecked).pop_front_if(|(since, _)| since.elapsed() >= EVICTION_MIN_AGE) {
            match Self::upgrade_if_evictable(&oldest) {
                Some(connection) if !connection.is_authenticated() => return Some(connection),
                Some(_) => self.surplus.push(oldest),
                None => {}
            }
        }
        None
    }

    fn pop_surplus(&mut self, limit: usize) -> Option<Arc<Connection>> {
        let mut unauthenticated = 0;
        while let Some((_, new)) = self.unchecked.get(unauthenticated) {
            if Self::upgrade_if_evictable(new).is_some_and(|it| !it.is_authenticated()) {
                unauthenticated += 1;
            } else {
                self.surplus
                    .extend(self.unchecked.remove(unauthenticated).map(|(_, it)| it));
            }
            // Callers without a token must not displace more than a few connections.
            if unauthenticated >= limit.div_ceil(NEW_CONNECTIONS_DIVISOR) {
                return None;
            }
        }
        std::iter::from_fn(|| self.surplus.pop()).find_map(|it| Self::upgrade_if_evictable(&it))
    }

    fn upgrade_if_evictable(connection: &Weak<Connection>) -> Option<Arc<Connection>> {
        connection.upgrade().filter(|connection| !connection.try_reserve_slot())
    }
}

/// Closes connections until the memory charged to the remaining connections is at most three quarters of the limit.
pub(in crate::service::limits) fn evict_largest(all: &Connections) {
    let connections: Vec<_> = all.open.lock().iter().filter_map(Weak::upgrade).collect();
    let victims = choose_victims(&connections, CHARGED_MAX_BYTES / 4 * 3);
    if let Some(first) = victims.first() {
        let (from, count, total) = (first.origin, victims.len(), all.charged_bytes());
        tracing::warn!(
            target: "roster::service::connection::eviction",
            %from,
            count,
            total,
            "closing connections with unread responses or incomplete requests"
        );
    }
    victims.into_iter().for_each(Connection::evict);
}

/// Chooses connections to evict until the remaining charged memory is at most `target_bytes`. Each step finds the
/// client that is charged the most memory, and picks that client's most heavily charged connection. A client therefore
/// gains nothing by using many connections. All unauthenticated connections are grouped together as a single client.
fn choose_victims(connections: &[Arc<Connection>], target_bytes: usize) -> Vec<&Connection> {
    let mut clients: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for connection in connections.iter().filter(|it| !it.eviction.is_cancelled()) {
        let client = connection.is_authenticated().then(|| connection.client_key());
        clients
            .entry(client)
            .or_default()
            .push((connection.charged_bytes.load(Relaxed), &**connection));
    }
    // Rank each connection by the memory that its client would still be charged after losing its larger connections.
    // Evicting in descending order then always takes the largest connection of the most heavily charged client.
    let (mut ranked, mut total) = (Vec::new(), 0);
    for mut connections in clients.into_values() {
        connections.sort_unstable_by_key(|(bytes, _)| *bytes);
        let mut client_bytes = 0;
        for (bytes, connection) in connections {
            client_bytes += bytes;
            ranked.push((client_bytes, bytes, connection));
        }
        total += client_bytes;
    }
    ranked.sort_unstable_by_key(|(client_bytes, ..)| *client_bytes);
    let mut victims = Vec::new();
    while total > target_bytes
        && let Some((_, bytes, connection)) = ranked.pop()
    {
        victims.push(connection);
        total -= bytes;
    }
    victims
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::limits::{Limits, shares::Holder};

    #[tokio::test(start_paused = true)]
    async fn unauthenticated_client_evicts_few_authenticated_connections() {
        const LIMIT: usize = 800;
        let limits = Limits::for_test();
        let mut queue = EvictionQueue::default();
        let connect = |queue: &mut EvictionQueue| {
            let connection = Connection::under(limits, Origin::UNKNOWN_CLIENT, LIMIT);
            queue.push(&connection);
            connection
        };
        let fleet = Vec::from_iter((0..LIMIT).map(|_| connect(&mut queue)));
        fleet
            .iter()
            .for_each(|it| it.set_authenticated(None, || Some(Holder(1))));
        let mut unauthenticated = Vec::new();
        for _ in 0..10 {
            tokio::time::advance(EVICTION_MIN_AGE).await;
            while queue.evict(LIMIT).is_some() {
                unauthenticated.push(connect(&mut queue));
            }
        }
        let first_evicted = fleet.iter().position(|it| it.eviction.is_cancelled());
        assert_eq!(first_evicted, Some(LIMIT - LIMIT / NEW_CONNECTIONS_DIVISOR));

        // A client that keeps connecting with the same token only evicts its own newest connection.
        drop(unauthenticated);
        for _ in 0..LIMIT {
            let newest = connect(&mut queue);
            newest.set_authenticated(None, || Some(Holder(1)));
            assert!(queue.evict(LIMIT).is_some() && newest.eviction.is_cancelled());
        }
    }

    #[test]
    fn many_small_connections_are_closed_before_a_large_one() {
        for is_authenticated in [false, true] {
            let connect = |host| Connection::new(Origin::Client([10, 0, 0, host].into()));
            let hosts = (1..=100).map(|host| if is_authenticated { 1 } else { host });
            let mut connections = Vec::from_iter(hosts.map(connect));
            for connection in connections.iter().filter(|_| is_authenticated) {
                connection.set_authenticated(None, || None);
            }
            let _small = Vec::from_iter(connections.iter().map(|it| it.charge(10)));
            let reader = connect(200);
            reader.set_authenticated(None, || None);
            let _large = reader.charge(200);
            connections.push(Arc::clone(&reader));
            let victims = choose_victims(&connections, 600);
            assert_eq!(victims.len(), 60);
            assert!(victims.iter().all(|it| it.origin != reader.origin));
        }
    }
}
