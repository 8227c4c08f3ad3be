//! Resolves host names, and remembers their addresses for times when DNS is slow or down (docs/design/members.md).
//!
//! A lookup can't be cancelled, so each name has at most one in flight. It runs on a thread of its own, which outlives a
//! caller's timeout and doesn't delay the shutdown of a runtime.
//!
//! A process has one cache for nodes, and one for the targets of health checks. An agent's callers choose those targets,
//! and must not be able to displace the addresses of the nodes.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr, ToSocketAddrs as _},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread,
    time::{Duration, Instant},
};

use tokio::{
    net::TcpStream,
    sync::{Semaphore, watch},
    task::JoinSet,
    time::timeout,
};

/// A lookup that has run for this long is no longer awaited if the name has known addresses.
const LOOKUP_PATIENCE: Duration = Duration::from_millis(50);
/// The time for which the result of a lookup is used without starting another.
const RESULT_LIFETIME: Duration = Duration::from_millis(250);
/// The head start of a connection attempt before the next address is tried too (RFC 8305).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
const NAMES_MAX: usize = 1_024;
const TARGET_NAMES_MAX: usize = 10_000;
/// The number of threads that an unresponsive name server can tie up with the targets of health checks.
const TARGET_LOOKUPS_MAX: usize = 64;

static SYSTEM: Resolver = Resolver::new(NAMES_MAX, system_lookup);

fn system_lookup(host: &str) -> io::Result<Vec<SocketAddr>> {
    Ok((host, 0).to_socket_addrs()?.collect())
}

/// Returns true unless `host` is an IP address.
#[must_use]
pub fn is_name(host: &str) -> bool {
    host.trim_matches(['[', ']']).parse::<IpAddr>().is_err()
}

/// Starts a lookup in the background, so that the name has known addresses when they are needed.
pub fn prefetch(host: &str) {
    // Whoever needs the addresses gets the error.
    drop(SYSTEM.start(host));
}

/// Returns the addresses to try, in order. Only waits for a slow lookup if the name has never been resolved.
pub async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = host.parse() {
        return Ok(vec![SocketAddr::new(address, port)]);
    }
    Ok(with_port(SYSTEM.resolve(host).await?, port))
}

/// Resolves the `HOST:PORT` of a health check. Unlike [`resolve`], fails if the lookup does, because the target's own
/// clients can't reach it then.
pub async fn resolve_target(address: &str) -> io::Result<Vec<SocketAddr>> {
    static TARGETS: Resolver = Resolver::new(TARGET_NAMES_MAX, system_lookup);
    static THREADS: Semaphore = Semaphore::const_new(TARGET_LOOKUPS_MAX);
    if let Ok(address) = address.parse() {
        return Ok(vec![address]);
    }
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    let port = port.parse().map_err(io::Error::other)?;
    Ok(with_port(TARGETS.resolve_current(host, &THREADS).await?, port))
}

fn with_port(mut addresses: Vec<SocketAddr>, port: u16) -> Vec<SocketAddr> {
    for address in &mut addresses {
        address.set_port(port);
    }
    addresses
}

/// Waits for a lookup however long it takes, and returns its error.
pub async fn refresh(host: &str) -> io::Result<()> {
    let name = SYSTEM.start(host)?;
    finish_lookup(&name).await;
    name.borrow().error().map_or(Ok(()), Err)
}

/// Returns true if the last lookup has succeeded, and has ended after `since`.
#[must_use]
pub fn has_answered_since(host: &str, since: Instant) -> bool {
    SYSTEM.names().get(host).is_some_and(|name| {
        let name = name.borrow();
        name.error.is_none() && name.resolved_at > Some(since)
    })
}

/// Returns true if a lookup has succeeded after `since`, and the latest one hasn't returned `address`.
pub(crate) async fn has_moved(host: &str, address: IpAddr, since: Instant) -> bool {
    let Ok(name) = SYSTEM.start(host) else { return false };
    let has_moved = || name.borrow().has_moved(address, since);
    if !has_moved() {
        finish_lookup(&name).await;
    }
    has_moved()
}

/// Connects to the first address of `host` that accepts.
pub(crate) async fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    let stream = connect_to_any(resolve(host, port).await?).await?;
    SYSTEM.record_connection(host, stream.peer_addr()?);
    Ok(stream)
}

/// Connects to the first address that accepts. One that doesn't answer only delays the next for a moment.
pub async fn connect_to_any(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    if let [address] = addresses[..] {
        return TcpStream::connect(address).await;
    }
    let (mut untried, mut attempts) = (addresses.into_iter(), JoinSet::new());
    let mut last_error = io::Error::other("the host name has no address");
    loop {
        if let Some(address) = untried.next() {
            attempts.spawn(TcpStream::connect(address));
        }
        match timeout(ATTEMPT_DELAY, attempts.join_next()).await {
            Ok(Some(Ok(Ok(stream)))) => return Ok(stream),
            Ok(Some(Ok(Err(error)))) => last_error = error,
            Ok(Some(Err(error))) => last_error = error.into(),
            Ok(None) => return Err(last_error),
            Err(_elapsed) => {}
        }
    }
}

/// The state of a host name. Its addresses have the port 0.
#[derive(Debug, Default)]
struct Name {
    /// The start of the lookup that is in flight.
    started_at: Option<Instant>,
    /// The end of the last lookup.
    finished_at: Option<Instant>,
    /// The error of the last lookup.
    error: Option<io::Error>,
    /// The end of the last successful lookup, which returned `addresses`.
    resolved_at: Option<Instant>,
    addresses: Vec<SocketAddr>,
    /// The address that last accepted a connection.
    connected: Option<SocketAddr>,
}

type SharedName = Arc<watch::Sender<Name>>;

impl Name {
    fn finish(&mut self, result: io::Result<Vec<SocketAddr>>) {
        (self.started_at, self.finished_at) = (None, Some(Instant::now()));
        match result {
            Ok(addresses) => (self.addresses, self.resolved_at, self.error) = (addresses, self.finished_at, None),
            Err(error) => self.error = Some(error),
        }
    }

    fn error(&self) -> Option<io::Error> {
        let error = self.error.as_ref()?;
        // Health checks recognize a lack of file descriptors by its code.
        Some(match error.raw_os_error() {
            Some(code) => io::Error::from_raw_os_error(code),
            None => io::Error::new(error.kind(), error.to_string()),
        })
    }

    fn has_moved(&self, address: IpAddr, since: Instant) -> bool {
        self.resolved_at > Some(since) && self.addresses.iter().all(|it| it.ip() != address)
    }

    fn candidates(&self) -> io::Result<Vec<SocketAddr>> {
        if let Some(error) = self.error().filter(|_| self.resolved_at.is_none()) {
            return Err(error);
        }
        // A current answer is final, because the previous address may have been given to another host.
        let is_current = self.started_at.is_none() && self.error.is_none();
        let fallback = self.connected.filter(|it| !is_current && !self.addresses.contains(it));
        Ok(self.addresses.iter().copied().chain(fallback).collect())
    }
}

async fn finish_lookup(name: &SharedName) {
    let previous = name.borrow().finished_at;
    let is_finished = |name: &Name| name.started_at.is_none() || name.finished_at != previous;
    // This can't fail, because `name` is the sender.
    drop(name.subscribe().wait_for(is_finished).await);
}

struct Resolver {
    names_max: usize,
    blocking_lookup: fn(&str) -> io::Result<Vec<SocketAddr>>,
    names: Mutex<BTreeMap<String, SharedName>>,
}

impl Resolver {
    const fn new(names_max: usize, blocking_lookup: fn(&str) -> io::Result<Vec<SocketAddr>>) -> Self {
        Self {
            names_max,
            blocking_lookup,
            names: Mutex::new(BTreeMap::new()),
        }
    }

    fn names(&self) -> MutexGuard<'_, BTreeMap<String, SharedName>> {
        self.names.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn resolve(&self, host: &str) -> io::Result<Vec<SocketAddr>> {
        let name = self.start(host)?;
        let (started_at, is_known) = {
            let name = name.borrow();
            (name.started_at, name.resolved_at.is_some())
        };
        if !is_known {
            finish_lookup(&name).await;
        } else if let Some(patience) = started_at.and_then(|at| LOOKUP_PATIENCE.checked_sub(at.elapsed())) {
            let _ = timeout(patience, finish_lookup(&name)).await;
        }
        name.borrow().candidates()
    }

    /// Returns the result of a lookup, which takes one of `threads`. A caller that would have to wait for the lookups of
    /// others gets the last result instead, if that has succeeded. A slow lookup thus only delays the caller that started
    /// it.
    async fn resolve_current(&self, host: &str, threads: &'static Semaphore) -> io::Result<Vec<SocketAddr>> {
        if let Some(name) = self.names().get(host) {
            let name = name.borrow();
            let would_wait = name.started_at.is_some() || threads.available_permits() == 0;
            if would_wait && name.resolved_at.is_some() && name.error.is_none() {
                return Ok(name.addresses.clone());
            }
        }
        let permit = threads.acquire().await.map_err(io::Error::other)?;
        let name = self.start_holding(host, permit)?;
        finish_lookup(&name).await;
        let name = name.borrow();
        name.error().map_or_else(|| Ok(name.addresses.clone()), Err)
    }

    /// Starts a lookup, unless one is in flight or has just finished.
    fn start(&self, host: &str) -> io::Result<SharedName> {
        self.start_holding(host, ())
    }

    /// Like [`Self::start`], and keeps `permit` for as long as the new lookup runs.
    fn start_holding(&self, host: &str, permit: impl Send + 'static) -> io::Result<SharedName> {
        let mut names = self.names();
        if names.len() >= self.names_max && !names.contains_key(host) {
            evict_oldest(&mut names)?;
        }
        let name = Arc::clone(names.entry(host.to_owned()).or_default());
        let is_due = {
            let name = name.borrow();
            name.started_at.is_none() && name.finished_at.is_none_or(|at| at.elapsed() >= RESULT_LIFETIME)
        };
        if is_due {
            name.send_modify(|name| name.started_at = Some(Instant::now()));
            let (blocking_lookup, host, shared) = (self.blocking_lookup, host.to_owned(), Arc::clone(&name));
            let look_up = move || {
                let result = blocking_lookup(&host);
                drop(permit);
                shared.send_modify(|name| name.finish(result));
            };
            if let Err(error) = thread::Builder::new().name("resolver".into()).spawn(look_up) {
                name.send_modify(|name| name.finish(Err(error)));
            }
        }
        Ok(name)
    }

    fn record_connection(&self, host: &str, mut address: SocketAddr) {
        address.set_port(0);
        if let Some(name) = self.names().get(host) {
            name.send_modify(|name| name.connected = Some(address));
        }
    }
}

/// Forgets the idle name that was resolved longest ago, or never.
fn evict_oldest(names: &mut BTreeMap<String, SharedName>) -> io::Result<()> {
    let idle = names.iter().filter(|(_, name)| name.borrow().started_at.is_none());
    let oldest = idle.min_by_key(|(_, name)| name.borrow().resolved_at);
    let (host, _) = oldest.ok_or_else(|| io::Error::other("too many DNS lookups are in flight"))?;
    names.remove(&host.clone());
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{
        pin::pin,
        sync::atomic::{AtomicUsize, Ordering},
        task::{Context, Waker},
    };

    use tokio::{net::TcpListener, sync::RwLock, task::unconstrained};

    use super::*;

    fn address(last_byte: u8) -> SocketAddr {
        ([127, 0, 0, last_byte], 0).into()
    }

    #[tokio::test]
    async fn hung_lookup_is_shared_and_not_awaited() {
        static NAME_SERVER: RwLock<()> = RwLock::const_new(());
        static LOOKUPS: AtomicUsize = AtomicUsize::new(0);
        static RESOLVER: Resolver = Resolver::new(NAMES_MAX, |_| {
            drop(NAME_SERVER.blocking_read());
            LOOKUPS.fetch_add(1, Ordering::SeqCst);
            Ok(vec![address(1)])
        });
        RESOLVER.resolve("n1").await.unwrap();
        let name = Arc::clone(&RESOLVER.names()["n1"]);
        name.send_modify(|name| name.finished_at = None);
        let silence = NAME_SERVER.write().await;
        for _ in 0..100 {
            assert_eq!(RESOLVER.resolve("n1").await.unwrap(), [address(1)]);
        }
        drop(silence);
        finish_lookup(&name).await;
        assert_eq!(LOOKUPS.load(Ordering::SeqCst), 2);
    }

    #[tokio::test]
    async fn unresolvable_names_do_not_evict_a_known_one() {
        static RESOLVER: Resolver = Resolver::new(NAMES_MAX, |host| match host {
            "known" => Ok(vec![address(1)]),
            _ => Err(io::Error::other("no such name")),
        });
        RESOLVER.resolve("known").await.unwrap();
        for number in 0..NAMES_MAX + 10 {
            let error = RESOLVER.resolve(&format!("n{number}")).await.unwrap_err();
            assert_eq!(error.to_string(), "no such name");
        }
        assert_eq!(RESOLVER.names().len(), NAMES_MAX);
        assert!(RESOLVER.names().contains_key("known"));
    }

    fn is_ready(future: impl Future) -> bool {
        let mut context = Context::from_waker(Waker::noop());
        pin!(unconstrained(future)).poll(&mut context).is_ready()
    }

    #[tokio::test]
    async fn abandoned_target_lookups_are_shared_and_limited() {
        static NAME_SERVER: RwLock<()> = RwLock::const_new(());
        static THREADS: Semaphore = Semaphore::const_new(4);
        static RESOLVER: Resolver = Resolver::new(NAMES_MAX, |_| {
            drop(NAME_SERVER.blocking_read());
            Ok(Vec::new())
        });
        let resolve = async |host: &str| RESOLVER.resolve_current(host, &THREADS).await;
        for host in ["slow", "known"] {
            resolve(host).await.unwrap();
            RESOLVER.names()[host].send_modify(|name| name.finished_at = None);
        }
        let silence = NAME_SERVER.write().await;
        assert!(!is_ready(resolve("slow")));
        assert!(is_ready(resolve("slow")), "only the first caller waits");
        for (hosts, free_threads) in [(1, 2), (1_000, 0)] {
            for number in 0..1_000 {
                assert!(!is_ready(resolve(&(number % hosts).to_string())));
            }
            assert_eq!(THREADS.available_permits(), free_threads);
        }
        assert!(is_ready(resolve("known")));
        drop(silence);
        resolve("other").await.unwrap();
    }

    #[tokio::test]
    async fn failed_lookup_fails_a_known_target() {
        static THREADS: Semaphore = Semaphore::const_new(1);
        static RESOLVER: Resolver = Resolver::new(NAMES_MAX, |_| Err(io::Error::from_raw_os_error(24)));
        let known = Name {
            resolved_at: Some(Instant::now()),
            addresses: vec![address(1)],
            ..Name::default()
        };
        RESOLVER
            .names()
            .insert("db".into(), Arc::new(watch::Sender::new(known)));
        let error = RESOLVER.resolve_current("db", &THREADS).await.unwrap_err();
        assert_eq!(error.raw_os_error(), Some(24));
    }

    #[tokio::test]
    async fn resolved_target_keeps_its_port() {
        assert_eq!(resolve_target("localhost:81").await.unwrap()[0].port(), 81);
    }

    #[test]
    fn previous_address_is_only_tried_without_an_answer() {
        let mut name = Name {
            connected: Some(address(1)),
            ..Name::default()
        };
        name.finish(Ok(vec![address(2)]));
        assert_eq!(name.candidates().unwrap(), [address(2)]);
        name.finish(Err(io::Error::other("no answer")));
        assert_eq!(name.candidates().unwrap(), [address(2), address(1)]);
        assert!(!name.has_moved(address(1).ip(), Instant::now()), "no later answer");
    }

    #[tokio::test]
    async fn refused_address_is_skipped() {
        let listener = TcpListener::bind(address(1)).await.unwrap();
        let open = listener.local_addr().unwrap();
        let closed = SocketAddr::new(address(2).ip(), open.port());
        let stream = connect_to_any(vec![closed, open]).await.unwrap();
        assert_eq!(stream.peer_addr().unwrap(), open);
        let error = connect_to_any(vec![closed, closed]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }
}
