//! The load of a scale run: renewals, writes, lists and watches.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use rand::Rng as _;
use roster_api::{
    time::duration_to_proto,
    v1::{self, renew_result::Outcome},
};
use roster_bench::sample;
use roster_client::{Client, WatchEvent, Watcher};
use tokio::{
    task::JoinSet,
    time::{Interval, interval, interval_at},
};

use super::samples::{Kind, Samples};
use crate::problem::{Problem, While as _};

/// The TTL of the leases, which is Roster's default. Each lease is renewed three times per TTL.
pub(super) const TTL: Duration = Duration::from_secs(15);
/// The number of leases that each message renews.
const RENEWED_AT_ONCE: usize = 100;
/// The prefix of the names of the services whose instances are kept alive.
const SERVICE: &str = "service-";
/// The metadata key for the time at which an update was sent, in microseconds since the Unix epoch.
const SENT: &str = "sent";

/// The state that all tasks of the load share.
pub(super) struct Load {
    pub(super) client: Client,
    pub(super) samples: Samples,
    pub(super) stop: AtomicBool,
    /// The number of instances per service.
    pub(super) per_service: usize,
    pub(super) services: usize,
    /// The number of services that are watched, each by one watcher. They are the first ones.
    pub(super) watched: usize,
    /// The number of renewals whose lease no longer existed.
    pub(super) not_found: AtomicU64,
    /// The number of instances that have expired although they were kept alive, as seen by the watcher of all services.
    pub(super) expired: AtomicU64,
    /// The number of failed calls by kind and error.
    pub(super) failed: Mutex<BTreeMap<String, u64>>,
}

/// Returns the interval of task `number` out of `count`. The tasks are evenly spread, so that a slow moment affects
/// only some of them, and a p99 doesn't depend on a single moment.
fn staggered_interval(number: usize, count: usize, every: Duration) -> Interval {
    let behind = every.mul_f64(number as f64 / count as f64);
    interval_at(tokio::time::Instant::now() + behind, every)
}

pub(super) fn service(number: usize) -> String {
    format!("{SERVICE}{number}")
}

pub(super) fn key(service_number: usize, number: usize) -> v1::InstanceKey {
    v1::InstanceKey {
        service: service(service_number),
        id: format!("i-{number}"),
        ..Default::default()
    }
}

fn selector(scope: v1::selector::Scope) -> v1::Selector {
    v1::Selector {
        scope: Some(scope),
        ..Default::default()
    }
}

fn of_service(number: usize) -> v1::Selector {
    selector(v1::selector::Scope::Services(v1::Services {
        names: vec![service(number)],
    }))
}

fn unix_us() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
}

impl Load {
    fn goes_on(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    fn failed(&self, what: &str, why: &str) {
        let mut failed = self.failed.lock().unwrap_or_else(PoisonError::into_inner);
        *failed.entry(format!("{what}: {why}")).or_default() += 1;
    }

    /// Renews a share of the leases three times per TTL until the load stops.
    pub(super) async fn keep(self: Arc<Self>, (number, count): (usize, usize), leases: Arc<Mutex<Vec<i64>>>) {
        let mut rounds = staggered_interval(number, count, TTL / 3);
        while self.goes_on() {
            rounds.tick().await;
            let ids = leases.lock().unwrap_or_else(PoisonError::into_inner).clone();
            // Spread the messages over the time until the next round, like the renewals of many owners.
            let parts = ids.chunks(RENEWED_AT_ONCE);
            let mut pause = interval((TTL / 3) * 9 / 10 / u32::try_from(parts.len().max(1)).unwrap_or(u32::MAX));
            for part in parts {
                pause.tick().await;
                self.renew(part.to_vec()).await;
            }
        }
    }

    async fn renew(&self, mut ids: Vec<i64>) {
        let until = Instant::now() + TTL / 2;
        while !ids.is_empty() && Instant::now() < until {
            let sent = Instant::now();
            match self.client.renew(ids.clone()).await {
                Ok(answer) => {
                    self.samples.add(Kind::Renew, sent);
                    let of = |outcome: Outcome| {
                        let results = answer.results.iter().filter(move |result| result.outcome() == outcome);
                        results.map(|result| result.lease_id)
                    };
                    let gone = of(Outcome::NotFound).count() as u64;
                    self.not_found.fetch_add(gone, Ordering::Relaxed);
                    // These renewals weren't committed in time, so send them again.
                    ids = of(Outcome::Unconfirmed).collect();
                    if !ids.is_empty() {
                        self.failed("renewals sent again", "not confirmed in time");
                    }
                }
                Err(error) => self.failed("renewal", &error.to_string()),
            }
        }
    }

    /// Updates instances, and registers and deregisters one of its own, at a fixed rate.
    pub(super) async fn write(self: Arc<Self>, (number, count): (usize, usize), every: Duration) {
        let mut pace = staggered_interval(number, count, every);
        let mut own = 0_u64;
        while self.goes_on() {
            pace.tick().await;
            let sent = Instant::now();
            own += 1;
            let done = match own % 4 {
                1 => self.register(number).await,
                2 => self.deregister(number).await,
                _ => self.update().await,
            };
            match done {
                Ok(()) => self.samples.add(Kind::Write, sent),
                Err(error) => self.failed("write", &error.to_string()),
            }
        }
    }

    fn own_key(number: usize) -> v1::InstanceKey {
        v1::InstanceKey {
            service: "writers".into(),
            id: format!("w-{number}"),
            ..Default::default()
        }
    }

    async fn register(&self, number: usize) -> Result<(), roster_client::Error> {
        let request = v1::RegisterRequest {
            instance: Some(sample(Self::own_key(number))),
            hold: Some(v1::register_request::Hold::OwnLease(v1::OwnLease {
                ttl: Some(duration_to_proto(Duration::from_secs(60))),
            })),
            ..Default::default()
        };
        self.client.register(request).await.map(drop)
    }

    async fn deregister(&self, number: usize) -> Result<(), roster_client::Error> {
        let request = v1::DeregisterRequest {
            key: Some(Self::own_key(number)),
            ..Default::default()
        };
        self.client.deregister(request).await.map(drop)
    }

    /// Updates a random instance. Half of the updates are to watched services.
    async fn update(&self) -> Result<(), roster_client::Error> {
        let (service, number) = {
            let mut chance = rand::rng();
            let services = if chance.random() { self.watched } else { self.services };
            let service = chance.random_range(0..services);
            (service, chance.random_range(0..self.per_service))
        };
        let request = v1::UpdateRequest {
            key: Some(key(service, number)),
            set_metadata: [(SENT.to_owned(), unix_us().to_string())].into(),
            ..Default::default()
        };
        self.client.update(request).await.map(drop)
    }

    /// Lists random services at a fixed rate, alternating between stale and linearizable lists.
    pub(super) async fn list(self: Arc<Self>, (number, count): (usize, usize), every: Duration) {
        let mut pace = staggered_interval(number, count, every);
        let mut stale = false;
        while self.goes_on() {
            pace.tick().await;
            stale = !stale;
            let number = rand::rng().random_range(0..self.services);
            let kind = if stale { Kind::ListStale } else { Kind::List };
            let sent = Instant::now();
            match self.client.list(list(number, stale)).await {
                Ok(answer) if answer.instances.len() == self.per_service => self.samples.add(kind, sent),
                Ok(answer) => self.failed("list", &format!("{} instances", answer.instances.len())),
                Err(error) => self.failed("list", &error.to_string()),
            }
        }
    }

    /// Watches one service. At the end, the watcher's view must be equal to a list.
    pub(super) async fn watch(self: Arc<Self>, number: usize) -> Result<(), Problem> {
        let request = v1::WatchRequest {
            selector: Some(of_service(number)),
            ..Default::default()
        };
        let mut watcher = Watcher::new(self.client.clone(), request);
        while self.goes_on() {
            let Ok(event) = tokio::time::timeout(Duration::from_secs(1), watcher.next()).await else {
                continue;
            };
            if let WatchEvent::Step(step) = event.when("a watch failed")?
                && !step.snapshot
            {
                for sent in step.changes().filter_map(sent) {
                    let took = Duration::from_micros(unix_us().saturating_sub(sent));
                    // If the wall clock was set, this can be longer than the machine has been running.
                    if let Some(sent) = Instant::now().checked_sub(took) {
                        self.samples.add(Kind::Watch, sent);
                    }
                }
            }
        }
        self.compare(number, watcher).await
    }

    async fn compare(&self, number: usize, mut watcher: Watcher) -> Result<(), Problem> {
        let listed = self.client.list(list(number, false)).await?;
        let revision = |position: Option<&v1::Position>| position.map_or(0, |position| position.revision);
        let wanted = revision(listed.position.as_ref());
        let until = tokio::time::Instant::now() + Duration::from_secs(30);
        while revision(watcher.position()) < wanted {
            let next = tokio::time::timeout_at(until, watcher.next()).await;
            next.when("a watcher did not catch up")?.when("a watch failed")?;
        }
        let seen: BTreeMap<String, i64> = watcher.view().instances().map(|one| id_and_revision(one)).collect();
        let there: BTreeMap<String, i64> = listed.instances.iter().map(id_and_revision).collect();
        if seen == there {
            return Ok(());
        }
        Err(Problem(format!(
            "service {number}: the {} instances of a watcher differ from the {} in a list",
            seen.len(),
            there.len()
        )))
    }

    /// Watches all services, and counts the instances that expire although they are kept alive.
    pub(super) async fn watch_all(self: Arc<Self>) -> Result<(), Problem> {
        let request = v1::WatchRequest {
            selector: Some(selector(v1::selector::Scope::AllServices(true))),
            ..Default::default()
        };
        let mut watcher = Watcher::new(self.client.clone(), request).without_view();
        while self.goes_on() {
            let Ok(event) = tokio::time::timeout(Duration::from_secs(1), watcher.next()).await else {
                continue;
            };
            if let WatchEvent::Step(step) = event.when("the watch of all services failed")? {
                let gone = step.changes().filter(|change| is_false_expiry(change)).count() as u64;
                self.expired.fetch_add(gone, Ordering::Relaxed);
            }
        }
        Ok(())
    }
}

fn list(number: usize, stale: bool) -> v1::ListRequest {
    let consistency = if stale {
        v1::read_options::Consistency::Stale
    } else {
        v1::read_options::Consistency::Linearizable
    };
    v1::ListRequest {
        selector: Some(of_service(number)),
        read: Some(v1::ReadOptions {
            consistency: consistency.into(),
            ..Default::default()
        }),
        page_size: 1_000,
        ..Default::default()
    }
}

/// Returns whether the change is the expiry of an instance that is kept alive. The instances that measurements have
/// left expire as intended.
fn is_false_expiry(change: &v1::Change) -> bool {
    let kept = |key: &v1::InstanceKey| key.service.starts_with(SERVICE);
    change.reason() == v1::change::Reason::Expired && change.removed.as_ref().is_some_and(kept)
}

fn sent(change: &v1::Change) -> Option<u64> {
    change.instance.as_ref()?.metadata.get(SENT)?.parse().ok()
}

fn id_and_revision(one: &v1::Instance) -> (String, i64) {
    (one.key.clone().unwrap_or_default().id, one.mod_revision)
}

/// Registers the instances of a range of services, with `per_lease` instances under each lease. The keepers receive
/// each lease as soon as it is granted.
pub(super) async fn fill(
    client: &Client,
    services: std::ops::Range<usize>,
    per_service: usize,
    per_lease: usize,
    keepers: &[Arc<Mutex<Vec<i64>>>],
) -> Result<(), Problem> {
    let services = Arc::new(Mutex::new(services));
    let mut tasks = JoinSet::new();
    for number in 0..64 {
        let (client, services) = (client.clone(), services.clone());
        let keeper = keepers[number % keepers.len()].clone();
        tasks.spawn(async move {
            loop {
                let next = services.lock().unwrap_or_else(PoisonError::into_inner).next();
                let Some(service) = next else {
                    return Ok::<_, Problem>(());
                };
                for first in (0..per_service).step_by(per_lease) {
                    let lease = client.grant_lease(v1::GrantLeaseRequest {
                        lease_id: 0,
                        ttl: Some(duration_to_proto(TTL)),
                        ..Default::default()
                    });
                    let lease_id = lease
                        .await
                        .when("cannot grant a lease")?
                        .lease
                        .unwrap_or_default()
                        .lease_id;
                    keeper.lock().unwrap_or_else(PoisonError::into_inner).push(lease_id);
                    let numbers = first..(first + per_lease).min(per_service);
                    let batch = client.batch_register(v1::BatchRegisterRequest {
                        instances: numbers.map(|number| sample(key(service, number))).collect(),
                        hold: Some(v1::batch_register_request::Hold::LeaseId(lease_id)),
                        ..Default::default()
                    });
                    batch.await.when("cannot register a batch")?;
                }
            }
        });
    }
    while let Some(done) = tasks.join_next().await {
        done??;
    }
    Ok(())
}
