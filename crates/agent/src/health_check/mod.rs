//! Health checks. They run in the process that holds the instance's lease (ADR 19).
//!
//! [`HealthCheck::run`] probes the instance and reports each change in its [`Health`]. A [`Publisher`] writes the
//! health to the registry. The two run concurrently, so probes continue while the cluster is unreachable.

mod probe;
mod publish;
mod resolver;
mod tracker;

use std::{convert::Infallible, pin::pin, time::Duration};

use rand::Rng as _;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep_until, timeout},
};

use self::{probe::NO_FILE_DESCRIPTORS, tracker::Tracker};
pub(crate) use self::{probe::Probe, tracker::FLAPPING_REASON};
pub use self::{
    probe::ProbeSpec,
    publish::{Publisher, REASON_KEY, apply_health},
};

/// The initial probe interval while an instance is starting. The interval doubles until it reaches the normal probe
/// interval.
const STARTUP_INTERVAL: Duration = Duration::from_millis(100);
pub const FALL_DEFAULT: u32 = 2;
pub const RISE_DEFAULT: u32 = 1;
/// The maximum time that a probe holds its permit, so that hung probes can't block all other checks.
const PERMIT_TIME_MAX: Duration = Duration::from_secs(1);

/// Limits the number of probes that a process runs at a time.
static PROBES: Semaphore = Semaphore::const_new(256);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Health {
    /// The instance has not yet become healthy. If a probe has failed, holds the reason for the latest failure.
    Starting(Option<String>),
    Up,
    /// The instance is unhealthy. Holds a short reason, such as `http 503`.
    Down(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthCheck {
    pub probe: Probe,
    pub interval: Duration,
    pub timeout: Duration,
    /// The number of consecutive failures after which an instance is down.
    pub fall: u32,
    /// The number of consecutive successes after which an instance is up.
    pub rise: u32,
}

impl HealthCheck {
    pub fn new(probe: Probe, interval: Duration, timeout: Duration) -> Self {
        Self {
            probe,
            interval,
            timeout,
            fall: FALL_DEFAULT,
            rise: RISE_DEFAULT,
        }
    }

    async fn probe_once(&self) -> Result<(), String> {
        let permit = PROBES.acquire().await;
        let mut probe = pin!(self.probe.run(self.timeout));
        if let Ok(result) = timeout(PERMIT_TIME_MAX, &mut probe).await {
            return result;
        }
        drop(permit);
        probe.await
    }

    /// Probes the instance, starting immediately, and calls `on_change` whenever its health changes.
    pub async fn run(&self, mut on_change: impl FnMut(&Health)) -> Infallible {
        let mut tracker = Tracker::new(self.fall, self.rise);
        let mut startup_interval = STARTUP_INTERVAL;
        loop {
            let started_at = Instant::now();
            let result = self.probe_once().await;
            // Ignore a probe that failed because this process ran out of file descriptors.
            let is_out_of_descriptors = result.as_ref().is_err_and(|reason| reason == NO_FILE_DESCRIPTORS);
            if !is_out_of_descriptors && tracker.record(result, Instant::now()) {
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
