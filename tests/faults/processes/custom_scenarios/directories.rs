//! Starts nodes on data directories that are empty, outdated, or belong to another node or a running process.

use std::{fs, io, time::Duration};

use super::{PAUSE, copy, expect_refusal, followers, kill, print_detail, restore, start_and_wait};
use crate::processes::test_run::TestRun;

/// The log message about another node that has less data than it had acknowledged.
const LOST: &str = "node lost log entries that it had acknowledged";

/// Checks that a node without its data exits and casts no vote, even if its vote is needed, and that two such nodes
/// don't create a second cluster.
pub(crate) async fn wiped(test: &mut TestRun) -> io::Result<()> {
    let (leader, wiped, other) = followers(test).await;
    let fault = kill(test, "wipe", &[wiped]).await;
    let data = test.cluster.servers[wiped].disk.data();
    let kept = data.with_extension("kept");
    fs::rename(&data, &kept)?;
    // Without the leader, the wiped node's vote would complete a quorum.
    let second = kill(test, "kill", &[leader]).await;
    let words = ["can't replace a member"];
    if let Some(line) = expect_refusal(test, wiped, &data, &words, "started without its data").await? {
        print_detail(&line);
    }
    test.cluster.start(leader)?;
    // The leader can vote from here on, and has a majority together with the third node.
    test.end_fault(second);
    test.wait(PAUSE).await;

    let third = kill(test, "wipe", &[other]).await;
    let other_data = test.cluster.servers[other].disk.data();
    let other_kept = other_data.with_extension("kept");
    fs::rename(&other_data, &other_kept)?;
    let before = [wiped, other].map(|node| test.cluster.servers[node].log_bytes());
    for (node, data) in [(wiped, &data), (other, &other_data)] {
        let _gone = fs::remove_dir_all(data);
        test.cluster.start(node)?;
        test.cluster.servers[node].may_exit = true;
    }
    test.wait(Duration::from_secs(8)).await;
    for (node, before) in [wiped, other].into_iter().zip(before) {
        let server = &mut test.cluster.servers[node];
        let output = server.log_since(before);
        if server.exit_status().is_none() && output.contains("serving") {
            let description = format!("{} serves without its data: {output}", server.name);
            test.findings.violation("no-second-cluster", description);
        }
        test.cluster.kill(&[node]);
        test.cluster.servers[node].may_exit = false;
    }
    for (data, kept) in [(&data, &kept), (&other_data, &other_kept)] {
        let _gone = fs::remove_dir_all(data);
        fs::rename(kept, data)?;
    }
    restore(test, &[wiped, other], third).await?;
    test.end_fault(fault);
    test.wait(PAUSE).await;
    Ok(())
}

/// Checks that a node exits if it is started on another node's data, and works again with its own.
pub(crate) async fn swapped(test: &mut TestRun) -> io::Result<()> {
    for _ in 0..2 {
        let (_, one, other) = followers(test).await;
        let fault = kill(test, "swap", &[one, other]).await;
        for (node, wrong) in [(one, other), (other, one)] {
            let data = test.cluster.servers[wrong].disk.data();
            if let Some(line) =
                expect_refusal(test, node, &data, &["belongs to"], "started on another node's data").await?
            {
                print_detail(&line);
            }
        }
        restore(test, &[one, other], fault).await?;
        test.wait(PAUSE).await;
    }
    Ok(())
}

/// Checks that a second process on the same data directory exits, and doesn't disturb the first one.
pub(crate) async fn shared_directory(test: &mut TestRun) -> io::Result<()> {
    for _ in 0..3 {
        let (leader, one, _) = followers(test).await;
        let fault = kill(test, "shared_directory", &[one]).await;
        let data = test.cluster.servers[leader].disk.data();
        if let Some(line) =
            expect_refusal(test, one, &data, &["in use"], "started on the data of a running node").await?
        {
            print_detail(&line);
        }
        restore(test, &[one], fault).await?;
        test.wait(PAUSE).await;
    }
    Ok(())
}

/// Checks that the other nodes detect a node whose disk was reset to an older state, so that it lacks entries that it
/// had acknowledged. Such a node must not count towards a quorum. With its current disk, it must work again.
pub(crate) async fn rolled_back(test: &mut TestRun) -> io::Result<()> {
    for round in 0..2 {
        let (_, node, _) = followers(test).await;
        let data = test.cluster.servers[node].disk.data();
        let (old, present) = (data.with_extension("old"), data.with_extension("present"));
        test.cluster.servers[node].pause();
        let copied = copy(&data, &old);
        test.cluster.servers[node].resume();
        copied?;
        test.wait(Duration::from_secs(4)).await;

        let fault = kill(test, "roll_back", &[node]).await;
        fs::rename(&data, &present)?;
        fs::rename(&old, &data)?;
        let logs: Vec<u64> = test.cluster.servers.iter().map(|server| server.log_bytes()).collect();
        let ended = start_and_wait(test, node, &data).await?;
        // Only a node that has been leader knows what others acknowledged, and it needs time to detect the loss.
        test.wait(Duration::from_secs(4)).await;
        if round == 1 {
            // The node's votes and acknowledgements would now complete a quorum.
            let (leader, ..) = followers(test).await;
            let second = kill(test, "kill", &[leader]).await;
            test.wait(Duration::from_secs(5)).await;
            restore(test, &[leader], second).await?;
        }
        let noticed = test
            .cluster
            .servers
            .iter()
            .zip(&logs)
            .any(|(server, before)| server.log_since(*before).contains(LOST));
        let name = &test.cluster.servers[node].name;
        match (ended, noticed) {
            (None, true) => print_detail("the node is quarantined"),
            (Some(output), true) => print_detail(output.lines().last().unwrap_or_default()),
            // If the node exited, that may have had another reason.
            (ended, false) => {
                let description = format!(
                    "{name} restarted without log records that it had acknowledged, and no node reported it; {}",
                    ended.map_or("it is running".to_owned(), |output| format!("it exited: {output}"))
                );
                test.findings.violation("rolled-back-is-noticed", description);
            }
        }
        test.cluster.kill(&[node]);
        fs::remove_dir_all(&data)?;
        fs::rename(&present, &data)?;
        test.cluster.start(node)?;
        // A quarantine lasts until the leader changes.
        let (leader, ..) = followers(test).await;
        test.stop_node(leader);
        test.cluster.start(leader)?;
        end_fault_when_ready(test, node, fault).await;
        test.wait(PAUSE).await;
    }
    Ok(())
}

async fn end_fault_when_ready(test: &mut TestRun, node: usize, fault: super::OpenFault) {
    if let Err(reason) = test.cluster.wait_ready(&[node], Duration::from_secs(60)).await {
        test.findings
            .violation("node-comes-back", format!("with its current data: {reason}"));
    }
    test.end_fault(fault);
}
