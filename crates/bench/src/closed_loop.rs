//! Runs a workload in a closed loop: each client waits for a response before it sends the next request.

use tokio::task::JoinSet;

use crate::{
    Failure,
    backend::Backend,
    measure::{ClosedLoopClient, Measurements, ProgressCounters, Schedule, run_client},
    options::DurationArgs,
    run::{Bench, RunInfo, RunOutput},
};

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
    let schedule = Schedule::start(duration.warmup(), duration.measurement());
    let mut tasks = JoinSet::new();
    for (client, counters) in clients.into_iter().zip(&counters) {
        tasks.spawn(run_client(client, schedule.clone(), counters.clone()));
    }
    let RunOutput { tasks, run_info } = bench.run_tasks(workload, &schedule, &counters, tasks).await?;
    let mut clients = Vec::with_capacity(tasks.len());
    let mut measurements = Measurements::new();
    for client_result in tasks {
        clients.push(client_result.client);
        measurements.merge(client_result.measured);
    }
    Ok(ClosedLoopResult {
        clients,
        measurements,
        run_info,
    })
}
