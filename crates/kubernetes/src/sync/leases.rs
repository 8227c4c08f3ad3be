//! The leases that hold the instances: one for each service and Kubernetes namespace. A token can only renew a lease
//! if it may write all its instances.
//!
//! A lease's id follows from the settings, so all replicas and restarts of a sync share it.

use std::{collections::BTreeSet, convert::Infallible, time::Duration};

use futures_util::{StreamExt as _, stream};
use roster_api::{
    time::duration_from_proto,
    v1::{self, renew_result::Outcome},
};
use roster_client::Client;
use sha2::{Digest as _, Sha256};
use tokio::{sync::watch, time::timeout};

use super::Config;
use crate::throttle::Throttle;

/// The lowest id that a client may choose.
pub(super) const CHOSEN_ID_MIN: i64 = 1 << 62;
const RETRY_DELAY: Duration = Duration::from_millis(500);
const CONCURRENT_RENEWALS: usize = 16;

/// The id and the TTL of each lease that holds an instance of the sync.
pub(super) type Leases = BTreeSet<(i64, Duration)>;

pub(super) fn lease_id(config: &Config, kubernetes_namespace: &str, service: &str) -> i64 {
    let (cluster, namespace, ttl_ms) = (&config.cluster, &config.namespace, config.ttl.as_millis());
    let hash = Sha256::digest(format!(
        "kubernetes/{cluster}/{kubernetes_namespace}/{namespace}/{service}/{ttl_ms}"
    ));
    let bits = i64::from_be_bytes(*hash.first_chunk().expect("the hash has 32 bytes"));
    CHOSEN_ID_MIN | (bits & (CHOSEN_ID_MIN - 1))
}

/// Returns the leases of the records, which include those from before a change of the TTL.
pub(super) fn leases_of<'a>(records: impl Iterator<Item = &'a v1::Instance>) -> Leases {
    let mut leases = Leases::new();
    leases.extend(records.filter_map(|record| Some((record.lease_id, duration_from_proto(record.ttl?)?))));
    leases
}

pub(super) async fn keep_renewing(client: &Client, mut leases: watch::Receiver<Leases>) -> Infallible {
    loop {
        let current = leases.borrow_and_update().clone();
        // One call for each lease, because the token may have lost the right to renew one of them.
        let renewals = stream::iter(&current).map(|&(id, _)| renew(client, id));
        let results: Vec<bool> = renewals.buffer_unordered(CONCURRENT_RENEWALS).collect().await;
        let mut delay = current.iter().map(|(_, ttl)| *ttl / 10).min().unwrap_or(Duration::MAX);
        if results.contains(&false) {
            delay = delay.min(RETRY_DELAY);
        }
        if let Ok(Err(_closed)) = timeout(delay, leases.changed()).await {
            return std::future::pending().await;
        }
    }
}

/// Returns false if the renewal should be repeated soon.
async fn renew(client: &Client, lease_id: i64) -> bool {
    static LOG: Throttle = Throttle::new(Duration::from_secs(30));
    match client.renew(vec![lease_id]).await {
        Ok(response) => response.results.iter().all(|it| it.outcome() != Outcome::Unconfirmed),
        Err(error) => {
            if LOG.allow() {
                tracing::warn!(target: "roster::sync", lease_id, %error, "cannot renew a lease");
            }
            error.is_permanent()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Another id would leave the instances of an earlier version on their old lease.
    #[test]
    fn lease_id_is_stable() {
        assert_eq!(lease_id(&Config::for_tests(), "shop", "web"), 5_392_603_723_460_578_096);
    }
}
