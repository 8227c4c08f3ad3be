//! A run of a workload: its connections, the leases that it owns, and the supervision of its tasks.

use std::{
    future::Future,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use roster_client::Client;
use serde_json::{Map, Value};
use tokio::task::JoinSet;

use super::{
    super::{failure::Failure, interrupt::Interrupts, session::Session},
    measure::{Fact, LiveCounters, OperationStats, Processes, Report, Schedule, ServerUsage, rate},
    options::{CommonArgs, Connections, WAIT_MAX},
    sample,
    target::Target,
};
use crate::wire::{time::duration_to_proto, v1};

/// The timeout of a call if `--timeout` isn't given.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of concurrent calls during setup and cleanup.
const CONCURRENT_CALLS: usize = 256;
/// The interval at which the progress is printed.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The leases that a run has granted, to be revoked when it ends.
#[derive(Clone, Debug, Default)]
pub(super) struct OwnedLeases(Arc<Mutex<Vec<i64>>>);

impl OwnedLeases {
    pub(super) fn add(&self, lease_id: i64) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(lease_id);
    }

    pub(super) fn take(&self) -> Vec<i64> {
        std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// A run of a workload.
pub(super) struct Bench<'a> {
    pub(super) session: &'a mut Session,
    pub(super) target: Target,
    pub(super) owned: OwnedLeases,
    pub(super) processes: Processes,
    /// The timeout of a call.
    pub(super) timeout: Duration,
    name: String,
    interrupts: Interrupts,
    progress: bool,
}

/// The results of all tasks, with the duration of the run and the resources that the servers used.
#[derive(Debug)]
pub(super) struct TaskResults<T> {
    pub(super) tasks: Vec<T>,
    pub(super) around: RunInfo,
}

/// The duration of a run, whether it was interrupted, and the resources that the servers used.
#[derive(Clone, Debug)]
pub(super) struct RunInfo {
    /// The time from the end of the warm-up until the last task ended.
    pub(super) duration: Duration,
    pub(super) interrupted: bool,
    pub(super) server: ServerUsage,
}

impl<'a> Bench<'a> {
    /// Checks the server processes and connects to the cluster.
    ///
    /// # Errors
    /// A process doesn't exist, or the cluster can't be reached.
    pub(super) async fn begin(
        session: &'a mut Session,
        common: &CommonArgs,
        connections: Connections,
    ) -> Result<Self, Failure> {
        let processes = Processes::new(&common.server_pids);
        let processes = processes.map_err(|problem| Failure::Usage(format!("--server-pids: {problem}")))?;
        let interrupts = Interrupts::listen()?;
        let target = Target::connect(session, common.to, connections).await?;
        Ok(Self {
            target,
            owned: OwnedLeases::default(),
            processes,
            timeout: session.timeout.unwrap_or(CALL_TIMEOUT).min(WAIT_MAX),
            // A random name separates concurrent runs, and the remains of runs that were killed.
            name: format!("bench-{:08x}", rand::random::<u32>()),
            interrupts,
            progress: common.progress,
            session,
        })
    }

    /// Returns the name of one of the run's services. No other run uses it.
    pub(super) fn service(&self, number: usize) -> String {
        format!("{}-{number}", self.name)
    }

    /// Returns a factory for the run's records.
    pub(super) fn record_factory(&self) -> RecordFactory {
        RecordFactory {
            namespace: self.session.namespace(),
        }
    }

    /// Returns a client that calls any node, for calls that aren't measured.
    pub(super) fn client(&self) -> Client {
        self.session.client.clone()
    }

    /// Does work that must be complete before the measurement starts, and stops if the run is interrupted.
    ///
    /// # Errors
    /// The run is interrupted, or the work fails.
    pub(super) async fn set_up<T>(
        &mut self,
        doing: &str,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        self.session.output.progress(&format!("{doing} …"), self.progress);
        let result = tokio::select! {
            result = work => result,
            () = self.interrupts.next() => Err(Failure::Failed(format!("interrupted while {doing}"))),
        };
        self.session.output.end_progress();
        result
    }

    /// Grants leases, which are revoked when the run ends.
    ///
    /// # Errors
    /// A lease can't be granted, or the run is interrupted.
    pub(super) async fn grant(&mut self, count: usize, ttl: Duration) -> Result<Vec<i64>, Failure> {
        let (client, owned) = (self.client(), self.owned.clone());
        let grants = stream::iter(0..count)
            .map(move |_| {
                let (client, owned) = (client.clone(), owned.clone());
                async move {
                    let lease_id = 0;
                    let ttl = Some(duration_to_proto(ttl));
                    let granted = client
                        .grant_lease(v1::GrantLeaseRequest {
                            lease_id,
                            ttl,
                            ..Default::default()
                        })
                        .await?;
                    let lease_id = granted.lease.unwrap_or_default().lease_id;
                    owned.add(lease_id);
                    Ok(lease_id)
                }
            })
            .buffer_unordered(CONCURRENT_CALLS)
            .try_collect();
        self.set_up(&format!("granting leases ({count})"), grants).await
    }

    /// Waits until all tasks end, and prints the progress. An interrupt ends the tasks early.
    ///
    /// # Errors
    /// The run is interrupted a second time, or a task panics.
    pub(super) async fn run_tasks<T: 'static>(
        &mut self,
        what: &str,
        schedule: &Schedule,
        live: &[Arc<LiveCounters>],
        mut tasks: JoinSet<T>,
    ) -> Result<TaskResults<T>, Failure> {
        let mut begin = None;
        let mut ended = Vec::with_capacity(tasks.len());
        let mut interrupted = false;
        let mut last_progress = (Instant::now(), 0);
        let mut ticks = tokio::time::interval_at(tokio::time::Instant::now() + PROGRESS_INTERVAL, PROGRESS_INTERVAL);
        while !tasks.is_empty() {
            tokio::select! {
                Some(task) = tasks.join_next() => {
                    ended.push(task.map_err(|error| Failure::Failed(format!("a task failed: {error}")))?);
                }
                () = tokio::time::sleep_until(schedule.measured_from().into()), if begin.is_none() => {
                    begin = Some(self.processes.usage());
                }
                () = self.interrupts.next() => {
                    if std::mem::replace(&mut interrupted, true) {
                        let left = "instances with their own leases remain until they expire";
                        return Err(Failure::Failed(format!("interrupted again before {what} had stopped; {left}")));
                    }
                    schedule.stop();
                }
                _ = ticks.tick() => {
                    let (done, failed) = LiveCounters::of_all(live);
                    let since = std::mem::replace(&mut last_progress, (Instant::now(), done));
                    let pace = done.saturating_sub(since.1) as f64 / since.0.elapsed().as_secs_f64();
                    let line = format!("{what}: {}: {done} done, {}/s, {failed} failed", schedule.progress(), rate(pace));
                    self.session.output.progress(&line, self.progress);
                }
            }
        }
        self.session.output.end_progress();
        let server = self.processes.usage_since(begin);
        Ok(TaskResults {
            tasks: ended,
            around: RunInfo {
                duration: schedule.measured(),
                interrupted,
                server,
            },
        })
    }

    /// Returns a report with the results and the parameters of the run.
    pub(super) fn report(
        &self,
        workload: &'static str,
        mut parameters: Map<String, Value>,
        around: RunInfo,
        main: OperationStats,
    ) -> Report {
        self.target.describe(&mut parameters);
        parameters.insert("server_pids".into(), self.processes.ids().into());
        Report {
            workload,
            parameters,
            interrupted: around.interrupted,
            main,
            others: Vec::new(),
            facts: Vec::new(),
            server: around.server,
            violation: None,
        }
    }

    /// Prints the report, and revokes the run's leases.
    ///
    /// # Errors
    /// The run failed, or the report shows a failure.
    pub(super) async fn finish(mut self, found: Result<Report, Failure>) -> Result<(), Failure> {
        let result = found.and_then(|report| report.print(&mut self.session.output));
        self.clean_up().await;
        result
    }

    /// Revokes the run's leases, which removes the instances under them.
    async fn clean_up(&mut self) {
        let leases = self.owned.take();
        let (client, count) = (self.client(), leases.len());
        if count == 0 {
            return;
        }
        let mut revoked = 0_usize;
        let mut problem = None;
        let work = async {
            let mut answers = stream::iter(leases)
                .map(|lease_id| client.revoke_lease(lease_id))
                .buffer_unordered(CONCURRENT_CALLS);
            while let Some(answer) = answers.next().await {
                match answer {
                    Ok(_) => revoked += 1,
                    Err(error) => problem = Some(error.to_string()),
                }
            }
            Ok(())
        };
        let interrupted = self.set_up(&format!("revoking leases ({count})"), work).await;
        if let Some(problem) = interrupted.err().map(|failure| failure.line()).or(problem) {
            let left = count - revoked;
            self.session.output.note(&format!(
                "cannot revoke {left} leases, which will expire instead: {problem}"
            ));
        }
    }
}

/// Creates the records that runs register, and the selectors for them.
#[derive(Clone, Debug)]
pub(super) struct RecordFactory {
    namespace: String,
}

impl RecordFactory {
    pub(super) fn instance(&self, service: &str, id: String) -> v1::Instance {
        sample(v1::InstanceKey {
            namespace: self.namespace.clone(),
            service: service.to_owned(),
            id,
        })
    }

    /// Returns a selector of one service.
    pub(super) fn selector(&self, service: &str) -> v1::Selector {
        v1::Selector {
            namespace: self.namespace.clone(),
            scope: Some(v1::selector::Scope::Services(v1::Services {
                names: vec![service.to_owned()],
            })),
            ..Default::default()
        }
    }
}

/// Reports the instances that remain after the run until their leases expire.
pub(super) fn let_go(count: u64, ttl: Duration) -> Fact {
    let line = format!(
        "{count} instances remain and expire within {} of their registration",
        super::super::durations::exact(ttl)
    );
    Fact::new("let_go", count, line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owned_leases_are_taken_once() {
        let owned = OwnedLeases::default();
        owned.clone().add(7);
        owned.add(8);
        assert_eq!(owned.take(), [7, 8]);
        assert!(owned.take().is_empty());
    }
}
