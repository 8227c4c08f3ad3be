//! Runs the clients of a workload in a closed loop: each sends its next call when it has the response to the last one.

use tokio::task::JoinSet;

use crate::{
    Failure,
    backend::Backend,
    measure::{Caller, LiveCounters, Schedule, Tally, run_client},
    options::DurationArgs,
    run::{Bench, RunInfo, TaskResults},
};

/// The clients after their run, and their merged measurements.
pub(crate) struct ClosedLoopResult<C> {
    pub(crate) callers: Vec<C>,
    pub(crate) tally: Tally,
    pub(crate) around: RunInfo,
}

/// Lets the clients call until the end of the measurement.
///
/// # Errors
/// See [`Bench::run_tasks`].
pub(crate) async fn closed_loop<C: Caller>(
    bench: &mut Bench<'_, impl Backend>,
    what: &str,
    span: DurationArgs,
    callers: Vec<C>,
) -> Result<ClosedLoopResult<C>, Failure> {
    let live = LiveCounters::for_tasks(callers.len());
    let schedule = Schedule::begin(span.warmup(), span.measured());
    let mut tasks = JoinSet::new();
    for (caller, live) in callers.into_iter().zip(&live) {
        tasks.spawn(run_client(caller, schedule.clone(), live.clone()));
    }
    let TaskResults { tasks, around } = bench.run_tasks(what, &schedule, &live, tasks).await?;
    let mut callers = Vec::with_capacity(tasks.len());
    let mut tally = Tally::new();
    for called in tasks {
        callers.push(called.caller);
        tally.merge(called.measured);
    }
    Ok(ClosedLoopResult { callers, tally, around })
}
