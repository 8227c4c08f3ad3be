//! Runs a workload in a closed loop: each client waits for a response before it sends the next request.

use std::sync::{Arc, Mutex, PoisonError};

use tokio::task::JoinSet;

use crate::{
    Failure,
    backend::Backend,
    measure::{ClosedLoopClient, Measurements, ProgressCounters, Schedule, run_client_in_group},
    options::DurationArgs,
    run::{Bench, RunInfo, RunOutput},
};

/// The number of histograms that the clients share. It is large enough to make their locks uncontended.
const GROUPS_MAX: usize = 32;

/// The final state of the clients, and their merged measurements.
pub(crate) struct ClosedLoopResult<C> {
    pub(crate) clients: Vec<C>,
    pub(crate) measurements: Measurements,
    pub(crate) run_info: RunInfo,
}

/// Runs the clients until the end of the measurement.
pub(crate) async fn run_closed_loop<C: ClosedLoopClient>(
    bench: &mut Bench<'_, impl Backend>,
    workload: &str,
    duration: DurationArgs,
    clients: Vec<C>,
) -> Result<ClosedLoopResult<C>, Failure> {
    let counters = ProgressCounters::for_tasks(clients.len());
    let groups: Vec<Arc<Mutex<Measurements>>> = clients.iter().take(GROUPS_MAX).map(|_| Arc::default()).collect();
    let schedule = Schedule::start(duration.warmup(), duration.measurement());
    let mut tasks = JoinSet::new();
    for ((client, counters), group) in clients.into_iter().zip(&counters).zip(groups.iter().cycle()) {
        tasks.spawn(run_client_in_group(
            client,
            schedule.clone(),
            counters.clone(),
            group.clone(),
        ));
    }
    let RunOutput {
        tasks: clients,
        run_info,
    } = bench.run_tasks(workload, &schedule, &counters, tasks).await?;
    let groups = groups
        .iter()
        .map(|group| group.lock().unwrap_or_else(PoisonError::into_inner).clone());
    let measurements = Measurements::merged(groups);
    Ok(ClosedLoopResult {
        clients,
        measurements,
        run_info,
    })
}
