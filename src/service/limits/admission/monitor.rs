//! The task that starts waiting calls, detects overload, and evicts connections that hold too much memory.

use std::{convert::Infallible, sync::atomic::Ordering::Relaxed, time::Duration};

use tokio::time::{Instant, sleep};

use super::PROBE_INTERVAL;
use crate::service::limits::{
    Limits,
    connection::{self, CHARGED_MAX_BYTES},
};

/// The probe interval while no calls are in progress. It is longer than the normal interval, so that an idle node wakes
/// up less often.
const IDLE_PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// The node is overloaded if a call waits this long for admission, or if the probe's timer is this late.
const OVERLOAD_DELAY: Duration = Duration::from_millis(200);
/// The time for which the node still counts as overloaded after such a delay.
const OVERLOAD_COOLDOWN: Duration = Duration::from_secs(2);
/// The time for which connections may exceed their memory limit before eviction starts. A client that keeps reading its
/// responses drains them well within this time.
const EVICTION_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// The period after an eviction during which further evictions skip `EVICTION_GRACE_PERIOD`. Repeated grace periods
/// would be costly, because all requests for large pages are blocked during a grace period.
const IMMEDIATE_EVICTION_PERIOD: Duration = Duration::from_secs(30);

/// Paces the calls on the current runtime, and monitors its load and the memory charged to connections. Without this
/// task, all calls are admitted at once.
pub async fn monitor_load() -> Infallible {
    let limits = Limits::of_process();
    tokio::select! {
        never = limits.admission.rounds.run() => never,
        never = probe(limits) => never,
    }
}

async fn probe(limits: &Limits) -> Infallible {
    let (admission, connections) = (&limits.admission, &limits.connections);
    let [mut evict_at, mut strict_until, mut overloaded_until] = [Instant::now(); 3];
    loop {
        let is_busy = connections.charged_bytes() > 0;
        let interval = if is_busy { PROBE_INTERVAL } else { IDLE_PROBE_INTERVAL };
        let due = Instant::now() + interval;
        let overdue_after_ms =
            u64::try_from((interval + OVERLOAD_DELAY).as_millis()).expect("the interval fits in u64");
        admission
            .probe_overdue_at_ms
            .store(admission.uptime_ms() + overdue_after_ms, Relaxed);
        sleep(interval).await;
        let now = Instant::now();

        if (now - due).max(admission.rounds.take_longest_wait()) > OVERLOAD_DELAY {
            overloaded_until = now + OVERLOAD_COOLDOWN;
        }
        admission.is_overloaded.store(now < overloaded_until, Relaxed);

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
