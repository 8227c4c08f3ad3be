//! The faults that can be injected into a compose cluster.

use std::{io, time::Duration};

use rand::Rng as _;
use tokio::time::{Instant, sleep};

use super::{
    docker::{Project, node_name},
    test_run::TestRun,
};

/// The timeout for a healthy cluster to elect a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(15);
/// The timeout for a restarted node to begin serving requests.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum time to wait for a wiped node to fail twice: on its first start, and again after an automatic restart.
const STARTUP_FAILURE_TIMEOUT: Duration = Duration::from_secs(40);
/// The error that a wiped node logs when it refuses to start.
const WIPED_NODE_ERROR: &str = "is already a voter";
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The range of fault durations, chosen so that some faults outlast an election or a lease TTL and others don't.
const FAULT_DURATION: std::ops::Range<Duration> = Duration::from_millis(1_500)..Duration::from_millis(6_000);

/// The role of the node that a fault targets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TargetRole {
    Leader,
    Follower,
}

/// A fault that is injected with Docker commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FaultKind {
    /// `docker kill`, then `docker start`.
    Kill(TargetRole),
    /// `docker pause`, then `docker unpause`.
    Pause(TargetRole),
    /// `docker pause` on all nodes, then `docker unpause`.
    PauseAll,
    /// `docker network disconnect`, then `connect`.
    Disconnect(TargetRole),
    /// Removes a follower's volume. The node must refuse to start, and the others must keep serving. Then restores the
    /// volume.
    Wipe,
    /// `docker compose down`, then `up`. Volumes are preserved.
    RestartAll,
}

impl FaultKind {
    /// All fault kinds.
    pub(super) const ALL: [Self; 9] = [
        Self::Kill(TargetRole::Leader),
        Self::Kill(TargetRole::Follower),
        Self::Pause(TargetRole::Leader),
        Self::Pause(TargetRole::Follower),
        Self::PauseAll,
        Self::Disconnect(TargetRole::Leader),
        Self::Disconnect(TargetRole::Follower),
        Self::Wipe,
        Self::RestartAll,
    ];

    /// Injects the fault, reverts it after a while, and waits until all nodes are ready.
    pub(super) async fn run(self, test: &mut TestRun) -> io::Result<()> {
        // Targets are chosen by role, so the leader must be known.
        let Some(leader) = wait_for_leader(test).await else {
            let description =
                format!("skipping {self:?}: the healthy cluster elected no leader within {LEADER_TIMEOUT:?}");
            test.results.add_violation("recovers-after-all-faults", description);
            return Ok(());
        };
        let duration = test.rng.random_range(FAULT_DURATION);
        match self {
            Self::Kill(role) => {
                let node = choose_node(test, role, leader);
                let fault = test.begin_fault("kill", &[node], leader, format!("docker kill {}", node_name(node)));
                test.cluster.run_docker(move |docker| docker.kill(node)).await?;
                sleep(duration).await;
                test.cluster.increment_start_count(node);
                test.cluster.run_docker(move |docker| docker.start(node)).await?;
                test.end_fault(fault);
            }
            Self::Pause(role) => {
                let node = choose_node(test, role, leader);
                let fault = test.begin_fault("pause", &[node], leader, format!("docker pause {}", node_name(node)));
                test.cluster
                    .run_docker(move |docker| docker.set_paused(node, true))
                    .await?;
                sleep(duration).await;
                test.cluster
                    .run_docker(move |docker| docker.set_paused(node, false))
                    .await?;
                test.end_fault(fault);
            }
            Self::PauseAll => pause_all(test, leader, duration).await?,
            Self::Disconnect(role) => {
                let node = choose_node(test, role, leader);
                let details = format!("docker network disconnect {}", node_name(node));
                let fault = test.begin_fault("partition", &[node], leader, details);
                test.cluster.run_docker(move |docker| docker.disconnect(node)).await?;
                sleep(duration).await;
                test.cluster.run_docker(move |docker| docker.connect(node)).await?;
                test.end_fault(fault);
            }
            Self::Wipe => {
                let node = choose_node(test, TargetRole::Follower, leader);
                wipe(test, node, leader).await?;
            }
            Self::RestartAll => {
                let all = test.cluster.all_nodes();
                let mut fault =
                    test.begin_fault("restart_all", &all, leader, "docker-compose down, then up".to_owned());
                test.cluster.run_docker(|docker| docker.down(false)).await?;
                let outage = test.begin_total_outage(&mut fault);
                sleep(duration).await;
                test.end_fault(outage);
                all.iter().for_each(|&node| test.cluster.increment_start_count(node));
                test.cluster.run_docker(Project::up).await?;
                test.end_fault(fault);
            }
        }
        let all = test.cluster.all_nodes();
        if let Err(reason) = test.cluster.wait_ready(&all, RESTART_TIMEOUT).await {
            test.results
                .add_violation("recovers-after-all-faults", format!("after {self:?}: {reason}"));
        }
        Ok(())
    }
}

async fn wait_for_leader(test: &TestRun) -> Option<usize> {
    let deadline = Instant::now() + LEADER_TIMEOUT;
    loop {
        let leader = test.cluster.leader().await;
        if leader.is_some() || Instant::now() >= deadline {
            return leader;
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn choose_node(test: &mut TestRun, role: TargetRole, leader: usize) -> usize {
    let nodes = test.cluster.all_nodes();
    let candidate = test.rng.random_range(0..nodes.len());
    match role {
        TargetRole::Leader => leader,
        TargetRole::Follower if candidate == leader => (candidate + 1) % nodes.len(),
        TargetRole::Follower => candidate,
    }
}

async fn pause_all(test: &mut TestRun, leader: usize, duration: Duration) -> io::Result<()> {
    let all = test.cluster.all_nodes();
    let mut fault = test.begin_fault("pause", &all, leader, "docker pause of all nodes".to_owned());
    for &node in &all {
        test.cluster
            .run_docker(move |docker| docker.set_paused(node, true))
            .await?;
    }
    let outage = test.begin_total_outage(&mut fault);
    sleep(duration).await;
    test.end_fault(outage);
    for &node in &all {
        test.cluster
            .run_docker(move |docker| docker.set_paused(node, false))
            .await?;
    }
    test.end_fault(fault);
    Ok(())
}

/// Removes a node's volume and checks that the node refuses to start while the other two keep serving. Then restores
/// the volume from a backup so that the node can rejoin.
async fn wipe(test: &mut TestRun, node: usize, leader: usize) -> io::Result<()> {
    let fault = test.begin_fault(
        "wiped",
        &[node],
        leader,
        format!("removed the volume of {}", node_name(node)),
    );
    test.cluster
        .run_docker(move |docker| {
            docker.stop(&[node])?;
            docker.back_up_volume(node)?;
            docker.wipe(node)?;
            docker.create(node)?;
            docker.start(node)
        })
        .await?;
    test.cluster.increment_start_count(node);
    wait_for_startup_failures(test, node).await?;
    let others: Vec<usize> = test
        .cluster
        .all_nodes()
        .into_iter()
        .filter(|&other| other != node)
        .collect();
    if let Err(reason) = test.cluster.wait_ready(&others, RESTART_TIMEOUT).await {
        test.results.add_violation("quorum-serves-after-wipe", reason);
    }
    test.cluster.increment_start_count(node);
    test.cluster
        .run_docker(move |docker| {
            docker.wipe(node)?;
            docker.create(node)?;
            docker.restore_volume(node)?;
            docker.start(node)
        })
        .await?;
    test.end_fault(fault);
    Ok(())
}

/// Waits until the node has failed to start twice: on its first start, and after an automatic restart.
async fn wait_for_startup_failures(test: &mut TestRun, node: usize) -> io::Result<()> {
    let deadline = Instant::now() + STARTUP_FAILURE_TIMEOUT;
    loop {
        let (restarts, code) = test
            .cluster
            .run_docker(move |docker| docker.restart_count_and_exit_code(node))
            .await?;
        let output = test.cluster.run_docker(move |docker| docker.log_tail(node, 50)).await?;
        if restarts >= 2 && output.contains(WIPED_NODE_ERROR) {
            if test.cluster.check_ready(node).await.is_ok() {
                test.results.add_violation(
                    "wiped-node-cannot-start",
                    format!("{} is serving requests after its data was wiped", node_name(node)),
                );
            }
            return Ok(());
        }
        if Instant::now() >= deadline {
            let last = output.lines().last().unwrap_or("(none)");
            let description = format!(
                "wiped node {} did not fail as expected: {restarts} restarts, exit code {code}, last log line: {last}",
                node_name(node)
            );
            test.results.add_violation("wiped-node-cannot-start", description);
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}
