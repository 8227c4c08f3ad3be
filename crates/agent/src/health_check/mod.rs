//! Health checks. They run in the process that holds the instance's lease (docs/design/leases.md).
//!
//! [`HealthCheck::run`] probes the instance and reports each change in its [`Health`]. A [`Publisher`] writes the
//! health to the registry. The two run concurrently, so probes continue while the cluster is unreachable.

mod command;
mod connection;
mod credentials;
mod http_probe;
mod probe;
mod publish;
mod reach;
mod tls;
mod tracker;
mod trust;

use std::{convert::Infallible, pin::pin, time::Duration};

use rand::Rng as _;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep_until, timeout},
};

pub(crate) use self::{
    connection::Dialer,
    credentials::Credentials,
    probe::{Probe, ProbeTls},
    reach::Reach,
    tls::validate_server_name,
};
use self::{connection::NO_FILE_DESCRIPTORS, tracker::Tracker};
pub use self::{
    http_probe::{HttpOptions, HttpTarget},
    probe::ProbeSpec,
    publish::{Publisher, REASON_KEY, apply_health},
};

/// The initial probe interval while an instance is starting. The interval doubles until it reaches the normal probe
/// interval.
const STARTUP_INTERVAL: Duration = Duration::from_millis(100);
/// The limit on the reason for a failure, for which a record has to leave space.
pub(crate) const REASON_MAX_BYTES: usize = 256;
pub const FALL_DEFAULT: u32 = 2;
pub const RISE_DEFAULT: u32 = 1;
/// The maximum time that a probe holds its permit, so that hung probes can't block all other checks.
const PERMIT_TIME_MAX: Duration = Duration::from_secs(1);

/// Limits the number of probes that a process runs at a time.
static PROBES: Semaphore = Semaphore::const_new(256);

/// Returns a reason without a command's output, which may differ with each probe.
fn summary(reason: &str) -> &str {
    reason.split_once(':').map_or(reason, |(summary, _)| summary)
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Health {
    /// The instance has not yet become healthy. If a probe has failed, holds the reason for the latest failure.
    Starting(Option<String>),
    Up,
    /// The instance stays in service, but is degraded. Holds a short reason, such as `http 429`.
    Warning(String),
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
    /// The number of consecutive failures after which an instance that is still up has a warning.
    #[serde(default)]
    pub warn_after: Option<u32>,
}

impl HealthCheck {
    pub fn new(probe: Probe, interval: Duration, timeout: Duration) -> Self {
        Self {
            probe,
            interval,
            timeout,
            fall: FALL_DEFAULT,
            rise: RISE_DEFAULT,
            warn_after: None,
        }
    }

    async fn probe_once(&self, dialer: &Dialer) -> Result<(), String> {
        let permit = PROBES.acquire().await;
        let mut probe = pin!(self.probe.run(dialer, self.timeout));
        if let Ok(result) = timeout(PERMIT_TIME_MAX, &mut probe).await {
            return result;
        }
        drop(permit);
        probe.await
    }

    /// Records the result of a probe, and returns the health. Returns `None` for a failure that doesn't count yet.
    fn evaluate(&self, tracker: &mut Tracker, result: Result<(), String>) -> Option<Health> {
        let is_warning = result.as_ref().is_err_and(|reason| self.probe.is_warning(reason));
        tracker.record(if is_warning { Ok(()) } else { result.clone() }, Instant::now());
        let is_degraded = self
            .warn_after
            .is_some_and(|limit| tracker.consecutive_failures() >= limit);
        match (tracker.health(), result) {
            (Health::Up, Err(reason)) => (is_warning || is_degraded).then_some(Health::Warning(reason)),
            (health, _) => Some(health.clone()),
        }
    }

    /// Probes the instance, starting immediately, and calls `on_change` whenever its health changes.
    pub async fn run(&self, on_change: impl FnMut(&Health)) -> Infallible {
        self.run_with(&Dialer::default(), true, on_change).await
    }

    pub(crate) async fn run_with(
        &self,
        dialer: &Dialer,
        is_damped: bool,
        mut on_change: impl FnMut(&Health),
    ) -> Infallible {
        let mut tracker = Tracker::new(self.fall, self.rise);
        tracker.is_damped = is_damped;
        let mut reported = tracker.health().clone();
        let mut startup_interval = STARTUP_INTERVAL;
        loop {
            let started_at = Instant::now();
            let result = self.probe_once(dialer).await;
            // Ignore a probe that failed because this process ran out of file descriptors.
            let is_out_of_descriptors = result.as_ref().is_err_and(|reason| reason == NO_FILE_DESCRIPTORS);
            if !is_out_of_descriptors
                && let Some(health) = self.evaluate(&mut tracker, result)
                && health != reported
            {
                on_change(&health);
                reported = health;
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
