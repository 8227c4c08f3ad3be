//! Scenarios that need custom code, such as corrupting data directories or creating huge numbers of leases or watches.

mod corruption;
mod data_dirs;
mod formation;
mod idle;
mod lease_expiry;
mod member_changes;
mod members;
mod snapshots;
mod watchers;

use std::{io, path::Path, time::Duration};

pub(crate) use corruption::corrupt_files;
pub(crate) use data_dirs::{roll_back_data_dir, share_data_dir, swap_data_dirs, wipe_data_dir};
pub(crate) use formation::late_member;
pub(crate) use idle::{KILL_ROUNDS, kill_all_while_idle};
pub(crate) use lease_expiry::expiry_storm;
pub(crate) use members::{change_members_randomly, grow, move_all, remove_leader, replace_disks, shrink};
pub(crate) use snapshots::catch_up_from_snapshots;
pub(crate) use watchers::slow_watchers;

use super::{
    campaign::print_line,
    shell,
    test_run::{FaultHandle, TestRun},
};

/// The time to wait for a node to exit when its startup is expected to fail.
const STARTUP_FAILURE_TIMEOUT: Duration = Duration::from_secs(25);
/// The fault-free interval between faults.
const FAULT_INTERVAL: Duration = Duration::from_secs(2);

/// Kills nodes, and records that as a fault of the given kind. A kind that starts with `wipe`, `swap`, `roll_back`
/// or `damage` tells the checkers that the node's data was lost or altered.
async fn kill_nodes(test: &mut TestRun, kind: &str, nodes: &[usize]) -> FaultHandle {
    let leader = test.cluster.leader().await;
    let from = test.recorder.now();
    test.cluster.kill(nodes);
    let hit = leader.is_some_and(|leader| nodes.contains(&leader));
    test.begin_fault(kind, nodes, hit, from, kind.to_owned())
}

/// Restarts the nodes, waits until they are ready, and records the end of the fault.
async fn restart_nodes(test: &mut TestRun, nodes: &[usize], fault: FaultHandle) -> io::Result<()> {
    let before = test.recorder.now();
    for &node in nodes {
        test.cluster.kill(&[node]);
        test.cluster.start(node)?;
    }
    test.record_majority_restored(before);
    if let Err(reason) = test.cluster.wait_ready(nodes, Duration::from_secs(60)).await {
        test.results.add_violation("node-recovers", reason);
    }
    test.end_fault(fault);
    Ok(())
}

/// Returns the leader and two followers. If there is no leader, node 0 is returned in its place.
async fn leader_and_followers(test: &mut TestRun) -> (usize, usize, usize) {
    let leader = test.cluster.wait_for_leader(Duration::from_secs(20)).await.unwrap_or(0);
    let mut others = test.cluster.all_nodes().into_iter().filter(|node| *node != leader);
    let first = others.next().unwrap_or(leader);
    (leader, first, others.next().unwrap_or(first))
}

/// Starts a stopped node on `data` and expects it to exit with an error that contains one of `patterns`. Returns the
/// matching line.
async fn expect_startup_failure(
    test: &mut TestRun,
    node: usize,
    data: &Path,
    patterns: &[&str],
    reason: &str,
) -> io::Result<Option<String>> {
    let exit_output = start_and_wait_for_exit(test, node, data).await?;
    let name = test.cluster.servers[node].name.clone();
    match exit_output {
        Some(output) => {
            let line = output
                .lines()
                .rev()
                .find(|line| patterns.iter().any(|pattern| line.contains(pattern)));
            if line.is_none() {
                let description = format!("{name} was {reason} and exited without reporting the cause: {output}");
                test.results.add_violation("refusal-reports-cause", description);
            }
            Ok(line.map(str::to_owned))
        }
        None => {
            test.results
                .add_violation("refused", format!("{name} was {reason} but kept running"));
            Ok(None)
        }
    }
}

/// Starts a node on `data`. Returns its output if it exits, or `None` if it starts responding or the wait times out.
async fn start_and_wait_for_exit(test: &mut TestRun, node: usize, data: &Path) -> io::Result<Option<String>> {
    let launch_options = test.cluster.launch_options.clone();
    let server = &mut test.cluster.servers[node];
    let before = server.log_bytes();
    let pid = server.start_on(&launch_options, data)?;
    server.may_exit = true;
    test.cluster.network.set_pid(node, Some(pid));
    let until = tokio::time::Instant::now() + STARTUP_FAILURE_TIMEOUT;
    while tokio::time::Instant::now() < until {
        let server = &mut test.cluster.servers[node];
        if let Some(status) = server.exit_status() {
            let output = server.log_since(before);
            if status.success() || output.contains("panicked at") {
                let description = format!("{} exited with {status} instead of an error: {output}", server.name);
                test.results.add_violation("refusal-is-clean-error", description);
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
fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    let text = |path: &Path| path.display().to_string();
    shell::run("cp", &["-a", &text(from), &text(to)]).map(|_output| ())
}

/// Prints an indented progress line.
fn print_detail(line: &str) {
    print_line(format!("             {line}"));
}
