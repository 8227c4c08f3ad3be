//! Forces followers to catch up from snapshots while senders and receivers are killed.
//!
//! The nodes keep only a short log, so a follower that was down for some seconds needs a snapshot. The harness reads
//! the logs during the run, before the nodes purge them.

use std::{io, time::Duration};

use rand::Rng as _;
use tokio::time::Instant;

use super::{PAUSE, kill, leader_and_followers, print_detail, restore};
use crate::processes::test_run::TestRun;

/// The number of log entries that a follower must miss to need a snapshot. The nodes retain fewer entries than this,
/// but enough for the harness to read each entry before it is purged.
const MISSED_ENTRIES: i64 = 1_900;
const DOWNTIME_MAX: Duration = Duration::from_secs(40);
/// The interval at which the harness reads the leader's log.
const ARCHIVE_INTERVAL: Duration = Duration::from_millis(700);

/// Keeps a follower down until it needs a snapshot. Runs three rounds; the last two also kill the snapshot's sender or
/// receiver.
pub(crate) async fn snapshots(test: &mut TestRun) -> io::Result<()> {
    for round in 0..3 {
        let (leader, follower, _) = leader_and_followers(test).await;
        let fault = kill(test, "kill", &[follower]).await;
        let log_offset = test.cluster.servers[follower].log_bytes();
        wait_for_log_growth(test, leader).await?;
        test.cluster.start(follower)?;
        for _ in 0..round {
            let delay = Duration::from_millis(test.rng.random_range(50..700));
            test.wait(delay).await;
            let victim = if test.rng.random_bool(0.5) { follower } else { leader };
            test.archive_live(leader).await?;
            let second = kill(test, "kill", &[victim]).await;
            restore(test, &[victim], second).await?;
        }
        if let Err(reason) = test.cluster.wait_ready(&[follower], Duration::from_secs(60)).await {
            test.findings.violation("converges-by-snapshot", reason);
        }
        test.end_fault(fault);
        let output = test.cluster.servers[follower].log_since(log_offset);
        let installed = output
            .lines()
            .filter(|line| line.contains("snapshot installed"))
            .count();
        print_detail(&format!("{installed} snapshots installed"));
        test.archive_live(leader).await?;
        test.wait(PAUSE).await;
    }
    Ok(())
}

async fn wait_for_log_growth(test: &mut TestRun, leader: usize) -> io::Result<()> {
    let log_index =
        |status: Option<roster::wire::v1::GetNodeStatusResponse>| status.map_or(0, |status| status.log_index);
    let from = log_index(test.cluster.status(leader).await);
    let until = Instant::now() + DOWNTIME_MAX;
    while Instant::now() < until && log_index(test.cluster.status(leader).await) < from + MISSED_ENTRIES {
        test.archive_live(leader).await?;
        test.wait(ARCHIVE_INTERVAL).await;
    }
    Ok(())
}
