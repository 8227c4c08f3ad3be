//! Repeatedly kills the leader and measures how long writes and renewals go unacknowledged.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use roster_api::time::format_duration;
use rustix::process::{Pid, Signal, kill_process};

use crate::{
    Failure,
    backend::{Backend, Member},
    measure::{GapTracker, Schedule},
    target::probe_members,
};

/// The maximum time to wait for the cluster to become healthy, both before and after the leader is killed.
pub(super) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The cluster is considered available if it has acknowledged a request within this period.
const ACK_AGE_MAX: Duration = Duration::from_millis(250);

/// The result of one failover.
#[derive(Clone, Debug)]
pub(super) struct RoundResult {
    pub(super) leader: String,
    pub(super) write_gap: Duration,
    pub(super) renewal_gap: Duration,
}

/// The task that kills the current leader once per round.
pub(super) struct LeaderKiller<B> {
    /// The number of times to kill the leader.
    pub(super) rounds: usize,
    /// The time to wait before and after each kill.
    pub(super) settle_time: Duration,
    /// The command that kills the leader. If `None`, the leader's process is sent SIGKILL.
    pub(super) command: Option<String>,
    /// The process ids of the nodes, in the order of the endpoints.
    pub(super) pids: Vec<u32>,
    pub(super) backend: B,
    pub(super) schedule: Arc<Schedule>,
    pub(super) write_gaps: Arc<GapTracker>,
    pub(super) renewal_gaps: Arc<GapTracker>,
}

impl<B: Backend> LeaderKiller<B> {
    /// Runs all rounds and then stops the run. An error skips the remaining rounds.
    pub(super) async fn run(self) -> (Vec<RoundResult>, Option<Failure>) {
        let mut rounds = Vec::new();
        let mut failure = None;
        while rounds.len() < self.rounds && self.schedule.is_running() {
            match self.run_round().await {
                Ok(Some(round)) => rounds.push(round),
                // The run was interrupted.
                Ok(None) => break,
                Err(error) => {
                    failure = Some(error);
                    break;
                }
            }
        }
        self.schedule.stop();
        (rounds, failure)
    }

    async fn run_round(&self) -> Result<Option<RoundResult>, Failure> {
        self.wait_until_healthy().await?;
        self.schedule.wait_until(Instant::now() + self.settle_time).await;
        // The leader may have changed during the wait.
        let Some((index, leader)) = self.wait_until_healthy().await? else {
            return Ok(None);
        };
        self.write_gaps.reset();
        self.renewal_gaps.reset();
        self.kill(index, &leader).await?;
        // Wait well past `ACK_AGE_MAX`, so that an acknowledgement from before the kill isn't mistaken for recovery.
        self.schedule
            .wait_until(Instant::now() + self.settle_time.max(2 * ACK_AGE_MAX))
            .await;
        let settled_at = Instant::now();
        let deadline = settled_at + RECOVERY_TIMEOUT;
        // On slow disks, writes and renewals may never be acknowledged at about the same time.
        let has_resumed = |gaps: &GapTracker| gaps.since_last_ack() <= settled_at.elapsed() + ACK_AGE_MAX;
        while !has_resumed(&self.write_gaps) || !has_resumed(&self.renewal_gaps) {
            if !self.schedule.is_running() {
                return Ok(None);
            }
            if Instant::now() > deadline {
                return Err(Failure::Unavailable(format!(
                    "the cluster is still unavailable {} after {} was killed",
                    format_duration(self.settle_time + RECOVERY_TIMEOUT),
                    leader.name
                )));
            }
            self.schedule.wait_until(Instant::now() + POLL_INTERVAL).await;
        }
        Ok(Some(RoundResult {
            leader: leader.name,
            write_gap: self.write_gaps.longest(),
            renewal_gap: self.renewal_gaps.longest(),
        }))
    }

    /// Waits until there is exactly one leader. With `--kill-command`, which restarts killed nodes, also waits until
    /// all nodes are reachable. Returns the leader and its endpoint index, or `None` if the run is interrupted.
    async fn wait_until_healthy(&self) -> Result<Option<(usize, Member)>, Failure> {
        let endpoints = self.backend.endpoints();
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        while self.schedule.is_running() {
            // An error means that no node responded. Continue with an empty member list and keep polling.
            let (reachable, unreachable) = probe_members(&self.backend).await.unwrap_or_default();
            let leaders: Vec<&Member> = reachable.iter().filter(|member| member.is_leader).collect();
            if let [leader] = leaders[..]
                && (unreachable.is_empty() || self.command.is_none())
                && let Some(index) = endpoints.iter().position(|endpoint| *endpoint == leader.endpoint)
            {
                return Ok(Some((index, leader.clone())));
            }
            if Instant::now() > deadline {
                return Err(Failure::Unavailable(format!(
                    "the cluster is not healthy: {} of {} nodes are reachable, {} claim to be the leader",
                    reachable.len(),
                    endpoints.len(),
                    leaders.len()
                )));
            }
            self.schedule.wait_until(Instant::now() + POLL_INTERVAL).await;
        }
        Ok(None)
    }

    async fn kill(&self, index: usize, leader: &Member) -> Result<(), Failure> {
        let Some(command) = &self.command else {
            let id = self.pids.get(index).copied().unwrap_or_default();
            return kill(id);
        };
        let status = tokio::process::Command::new("sh")
            .arg("-c")
            .arg(command)
            .env("ROSTER_LEADER", &leader.name)
            .env("ROSTER_LEADER_ENDPOINT", leader.endpoint.to_string())
            .stdin(std::process::Stdio::null())
            // Discard the command's output, so that it doesn't get mixed into the benchmark report on stdout.
            .stdout(std::process::Stdio::null())
            .kill_on_drop(true)
            .status()
            .await;
        match status {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => Err(Failure::Failed(format!("--kill-command: {command}: {status}"))),
            Err(error) => Err(Failure::Failed(format!("--kill-command: {error}"))),
        }
    }
}

/// Kills a process with SIGKILL.
fn kill(id: u32) -> Result<(), Failure> {
    let process = i32::try_from(id).ok().and_then(Pid::from_raw);
    let process = process.ok_or_else(|| Failure::Usage(format!("--server-pids: invalid process id {id}")))?;
    let result = kill_process(process, Signal::KILL);
    result.map_err(|error| Failure::Failed(format!("--server-pids: cannot kill process {id}: {error}")))
}
