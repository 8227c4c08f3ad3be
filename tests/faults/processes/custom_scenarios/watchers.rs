//! Checks that stalled watchers can't exhaust a node's memory.

use std::{io, time::Duration};

use roster_core::wire::v1::{Selector, WatchRequest, registry_client::RegistryClient, selector::Scope};
use tokio::time::Instant;
use tonic::transport::Endpoint;

use super::print_detail;
use crate::processes::test_run::TestRun;

/// The number of stalled watchers for each node.
const WATCHERS_PER_NODE: usize = 1_500;
/// The number of watchers that share a connection.
const WATCHERS_PER_CONNECTION: usize = 100;
/// The maximum resident memory of a node.
const RESIDENT_MAX_KB: u64 = 700 << 10;
const STALL_DURATION: Duration = Duration::from_secs(20);
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// Opens many watches and never reads from them, while other clients keep writing. Each node's memory usage must stay
/// below `RESIDENT_MAX_KB`, and the other clients must still be served.
pub(crate) async fn slow_watchers(test: &mut TestRun) -> io::Result<()> {
    let before: Vec<u64> = test
        .cluster
        .servers
        .iter()
        .map(|server| server.resident_kib())
        .collect();
    let from = test.recorder.now();
    // Keep the streams open but never read them. A small flow-control window forces the backlog to stay on the node.
    let mut stalled = Vec::new();
    for node in test.cluster.all_nodes() {
        let address = test.cluster.servers[node].addresses.client;
        for _ in 0..WATCHERS_PER_NODE / WATCHERS_PER_CONNECTION {
            let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(io::Error::other)?;
            let endpoint = endpoint.initial_stream_window_size(1_024);
            let client = RegistryClient::new(endpoint.connect_lazy());
            for _ in 0..WATCHERS_PER_CONNECTION {
                let everything = Selector {
                    scope: Some(Scope::AllServices(true)),
                    ..Selector::default()
                };
                let request = WatchRequest {
                    selector: Some(everything),
                    ..WatchRequest::default()
                };
                match tokio::time::timeout(OPEN_TIMEOUT, client.clone().watch(request)).await {
                    Ok(Ok(stream)) => stalled.push(stream),
                    Ok(Err(status)) => return Err(io::Error::other(status)),
                    Err(_elapsed) => return Err(io::Error::other("opening a watch timed out after 5 s")),
                }
            }
        }
    }
    let fault = test.begin_fault("slow_watchers", &[], false, from, "slow_watchers".to_owned());
    let mut peak_kb = 0;
    let until = Instant::now() + STALL_DURATION;
    while Instant::now() < until {
        test.wait(Duration::from_millis(250)).await;
        let used = test.cluster.servers.iter().map(|server| server.resident_kib());
        peak_kb = used.max().unwrap_or_default().max(peak_kb);
    }
    let before = before.into_iter().max().unwrap_or_default();
    print_detail(&format!(
        "{} stalled watchers: peak node memory {} MB (baseline {} MB)",
        stalled.len(),
        peak_kb >> 10,
        before >> 10
    ));
    if peak_kb > RESIDENT_MAX_KB {
        test.results.add_violation(
            "memory-is-bounded",
            format!("a node uses {} MB of memory", peak_kb >> 10),
        );
    }
    drop(stalled);
    test.end_fault(fault);
    Ok(())
}
