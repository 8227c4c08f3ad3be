//! Serves `/v1/health` and `/v1/catalog` from the agent's view. Supports blocking queries.

use std::{sync::Arc, time::Duration};

use super::{
    cache::ResponseCache, output::JsonResponse, params::Params, query::Query, remote_read::RemoteRead,
    render::Renderer, scheduling::Cost, token::Access,
};
use crate::agent::{backend::Snapshot, error::Result, shared::context::Context};

/// Consul's `X-Consul-LastContact` can't say "unknown". This is 24 days, which fits a signed 32-bit number.
const UNKNOWN_AGE: Duration = Duration::from_millis(i32::MAX as u64);

pub(super) async fn serve(
    context: &Arc<Context>,
    cache: Arc<ResponseCache>,
    query: Query,
    params: &Params,
    access: Access,
) -> Result<JsonResponse> {
    let query = Arc::new(query);
    let (source, index) = if context.backend.topology().is_local(params.first("dc")) {
        let import = &context.config.import;
        import.require(query.is_imported(context, import))?;
        let snapshot = wait_for_index(context, &query, params).await?;
        let index = query.index(context, &snapshot);
        (context.backend.topology().local_source(snapshot), index)
    } else {
        let read = RemoteRead {
            context,
            query: &query,
            params,
            access: &access,
        };
        Box::pin(read.wait_for_index()).await?
    };
    let cost = Cost::of(context, &query, &source.snapshot);
    let context = Arc::clone(context);
    let respond = move || {
        let renderer = Renderer {
            context: &context,
            query: &query,
            access: &access,
            source: &source,
        };
        Ok(JsonResponse {
            body: cache.render(&renderer)?,
            index: Some((index, source.snapshot.age().unwrap_or(UNKNOWN_AGE))),
            ..JsonResponse::default()
        })
    };
    cost.run(respond).await
}

/// Returns the snapshot from which to serve a query. A query with an `index` parameter blocks until the result's index
/// exceeds that value, or until the wait times out.
async fn wait_for_index(context: &Context, query: &Query, params: &Params) -> Result<Arc<Snapshot>> {
    let (seen, limit) = params.blocking()?.unwrap_or_default();
    let backend = &context.backend;
    let is_ahead = |snapshot: &Snapshot| seen > snapshot.revision.0 + 1;
    // The client may have received its index from a more up-to-date agent, so catch up first.
    if params.flag("consistent")? || is_ahead(&*backend.snapshot()?) {
        backend.sync().await?;
    }
    // If the client's index is still ahead after the sync, it is from another cluster, so don't block.
    let must_wait = |snapshot: &Snapshot| query.index(context, snapshot) <= seen && !is_ahead(snapshot);
    if let Some(snapshot) = Some(backend.snapshot()?).filter(|it| !must_wait(it)) {
        return Ok(snapshot);
    }
    let mut changes = query.subscribe(backend.feeds());
    let changed = async {
        while backend.snapshot().is_ok_and(|it| must_wait(&it)) {
            changes.receive().await;
        }
    };
    // A timeout isn't an error: the client just receives the unchanged result.
    let _ = tokio::time::timeout(limit, changed).await;
    backend.snapshot()
}
