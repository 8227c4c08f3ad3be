//! Tests how calls are queued and batched into log entries.

use std::time::Duration;

use futures_util::future::join_all;
use roster::node::NodeError;
use roster_core::watch::HubLimits;
use tokio::time::Instant;

use super::fixture::{TIMEOUT, deadline_in, grant_lease, run_test};
use crate::cluster::writes::{instance, register};

#[test]
fn write_queue_is_limited_by_total_size() {
    // With one thread, the proposer can't run until all writes are queued.
    run_test(1, HubLimits::default(), 0, async |cluster| {
        let mut large = instance(1);
        large.metadata = (0..15).map(|key| (key.to_string(), "x".repeat(4_000))).collect();
        let large = register(large, "");
        let write = || cluster.nodes[0].write(large.clone(), None, deadline_in(TIMEOUT));
        let results = tokio::task::unconstrained(join_all((0..600).map(|_| write()))).await;
        let overloaded = results
            .iter()
            .filter(|result| matches!(result, Err(NodeError::Overloaded { .. })));
        assert_eq!(overloaded.count(), 600 - (32 << 20) / large.encoded.len());
        write().await.expect("completed writes free up queue capacity");
    });
}

#[test]
#[ignore = "full tier: asserts a latency"]
fn single_renewal_skips_batching_window() {
    run_test(1, HubLimits::default(), 2, async |cluster| {
        let node = &cluster.nodes[0];
        let lease_id = grant_lease(node).await;
        // Require three fast renewals in a row. A single renewal could be slow because the machine is busy, or fast
        // only because an unrelated entry happened to end the batching window early.
        let mut fast_in_a_row = 0;
        let deadline = deadline_in(TIMEOUT);
        while fast_in_a_row < 3 {
            let sent = Instant::now();
            assert!(sent < deadline, "renewals were delayed by the batching window");
            let (_, results) = node.renew(vec![lease_id]).await.unwrap();
            let is_fast = results.is_some() && sent.elapsed() < Duration::from_millis(20);
            fast_in_a_row = if is_fast { fast_in_a_row + 1 } else { 0 };
        }
    });
}
