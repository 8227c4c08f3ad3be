//! Serves `/livez`, `/readyz` and `/metrics` on the client port, and keeps the gRPC health service up to date. Also
//! serves etcd's `/health` and `/version`.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use axum::{
    Router,
    extract::{RawQuery, State},
    http::StatusCode,
    response::{IntoResponse, Result},
    routing::get,
};
use serde_json::json;
use tokio::{sync::watch, time::Instant};

use super::metrics::{self, Sources};
use crate::{
    blocking::SerialQueue,
    metrics::Page,
    node::Node,
    registry,
    service::{ACCESS_CHOICE_STEP, Api, ETCD_CLUSTER_VERSION, ETCD_VERSION, Readiness, require_writable_format},
    throttle::Throttle,
    wire::request::ReadOptions,
};

const READYZ_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum age of the node's state for the health service to report the node as ready. If the age is unknown, the
/// node isn't ready.
const READY_MAX_AGE: Duration = Duration::from_secs(2);
const HEALTH_UPDATE_INTERVAL: Duration = Duration::from_millis(100);
const WARNING_INTERVAL: Duration = Duration::from_secs(30);
const NOT_JOINED_RESPONSE: (StatusCode, &str) = (
    StatusCode::SERVICE_UNAVAILABLE,
    "this node has not joined a cluster yet\n",
);
const JSON_HEADERS: [(&str, &str); 1] = [("content-type", "application/json")];

type HttpState = State<(Arc<OnceLock<Node>>, Api, Sources)>;

/// Builds the HTTP router. `node` is empty until the node has joined its cluster. Until then, `/livez` succeeds but
/// `/readyz` fails.
pub(super) fn router(node: Arc<OnceLock<Node>>, api: Api, sources: Sources) -> Router {
    Router::new()
        .route("/livez", get("ok\n"))
        .route("/readyz", get(handle_readyz))
        .route("/metrics", get(handle_metrics))
        .route("/health", get(handle_etcd_health))
        .route("/version", get(handle_etcd_version))
        .with_state((node, api, sources))
}

/// Handles `/readyz`. The node is ready if it can serve a linearizable read, and serves all callers. With
/// `?voter`, it must also vote.
async fn handle_readyz(State((node, ..)): HttpState, RawQuery(query): RawQuery) -> Result<&'static str> {
    let must_vote = has_voter_flag(&query.unwrap_or_default())?;
    let node = node.get().ok_or(NOT_JOINED_RESPONSE)?;
    match node.read(ReadOptions::default(), Instant::now() + READYZ_TIMEOUT).await {
        Ok(_) if must_vote && !node.raft().is_committed_voter() => {
            Err((StatusCode::SERVICE_UNAVAILABLE, "this node is not a voter\n").into())
        }
        Ok((state, _)) => match missing_step(node, &state) {
            None => Ok("ok\n"),
            Some(step) => Err((StatusCode::SERVICE_UNAVAILABLE, format!("{step}\n")).into()),
        },
        Err(error) => Err((StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")).into()),
    }
}

/// Other parameters are allowed, because probes for other systems send some, such as `verbose`.
fn has_voter_flag(query: &str) -> Result<bool, (StatusCode, &'static str)> {
    match query
        .to_ascii_lowercase()
        .split('&')
        .find_map(|parameter| parameter.strip_prefix("voter"))
    {
        Some("" | "=" | "=true" | "=1") => Ok(true),
        None | Some("=false" | "=0") => Ok(false),
        Some(_) => Err((
            StatusCode::BAD_REQUEST,
            "expected ?voter, ?voter=true or ?voter=false\n",
        )),
    }
}

/// Handles etcd's `/health`, which is like `/readyz`. With `?serializable=true`, the node needs no quorum. It
/// also fails while the cluster is full, unless it has `?exclude=NOSPACE`.
async fn handle_etcd_health(State((node, ..)): HttpState, RawQuery(query): RawQuery) -> impl IntoResponse {
    let query = query.unwrap_or_default();
    let has = |parameter| query.split('&').any(|it| it == parameter);
    let is_full = match node.get() {
        Some(node) if !has("exclude=NOSPACE") => node.shortage().await.is_some(),
        _ => false,
    };
    let problem = match node.get() {
        _ if is_full => Some("ALARM NOSPACE".to_owned()),
        Some(node) if has("serializable=true") && node.is_loaded() => None,
        Some(node) if node.leader_id().is_some() => {
            let result = node.read(ReadOptions::default(), Instant::now() + READYZ_TIMEOUT).await;
            result.err().map(|error| format!("RANGE ERROR:{error}"))
        }
        _ => Some("RAFT NO LEADER".to_owned()),
    };
    let (status, body) = match problem {
        None => (StatusCode::OK, json!({ "health": "true", "reason": "" })),
        Some(reason) => (
            StatusCode::SERVICE_UNAVAILABLE,
            json!({ "health": "false", "reason": reason }),
        ),
    };
    (status, JSON_HEADERS, body.to_string())
}

async fn handle_etcd_version() -> impl IntoResponse {
    // Scripts match this text, so the fields keep etcd's order.
    let body = format!(r#"{{"etcdserver":"{ETCD_VERSION}","etcdcluster":"{ETCD_CLUSTER_VERSION}"}}"#);
    (JSON_HEADERS, body)
}

async fn handle_metrics(State((node, api, sources)): HttpState) -> Result<impl IntoResponse> {
    static SCRAPES: SerialQueue = SerialQueue::new();
    let node = node.get().ok_or(NOT_JOINED_RESPONSE)?.clone();
    let page = SCRAPES.run(move || metrics::render(&node, &api, &sources)).await;
    let page = page.map_err(|_| (StatusCode::SERVICE_UNAVAILABLE, "this node is shutting down\n"))?;
    Ok(([(http::header::CONTENT_TYPE, Page::CONTENT_TYPE)], page))
}

/// Returns true if the node is up to date, and serves all callers.
pub(super) fn is_ready(node: &Node) -> bool {
    is_current(node) && missing_step(node, &node.hub().view().state).is_none()
}

/// Returns what must happen before the node serves all callers. It isn't ready until then, which stops a rolling
/// upgrade that has skipped a step at its first node.
fn missing_step(node: &Node, state: &registry::State) -> Option<String> {
    if node.awaits_access_choice(state.access()) {
        return Some(ACCESS_CHOICE_STEP.into());
    }
    require_writable_format(state).err().map(|error| error.message)
}

/// Returns true if a quorum has recently confirmed that the node is up to date.
fn is_current(node: &Node) -> bool {
    node.is_loaded() && node.age().is_some_and(|age| age <= READY_MAX_AGE)
}

fn warn_of_missing_step(node: &Node, warnings: &Throttle) {
    let state = &node.hub().view().state;
    // The leader raises a format that isn't pinned by itself.
    let needs_operator = state.is_pinned_to_old_format() || node.awaits_access_choice(state.access());
    if needs_operator && is_current(node) && warnings.allow() {
        tracing::warn!(
            step = missing_step(node, state),
            "not ready: an operator must take a step"
        );
    }
}

/// Updates the health service from the node's state until the node stops.
pub(super) async fn update_health(node: Node, api: Api, ready_tx: watch::Sender<bool>) {
    let stop = node.shutting_down();
    // Contact the leader right away, so that a restarted node reports ready after one round trip instead of after a
    // full update interval.
    node.refresh_age(Instant::now() + HEALTH_UPDATE_INTERVAL).await;
    let warnings = Throttle::new(WARNING_INTERVAL);
    while !stop.is_cancelled() {
        warn_of_missing_step(&node, &warnings);
        let is_ready = is_ready(&node);
        if is_ready != *ready_tx.borrow() {
            if is_ready {
                tracing::info!("ready");
                api.set_readiness(Readiness::Ready).await;
            } else {
                tracing::info!("not ready: no quorum has recently confirmed that this node is up to date");
                api.set_readiness(Readiness::NotReady).await;
            }
            ready_tx.send_replace(is_ready);
        }
        let _ = tokio::time::timeout(HEALTH_UPDATE_INTERVAL, stop.cancelled()).await;
    }
    api.set_readiness(Readiness::Stopping).await;
}
