//! Generates the load for the scale benchmark: renewals, writes, lists and watches.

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
use roster_bench::sample_instance;
use roster_client::{Client, WatchEvent, Watcher};
use tokio::{
    task::JoinSet,
    time::{Interval, interval, interval_at},
};

use super::samples::{CallKind, LatencySamples, TimeRange};
use crate::error::{Error, ResultExt as _};

/// The TTL of the leases, which is Roster's default. Each lease is renewed three times per TTL.
pub(super) const LEASE_TTL: Duration = Duration::from_secs(15);
/// The number of leases that each message renews.
const RENEWAL_BATCH_SIZE: usize = 100;
/// The name prefix of the services that the benchmark keeps alive.
const SERVICE_PREFIX: &str = "service-";
/// The metadata key that holds an update's send time, in microseconds since the Unix epoch.
const SENT_AT_KEY: &str = "sent";

/// The state shared by all load tasks.
pub(super) struct LoadGenerator {
    pub(super) client: Client,
    pub(super) samples: Arc<LatencySamples>,
    /// The times in which [`Self::watch_all`] has received a snapshot.
    pub(super) full_loads: Mutex<Vec<TimeRange>>,
    pub(super) stop: AtomicBool,
    /// The number of instances per service.
    pub(super) instances_per_service: usize,
    pub(super) services: usize,
    /// Services `0..watched_services` have one watcher each.
    pub(super) watched_services: usize,
    /// The number of renewals whose lease no longer existed.
    pub(super) not_found: AtomicU64,
    /// The number of instances that expired even though their leases were being renewed. Counted by
    /// [`Self::watch_all`].
    pub(super) expired: AtomicU64,
    /// The number of failed calls by kind and error.
    pub(super) error_counts: Mutex<BTreeMap<String, u64>>,
}

/// Returns the ticker for task `index` out of `count`. The tasks' ticks are staggered evenly. Otherwise, one brief
/// server stall could delay a call from every task and skew the p99.
fn staggered_interval(index: usize, count: usize, period: Duration) -> Interval {
    let offset = period.mul_f64(index as f64 / count as f64);
    interval_at(tokio::time::Instant::now() + offset, period)
}

pub(super) fn service_name(index: usize) -> String {
    format!("{SERVICE_PREFIX}{index}")
}

pub(super) fn instance_key(service_index: usize, index: usize) -> v1::InstanceKey {
    v1::InstanceKey {
        service: service_name(service_index),
        id: format!("i-{index}"),
        ..Default::default()
    }
}

fn selector(scope: v1::selector::Scope) -> v1::Selector {
    v1::Selector {
        scope: Some(scope),
        ..Default::default()
    }
}

fn service_selector(index: usize) -> v1::Selector {
    selector(v1::selector::Scope::Services(v1::Services {
        names: vec![service_name(index)],
    }))
}

fn unix_time_us() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_micros()).unwrap_or(u64::MAX)
}

impl LoadGenerator {
    fn is_running(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    fn record_error(&self, operation: &str, reason: &str) {
        let mut error_counts = self.error_counts.lock().unwrap_or_else(PoisonError::into_inner);
        *error_counts.entry(format!("{operation}: {reason}")).or_default() += 1;
    }

    /// Renews this task's leases three times per TTL until the load stops.
    pub(super) async fn keep_alive(self: Arc<Self>, (index, count): (usize, usize), leases: Arc<Mutex<Vec<i64>>>) {
        let mut rounds = staggered_interval(index, count, LEASE_TTL / 3);
        while self.is_running() {
            rounds.tick().await;
            let ids = leases.lock().unwrap_or_else(PoisonError::into_inner).clone();
            // Spread the batches over the renewal interval to simulate many independent clients.
            let batches = ids.chunks(RENEWAL_BATCH_SIZE);
            let mut ticker =
                interval((LEASE_TTL / 3) * 9 / 10 / u32::try_from(batches.len().max(1)).unwrap_or(u32::MAX));
            for batch in batches {
                ticker.tick().await;
                self.renew(batch.to_vec()).await;
            }
        }
    }

    async fn renew(&self, mut ids: Vec<i64>) {
        let deadline = Instant::now() + LEASE_TTL / 2;
        while !ids.is_empty() && Instant::now() < deadline {
            let sent_at = Instant::now();
            match self.client.renew(ids.clone()).await {
                Ok(response) => {
                    self.samples.add(CallKind::Renew, sent_at);
                    let ids_with = |outcome: Outcome| {
                        let results = response
                            .results
                            .iter()
                            .filter(move |result| result.outcome() == outcome);
                        results.map(|result| result.lease_id)
                    };
                    let count = ids_with(Outcome::NotFound).count() as u64;
                    self.not_found.fetch_add(count, Ordering::Relaxed);
                    // Retry the renewals that weren't committed in time.
                    ids = ids_with(Outcome::Unconfirmed).collect();
                    if !ids.is_empty() {
                        self.record_error("renewal retried", "not confirmed in time");
                    }
                }
                Err(error) => self.record_error("renewal", &error.to_string()),
            }
        }
    }

    /// Writes at a fixed rate. Each cycle registers and deregisters the writer's own instance, then updates two random
    /// instances.
    pub(super) async fn write(self: Arc<Self>, (index, count): (usize, usize), period: Duration) {
        let mut ticker = staggered_interval(index, count, period);
        let mut writes = 0_u64;
        while self.is_running() {
            ticker.tick().await;
            let sent_at = Instant::now();
            writes += 1;
            let result = match writes % 4 {
                1 => self.register(index).await,
                2 => self.deregister(index).await,
                _ => self.update().await,
            };
            match result {
                Ok(()) => self.samples.add(CallKind::Write, sent_at),
                Err(error) => self.record_error("write", &error.to_string()),
            }
        }
    }

    fn writer_key(index: usize) -> v1::InstanceKey {
        v1::InstanceKey {
            service: "writers".into(),
            id: format!("w-{index}"),
            ..Default::default()
        }
    }

    async fn register(&self, index: usize) -> Result<(), roster_client::Error> {
        let request = v1::RegisterRequest {
            instance: Some(sample_instance(Self::writer_key(index))),
            hold: Some(v1::register_request::Hold::OwnLease(v1::OwnLease {
                ttl: Some(duration_to_proto(Duration::from_secs(60))),
            })),
            ..Default::default()
        };
        self.client.register(request).await.map(drop)
    }

    async fn deregister(&self, index: usize) -> Result<(), roster_client::Error> {
        let request = v1::DeregisterRequest {
            key: Some(Self::writer_key(index)),
            ..Default::default()
        };
        self.client.deregister(request).await.map(drop)
    }

    /// Updates a random instance. At least half of the updates go to watched services.
    async fn update(&self) -> Result<(), roster_client::Error> {
        let (service, index) = {
            let mut rng = rand::rng();
            let services = if rng.random() {
                self.watched_services
            } else {
                self.services
            };
            let service = rng.random_range(0..services);
            (service, rng.random_range(0..self.instances_per_service))
        };
        let request = v1::UpdateRequest {
            key: Some(instance_key(service, index)),
            set_metadata: [(SENT_AT_KEY.to_owned(), unix_time_us().to_string())].into(),
            ..Default::default()
        };
        self.client.update(request).await.map(drop)
    }

    /// Lists random services at a fixed rate, alternating between stale and linearizable lists.
    pub(super) async fn list(self: Arc<Self>, (index, count): (usize, usize), period: Duration) {
        let mut ticker = staggered_interval(index, count, period);
        let mut stale = false;
        while self.is_running() {
            ticker.tick().await;
            stale = !stale;
            let service_index = rand::rng().random_range(0..self.services);
            let kind = if stale { CallKind::ListStale } else { CallKind::List };
            let sent_at = Instant::now();
            match self.client.list(list_request(service_index, stale)).await {
                Ok(response) if response.instances.len() == self.instances_per_service => {
                    self.samples.add(kind, sent_at)
                }
                Ok(response) => self.record_error("list", &format!("{} instances", response.instances.len())),
                Err(error) => self.record_error("list", &error.to_string()),
            }
        }
    }

    /// Watches one service until the load stops, then verifies the watcher's view against a linearizable list.
    pub(super) async fn watch(self: Arc<Self>, index: usize) -> Result<(), Error> {
        let request = v1::WatchRequest {
            selector: Some(service_selector(index)),
            ..Default::default()
        };
        let mut watcher = Watcher::new(self.client.clone(), request);
        while self.is_running() {
            let Ok(event) = tokio::time::timeout(Duration::from_secs(1), watcher.next()).await else {
                continue;
            };
            if let WatchEvent::Step(step) = event.context("a watch failed")?
                && !step.snapshot
            {
                for sent_us in step.changes().filter_map(send_time_us) {
                    let latency = Duration::from_micros(unix_time_us().saturating_sub(sent_us));
                    // The subtraction can underflow if the wall clock has jumped.
                    if let Some(sent_at) = Instant::now().checked_sub(latency) {
                        self.samples.add(CallKind::Watch, sent_at);
                    }
                }
            }
        }
        self.verify_view(index, watcher).await
    }

    async fn verify_view(&self, index: usize, mut watcher: Watcher) -> Result<(), Error> {
        let revision = |position: Option<&v1::Position>| position.map_or(0, |position| position.revision);
        let deadline = tokio::time::Instant::now() + Duration::from_secs(30);
        // The last writes may take the watcher past the list.
        let response = loop {
            let response = self.client.list(list_request(index, false)).await?;
            let target_revision = revision(response.position.as_ref());
            while revision(watcher.position()) < target_revision {
                let next = tokio::time::timeout_at(deadline, watcher.next()).await;
                next.context("a watcher did not catch up")?.context("a watch failed")?;
            }
            if revision(watcher.position()) == target_revision {
                break response;
            }
        };
        let actual: BTreeMap<String, i64> = watcher
            .view()
            .instances()
            .map(|instance| id_and_revision(instance))
            .collect();
        let expected: BTreeMap<String, i64> = response.instances.iter().map(id_and_revision).collect();
        if actual == expected {
            return Ok(());
        }
        Err(Error(format!(
            "service {index}: watcher's view ({} instances) differs from list result ({} instances)",
            actual.len(),
            expected.len()
        )))
    }

    /// Watches all services, and counts the instances that expire despite being renewed.
    pub(super) async fn watch_all(self: Arc<Self>) -> Result<(), Error> {
        let request = v1::WatchRequest {
            selector: Some(selector(v1::selector::Scope::AllServices(true))),
            ..Default::default()
        };
        let mut watcher = Watcher::new(self.client.clone(), request).without_view();
        let mut from = Instant::now();
        while self.is_running() {
            // Like an agent, don't keep the decoded messages. Freeing a million at once would stall the other clients.
            let next = watcher.next_with(|_, changes| {
                let count = std::mem::take(changes).into_iter().filter(is_unexpected_expiry).count();
                self.expired.fetch_add(count as u64, Ordering::Relaxed);
            });
            let Ok(event) = tokio::time::timeout(Duration::from_secs(1), next).await else {
                continue;
            };
            if let WatchEvent::Step(step) = event.context("the watch of all services failed")? {
                let range = TimeRange {
                    from,
                    to: Instant::now(),
                };
                self.full_loads
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .extend(step.snapshot.then_some(range));
                from = range.to;
            }
        }
        Ok(())
    }
}

fn list_request(index: usize, stale: bool) -> v1::ListRequest {
    let consistency = if stale {
        v1::read_options::Consistency::Stale
    } else {
        v1::read_options::Consistency::Linearizable
    };
    v1::ListRequest {
        selector: Some(service_selector(index)),
        read: Some(v1::ReadOptions {
            consistency: consistency.into(),
            ..Default::default()
        }),
        page_size: 1_000,
        ..Default::default()
    }
}

/// Returns true if the change is the expiry of an instance that is being kept alive. Instances left behind by
/// `roster bench` are expected to expire and are ignored.
fn is_unexpected_expiry(change: &v1::Change) -> bool {
    let is_kept_alive = |key: &v1::InstanceKey| key.service.starts_with(SERVICE_PREFIX);
    change.reason() == v1::change::Reason::Expired && change.removed.as_ref().is_some_and(is_kept_alive)
}

fn send_time_us(change: &v1::Change) -> Option<u64> {
    change.instance.as_ref()?.metadata.get(SENT_AT_KEY)?.parse().ok()
}

fn id_and_revision(instance: &v1::Instance) -> (String, i64) {
    (instance.key.clone().unwrap_or_default().id, instance.mod_revision)
}

/// Registers the instances of `services`. Each new lease is added to `lease_shards` immediately, so that the renewal
/// tasks keep it alive while the remaining instances are registered.
pub(super) async fn register_instances(
    client: &Client,
    services: std::ops::Range<usize>,
    instances_per_service: usize,
    instances_per_lease: usize,
    lease_shards: &[Arc<Mutex<Vec<i64>>>],
) -> Result<(), Error> {
    let services = Arc::new(Mutex::new(services));
    let mut tasks = JoinSet::new();
    for index in 0..64 {
        let (client, services) = (client.clone(), services.clone());
        let shard = lease_shards[index % lease_shards.len()].clone();
        tasks.spawn(async move {
            loop {
                let next = services.lock().unwrap_or_else(PoisonError::into_inner).next();
                let Some(service) = next else {
                    return Ok::<_, Error>(());
                };
                for first in (0..instances_per_service).step_by(instances_per_lease) {
                    let lease = client.grant_lease(v1::GrantLeaseRequest {
                        lease_id: 0,
                        ttl: Some(duration_to_proto(LEASE_TTL)),
                        ..Default::default()
                    });
                    let lease_id = lease
                        .await
                        .context("cannot grant a lease")?
                        .lease
                        .unwrap_or_default()
                        .lease_id;
                    shard.lock().unwrap_or_else(PoisonError::into_inner).push(lease_id);
                    let indexes = first..(first + instances_per_lease).min(instances_per_service);
                    let batch = client.batch_register(v1::BatchRegisterRequest {
                        instances: indexes
                            .map(|index| sample_instance(instance_key(service, index)))
                            .collect(),
                        hold: Some(v1::batch_register_request::Hold::LeaseId(lease_id)),
                        ..Default::default()
                    });
                    batch.await.context("cannot register a batch")?;
                }
            }
        });
    }
    while let Some(result) = tasks.join_next().await {
        result??;
    }
    Ok(())
}
