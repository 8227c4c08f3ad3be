//! The faults that can be injected into a compose cluster.

use std::{io, time::Duration};

use rand::Rng as _;
use tokio::time::{Instant, sleep};

use super::{
    docker::{Project, node_name},
    test_run::TestRun,
};
use crate::check::REPAIR_TIMEOUT;

/// The timeout for a healthy cluster to elect a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(15);
/// The timeout for a restarted node to begin serving requests.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);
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
    /// Removes the volume of each node in turn. The node must vote again after `up`.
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
                for node in test.cluster.all_nodes() {
                    let leader = test.cluster.leader().await.unwrap_or(leader);
                    wipe(test, node, leader).await?;
                }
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

/// Removes a node's volume, runs `up`, and checks that the node votes again (M7).
async fn wipe(test: &mut TestRun, node: usize, leader: usize) -> io::Result<()> {
    let fault = test.begin_fault(
        "wiped",
        &[node],
        leader,
        format!("removed the volume of {}", node_name(node)),
    );
    test.cluster.run_docker(move |docker| docker.wipe(node)).await?;
    test.cluster.increment_start_count(node);
    test.cluster.run_docker(Project::up).await?;
    let deadline = Instant::now() + REPAIR_TIMEOUT;
    while !test.cluster.is_voter(node).await {
        if Instant::now() >= deadline {
            let output = test.cluster.run_docker(move |docker| docker.log_tail(node, 5)).await?;
            let description = format!("{} doesn't vote after {REPAIR_TIMEOUT:?}: {output}", node_name(node));
            test.results.add_violation("M7", description);
            break;
        }
        sleep(POLL_INTERVAL).await;
    }
    test.end_fault(fault);
    Ok(())
}
