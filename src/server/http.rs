//! Serves `/livez`, `/readyz` and `/metrics` on the client port, and keeps the gRPC health service up to date.

use std::time::Duration;

use axum::{Router, extract::State, http::StatusCode, response::IntoResponse, routing::get};
use tokio::{sync::watch, time::Instant};

use super::metrics;
use crate::{
    node::Node,
    service::{HealthReporter, Readiness},
    wire::request::ReadOptions,
};

/// The maximum duration of a readiness check.
const READY_WITHIN: Duration = Duration::from_secs(2);
/// The maximum time since a quorum confirmed a ready node's state. Such a node would answer a linearizable read.
const READY_AGE: Duration = Duration::from_secs(2);
/// The content type of the OpenMetrics text format, which Prometheus also reads.
const METRICS_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Returns the routes of a running node.
pub(super) fn router(node: Node) -> Router {
    Router::new()
        .route("/livez", get(live))
        .route("/readyz", get(ready))
        .route("/metrics", get(metrics_page))
        .with_state(node)
}

/// Returns the same routes for a node that has no cluster yet: it is live but not ready.
pub(super) fn waiting_router() -> Router {
    let not_ready = || async { (StatusCode::SERVICE_UNAVAILABLE, "this node has no cluster yet\n") };
    Router::new()
        .route("/livez", get(live))
        .route("/readyz", get(not_ready))
        .route("/metrics", get(not_ready))
}

async fn live() -> &'static str {
    "ok\n"
}

/// Performs a linearizable read, because a ready node must be able to answer one.
async fn ready(State(node): State<Node>) -> impl IntoResponse {
    match node.read(ReadOptions::default(), Instant::now() + READY_WITHIN).await {
        Ok(_) => (StatusCode::OK, "ok\n".to_owned()),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")),
    }
}

async fn metrics_page(State(node): State<Node>) -> impl IntoResponse {
    ([(http::header::CONTENT_TYPE, METRICS_TYPE)], metrics::page(&node))
}

/// Updates the health service from the node's state until the node stops.
pub(super) async fn update_health(node: Node, health: HealthReporter, ready_now: watch::Sender<bool>, every: Duration) {
    let stop = node.stopping();
    let mut was_ready = false;
    loop {
        let ready = node.age().is_some_and(|age| age <= READY_AGE);
        match (std::mem::replace(&mut was_ready, ready), ready) {
            (false, true) => tracing::info!("ready"),
            (true, false) => tracing::info!("not ready: no quorum has confirmed this node's state recently"),
            _ => {}
        }
        health
            .set(if ready { Readiness::Ready } else { Readiness::NotReady })
            .await;
        ready_now.send_replace(ready);
        tokio::select! {
            () = stop.cancelled() => break,
            () = tokio::time::sleep(every) => {}
        }
    }
    health.set(Readiness::Stopping).await;
}
