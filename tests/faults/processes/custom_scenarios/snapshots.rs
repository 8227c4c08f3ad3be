//! Forces followers to catch up from snapshots, and kills the sending or receiving node during the transfer.
//!
//! The nodes retain few log entries, so a follower needs a snapshot after a few seconds of downtime. The checkers need
//! the whole log, so the harness copies entries during the run, before they are purged.

use std::{io, time::Duration};

use rand::Rng as _;
use tokio::time::Instant;

use super::{FAULT_INTERVAL, kill_nodes, leader_and_followers, print_detail, restart_nodes};
use crate::processes::test_run::TestRun;

/// The number of log entries that a follower misses while it is down. This is more than the leader retains, so the
/// follower needs a snapshot.
const MISSED_ENTRIES: i64 = 1_900;
const DOWNTIME_MAX: Duration = Duration::from_secs(40);
/// The interval at which the harness copies the leader's new Raft log entries into the history.
const LOG_COLLECTION_INTERVAL: Duration = Duration::from_millis(700);

/// Keeps a follower down until it needs a snapshot. Runs three rounds; the last two also kill the snapshot's sender or
/// receiver.
pub(crate) async fn catch_up_from_snapshots(test: &mut TestRun) -> io::Result<()> {
    for round in 0..3 {
        let (leader, follower, _) = leader_and_followers(test).await;
        let fault = kill_nodes(test, "kill", &[follower]).await;
        let log_offset = test.cluster.servers[follower].log_bytes();
        wait_for_log_growth(test, leader).await?;
        test.cluster.start(follower)?;
        for _ in 0..round {
            let delay = Duration::from_millis(test.rng.random_range(50..700));
            test.wait(delay).await;
            let victim = if test.rng.random_bool(0.5) { follower } else { leader };
            test.collect_live_log(leader).await?;
            let second = kill_nodes(test, "kill", &[victim]).await;
            restart_nodes(test, &[victim], second).await?;
        }
        if let Err(reason) = test.cluster.wait_ready(&[follower], Duration::from_secs(60)).await {
            test.results.add_violation("converges-by-snapshot", reason);
        }
        test.end_fault(fault);
        let output = test.cluster.servers[follower].log_since(log_offset);
        let installed = output
            .lines()
            .filter(|line| line.contains("snapshot installed"))
            .count();
        print_detail(&format!("{installed} snapshots installed"));
        test.collect_live_log(leader).await?;
        test.wait(FAULT_INTERVAL).await;
    }
    Ok(())
}

async fn wait_for_log_growth(test: &mut TestRun, leader: usize) -> io::Result<()> {
    let log_index =
        |status: Option<roster_core::wire::v1::GetNodeStatusResponse>| status.map_or(0, |status| status.log_index);
    let from = log_index(test.cluster.status(leader).await);
    let until = Instant::now() + DOWNTIME_MAX;
    while Instant::now() < until && log_index(test.cluster.status(leader).await) < from + MISSED_ENTRIES {
        test.collect_live_log(leader).await?;
        test.wait(LOG_COLLECTION_INTERVAL).await;
    }
    Ok(())
}
