//! Scenarios that need custom code, such as corrupting data directories or creating huge numbers of leases or watches.

mod damage;
mod directories;
mod formation;
mod quiet;
mod snapshots;
mod storm;
mod watchers;

use std::{io, path::Path, time::Duration};

pub(crate) use damage::torn_and_flipped;
pub(crate) use directories::{rolled_back, shared_directory, swapped, wiped};
pub(crate) use formation::late_member;
pub(crate) use quiet::{KILLS, killed_while_quiet};
pub(crate) use snapshots::snapshots;
pub(crate) use storm::expiry_storm;
pub(crate) use watchers::slow_watchers;

use super::{
    campaign::print_line,
    shell,
    test_run::{OpenFault, TestRun},
};

/// The timeout for a node to refuse to start.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(25);
/// The fault-free interval between faults.
const PAUSE: Duration = Duration::from_secs(2);

/// Kills nodes, and records that as a fault of the given kind. A kind that starts with `wipe`, `swap`, `roll_back`
/// or `damage` tells the checkers that the node's data was lost or altered.
async fn kill(test: &mut TestRun, kind: &str, nodes: &[usize]) -> OpenFault {
    let leader = test.cluster.leader().await;
    let from = test.recorder.now();
    test.cluster.kill(nodes);
    let hit = leader.is_some_and(|leader| nodes.contains(&leader));
    test.fault(kind, nodes, hit, from, kind.to_owned())
}

/// Restarts nodes, waits until they are ready, and records the end of the fault.
async fn restore(test: &mut TestRun, nodes: &[usize], fault: OpenFault) -> io::Result<()> {
    let before = test.recorder.now();
    for &node in nodes {
        test.cluster.kill(&[node]);
        test.cluster.start(node)?;
    }
    test.note_restored_majority(before);
    if let Err(reason) = test.cluster.wait_ready(nodes, Duration::from_secs(60)).await {
        test.findings.violation("node-recovers", reason);
    }
    test.end_fault(fault);
    Ok(())
}

/// Returns the leader and two followers. If there is no leader, node 0 is returned in its place.
async fn leader_and_followers(test: &mut TestRun) -> (usize, usize, usize) {
    let leader = test.cluster.wait_leader(Duration::from_secs(20)).await.unwrap_or(0);
    let mut others = test.cluster.all().into_iter().filter(|node| *node != leader);
    let first = others.next().unwrap_or(leader);
    (leader, first, others.next().unwrap_or(first))
}

/// Starts a stopped node on `data` and expects it to exit with an error that contains one of `patterns`. Returns the
/// matching line.
async fn expect_refusal(
    test: &mut TestRun,
    node: usize,
    data: &Path,
    patterns: &[&str],
    reason: &str,
) -> io::Result<Option<String>> {
    let exit_output = start_and_wait(test, node, data).await?;
    let name = test.cluster.servers[node].name.clone();
    match exit_output {
        Some(output) => {
            let line = output
                .lines()
                .rev()
                .find(|line| patterns.iter().any(|pattern| line.contains(pattern)));
            if line.is_none() {
                let description = format!("{name} was {reason} and exited without reporting the cause: {output}");
                test.findings.violation("refusal-reports-cause", description);
            }
            Ok(line.map(str::to_owned))
        }
        None => {
            test.findings
                .violation("refused", format!("{name} was {reason} but kept running"));
            Ok(None)
        }
    }
}

/// Starts a node on `data`. Returns its output if it exits, or `None` if it starts responding or the wait times out.
async fn start_and_wait(test: &mut TestRun, node: usize, data: &Path) -> io::Result<Option<String>> {
    let launch = test.cluster.launch.clone();
    let server = &mut test.cluster.servers[node];
    let before = server.log_bytes();
    let pid = server.start_on(&launch, data)?;
    server.may_exit = true;
    test.cluster.network.set_pid(node, Some(pid));
    let until = tokio::time::Instant::now() + REFUSAL_TIMEOUT;
    while tokio::time::Instant::now() < until {
        let server = &mut test.cluster.servers[node];
        if let Some(status) = server.exit_status() {
            let output = server.log_since(before);
            if status.success() || output.contains("panicked at") {
                let description = format!("{} exited with {status} instead of an error: {output}", server.name);
                test.findings.violation("refusal-is-clean-error", description);
            }
            test.cluster.kill(&[node]);
            return Ok(Some(output));
        }
        if test.cluster.status(node).await.is_some() {
            break;
        }
        test.wait(Duration::from_millis(100)).await;
    }
    test.cluster.servers[node].may_exit = false;
    Ok(None)
}

/// Copies a directory recursively.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let text = |path: &Path| path.display().to_string();
    shell::run("cp", &["-a", &text(from), &text(to)]).map(|_output| ())
}

/// Prints an indented progress line.
fn print_detail(line: &str) {
    print_line(format!("             {line}"));
}
