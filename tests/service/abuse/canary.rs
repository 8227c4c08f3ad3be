//! A well-behaved client that runs alongside the abusive ones. It sends register, list and renew calls to every node
//! ten times a second, and records latencies and failures.

use std::time::Duration;

use roster_core::wire::v1::{
    ListRequest, RenewRequest, leases_client::LeasesClient, registry_client::RegistryClient, renew_result::Outcome,
};
use tokio::{task::JoinHandle, time::Instant};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, transport::Channel};

use crate::service::{
    harness::processes::Cluster,
    support::{register_request, service_selector},
};

/// The interval between two rounds of calls to a node.
const CALL_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout of each call.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// A set of well-behaved clients, one per node.
pub(crate) struct Canary {
    stop: CancellationToken,
    tasks: Vec<JoinHandle<NodeStats>>,
}

/// The measurements of one client.
#[derive(Default)]
struct NodeStats {
    latencies: Vec<Duration>,
    failures: Vec<String>,
}

/// The measurements of all clients.
#[derive(Debug)]
pub(crate) struct CanaryStats {
    pub(crate) calls: usize,
    /// Calls that failed, and renewals that weren't confirmed.
    pub(crate) failures: Vec<String>,
    pub(crate) median: Duration,
    pub(crate) p99: Duration,
    pub(crate) max_latency: Duration,
}

impl Canary {
    pub(crate) async fn start(cluster: &Cluster) -> Self {
        let stop = CancellationToken::new();
        let mut tasks = Vec::new();
        for node in &cluster.nodes {
            let channel = Channel::from_shared(node.url()).expect("a valid URL").connect().await;
            let channel = channel.expect("the node accepts connections");
            tasks.push(tokio::spawn(probe_node(channel, node.name.clone(), stop.clone())));
        }
        Self { stop, tasks }
    }

    /// Stops the clients and returns their measurements.
    pub(crate) async fn stop(self) -> CanaryStats {
        self.stop.cancel();
        let mut all = NodeStats::default();
        for task in self.tasks {
            let stats = task.await.expect("the task doesn't panic");
            all.latencies.extend(stats.latencies);
            all.failures.extend(stats.failures);
        }
        all.latencies.sort_unstable();
        let percentile = |percent: usize| all.latencies[(all.latencies.len() - 1) * percent / 100];
        CanaryStats {
            calls: all.latencies.len(),
            median: percentile(50),
            p99: percentile(99),
            max_latency: percentile(100),
            failures: all.failures,
        }
    }
}

async fn probe_node(channel: Channel, node: String, stop: CancellationToken) -> NodeStats {
    let mut registry = RegistryClient::new(channel.clone());
    let mut leases = LeasesClient::new(channel);
    let service = format!("canary-{node}");
    let mut stats = NodeStats::default();
    let mut lease_id = 0;
    while !stop.is_cancelled() {
        let next = Instant::now() + CALL_INTERVAL;
        let started_at = Instant::now();
        let registered = registry.register(with_timeout(register_request(&service, "1"))).await;
        if let Some(response) = stats.record_call(&node, "register", started_at, registered) {
            lease_id = response.instance.expect("the response has an instance").lease_id;
        }

        let started_at = Instant::now();
        let list = ListRequest {
            selector: Some(service_selector(&service)),
            ..ListRequest::default()
        };
        let listed = registry.list(with_timeout(list)).await;
        if let Some(response) = stats.record_call(&node, "list", started_at, listed) {
            assert_eq!(
                response.instances.len(),
                usize::from(lease_id > 0),
                "{node} lists the wrong instances"
            );
        }

        let started_at = Instant::now();
        let renewal = RenewRequest {
            seq: 1,
            lease_ids: vec![lease_id],
        };
        let renewed = leases.renew(with_timeout(renewal)).await;
        if let Some(response) = stats.record_call(&node, "renew", started_at, renewed) {
            match response.results[0].outcome() {
                Outcome::Renewed => {}
                Outcome::Unconfirmed => stats.failures.push(format!("{node} didn't confirm a renewal")),
                other => assert_eq!(lease_id, 0, "{node}: the canary's lease is {other:?}"),
            }
        }
        tokio::time::sleep_until(next).await;
    }
    stats
}

fn with_timeout<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(CALL_TIMEOUT);
    request
}

impl NodeStats {
    fn record_call<T>(
        &mut self,
        node: &str,
        call: &str,
        started_at: Instant,
        response: Result<Response<T>, Status>,
    ) -> Option<T> {
        self.latencies.push(started_at.elapsed());
        match response {
            Ok(response) => Some(response.into_inner()),
            Err(status) => {
                let (code, message) = (status.code(), status.message());
                self.failures
                    .push(format!("{call} on {node} failed: {code:?}, {message}"));
                None
            }
        }
    }
}
