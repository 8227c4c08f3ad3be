//! Forms a cluster while one member is unreachable.

use std::{io, time::Duration};

use super::{PAUSE, kill, print_detail, restore};
use crate::processes::{cluster::LATE_MEMBER, test_run::TestRun};

/// The timeout for the cluster to recover once the late member is reachable.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Checks that a member with an identity but an empty log can vote once it becomes reachable, even if the other nodes
/// can't form a quorum without it.
pub(crate) async fn late_member(test: &mut TestRun) -> io::Result<()> {
    let Some(fault) = test.late_member.take() else {
        return Err(io::Error::other("no member was unreachable while the cluster formed"));
    };
    test.wait(PAUSE).await;
    let status = test.cluster.status(LATE_MEMBER).await;
    if let Some(status) = status.filter(|status| status.log_index > 0) {
        let reason = format!("it had already received the log up to index {}", status.log_index);
        test.discard_fault(&fault, &reason);
        return Ok(());
    }
    let leader = test.cluster.wait_leader(RECOVERY_TIMEOUT).await.unwrap_or(0);
    let others = test
        .cluster
        .all()
        .into_iter()
        .filter(|node| ![leader, LATE_MEMBER].contains(node));
    let size = test.cluster.servers.len();
    let killed: Vec<usize> = [leader]
        .into_iter()
        .chain(others)
        .take(size - test.cluster.quorum())
        .collect();
    let kill_fault = kill(test, "kill", &killed).await;
    let before = test.recorder.now();
    test.cluster.network.links().heal();
    test.note_restored_majority(before);
    let mut survivors = test.cluster.all();
    survivors.retain(|node| !killed.contains(node));
    match test.cluster.wait_ready(&survivors, RECOVERY_TIMEOUT).await {
        Ok(elapsed) => print_detail(&format!(
            "the cluster recovered {} ms after the member became reachable",
            elapsed.as_millis()
        )),
        Err(reason) => test.findings.violation("late-member-votes", reason),
    }
    test.end_fault(fault);
    restore(test, &killed, kill_fault).await?;
    test.wait(PAUSE).await;
    Ok(())
}
