//! Tests of the client library and the command line with scripted nodes: real servers without a cluster, whose
//! responses each test determines. Other tests use real clusters.

mod calls;
mod commands;
mod holding;
#[path = "../harness/loopback.rs"]
mod loopback;
mod node;
mod registry;
mod running;
mod terminal;
mod watching;

use std::{future::Future, time::Duration};

use node::Node;
use registry::Registry;
use roster_client::{Client, Options};

/// The timeout of every wait.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Starts `N` nodes that share one registry.
fn nodes<const N: usize>(registry: &Registry) -> [Node; N] {
    std::array::from_fn(|at| Node::start(&format!("n{}", at + 1), registry))
}

/// Returns the nodes' addresses in the format of `--endpoints`.
fn endpoints(nodes: &[&Node]) -> String {
    let texts: Vec<String> = nodes.iter().map(|node| node.address.to_string()).collect();
    texts.join(",")
}

/// Returns a client with short timeouts that calls the first node first.
fn client(nodes: &[&Node]) -> Client {
    let options = Options {
        timeout: Duration::from_secs(10),
        unavailable_timeout: Duration::from_millis(1_500),
        unreachable_timeout: Duration::from_millis(500),
        spread: false,
        ..Options::default()
    };
    Client::new(endpoints(nodes).parse().expect("valid endpoints"), options)
}

/// Waits until a condition holds.
async fn wait_until(what: &str, mut is_so: impl FnMut() -> bool) {
    let began = std::time::Instant::now();
    while !is_so() {
        assert!(began.elapsed() < TIMEOUT, "timed out waiting for: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Returns the future's result. Fails if that takes too long.
async fn with_timeout<T>(what: &str, future: impl Future<Output = T>) -> T {
    match tokio::time::timeout(TIMEOUT, future).await {
        Ok(value) => value,
        Err(_) => panic!("timed out waiting for: {what}"),
    }
}
