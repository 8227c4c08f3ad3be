//! Forms a cluster while one member is unreachable.

use std::{io, time::Duration};

use super::{FAULT_INTERVAL, kill_nodes, print_detail, restart_nodes};
use crate::processes::{cluster::LATE_MEMBER, test_run::TestRun};

/// The timeout for the cluster to recover once [`LATE_MEMBER`] is reachable again.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Checks that a member can vote even if it hasn't received any log entries since joining the cluster. The test kills
/// enough other nodes that no election can succeed without this member's vote.
pub(crate) async fn late_member(test: &mut TestRun) -> io::Result<()> {
    let Some(fault) = test.late_member.take() else {
        return Err(io::Error::other("no member was unreachable while the cluster formed"));
    };
    test.wait(FAULT_INTERVAL).await;
    let status = test.cluster.status(LATE_MEMBER).await;
    if let Some(status) = status.filter(|status| status.log_index > 0) {
        let reason = format!(
            "the member had already received the log up to index {}",
            status.log_index
        );
        test.mark_fault_ineffective(&fault, &reason);
        return Ok(());
    }
    let leader = test.cluster.wait_for_leader(RECOVERY_TIMEOUT).await.unwrap_or(0);
    let others = test
        .cluster
        .all_nodes()
        .into_iter()
        .filter(|node| ![leader, LATE_MEMBER].contains(node));
    let size = test.cluster.servers.len();
    let killed: Vec<usize> = [leader]
        .into_iter()
        .chain(others)
        .take(size - test.cluster.quorum())
        .collect();
    let kill_fault = kill_nodes(test, "kill", &killed).await;
    let before = test.recorder.now();
    test.cluster.network.links().heal();
    test.record_majority_restored(before);
    let mut survivors = test.cluster.all_nodes();
    survivors.retain(|node| !killed.contains(node));
    match test.cluster.wait_ready(&survivors, RECOVERY_TIMEOUT).await {
        Ok(elapsed) => print_detail(&format!(
            "the cluster recovered {} ms after the member became reachable",
            elapsed.as_millis()
        )),
        Err(reason) => test.results.add_violation("late-member-votes", reason),
    }
    test.end_fault(fault);
    restart_nodes(test, &killed, kill_fault).await?;
    test.wait(FAULT_INTERVAL).await;
    Ok(())
}
