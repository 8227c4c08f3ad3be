//! The faults that can be injected into a compose cluster.

use std::{io, time::Duration};

use rand::Rng as _;
use tokio::time::{Instant, sleep};

use super::{
    docker::{Project, name},
    test_run::TestRun,
};

/// The timeout for a healthy cluster to elect a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(15);
/// The timeout for a restarted node to begin serving requests.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);
/// The time to wait for a wiped node to refuse to start twice.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(40);
/// The error that a wiped node logs when it refuses to start.
const REFUSAL: &str = "this version can't replace a member";
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The range of fault durations, chosen so that some faults outlast an election or a lease TTL and others don't.
const FAULT_DURATION: std::ops::Range<Duration> = Duration::from_millis(1_500)..Duration::from_millis(6_000);

/// The node that a fault hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Targets {
    Leader,
    Follower,
}

/// A fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FaultKind {
    /// `docker kill`, then `docker start`.
    Kill(Targets),
    /// `docker pause`, then `docker unpause`.
    Pause(Targets),
    /// `docker pause` for all nodes, then `docker unpause`.
    PauseAll,
    /// `docker network disconnect`, then `connect`.
    Disconnect(Targets),
    /// Removes a follower's volume. The node must refuse to start, and the others must keep serving. Then restores the
    /// volume.
    Wipe,
    /// `docker compose down`, then `up`. Volumes are preserved.
    DownUp,
}

impl FaultKind {
    /// All fault kinds.
    pub(super) const ALL: [Self; 9] = [
        Self::Kill(Targets::Leader),
        Self::Kill(Targets::Follower),
        Self::Pause(Targets::Leader),
        Self::Pause(Targets::Follower),
        Self::PauseAll,
        Self::Disconnect(Targets::Leader),
        Self::Disconnect(Targets::Follower),
        Self::Wipe,
        Self::DownUp,
    ];

    /// Injects the fault, reverts it after a while, and waits until all nodes are ready.
    pub(super) async fn run(self, test: &mut TestRun) -> io::Result<()> {
        // Targets are chosen by role, so the leader must be known.
        let Some(leader) = wait_leader(test).await else {
            let description = format!("no leader within {LEADER_TIMEOUT:?} with no faults active; skipping {self:?}");
            test.findings.violation("recovers-after-all-faults", description);
            return Ok(());
        };
        let duration = test.rng.random_range(FAULT_DURATION);
        match self {
            Self::Kill(targets) => {
                let node = choose(test, targets, leader);
                let fault = test.begin_fault("kill", &[node], leader, format!("docker kill {}", name(node)));
                test.cluster.docker(move |docker| docker.kill(node)).await?;
                sleep(duration).await;
                test.cluster.count_start(node);
                test.cluster.docker(move |docker| docker.start(node)).await?;
                test.end_fault(fault);
            }
            Self::Pause(targets) => {
                let node = choose(test, targets, leader);
                let fault = test.begin_fault("pause", &[node], leader, format!("docker pause {}", name(node)));
                test.cluster.docker(move |docker| docker.pause(node, true)).await?;
                sleep(duration).await;
                test.cluster.docker(move |docker| docker.pause(node, false)).await?;
                test.end_fault(fault);
            }
            Self::PauseAll => pause_all(test, leader, duration).await?,
            Self::Disconnect(targets) => {
                let node = choose(test, targets, leader);
                let details = format!("docker network disconnect {}", name(node));
                let fault = test.begin_fault("partition", &[node], leader, details);
                test.cluster.docker(move |docker| docker.disconnect(node)).await?;
                sleep(duration).await;
                test.cluster.docker(move |docker| docker.connect(node)).await?;
                test.end_fault(fault);
            }
            Self::Wipe => {
                let node = choose(test, Targets::Follower, leader);
                wipe(test, node, leader).await?;
            }
            Self::DownUp => {
                let all = test.cluster.all();
                let mut fault =
                    test.begin_fault("restart_all", &all, leader, "docker-compose down, then up".to_owned());
                test.cluster.docker(|docker| docker.down(false)).await?;
                let outage = test.fault_reached_all(&mut fault);
                sleep(duration).await;
                test.end_fault(outage);
                all.iter().for_each(|&node| test.cluster.count_start(node));
                test.cluster.docker(Project::up).await?;
                test.end_fault(fault);
            }
        }
        let all = test.cluster.all();
        if let Err(reason) = test.cluster.wait_ready(&all, RESTART_TIMEOUT).await {
            test.findings
                .violation("recovers-after-all-faults", format!("after {self:?}: {reason}"));
        }
        Ok(())
    }
}

async fn wait_leader(test: &TestRun) -> Option<usize> {
    let deadline = Instant::now() + LEADER_TIMEOUT;
    loop {
        let leader = test.cluster.leader().await;
        if leader.is_some() || Instant::now() >= deadline {
            return leader;
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn choose(test: &mut TestRun, targets: Targets, leader: usize) -> usize {
    let nodes = test.cluster.all();
    let candidate = test.rng.random_range(0..nodes.len());
    match targets {
        Targets::Leader => leader,
        Targets::Follower if candidate == leader => (candidate + 1) % nodes.len(),
        Targets::Follower => candidate,
    }
}

async fn pause_all(test: &mut TestRun, leader: usize, duration: Duration) -> io::Result<()> {
    let all = test.cluster.all();
    let mut fault = test.begin_fault("pause", &all, leader, "docker pause of all nodes".to_owned());
    for &node in &all {
        test.cluster.docker(move |docker| docker.pause(node, true)).await?;
    }
    let outage = test.fault_reached_all(&mut fault);
    sleep(duration).await;
    test.end_fault(outage);
    for &node in &all {
        test.cluster.docker(move |docker| docker.pause(node, false)).await?;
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
        format!("removed the volume of {}", name(node)),
    );
    test.cluster
        .docker(move |docker| {
            docker.stop(&[node])?;
            docker.save(node)?;
            docker.wipe(node)?;
            docker.create(node)?;
            docker.start(node)
        })
        .await?;
    test.cluster.count_start(node);
    wait_refused(test, node).await?;
    let others: Vec<usize> = test.cluster.all().into_iter().filter(|&other| other != node).collect();
    if let Err(reason) = test.cluster.wait_ready(&others, RESTART_TIMEOUT).await {
        test.findings.violation("quorum-serves-after-wipe", reason);
    }
    test.cluster.count_start(node);
    test.cluster
        .docker(move |docker| {
            docker.wipe(node)?;
            docker.create(node)?;
            docker.restore(node)?;
            docker.start(node)
        })
        .await?;
    test.end_fault(fault);
    Ok(())
}

/// Waits until the node has failed to start twice: on its first start, and after an automatic restart.
async fn wait_refused(test: &mut TestRun, node: usize) -> io::Result<()> {
    let deadline = Instant::now() + REFUSAL_TIMEOUT;
    loop {
        let (restarts, code) = test.cluster.docker(move |docker| docker.restarts(node)).await?;
        let output = test.cluster.docker(move |docker| docker.log(node, 50)).await?;
        if restarts >= 2 && output.contains(REFUSAL) {
            if test.cluster.check_ready(node).await.is_ok() {
                test.findings.violation(
                    "wiped-node-cannot-start",
                    format!("{} is serving requests after its data was wiped", name(node)),
                );
            }
            return Ok(());
        }
        if Instant::now() >= deadline {
            let last = output.lines().last().unwrap_or("nothing");
            let description = format!(
                "{}: {restarts} restarts, exit code {code}, last log line: {last}",
                name(node)
            );
            test.findings.violation("wiped-node-cannot-start", description);
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}
