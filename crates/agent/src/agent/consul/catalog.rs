//! Serves `/v1/health` and `/v1/catalog` from the agent's view. Supports blocking queries.

use std::sync::Arc;

use super::{
    output::JsonResponse,
    params::Params,
    query::{Query, Scope},
    render::Renderer,
    token::Access,
};
use crate::{
    agent::{
        context::{Context, scan},
        error::{Error, Result},
        snapshot::Snapshot,
    },
    blocking::SerialQueue,
    wire::text::{parse_digits, truncate},
};

/// The maximum number of instances that a read may scan on an async worker thread. Larger reads run on a blocking
/// thread.
const INLINE_INSTANCES_MAX: usize = 200;
/// The maximum number of instances in a short read. Reading a larger service, or a whole namespace, can take seconds.
/// Such long reads use a separate queue, so that they don't delay short reads.
const SHORT_READ_INSTANCES_MAX: usize = 5_000;

pub(super) static LONG_READS: SerialQueue = SerialQueue::new();

pub(super) async fn serve(
    context: &Arc<Context>,
    query: Query,
    params: &Params,
    access: Access,
) -> Result<JsonResponse> {
    let snapshot = wait_for_index(context, &query.scope, params).await?;
    let access = access.refresh(context).await?;
    let is_within = |limit| !query.filter.is_slow && query.is_within(context, &snapshot, limit);
    let is_small = is_within(INLINE_INSTANCES_MAX);
    let is_short = !is_small && !matches!(query.scope, Scope::All) && is_within(SHORT_READ_INSTANCES_MAX);
    let context = Arc::clone(context);
    let respond = move || {
        let renderer = Renderer {
            context: &context,
            query: &query,
            access: &access,
        };
        Ok(JsonResponse {
            body: renderer.render(&snapshot)?,
            index: Some((
                index(&context, &snapshot, &query.scope),
                snapshot.age().unwrap_or_default(),
            )),
            ..JsonResponse::default()
        })
    };
    if is_small {
        respond()
    } else if is_short {
        scan(respond).await?
    } else {
        LONG_READS.run(respond).await?
    }
}

/// Returns Consul's blocking-query index for a result: the revision of its last change, plus one. Clients busy-loop on
/// index 0. Clamping to 1 instead would hide the first registration, because revisions 0 and 1 would share an index.
fn index(context: &Context, snapshot: &Snapshot, scope: &Scope) -> u64 {
    let revision = match scope {
        Scope::Service(name) => snapshot.service_changed_at(&context.config.namespace, name),
        Scope::All | Scope::Node(_) | Scope::Nothing => snapshot.changed_at,
    };
    revision.0 + 1
}

/// Returns the snapshot from which to serve a query. A query with an `index` parameter blocks until the result's index
/// exceeds that value, or until the wait times out.
async fn wait_for_index(context: &Context, scope: &Scope, params: &Params) -> Result<Arc<Snapshot>> {
    let invalid = |name: &str, text: &str| Error::Invalid(format!("invalid {name} {:?}", truncate(text)));
    let seen = params
        .first("index")
        .map(|text| parse_digits(text).ok_or_else(|| invalid("index", text)));
    let seen: u64 = seen.transpose()?.unwrap_or(0);
    let limit = params.wait_limit()?;
    let view = &context.backend.view;
    let is_ahead = |snapshot: &Snapshot| seen > snapshot.revision.0 + 1;
    // The client may have received its index from a more up-to-date agent, so catch up first.
    if params.flag("consistent")? || is_ahead(&*view.snapshot()?) {
        view.sync().await?;
    }
    let mut cursor = view.cursor()?;
    let changed = async {
        // If the client's index is still ahead after the sync, it is from another cluster, so don't block.
        while index(context, &cursor.snapshot, scope) <= seen && !is_ahead(&cursor.snapshot) {
            cursor.advance().await;
        }
    };
    // A timeout isn't an error: the client just receives the unchanged result.
    let _ = tokio::time::timeout(limit, changed).await;
    view.snapshot()
}
