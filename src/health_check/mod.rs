//! Health checks, which the process that holds an instance's lease runs (ADR 19).
//!
//! [`HealthCheck::run`] probes the instance and reports each change of its [`Health`]. A [`Publisher`] writes the
//! health to the registry. The two run concurrently, so probes continue while the cluster is unreachable.

mod probe;
mod publish;
mod tracker;

use std::{convert::Infallible, time::Duration};

use rand::Rng as _;
use tokio::time::{Instant, sleep_until};

use self::tracker::Tracker;
pub(crate) use self::{
    probe::{Probe, ProbeSpec},
    publish::{Publisher, REASON_KEY, apply_health},
};

/// The first interval between the probes of a starting instance. It doubles until it reaches the normal interval.
const STARTUP_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Health {
    /// No probe has succeeded yet. Holds the reason why the last one failed, if there was one.
    Starting(Option<String>),
    Up,
    /// Holds a short reason, such as `http 503`.
    Down(String),
}

#[derive(Debug)]
pub(crate) struct HealthCheck {
    pub(crate) probe: Probe,
    pub(crate) interval: Duration,
    pub(crate) timeout: Duration,
    /// The number of consecutive failures after which an instance is down.
    pub(crate) fall: u32,
    /// The number of consecutive successes after which an instance is up.
    pub(crate) rise: u32,
}

impl HealthCheck {
    /// Probes the instance, starting immediately, and calls `on_change` whenever its health changes.
    pub(crate) async fn run(&self, mut on_change: impl FnMut(&Health)) -> Infallible {
        let mut tracker = Tracker::new(self.fall, self.rise);
        let mut startup_interval = STARTUP_INTERVAL;
        loop {
            let started_at = Instant::now();
            let result = self.probe.run(self.timeout).await;
            if tracker.record(result, Instant::now()) {
                on_change(tracker.health());
            }
            let mut interval = self.interval;
            if matches!(tracker.health(), Health::Starting(_)) {
                interval = interval.min(startup_interval);
                startup_interval = interval * 2;
            }
            // The jitter keeps instances that started together from probing a shared dependency at the same time.
            let interval = interval.mul_f64(rand::rng().random_range(0.9..=1.0));
            sleep_until(started_at + interval).await;
        }
    }
}
