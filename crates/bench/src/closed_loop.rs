//! Runs a workload in a closed loop: each client waits for a response before it sends the next request.

use tokio::task::JoinSet;

use crate::{
    Failure,
    backend::Backend,
    measure::{Caller, LiveCounters, Schedule, Tally, run_client},
    options::DurationArgs,
    run::{Bench, RunInfo, TaskResults},
};

/// The final state of the clients, and their merged measurements.
pub(crate) struct ClosedLoopResult<C> {
    pub(crate) callers: Vec<C>,
    pub(crate) tally: Tally,
    pub(crate) run_info: RunInfo,
}

/// Runs the clients until the end of the measurement.
pub(crate) async fn closed_loop<C: Caller>(
    bench: &mut Bench<'_, impl Backend>,
    workload: &str,
    duration: DurationArgs,
    callers: Vec<C>,
) -> Result<ClosedLoopResult<C>, Failure> {
    let counters = LiveCounters::for_tasks(callers.len());
    let schedule = Schedule::begin(duration.warmup(), duration.measurement());
    let mut tasks = JoinSet::new();
    for (caller, counters) in callers.into_iter().zip(&counters) {
        tasks.spawn(run_client(caller, schedule.clone(), counters.clone()));
    }
    let TaskResults { tasks, run_info } = bench.run_tasks(workload, &schedule, &counters, tasks).await?;
    let mut callers = Vec::with_capacity(tasks.len());
    let mut tally = Tally::new();
    for client_result in tasks {
        callers.push(client_result.caller);
        tally.merge(client_result.measured);
    }
    Ok(ClosedLoopResult {
        callers,
        tally,
        run_info,
    })
}
