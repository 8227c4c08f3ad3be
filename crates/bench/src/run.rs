//! Setup, task supervision and cleanup for a benchmark run.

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
    measure::{Metric, OperationStats, Processes, ProgressCounters, Report, Schedule, ServerUsage, format_rate},
    options::{CommonArgs, ConnectionCount, DELAY_OR_TIMEOUT_MAX},
    target::TargetNodes,
};

/// The default for `--timeout`.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of concurrent calls during setup and cleanup.
const CONCURRENT_CALLS: usize = 256;
/// The interval between progress updates.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The leases that a run has granted, to be revoked during cleanup.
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

/// The state of a benchmark run.
pub(crate) struct Bench<'a, B: Backend> {
    pub(crate) session: Session<'a, B>,
    pub(crate) target: TargetNodes<B::Connection>,
    pub(crate) owned_leases: OwnedLeases,
    pub(crate) processes: Processes,
    /// The per-call timeout.
    pub(crate) timeout: Duration,
    service_prefix: String,
    force_progress: bool,
}

/// The results of all tasks, and information about the run as a whole.
#[derive(Debug)]
pub(crate) struct RunOutput<T> {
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
    /// Validates `--server-pids` and connects to the cluster.
    pub(crate) async fn connect(
        mut session: Session<'a, B>,
        common: &CommonArgs,
        connections: ConnectionCount,
    ) -> Result<Self, Failure> {
        let processes = Processes::new(&common.server_pids);
        let processes = processes.map_err(|error| Failure::Usage(format!("--server-pids: {error}")))?;
        let timeout = session.timeout.unwrap_or(CALL_TIMEOUT).min(DELAY_OR_TIMEOUT_MAX);
        let target = TargetNodes::connect(&mut session, common.to, connections, timeout).await?;
        Ok(Self {
            target,
            owned_leases: OwnedLeases::default(),
            processes,
            timeout,
            // A random prefix avoids collisions with concurrent runs and with instances left behind by killed runs.
            service_prefix: format!("bench-{:08x}", rand::random::<u32>()),
            force_progress: common.progress,
            session,
        })
    }

    /// Returns a service name that is unique to this run.
    pub(crate) fn service(&self, index: usize) -> String {
        format!("{}-{index}", self.service_prefix)
    }

    /// Returns the backend, for calls that aren't measured.
    pub(crate) fn backend(&self) -> B {
        self.session.backend.clone()
    }

    /// Runs a setup or cleanup phase and shows `action` as the progress line. Fails if the run is interrupted.
    pub(crate) async fn run_phase<T>(
        &mut self,
        action: &str,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        self.session
            .console
            .progress(&format!("{action} …"), self.force_progress);
        let result = tokio::select! {
            result = work => result,
            Some(()) = self.session.interrupts.next() => Err(Failure::Failed(format!("interrupted while {action}"))),
        };
        self.session.console.end_progress();
        result
    }

    /// Grants leases, which are revoked during cleanup.
    pub(crate) async fn grant(&mut self, count: usize, ttl: Duration) -> Result<Vec<i64>, Failure> {
        let (backend, owned_leases) = (self.backend(), self.owned_leases.clone());
        let grants = stream::iter(0..count)
            .map(|_| backend.grant(ttl))
            .buffer_unordered(CONCURRENT_CALLS)
            .inspect_ok(|&lease_id| owned_leases.add(lease_id))
            .try_collect();
        self.run_phase(&format!("granting leases ({count})"), grants).await
    }

    /// Waits for all tasks to finish while printing progress. The first interrupt stops the tasks gracefully, and a
    /// second interrupt aborts the run.
    pub(crate) async fn run_tasks<T: 'static>(
        &mut self,
        workload: &str,
        schedule: &Schedule,
        counters: &[Arc<ProgressCounters>],
        mut tasks: JoinSet<T>,
    ) -> Result<RunOutput<T>, Failure> {
        let mut start_usage = None;
        let mut results = Vec::with_capacity(tasks.len());
        let mut interrupted = false;
        let mut last_progress = (Instant::now(), 0);
        let mut ticker = tokio::time::interval_at(tokio::time::Instant::now() + PROGRESS_INTERVAL, PROGRESS_INTERVAL);
        while !tasks.is_empty() {
            tokio::select! {
                Some(task) = tasks.join_next() => {
                    results.push(task.map_err(|error| Failure::Failed(format!("a task failed: {error}")))?);
                }
                () = tokio::time::sleep_until(schedule.measurement_start().into()), if start_usage.is_none() => {
                    start_usage = Some(self.processes.usage());
                }
                Some(()) = self.session.interrupts.next() => {
                    if std::mem::replace(&mut interrupted, true) {
                        let hint = "some instances may remain until their leases expire";
                        return Err(Failure::Failed(format!("interrupted again while stopping {workload}; {hint}")));
                    }
                    schedule.stop();
                }
                _ = ticker.tick() => {
                    let (operations, errors) = ProgressCounters::totals(counters);
                    let previous = std::mem::replace(&mut last_progress, (Instant::now(), operations));
                    let throughput = operations.saturating_sub(previous.1) as f64 / previous.0.elapsed().as_secs_f64();
                    let (progress, throughput) = (schedule.progress(), format_rate(throughput));
                    let line = format!("{workload}: {progress}: {operations} done, {throughput}/s, {errors} failed");
                    self.session.console.progress(&line, self.force_progress);
                }
            }
        }
        self.session.console.end_progress();
        let server = self.processes.usage_since(start_usage);
        Ok(RunOutput {
            tasks: results,
            run_info: RunInfo {
                duration: schedule.measured_duration(),
                interrupted,
                server,
            },
        })
    }

    /// Builds the report of the run. Adds the target nodes and the server PIDs to `parameters`.
    pub(crate) fn report(
        &self,
        workload: &'static str,
        mut parameters: Map<String, Value>,
        run_info: RunInfo,
        primary: OperationStats,
    ) -> Report {
        self.target.add_parameters(&mut parameters);
        parameters.insert("server_pids".into(), self.processes.ids().into());
        Report {
            workload,
            parameters,
            interrupted: run_info.interrupted,
            primary,
            secondary: Vec::new(),
            metrics: Vec::new(),
            server: run_info.server,
            violation: None,
        }
    }

    /// Prints the report and revokes the run's leases. Returns an error if `result` is an error, a guarantee was
    /// violated, or all operations failed.
    pub(crate) async fn finish(mut self, result: Result<Report, Failure>) -> Result<(), Failure> {
        let result = result.and_then(|report| {
            self.session.console.report(&report);
            report.check()
        });
        self.clean_up().await;
        result
    }

    /// Revokes the run's leases, which removes the instances attached to them.
    async fn clean_up(&mut self) {
        let leases = self.owned_leases.take();
        let (backend, count) = (self.backend(), leases.len());
        if count == 0 {
            return;
        }
        let mut revoked_count = 0_usize;
        let mut last_error = None;
        let work = async {
            let mut results = stream::iter(leases)
                .map(|lease_id| backend.revoke(lease_id))
                .buffer_unordered(CONCURRENT_CALLS);
            while let Some(result) = results.next().await {
                match result {
                    Ok(()) => revoked_count += 1,
                    Err(error) => last_error = Some(error.to_string()),
                }
            }
            Ok(())
        };
        let result = self.run_phase(&format!("revoking leases ({count})"), work).await;
        if let Some(error) = result.err().map(|failure| failure.to_string()).or(last_error) {
            let remaining = count - revoked_count;
            self.session.console.warn(&format!(
                "cannot revoke {remaining} leases, which will expire instead: {error}"
            ));
        }
    }
}

/// Returns a metric for the number of instances that stay registered after the run, until their leases expire.
pub(crate) fn remaining_instances_metric(count: u64, ttl: Duration) -> Metric {
    let line = format!(
        "{count} instances were left registered and will expire on their own (TTL: {})",
        format_duration(ttl)
    );
    Metric::new("let_go", count, line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn take_empties_owned_leases() {
        let owned_leases = OwnedLeases::default();
        owned_leases.clone().add(7);
        owned_leases.add(8);
        assert_eq!(owned_leases.take(), [7, 8]);
        assert!(owned_leases.take().is_empty());
    }
}
