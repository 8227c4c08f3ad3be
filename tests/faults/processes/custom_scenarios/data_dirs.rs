//! Starts nodes on data directories that are empty, outdated, owned by another node, or already in use.

use std::{fs, io, time::Duration};

use super::{
    FAULT_INTERVAL, copy_dir, expect_startup_failure, kill_nodes, leader_and_followers, print_detail, restart_nodes,
    start_and_wait_for_exit,
};
use crate::processes::test_run::TestRun;

/// The message a node logs when it detects that a peer has lost acknowledged entries.
const LOST_ENTRIES_MESSAGE: &str = "peer lost acknowledged log entries";

/// Checks that a wiped node exits without voting, even if the cluster needs its vote for a quorum. Also checks that two
/// wiped nodes don't bootstrap a second cluster.
pub(crate) async fn wipe_data_dir(test: &mut TestRun) -> io::Result<()> {
    let (leader, wiped, other) = leader_and_followers(test).await;
    let fault = kill_nodes(test, "wipe", &[wiped]).await;
    let data = test.cluster.servers[wiped].disk.data_dir();
    let backup = data.with_extension("kept");
    fs::rename(&data, &backup)?;
    // Kill the leader too, so that electing a new one would need the wiped node's vote.
    let leader_kill = kill_nodes(test, "kill", &[leader]).await;
    let patterns = ["but this node has no data"];
    if let Some(line) = expect_startup_failure(test, wiped, &data, &patterns, "started without its data").await? {
        print_detail(&line);
    }
    test.cluster.start(leader)?;
    // The restarted leader and the third node form a majority again.
    test.end_fault(leader_kill);
    test.wait(FAULT_INTERVAL).await;

    let second_wipe = kill_nodes(test, "wipe", &[other]).await;
    let other_data = test.cluster.servers[other].disk.data_dir();
    let other_backup = other_data.with_extension("kept");
    fs::rename(&other_data, &other_backup)?;
    let before = [wiped, other].map(|node| test.cluster.servers[node].log_bytes());
    for (node, data) in [(wiped, &data), (other, &other_data)] {
        let _removed = fs::remove_dir_all(data);
        test.cluster.start(node)?;
        test.cluster.servers[node].may_exit = true;
    }
    test.wait(Duration::from_secs(8)).await;
    for (node, before) in [wiped, other].into_iter().zip(before) {
        let server = &mut test.cluster.servers[node];
        let output = server.log_since(before);
        if server.exit_status().is_none() && output.contains("serving") {
            let description = format!("{} is serving after its data was wiped: {output}", server.name);
            test.results.add_violation("no-second-cluster", description);
        }
        test.cluster.kill(&[node]);
        test.cluster.servers[node].may_exit = false;
    }
    for (data, backup) in [(&data, &backup), (&other_data, &other_backup)] {
        let _removed = fs::remove_dir_all(data);
        fs::rename(backup, data)?;
    }
    restart_nodes(test, &[wiped, other], second_wipe).await?;
    test.end_fault(fault);
    test.wait(FAULT_INTERVAL).await;
    Ok(())
}

/// Checks that a node exits when started with another node's data directory, and recovers when restarted with the
/// correct directory.
pub(crate) async fn swap_data_dirs(test: &mut TestRun) -> io::Result<()> {
    for _ in 0..2 {
        let (_, follower, other) = leader_and_followers(test).await;
        let fault = kill_nodes(test, "swap", &[follower, other]).await;
        for (node, owner) in [(follower, other), (other, follower)] {
            let data = test.cluster.servers[owner].disk.data_dir();
            if let Some(line) =
                expect_startup_failure(test, node, &data, &["belongs to"], "started on another node's data").await?
            {
                print_detail(&line);
            }
        }
        restart_nodes(test, &[follower, other], fault).await?;
        test.wait(FAULT_INTERVAL).await;
    }
    Ok(())
}

/// Checks that a second process on the same data directory exits, and doesn't disturb the first one.
pub(crate) async fn share_data_dir(test: &mut TestRun) -> io::Result<()> {
    for _ in 0..3 {
        let (leader, follower, _) = leader_and_followers(test).await;
        let fault = kill_nodes(test, "shared_directory", &[follower]).await;
        let data = test.cluster.servers[leader].disk.data_dir();
        if let Some(line) = expect_startup_failure(
            test,
            follower,
            &data,
            &["in use"],
            "started on the data of a running node",
        )
        .await?
        {
            print_detail(&line);
        }
        restart_nodes(test, &[follower], fault).await?;
        test.wait(FAULT_INTERVAL).await;
    }
    Ok(())
}

/// Checks that the cluster detects a node that lost acknowledged entries because its disk was rolled back. The node
/// must not count towards a quorum, and must recover once its up-to-date data is restored.
pub(crate) async fn roll_back_data_dir(test: &mut TestRun) -> io::Result<()> {
    for round in 0..2 {
        let (_, node, _) = leader_and_followers(test).await;
        let data = test.cluster.servers[node].disk.data_dir();
        let (old, current) = (data.with_extension("old"), data.with_extension("present"));
        test.cluster.servers[node].pause();
        let copied = copy_dir(&data, &old);
        test.cluster.servers[node].resume();
        copied?;
        test.wait(Duration::from_secs(4)).await;

        let fault = kill_nodes(test, "roll_back", &[node]).await;
        fs::rename(&data, &current)?;
        fs::rename(&old, &data)?;
        let logs: Vec<u64> = test.cluster.servers.iter().map(|server| server.log_bytes()).collect();
        let exit_output = start_and_wait_for_exit(test, node, &data).await?;
        // Only a current or former leader knows which entries the node acknowledged. Give that leader time to detect
        // that the node has lost them.
        test.wait(Duration::from_secs(4)).await;
        if round == 1 {
            // Kill the leader, so that a quorum would need the rolled-back node.
            let (leader, ..) = leader_and_followers(test).await;
            let leader_kill = kill_nodes(test, "kill", &[leader]).await;
            test.wait(Duration::from_secs(5)).await;
            restart_nodes(test, &[leader], leader_kill).await?;
        }
        let detected = test
            .cluster
            .servers
            .iter()
            .zip(&logs)
            .any(|(server, before)| server.log_since(*before).contains(LOST_ENTRIES_MESSAGE));
        let name = &test.cluster.servers[node].name;
        match (exit_output, detected) {
            (None, true) => print_detail("the node is quarantined"),
            (Some(output), true) => print_detail(output.lines().last().unwrap_or_default()),
            // An exit alone doesn't show that the rollback was detected: the node may have failed for another reason.
            (exit_output, false) => {
                let description = format!(
                    "{name} restarted without log entries that it had acknowledged, and no node reported it; {}",
                    exit_output.map_or("it is running".to_owned(), |output| format!("it exited: {output}"))
                );
                test.results.add_violation("rollback-is-detected", description);
            }
        }
        test.cluster.kill(&[node]);
        fs::remove_dir_all(&data)?;
        fs::rename(&current, &data)?;
        test.cluster.start(node)?;
        // The leader keeps the node quarantined for the rest of its term, so restart the leader.
        let (leader, ..) = leader_and_followers(test).await;
        test.stop_node(leader);
        test.cluster.start(leader)?;
        end_fault_when_ready(test, node, fault).await;
        test.wait(FAULT_INTERVAL).await;
    }
    Ok(())
}

async fn end_fault_when_ready(test: &mut TestRun, node: usize, fault: super::FaultHandle) {
    if let Err(reason) = test.cluster.wait_ready(&[node], Duration::from_secs(60)).await {
        test.results
            .add_violation("node-recovers", format!("after restoring its data: {reason}"));
    }
    test.end_fault(fault);
}
