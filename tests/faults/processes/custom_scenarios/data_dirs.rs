//! Starts nodes on data directories that are empty, outdated, owned by another node, or already in use.

use std::{fs, io, time::Duration};

use super::{FAULT_INTERVAL, expect_startup_failure, kill_nodes, leader_and_followers, print_detail, restart_nodes};
use crate::processes::{rollback::Image, test_run::TestRun};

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

/// Checks that a node whose disk was rolled back is quarantined, and recovers once it has its own data again. In the
/// second round, the other follower is down while the node acknowledges the entries that it loses, and returns without
/// them. The two must not elect a leader.
pub(crate) async fn roll_back_data_dir(test: &mut TestRun) -> io::Result<()> {
    for is_other_away in [false, true] {
        let (_, node, other) = leader_and_followers(test).await;
        let image = Image::take(test, node).await?;
        let image = image.ok_or_else(|| io::Error::other("the node doesn't respond"))?;
        let away = match is_other_away {
            true => Some(kill_nodes(test, "kill", &[other]).await),
            false => None,
        };
        test.wait(FAULT_INTERVAL).await;
        let fault = image.roll_back(test).await?;
        let fault = fault.ok_or_else(|| io::Error::other("cannot roll the node back"))?;
        if let Some(away) = away {
            restart_nodes(test, &[other], away).await?;
        }
        test.wait(2 * FAULT_INTERVAL).await;
        fault.revert(test).await?;
        if let Err(reason) = test.cluster.wait_ready(&[node], Duration::from_secs(60)).await {
            test.results
                .add_violation("node-recovers", format!("after restoring its data: {reason}"));
        }
        test.wait(FAULT_INTERVAL).await;
    }
    Ok(())
}
