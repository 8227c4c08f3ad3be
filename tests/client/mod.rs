//! Tests the client library and the CLI against fake nodes. A fake node is a real gRPC server that returns responses
//! controlled by the test, without running Raft.

mod commands;
mod node;
mod registration;
mod registry;
mod retries;
mod run_command;
pub(crate) mod subprocess;
mod watching;

use std::{future::Future, time::Duration};

use node::Node;
use registry::Registry;
use roster_client::{Client, Options};
use roster_harness::loopback;

/// Upper bound on any wait in these tests.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Starts `N` nodes that share one registry.
fn start_nodes<const N: usize>(registry: &Registry) -> [Node; N] {
    std::array::from_fn(|index| Node::start(&format!("n{}", index + 1), registry))
}

/// Starts one node, and returns it with its registry and its endpoint.
fn start_single_node() -> (Registry, Node, String) {
    let registry = Registry::new();
    let [node] = start_nodes(&registry);
    let endpoint = endpoints(&[&node]);
    (registry, node, endpoint)
}

/// Returns the nodes' addresses in the format of `--endpoints`.
fn endpoints(nodes: &[&Node]) -> String {
    let addresses: Vec<String> = nodes.iter().map(|node| node.address.to_string()).collect();
    addresses.join(",")
}

/// Returns a client with short timeouts that tries the nodes in order.
fn new_client(nodes: &[&Node]) -> Client {
    let options = Options {
        timeout: Duration::from_secs(10),
        unavailable_timeout: Duration::from_millis(1_500),
        unreachable_timeout: Duration::from_millis(500),
        random_start: false,
        ..Options::default()
    };
    Client::new(endpoints(nodes).parse().expect("valid endpoints"), options)
}

/// Waits until a condition holds.
async fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let started_at = std::time::Instant::now();
    while !condition() {
        assert!(started_at.elapsed() < TIMEOUT, "timed out waiting for: {description}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Like [`wait_until`], for tests without a runtime.
fn block_until(description: &str, condition: impl FnMut() -> bool) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    runtime
        .expect("the runtime starts")
        .block_on(wait_until(description, condition));
}

/// Awaits the future, panicking after [`TIMEOUT`].
async fn with_timeout<T>(description: &str, future: impl Future<Output = T>) -> T {
    match tokio::time::timeout(TIMEOUT, future).await {
        Ok(value) => value,
        Err(_) => panic!("timed out waiting for: {description}"),
    }
}
