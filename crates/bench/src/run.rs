//! A run of a workload: its connections, the leases that it owns, and the supervision of its tasks.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use roster_api::time::format_duration;
use serde_json::{Map, Value};
use tokio::task::JoinSet;

use crate::{
    Failure, Session,
    backend::Backend,
    measure::{Fact, LiveCounters, OperationStats, Processes, Report, Schedule, ServerUsage, rate},
    options::{CommonArgs, Connections, WAIT_MAX},
    target::Target,
};

/// The timeout of a call if `--timeout` isn't given.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of concurrent calls during setup and cleanup.
const CONCURRENT_CALLS: usize = 256;
/// The interval at which the progress is printed.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The leases that a run has granted, to be revoked when it ends.
#[derive(Clone, Debug, Default)]
pub(crate) struct OwnedLeases(Arc<Mutex<Vec<i64>>>);

impl OwnedLeases {
    pub(crate) fn add(&self, lease_id: i64) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(lease_id);
    }

    pub(crate) fn take(&self) -> Vec<i64> {
        std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// A run of a workload.
pub(crate) struct Bench<'a, B: Backend> {
    pub(crate) session: Session<'a, B>,
    pub(crate) target: Target<B::Connection>,
    pub(crate) owned_leases: OwnedLeases,
    pub(crate) processes: Processes,
    /// The timeout of a call.
    pub(crate) timeout: Duration,
    name: String,
    progress: bool,
}

/// The results of all tasks, with the duration of the run and the resources that the servers used.
#[derive(Debug)]
pub(crate) struct TaskResults<T> {
    pub(crate) tasks: Vec<T>,
    pub(crate) run_info: RunInfo,
}

/// The duration of a run, whether it was interrupted, and the resources that the servers used.
#[derive(Clone, Debug)]
pub(crate) struct RunInfo {
    /// The time from the end of the warm-up until the last task finished.
    pub(crate) duration: Duration,
    pub(crate) interrupted: bool,
    pub(crate) server: ServerUsage,
}

impl<'a, B: Backend> Bench<'a, B> {
    /// Checks the server processes and connects to the cluster.
    ///
    /// # Errors
    /// A process doesn't exist, or the cluster can't be reached.
    pub(crate) async fn begin(
        mut session: Session<'a, B>,
        common: &CommonArgs,
        connections: Connections,
    ) -> Result<Self, Failure> {
        let processes = Processes::new(&common.server_pids);
        let processes = processes.map_err(|problem| Failure::Usage(format!("--server-pids: {problem}")))?;
        let timeout = session.timeout.unwrap_or(CALL_TIMEOUT).min(WAIT_MAX);
        let target = Target::connect(&mut session, common.to, connections, timeout).await?;
        Ok(Self {
            target,
            owned_leases: OwnedLeases::default(),
            processes,
            timeout,
            // A random name separates concurrent runs, and the remains of runs that were killed.
            name: format!("bench-{:08x}", rand::random::<u32>()),
            progress: common.progress,
            session,
        })
    }

    /// Returns the name of one of the run's services. No other run uses it.
    pub(crate) fn service(&self, number: usize) -> String {
        format!("{}-{number}", self.name)
    }

    /// Returns the cluster, for calls that aren't measured.
    pub(crate) fn backend(&self) -> B {
        self.session.backend.clone()
    }

    /// Does work that must be complete before the measurement starts, and stops if the run is interrupted.
    ///
    /// # Errors
    /// The run is interrupted, or the work fails.
    pub(crate) async fn set_up<T>(
        &mut self,
        action: &str,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        self.session.console.progress(&format!("{action} …"), self.progress);
        let result = tokio::select! {
            result = work => result,
            Some(()) = self.session.interrupts.next() => Err(Failure::Failed(format!("interrupted while {action}"))),
        };
        self.session.console.end_progress();
        result
    }

    /// Grants leases, which are revoked when the run ends.
    ///
    /// # Errors
    /// A lease can't be granted, or the run is interrupted.
    pub(crate) async fn grant(&mut self, count: usize, ttl: Duration) -> Result<Vec<i64>, Failure> {
        let (backend, owned_leases) = (self.backend(), self.owned_leases.clone());
        let grants = stream::iter(0..count)
            .map(|_| backend.grant(ttl))
            .buffer_unordered(CONCURRENT_CALLS)
            .inspect_ok(|&lease_id| owned_leases.add(lease_id))
            .try_collect();
        self.set_up(&format!("granting leases ({count})"), grants).await
    }

    /// Waits until all tasks finish, and prints the progress. An interrupt stops the tasks early.
    ///
    /// # Errors
    /// The run is interrupted a second time, or a task panics.
    pub(crate) async fn run_tasks<T: 'static>(
        &mut self,
        workload: &str,
        schedule: &Schedule,
        counters: &[Arc<LiveCounters>],
        mut tasks: JoinSet<T>,
    ) -> Result<TaskResults<T>, Failure> {
        let mut start_usage = None;
        let mut results = Vec::with_capacity(tasks.len());
        let mut interrupted = false;
        let mut last_progress = (Instant::now(), 0);
        let mut ticks = tokio::time::interval_at(tokio::time::Instant::now() + PROGRESS_INTERVAL, PROGRESS_INTERVAL);
        while !tasks.is_empty() {
            tokio::select! {
                Some(task) = tasks.join_next() => {
                    results.push(task.map_err(|error| Failure::Failed(format!("a task failed: {error}")))?);
                }
                () = tokio::time::sleep_until(schedule.measured_from().into()), if start_usage.is_none() => {
                    start_usage = Some(self.processes.usage());
                }
                Some(()) = self.session.interrupts.next() => {
                    if std::mem::replace(&mut interrupted, true) {
                        let advice = "instances with their own leases remain until they expire";
                        return Err(Failure::Failed(format!("interrupted again while stopping {workload}; {advice}")));
                    }
                    schedule.stop();
                }
                _ = ticks.tick() => {
                    let (done, failed) = LiveCounters::totals(counters);
                    let previous = std::mem::replace(&mut last_progress, (Instant::now(), done));
                    let throughput = done.saturating_sub(previous.1) as f64 / previous.0.elapsed().as_secs_f64();
                    let (progress, throughput) = (schedule.progress(), rate(throughput));
                    let line = format!("{workload}: {progress}: {done} done, {throughput}/s, {failed} failed");
                    self.session.console.progress(&line, self.progress);
                }
            }
        }
        self.session.console.end_progress();
        let server = self.processes.usage_since(start_usage);
        Ok(TaskResults {
            tasks: results,
            run_info: RunInfo {
                duration: schedule.measured(),
                interrupted,
                server,
            },
        })
    }

    /// Returns a report with the results and the parameters of the run.
    pub(crate) fn report(
        &self,
        workload: &'static str,
        mut parameters: Map<String, Value>,
        run_info: RunInfo,
        main: OperationStats,
    ) -> Report {
        self.target.describe(&mut parameters);
        parameters.insert("server_pids".into(), self.processes.ids().into());
        Report {
            workload,
            parameters,
            interrupted: run_info.interrupted,
            main,
            others: Vec::new(),
            facts: Vec::new(),
            server: run_info.server,
            violation: None,
        }
    }

    /// Prints the report, and revokes the run's leases.
    ///
    /// # Errors
    /// The run failed, or the report shows a failure.
    pub(crate) async fn finish(mut self, result: Result<Report, Failure>) -> Result<(), Failure> {
        let result = result.and_then(|report| {
            self.session.console.report(&report);
            report.check()
        });
        self.clean_up().await;
        result
    }

    /// Revokes the run's leases, which removes the instances under them.
    async fn clean_up(&mut self) {
        let leases = self.owned_leases.take();
        let (backend, count) = (self.backend(), leases.len());
        if count == 0 {
            return;
        }
        let mut revoked_count = 0_usize;
        let mut problem = None;
        let work = async {
            let mut results = stream::iter(leases)
                .map(|lease_id| backend.revoke(lease_id))
                .buffer_unordered(CONCURRENT_CALLS);
            while let Some(result) = results.next().await {
                match result {
                    Ok(()) => revoked_count += 1,
                    Err(error) => problem = Some(error.to_string()),
                }
            }
            Ok(())
        };
        let result = self.set_up(&format!("revoking leases ({count})"), work).await;
        if let Some(problem) = result.err().map(|failure| failure.to_string()).or(problem) {
            let remaining = count - revoked_count;
            self.session.console.note(&format!(
                "cannot revoke {remaining} leases, which will expire instead: {problem}"
            ));
        }
    }
}

/// Reports the instances that remain after the run until their leases expire.
pub(crate) fn remaining_instances(count: u64, ttl: Duration) -> Fact {
    let line = format!(
        "{count} instances remain and expire within {} of their registration",
        format_duration(ttl)
    );
    Fact::new("let_go", count, line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owned_leases_are_taken_once() {
        let owned_leases = OwnedLeases::default();
        owned_leases.clone().add(7);
        owned_leases.add(8);
        assert_eq!(owned_leases.take(), [7, 8]);
        assert!(owned_leases.take().is_empty());
    }
}
