//! Keeps 10,000 short leases alive at a fixed rate. Each renewal is a new call, and none waits for another.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use roster_api::{
    time::duration_to_proto,
    transport::Connector,
    v1::{self, renew_result::Outcome},
};
use roster_bench::measure::{CallError, Measurements};
use tokio::{
    sync::oneshot,
    task::{JoinHandle, JoinSet},
    time::interval,
};

use crate::{compare::cluster::Cluster, error::Error, grpc::Connection};

const LEASES: usize = 10_000;
const TTL: Duration = Duration::from_secs(5);
const LEASES_PER_CALL: usize = 25;
/// With this interval between calls, each lease is renewed every 1.6 s, which is a third of its TTL.
const CALL_INTERVAL: Duration = Duration::from_millis(4);
const CONCURRENT_GRANTS: usize = 256;

pub(super) struct Renewer {
    node: Connection,
    stop: oneshot::Sender<()>,
    task: JoinHandle<RenewalResults>,
}

pub(super) struct RenewalResults {
    calls: Measurements,
    /// The number of renewals that failed, or weren't confirmed in time.
    pub(super) unconfirmed: usize,
    pub(super) expired: usize,
}

impl RenewalResults {
    pub(super) fn p99_us(&self) -> u64 {
        self.calls.latency_us.value_at_quantile(0.99)
    }

    pub(super) fn merge(&mut self, other: Self) {
        self.calls.merge(other.calls);
        self.unconfirmed += other.unconfirmed;
        self.expired += other.expired;
    }
}

impl Renewer {
    pub(super) async fn start(cluster: &Cluster) -> Result<Self, Error> {
        let mut nodes = Vec::new();
        for (address, _) in cluster.nodes() {
            let node = Connection::open(&address.parse()?, &Connector::default(), None).await;
            nodes.push(node.map_err(|error| error.message)?);
        }
        let grants = stream::iter(nodes.iter().cycle().take(LEASES)).map(grant);
        let lease_ids: Result<Vec<_>, _> = grants.buffered(CONCURRENT_GRANTS).try_collect().await;
        let (stop, stopped) = oneshot::channel();
        Ok(Self {
            node: nodes[0].clone(),
            stop,
            task: tokio::spawn(renew(nodes, lease_ids.map_err(|error| error.message)?, stopped)),
        })
    }

    /// Returns the current term of Raft.
    pub(super) async fn term(&self) -> Result<i64, Error> {
        let request = v1::ListNamespacesRequest::default();
        let response = self.node.call("/roster.v1.Registry/ListNamespaces", request).await;
        let v1::ListNamespacesResponse { header, .. } = response.map_err(|error| error.message)?;
        Ok(header.unwrap_or_default().term)
    }

    pub(super) async fn stop(self) -> Result<RenewalResults, Error> {
        drop(self.stop);
        Ok(self.task.await?)
    }
}

async fn grant(node: &Connection) -> Result<i64, CallError> {
    let request = v1::GrantLeaseRequest {
        ttl: Some(duration_to_proto(TTL)),
        ..Default::default()
    };
    let response: v1::GrantLeaseResponse = node.call("/roster.v1.Leases/GrantLease", request).await?;
    Ok(response.lease.unwrap_or_default().lease_id)
}

/// Returns the outcome for each lease. A failed call leaves all its leases unconfirmed.
async fn renew_once(node: &Connection, lease_ids: &[i64]) -> Vec<(i64, Outcome)> {
    let request = v1::RenewRequest {
        seq: 0,
        lease_ids: lease_ids.to_vec(),
    };
    match node.call::<v1::RenewResponse>("/roster.v1.Leases/Renew", request).await {
        Ok(response) => response.results.iter().map(|it| (it.lease_id, it.outcome())).collect(),
        Err(_) => lease_ids.iter().map(|id| (*id, Outcome::Unconfirmed)).collect(),
    }
}

async fn renew(nodes: Vec<Connection>, lease_ids: Vec<i64>, mut stopped: oneshot::Receiver<()>) -> RenewalResults {
    let (mut calls, mut ticks) = (JoinSet::new(), interval(CALL_INTERVAL));
    for (node, group) in nodes.iter().cycle().zip(lease_ids.chunks(LEASES_PER_CALL).cycle()) {
        // The latency counts from the time at which the call was due, even if this process was too busy to send it.
        let due: Instant = tokio::select! {
            due = ticks.tick() => due.into(),
            _ = &mut stopped => break,
        };
        let (node, group) = (node.clone(), group.to_vec());
        calls.spawn(async move { (renew_once(&node, &group).await, due.elapsed()) });
    }
    let (mut measurements, mut outcomes) = (Measurements::new(), Vec::new());
    for (results, latency) in calls.join_all().await {
        measurements.record(1, latency);
        outcomes.extend(results);
    }
    // A last renewal finds the leases that have expired since their latest one.
    outcomes.extend(renew_once(&nodes[0], &lease_ids).await);
    let with = |wanted| outcomes.iter().filter(move |(_, outcome)| *outcome == wanted);
    RenewalResults {
        calls: measurements,
        unconfirmed: with(Outcome::Unconfirmed).count(),
        expired: BTreeSet::from_iter(with(Outcome::NotFound).map(|(id, _)| id)).len(),
    }
}
