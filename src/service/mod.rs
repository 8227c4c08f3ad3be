//! The gRPC services of the client port.
//!
//! A handler decodes the request, calls [`crate::node`] and encodes the response. It decides nothing itself, and it
//! knows neither openraft nor RocksDB. [`Forwards`] answers the requests that other nodes forward for their clients.
//!
//! All handlers follow these rules:
//!
//! - They validate all fields of a request before they act on it ([`crate::wire::request`]).
//! - Each response has a header and stays below the message size limit.
//! - Each error is a row of the table in `status`. The error of a write says whether the write may have been applied.
//! - A stream uses a bounded amount of memory, even if its client doesn't read. It closes when the node stops.
//!
//! | file | contents |
//! |---|---|
//! | `api` | the entry point, which selects the service for a call |
//! | `registry`, `leases`, `cluster` | the services of `roster.v1` |
//! | `watch`, `keep_alive` | long-lived streams |
//! | `lists`, `paging` | pages of a list, all at one revision |
//! | `status` | mapping from the node's errors to gRPC statuses |
//! | `call` | deadlines, response headers, response streams |
//! | `forwards` | requests that other nodes forward to this one |
//! | `read_timeout` | the read timeout of requests |
//! | `health` | `grpc.health.v1` |

mod api;
mod call;
mod cluster;
mod forwards;
mod health;
mod keep_alive;
mod leases;
mod lists;
mod paging;
mod read_timeout;
mod registry;
mod status;
mod watch;

use axum::{Router, body::Body};
use http::Response;
use tonic::service::Routes;
use tower::util::{MapRequestLayer, MapResponseLayer};

pub use self::{
    api::{Api, ResponseFuture},
    forwards::Forwards,
    health::{HealthReporter, HealthService, Readiness, health},
};
use crate::wire::{ApiError, DESCRIPTOR_SET, Reason, WriteOutcome};

/// Returns the health and reflection services of a running node.
fn running_router(health: HealthService) -> Router {
    with_health_and_reflection(Routes::default(), health)
}

/// Returns the services of a node that has no cluster yet. API calls fail with `NOT_READY`.
fn waiting_router(health: HealthService) -> Router {
    let not_ready = || async {
        let problem = "this node is starting: it is reading its log or waiting for the other nodes of its cluster";
        let mut detail = ApiError::new(Reason::NotReady, problem);
        // The caller of a write must know that it was not applied.
        detail.outcome = Some(WriteOutcome::NotApplied);
        detail.into_status().into_http::<Body>()
    };
    let api = axum::routing::any(not_ready);
    with_health_and_reflection(Routes::default(), health)
        .route("/roster.v1.Registry/{method}", api.clone())
        .route("/roster.v1.Leases/{method}", api.clone())
        .route("/roster.v1.Cluster/{method}", api)
}

fn with_health_and_reflection(routes: Routes, health: HealthService) -> Router {
    let builder = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    // Older versions of grpcurl use v1alpha.
    let reflection = builder().build_v1().expect("build.rs generates a valid descriptor set");
    let reflection_v1alpha = builder()
        .build_v1alpha()
        .expect("build.rs generates a valid descriptor set");
    routes
        .add_service(health)
        .add_service(reflection)
        .add_service(reflection_v1alpha)
        .into_axum_router()
        .layer(MapRequestLayer::new(|request| {
            read_timeout::with_read_timeout(request).map(Body::new)
        }))
        .layer(MapResponseLayer::new(add_error_details))
}

/// Adds error details to the responses with which tonic rejects requests that are too long or not valid protobuf. These
/// responses have code 11 or 13 and no details, whereas errors of our own handlers always have details.
fn add_error_details<B: Default>(response: Response<B>) -> Response<B> {
    let header_text = |name: &str| response.headers().get(name).and_then(|value| value.to_str().ok());
    let unreadable =
        matches!(header_text("grpc-status"), Some("11" | "13")) && header_text("grpc-status-details-bin").is_none();
    if !unreadable {
        return response;
    }
    let status = tonic::Status::from_header_map(response.headers());
    let problem = status.map_or_else(
        || "not a valid protobuf message".to_owned(),
        |status| status.message().to_owned(),
    );
    status::unreadable_request(&problem).into_http()
}

#[cfg(test)]
mod tests {
    use http::Request;
    use tonic::{Code, Status};
    use tower::ServiceExt as _;

    use super::*;

    async fn answer(path: &str) -> Status {
        let (_reporter, health) = health();
        let request = Request::post(path)
            .header("content-type", "application/grpc")
            .body(Body::empty());
        let response = Api::waiting(health).oneshot(request.unwrap()).await.unwrap();
        Status::from_header_map(response.headers()).unwrap_or_else(|| Status::ok(""))
    }

    #[tokio::test]
    async fn node_without_cluster_is_not_ready() {
        for path in [
            "/roster.v1.Registry/List",
            "/roster.v1.Leases/KeepAlive",
            "/roster.v1.Cluster/ListMembers",
        ] {
            let detail = ApiError::from_status(&answer(path).await).unwrap();
            assert_eq!(detail.reason, Reason::NotReady);
            assert_eq!(detail.outcome, Some(WriteOutcome::NotApplied));
            assert!(detail.retry_after.is_some());
        }
        assert_eq!(answer("/roster.v2.Registry/List").await.code(), Code::Unimplemented);
    }

    #[tokio::test]
    async fn invalid_protobuf_returns_error_details() {
        let detail = ApiError::from_status(&answer("/grpc.health.v1.Health/Check").await);
        assert_eq!(
            detail.map(|detail| detail.reason),
            Some(Reason::InvalidField),
            "an empty body isn't a valid message"
        );
    }

    #[test]
    fn error_with_details_stays_unchanged() {
        let header_text = ApiError::new(Reason::RevisionInFuture, "beyond").into_status();
        let response = add_error_details(header_text.into_http::<Body>());
        let status = Status::from_header_map(response.headers()).unwrap();
        assert_eq!(ApiError::from_status(&status).unwrap().reason, Reason::RevisionInFuture);
    }
}
