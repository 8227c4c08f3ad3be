//! Resolves the host names of probes on a limited number of threads.
//!
//! A lookup can't be cancelled, so it outlives a probe that times out. Without a limit, an unresponsive name server
//! would tie up all blocking threads. Probes of the same host share a lookup, so that one slow name can't exhaust the
//! limit. If the limit is reached or the host is already being looked up, a probe uses the host's last known addresses,
//! if there are any. A slow lookup then only fails the probe that started it.

use std::{
    collections::BTreeMap,
    io,
    net::{SocketAddr, ToSocketAddrs as _},
    sync::Arc,
};

use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

const LOOKUPS_MAX: usize = 64;
const CACHED_HOSTS_MAX: usize = 10_000;

type Addresses = Result<Vec<SocketAddr>, Arc<io::Error>>;

/// Resolves `HOST:PORT` to socket addresses. If the host is an IP address, returns immediately without a lookup.
pub(super) async fn resolve(address: &str) -> Addresses {
    static RESOLVER: Resolver = Resolver::new(|host| Ok((host, 0).to_socket_addrs()?.collect()));
    if let Ok(address) = address.parse() {
        return Ok(vec![address]);
    }
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    let port = port.parse::<u16>().map_err(io::Error::other)?;
    let mut addresses = RESOLVER.look_up(host).await?;
    for address in &mut addresses {
        address.set_port(port);
    }
    Ok(addresses)
}

struct Resolver {
    blocking_lookup: fn(&str) -> Addresses,
    permits: Semaphore,
    last_addresses: Mutex<BTreeMap<String, Vec<SocketAddr>>>,
    running: Mutex<BTreeMap<String, Shared<BoxFuture<'static, Addresses>>>>,
}

impl Resolver {
    const fn new(blocking_lookup: fn(&str) -> Addresses) -> Self {
        Self {
            blocking_lookup,
            permits: Semaphore::const_new(LOOKUPS_MAX),
            last_addresses: Mutex::new(BTreeMap::new()),
            running: Mutex::new(BTreeMap::new()),
        }
    }

    async fn look_up(&'static self, host: &str) -> Addresses {
        let would_wait = self.permits.available_permits() == 0 || self.running.lock().contains_key(host);
        if would_wait && let Some(addresses) = self.last_addresses.lock().get(host) {
            return Ok(addresses.clone());
        }
        let permit = self.permits.acquire().await.expect("the semaphore is never closed");
        // If the host is already being looked up, this closure is dropped without being called, which releases the
        // permit.
        let start = move || {
            let host = host.to_owned();
            let task = tokio::task::spawn_blocking(move || {
                let _permit = permit;
                let addresses = (self.blocking_lookup)(&host);
                self.running.lock().remove(&host);
                self.update_cache(host, &addresses);
                addresses
            });
            async move { task.await.map_err(io::Error::other)? }.boxed().shared()
        };
        let lookup = self.running.lock().entry(host.into()).or_insert_with(start).clone();
        lookup.await
    }

    fn update_cache(&self, host: String, addresses: &Addresses) {
        let mut last = self.last_addresses.lock();
        last.remove(&host);
        if let Ok(addresses) = addresses {
            if last.len() >= CACHED_HOSTS_MAX {
                last.pop_first();
            }
            last.insert(host, addresses.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::{sync::RwLock, task::unconstrained};

    use super::*;

    #[tokio::test]
    async fn abandoned_lookups_are_shared_and_limited() {
        static NAME_SERVER: RwLock<()> = RwLock::const_new(());
        static RESOLVER: Resolver = Resolver::new(|_| {
            drop(NAME_SERVER.blocking_read());
            Ok(Vec::new())
        });
        RESOLVER.look_up("known").await.unwrap();
        let silence = NAME_SERVER.write().await;
        for (hosts, expected) in [(1, 1), (1_000, LOOKUPS_MAX)] {
            for number in 0..1_000 {
                let host = (number % hosts).to_string();
                assert!(unconstrained(RESOLVER.look_up(&host)).now_or_never().is_none());
            }
            assert_eq!(RESOLVER.running.lock().len(), expected);
            assert_eq!(RESOLVER.permits.available_permits(), LOOKUPS_MAX - expected);
        }
        assert!(RESOLVER.look_up("known").now_or_never().is_some());
        drop(silence);
        RESOLVER.look_up("other").await.unwrap();
    }

    #[tokio::test]
    async fn slow_lookup_only_delays_one_probe() {
        static NAME_SERVER: RwLock<()> = RwLock::const_new(());
        static RESOLVER: Resolver = Resolver::new(|_| {
            drop(NAME_SERVER.blocking_read());
            Ok(Vec::new())
        });
        RESOLVER.look_up("known").await.unwrap();
        let _silence = NAME_SERVER.write().await;
        assert!(RESOLVER.look_up("known").now_or_never().is_none());
        assert!(RESOLVER.look_up("known").now_or_never().is_some());
    }

    #[tokio::test]
    async fn resolved_name_keeps_its_port() {
        assert_eq!(resolve("localhost:81").await.unwrap()[0].port(), 81);
    }
}
