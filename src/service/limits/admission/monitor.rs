//! The task that measures the load, sets the rate limit, and evicts connections that hold too much memory.

use std::{convert::Infallible, sync::atomic::Ordering::Relaxed, time::Duration};

use tokio::{
    runtime::Handle,
    time::{Instant, sleep},
};

use super::{
    LARGE_PAGE_COST, PROBE_INTERVAL,
    rate_limit::{LoadSample, SEVERE_DELAY},
};
use crate::service::limits::{
    Limits,
    connection::{self, CHARGED_MAX_BYTES},
};

/// The probe interval while no calls are arriving. It is longer than the normal interval, so that an idle node wakes up
/// less often.
const IDLE_PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// The approximate time that a large page continues to count as a pending call after the page is built. This accounts
/// for the CPU time spent sending the page.
const LARGE_PAGE_LINGER: Duration = Duration::from_millis(200);
/// The time for which connections may exceed their memory limit before eviction starts. A client that keeps reading its
/// responses drains them well within this time.
const EVICTION_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// The period after an eviction during which further evictions skip `EVICTION_GRACE_PERIOD`. Repeated grace periods
/// would be costly, because all requests for large pages are blocked during a grace period.
const IMMEDIATE_EVICTION_PERIOD: Duration = Duration::from_secs(30);

/// Monitors the load of the current runtime and the memory charged to connections. Without this task, all calls are
/// admitted.
pub async fn monitor_load() -> Infallible {
    let Limits {
        admission,
        connections,
        time_slices,
        ..
    } = Limits::of_process();
    let threads = u32::try_from(Handle::current().metrics().num_workers()).unwrap_or(u32::MAX);
    let (mut evict_at, mut strict_until) = (Instant::now(), Instant::now());
    let (mut started, mut lingering) = (0, 0.0);
    loop {
        let is_busy = started > 0 || admission.is_overloaded() || connections.charged_bytes() > 0;
        let interval = if is_busy { PROBE_INTERVAL } else { IDLE_PROBE_INTERVAL };
        let since = Instant::now();
        let overdue_after_ms = u64::try_from((interval + SEVERE_DELAY).as_millis()).expect("the interval fits in u64");
        admission
            .probe_overdue_at_ms
            .store(admission.uptime_ms() + overdue_after_ms, Relaxed);
        sleep(interval).await;
        let now = Instant::now();

        started = admission.started_calls.swap(0, Relaxed);
        lingering *= (-(now - since).div_duration_f64(LARGE_PAGE_LINGER)).exp();
        lingering += f64::from(admission.large_pages.swap(0, Relaxed) * LARGE_PAGE_COST);
        let sample = LoadSample {
            now,
            // A client's renewals are also delayed while its tasks wait for a time slice, which the probe's timer
            // doesn't measure. Use the timer's delay or the longest wait for a time slice, whichever is greater.
            delay: (now - (since + interval)).max(time_slices.take_longest_wait()),
            calls_per_second: f64::from(started) / (now - since).as_secs_f64(),
            pending_calls: f64::from(admission.pending.load(Relaxed)) + lingering,
            threads,
        };
        admission
            .is_limited
            .store(admission.rate_limit.lock().update(&sample), Relaxed);

        let unread = connections.charged_bytes();
        if unread <= CHARGED_MAX_BYTES {
            evict_at = if now < strict_until {
                now
            } else {
                now + EVICTION_GRACE_PERIOD
            };
        } else if unread > 2 * CHARGED_MAX_BYTES || now >= evict_at {
            strict_until = now + IMMEDIATE_EVICTION_PERIOD;
            connection::evict_largest(connections);
        }
    }
}
