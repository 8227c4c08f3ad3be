//! Serves `/livez`, `/readyz` and `/metrics` on the client port, and keeps the gRPC health service up to date.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use axum::{
    Router,
    extract::State,
    http::StatusCode,
    response::{IntoResponse, Result},
    routing::get,
};
use tokio::{sync::watch, time::Instant};

use super::metrics;
use crate::{
    node::Node,
    service::{Api, Readiness},
    storage::LogStore,
    wire::request::ReadOptions,
};

/// The timeout of the read that `/readyz` performs.
const READY_TIMEOUT: Duration = Duration::from_secs(2);
/// The health service reports a node as ready if a quorum has confirmed its state within this time.
const READY_MAX_AGE: Duration = Duration::from_secs(2);
const HEALTH_UPDATE_INTERVAL: Duration = Duration::from_millis(100);
const NO_CLUSTER: (StatusCode, &str) = (
    StatusCode::SERVICE_UNAVAILABLE,
    "this node has not joined a cluster yet\n",
);
/// The content type of the OpenMetrics text format, which Prometheus also reads.
const METRICS_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The handlers' state: the node (unset until it has joined its cluster), its log, and its usable disk space.
type HttpState = State<(Arc<OnceLock<Node>>, LogStore, Arc<AtomicU64>)>;

/// Returns the routes. Until `node` is set, the node is live but not ready.
pub(super) fn router(node: Arc<OnceLock<Node>>, log: LogStore, usable_bytes: Arc<AtomicU64>) -> Router {
    Router::new()
        .route("/livez", get("ok\n"))
        .route("/readyz", get(ready))
        .route("/metrics", get(metrics_page))
        .with_state((node, log, usable_bytes))
}

/// Performs a linearizable read, because a ready node must be able to serve one.
async fn ready(State((node, ..)): HttpState) -> Result<&'static str> {
    let node = node.get().ok_or(NO_CLUSTER)?;
    match node.read(ReadOptions::default(), Instant::now() + READY_TIMEOUT).await {
        Ok(_) => Ok("ok\n"),
        Err(error) => Err((StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")).into()),
    }
}

async fn metrics_page(State((node, log, usable_bytes)): HttpState) -> Result<impl IntoResponse> {
    let page = metrics::page(
        node.get().ok_or(NO_CLUSTER)?,
        log.stats(),
        usable_bytes.load(Ordering::Relaxed),
    );
    Ok(([(http::header::CONTENT_TYPE, METRICS_TYPE)], page))
}

/// Updates the health service from the node's state until the node stops.
pub(super) async fn update_health(node: Node, api: Api, ready_tx: watch::Sender<bool>) {
    let stop = node.stopping();
    // A restarted node is usually ready after one round trip, so don't wait a whole interval to report that.
    node.refresh_age(Instant::now() + HEALTH_UPDATE_INTERVAL).await;
    while !stop.is_cancelled() {
        let is_ready = node.age().is_some_and(|age| age <= READY_MAX_AGE);
        if is_ready != *ready_tx.borrow() {
            if is_ready {
                tracing::info!("ready");
                api.set_readiness(Readiness::Ready).await;
            } else {
                tracing::info!("not ready: this node has not synced with a quorum recently");
                api.set_readiness(Readiness::NotReady).await;
            }
            ready_tx.send_replace(is_ready);
        }
        let _ = tokio::time::timeout(HEALTH_UPDATE_INTERVAL, stop.cancelled()).await;
    }
    api.set_readiness(Readiness::Stopping).await;
}
