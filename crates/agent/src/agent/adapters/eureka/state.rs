//! Keeps the catalog up to date, and runs its queries on a separate thread, so that they don't delay heartbeats.

use std::{
    convert::Infallible,
    future::pending,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::time::sleep;

use super::catalog::Catalog;
use crate::{
    agent::{error::Result, policy::Policy, protocol::Protocol, shared::context::Context},
    blocking::SerialQueue,
};

const UPDATE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(in crate::agent) struct State {
    catalog: Mutex<Catalog>,
}

/// Records changes even while no client reads, and removes old ones from the delta.
pub(in crate::agent) async fn run(context: &Arc<Context>, state: &Arc<State>) -> Infallible {
    if !context.config.listeners.iter().any(|it| it.0 == Protocol::Eureka) {
        return pending().await;
    }
    loop {
        // This fails only while the agent starts or stops.
        let _ = with_catalog(context, state, |catalog, _| catalog.expire_changes(Instant::now())).await;
        sleep(UPDATE_INTERVAL).await;
    }
}

/// Runs `work` once the catalog has caught up with the agent's view.
pub(super) async fn with_catalog<T: Send + 'static>(
    context: &Arc<Context>,
    state: &Arc<State>,
    work: impl FnOnce(&mut Catalog, &Policy) -> T + Send + 'static,
) -> Result<T> {
    static QUERIES: SerialQueue = SerialQueue::new();
    let context = Arc::clone(context);
    let state = Arc::clone(state);
    let job = move || {
        let mut catalog = state.catalog.lock();
        catalog.advance(context.backend.snapshot()?, &context.config.namespace, Instant::now());
        Ok(work(&mut catalog, &context.config.policy))
    };
    QUERIES.run(job).await?
}
