//! Spreads calls over the instances of a [`Discovery`].

mod failures;
mod pool;
mod weights;

use std::{
    fmt,
    sync::{Arc, Mutex, atomic::Ordering},
};

use roster_api::v1;
use tokio::time::Instant;

pub(crate) use self::pool::Destination;
pub use self::pool::{BalancerOptions, Policy};
use self::pool::{Pool, Target};
use crate::{Discovery, Instances, discovery::Subscriber, lock, random::random_u64};

/// Chooses an instance for each call. Clones share the turns, the loads and the skipped instances.
#[derive(Clone, Debug)]
pub struct Balancer {
    discovery: Discovery,
    pool: Arc<Mutex<Pool>>,
}

/// The error of [`Balancer::pick`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no serving instance of {0}")]
pub struct NoInstance(String);

impl Subscriber for Mutex<Pool> {
    fn on_change(&self, instances: &Instances) {
        lock(self).replace(instances);
    }
}

impl Balancer {
    /// Creates a balancer with a [`Policy`], or with [`BalancerOptions`]. It keeps the discovery running.
    #[must_use]
    pub fn new(discovery: &Discovery, options: impl Into<BalancerOptions>) -> Self {
        // Processes that start together must not all call the same instance first.
        let first_turn = u32::try_from(random_u64() >> u32::BITS).unwrap_or_default();
        let pool = Arc::new(Mutex::new(Pool::new(options.into(), first_turn)));
        discovery.subscribe(&(Arc::clone(&pool) as Arc<dyn Subscriber>));
        let discovery = discovery.clone();
        Self { discovery, pool }
    }

    /// Chooses an instance that can receive traffic. Does no I/O, and takes logarithmic time.
    pub fn pick(&self) -> Result<Pick, NoInstance> {
        let mut pool = lock(&self.pool);
        let Some(target) = pool.pick(Instant::now(), random_u64).cloned() else {
            let port = pool.port_name().map(|name| format!(" has a port named {name:?}"));
            return Err(NoInstance(self.discovery.describe() + &port.unwrap_or_default()));
        };
        target.destination.calls_in_flight.fetch_add(1, Ordering::Relaxed);
        let pool = Arc::clone(&self.pool);
        Ok(Pick { target, pool })
    }

    /// Returns the discovery whose instances this balancer chooses from.
    #[must_use]
    pub fn discovery(&self) -> &Discovery {
        &self.discovery
    }

    pub(crate) fn instance_count(&self) -> usize {
        lock(&self.pool).len()
    }
}

/// The instance for one call. It counts as a call in flight until it is dropped, and is displayed as its address.
pub struct Pick {
    target: Target,
    pool: Arc<Mutex<Pool>>,
}

impl Pick {
    /// Returns `host:port`, or only the host of an instance without ports.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.target.destination.address
    }

    /// Returns the record of the instance.
    #[must_use]
    pub fn instance(&self) -> &Arc<v1::Instance> {
        &self.target.instance
    }

    /// Reports that connecting has failed or timed out. The balancer skips the instance for 5 s or until its record
    /// changes, unless all instances are skipped.
    pub fn refused(self) {
        lock(&self.pool).skip(Arc::clone(self.instance()), Instant::now());
        self.destination().refused.notify_waiters();
    }

    /// Reports a 5xx response, `UNAVAILABLE` or a timeout. After five in a row, the balancer skips the instance for 10 s,
    /// and for 10 s more each further time. It skips at most half of the instances for that.
    pub fn failed(&self) {
        lock(&self.pool).report(&self.target, true, Instant::now());
    }

    /// Reports any other response, which ends a row of failures.
    pub fn succeeded(&self) {
        lock(&self.pool).report(&self.target, false, Instant::now());
    }

    pub(crate) fn destination(&self) -> &Destination {
        &self.target.destination
    }
}

impl Drop for Pick {
    fn drop(&mut self) {
        self.destination().calls_in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

impl fmt::Display for Pick {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.address())
    }
}

impl fmt::Debug for Pick {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Pick").field(&self.address()).finish()
    }
}
