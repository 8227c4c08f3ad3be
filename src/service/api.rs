//! The entry point for gRPC calls, which routes each call to a service by its path.
//!
//! API calls bypass axum's router, because the router boxes requests and responses once for each of its layers. For a
//! short call, the boxing costs as much as the call itself. Routers serve only health, reflection and etcd's API.

use std::{
    convert::Infallible,
    sync::{Arc, OnceLock},
    task::{Context, Poll},
};

use axum::{BoxError, Router};
use bytes::Bytes;
use futures_util::future::{self, BoxFuture, TryFutureExt as _};
use http::{Request, Response};
use roster_api::{CLUSTER_ID_KEY, is_same_lineage};
use tonic::{Code, Status, body::Body, server::NamedService as _, service::Routes};
use tonic_health::{
    ServingStatus::{NotServing, Serving},
    pb::health_server::HealthServer,
    server::{HealthReporter, HealthService},
};
use tower::{Service, ServiceExt as _};
use tracing::Instrument as _;

use super::{
    cluster::ClusterService, etcd, leases::LeasesService, read_timeout::with_read_timeout, registry::RegistryService,
    status, xds::XdsService,
};
use crate::{
    model::limits::MESSAGE_MAX_BYTES,
    node::Node,
    wire::{
        ApiError, DESCRIPTOR_SET, Reason, WriteOutcome,
        server_stubs::{cluster_server::ClusterServer, leases_server::LeasesServer, registry_server::RegistryServer},
        xds::aggregated_discovery_service_server::AggregatedDiscoveryServiceServer as XdsServer,
    },
};

const REGISTRY_SERVICE: &str = RegistryServer::<RegistryService>::NAME;
const LEASES_SERVICE: &str = LeasesServer::<LeasesService>::NAME;
const CLUSTER_SERVICE: &str = ClusterServer::<ClusterService>::NAME;
const XDS_SERVICE: &str = XdsServer::<XdsService>::NAME;

/// The node's readiness, as reported by the health service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// The node can serve linearizable reads.
    Ready,
    /// The node is running, but has no quorum or no state yet.
    NotReady,
    Stopping,
}

/// The gRPC services of the client port. Clones share their state.
#[derive(Clone)]
pub struct Api(Arc<Inner>);

struct Inner {
    services: OnceLock<Services>,
    router: Router,
    health: HealthReporter,
}

struct Services {
    cluster_id: String,
    registry: RegistryServer<RegistryService>,
    leases: LeasesServer<LeasesService>,
    cluster: ClusterServer<ClusterService>,
    xds: XdsServer<XdsService>,
    etcd: Router,
}

impl Default for Api {
    /// Creates an `Api` that initially serves only health checks and reflection. API calls fail with `NOT_READY` until
    /// [`Api::start`] is called.
    fn default() -> Self {
        let health = HealthReporter::new();
        let reflection = || {
            tonic_reflection::server::Builder::configure()
                .register_encoded_file_descriptor_set(DESCRIPTOR_SET)
                .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        };
        let routes = Routes::new(HealthServer::new(HealthService::from_health_reporter(health.clone())))
            .add_service(reflection().build_v1().expect("generated descriptors are valid"))
            // Older versions of grpcurl use v1alpha.
            .add_service(reflection().build_v1alpha().expect("generated descriptors are valid"));
        Self(Arc::new(Inner {
            services: OnceLock::new(),
            router: routes.into_axum_router(),
            health,
        }))
    }
}

impl Api {
    /// Starts serving API calls with `node`, including calls on connections that are already open.
    pub fn start(&self, node: Node) {
        self.0.services.get_or_init(|| Services {
            cluster_id: node.cluster_id().to_string(),
            registry: RegistryServer::new(RegistryService { node: node.clone() })
                .max_decoding_message_size(MESSAGE_MAX_BYTES)
                .max_encoding_message_size(MESSAGE_MAX_BYTES),
            leases: LeasesServer::new(LeasesService { node: node.clone() })
                .max_decoding_message_size(MESSAGE_MAX_BYTES)
                .max_encoding_message_size(MESSAGE_MAX_BYTES),
            xds: XdsServer::new(XdsService { node: node.clone() }).max_decoding_message_size(MESSAGE_MAX_BYTES),
            etcd: etcd::router(node.clone()),
            cluster: ClusterServer::new(ClusterService::new(node))
                .max_decoding_message_size(MESSAGE_MAX_BYTES)
                .max_encoding_message_size(MESSAGE_MAX_BYTES),
        });
    }

    /// Sets the statuses that `grpc.health.v1` reports.
    pub async fn set_readiness(&self, readiness: Readiness) {
        let (live, ready) = match readiness {
            Readiness::Ready => (Serving, Serving),
            Readiness::NotReady => (Serving, NotServing),
            Readiness::Stopping => (NotServing, NotServing),
        };
        // The empty service name reports overall server health. The Cluster service is available without a quorum.
        for (service, status) in [
            ("", live),
            (CLUSTER_SERVICE, live),
            (REGISTRY_SERVICE, ready),
            (LEASES_SERVICE, ready),
        ] {
            self.0.health.set_service_status(service, status).await;
        }
    }
}

impl<B> Service<Request<B>> for Api
where
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + Unpin + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let span = tracing::debug_span!("call", path = request.uri().path());
        let request = with_read_timeout(request);
        let response: Self::Future = match (service_name(request.uri().path()), self.0.services.get()) {
            (_, Some(services)) if is_for_other_cluster(&request, &services.cluster_id) => {
                Box::pin(future::ok(wrong_cluster(&services.cluster_id)))
            }
            (REGISTRY_SERVICE, Some(services)) => services.registry.clone().call(request),
            (LEASES_SERVICE, Some(services)) => services.leases.clone().call(request),
            (CLUSTER_SERVICE, Some(services)) => services.cluster.clone().call(request),
            (XDS_SERVICE, Some(services)) => services.xds.clone().call(request),
            (REGISTRY_SERVICE | LEASES_SERVICE | CLUSTER_SERVICE | XDS_SERVICE, None) => {
                Box::pin(future::ok(not_ready()))
            }
            (name, services) if name.starts_with(etcd::PACKAGE) => match services {
                // etcd's clients expect etcd's errors, without Roster's details.
                Some(services) => return Box::pin(route(&services.etcd, request).instrument(span)),
                None => Box::pin(future::ok(not_ready())),
            },
            _ => Box::pin(route(&self.0.router, request)),
        };
        Box::pin(response.map_ok(add_error_details).instrument(span))
    }
}

fn route<B>(router: &Router, request: Request<B>) -> impl Future<Output = Result<Response<Body>, Infallible>> + use<B>
where
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    let response = router.clone().oneshot(request.map(axum::body::Body::new));
    response.map_ok(|response| response.map(Body::new))
}

fn is_for_other_cluster<B>(request: &Request<B>, cluster_id: &str) -> bool {
    request
        .headers()
        .get(CLUSTER_ID_KEY)
        .is_some_and(|expected| !is_same_lineage(expected.to_str().unwrap_or_default(), cluster_id))
}

/// Returns an error that makes clients try another node.
fn wrong_cluster(cluster_id: &str) -> Response<Body> {
    let description = format!("this node belongs to another cluster: {cluster_id}");
    status::with_outcome(ApiError::new(Reason::NotReady, description), WriteOutcome::NotApplied).into_http()
}

fn not_ready() -> Response<Body> {
    let description = "this node is starting: replaying its log or waiting for peers";
    // The call may be a write, so report that it was not applied.
    status::with_outcome(ApiError::new(Reason::NotReady, description), WriteOutcome::NotApplied).into_http()
}

/// Adds error details when tonic rejects an oversized or malformed request. Errors from Roster's handlers already have
/// details.
fn add_error_details(response: Response<Body>) -> Response<Body> {
    match Status::from_header_map(response.headers()) {
        Some(status) if matches!(status.code(), Code::OutOfRange | Code::Internal) && status.details().is_empty() => {
            status::malformed_request(status.message()).into_http()
        }
        _ => response,
    }
}

/// Returns the service in a path of the form `/service/method`, or `""` if the path has another form.
fn service_name(path: &str) -> &str {
    let service = path.strip_prefix('/').and_then(|path| path.split_once('/'));
    service.map_or("", |(service, _method)| service)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_name_is_parsed_from_path() {
        assert_eq!(service_name("/roster.v1.Registry/List"), REGISTRY_SERVICE);
        assert_eq!(service_name("/roster.v1.Leases/KeepAlive"), LEASES_SERVICE);
        assert_eq!(service_name("/roster.v1.Cluster/ListMembers"), CLUSTER_SERVICE);
        for path in ["", "/", "/livez", "roster.v1.Registry/List"] {
            assert_eq!(service_name(path), "", "{path}");
        }
    }

    async fn call(path: &str) -> Status {
        let request = Request::post(path)
            .header("content-type", "application/grpc")
            .body(Body::empty());
        let response = Api::default().oneshot(request.unwrap()).await.unwrap();
        Status::from_header_map(response.headers()).unwrap_or_else(|| Status::ok(""))
    }

    #[tokio::test]
    async fn calls_before_start_return_not_ready() {
        for path in [
            "/roster.v1.Registry/List",
            "/roster.v1.Leases/KeepAlive",
            "/roster.v1.Cluster/ListMembers",
        ] {
            let detail = ApiError::from_status(&call(path).await).unwrap();
            assert_eq!(detail.reason, Reason::NotReady);
            assert_eq!(detail.outcome, Some(WriteOutcome::NotApplied));
            assert!(detail.retry_after.is_some());
        }
        assert_eq!(call("/roster.v2.Registry/List").await.code(), Code::Unimplemented);
    }

    #[tokio::test]
    async fn invalid_protobuf_returns_error_details() {
        let detail = ApiError::from_status(&call("/grpc.health.v1.Health/Check").await);
        assert_eq!(
            detail.map(|detail| detail.reason),
            Some(Reason::InvalidField),
            "an empty body isn't a valid message"
        );
    }

    #[test]
    fn error_with_details_stays_unchanged() {
        let status = ApiError::new(Reason::RevisionInFuture, "test error").into_status();
        let response = add_error_details(status.into_http::<Body>());
        let status = Status::from_header_map(response.headers()).unwrap();
        assert_eq!(ApiError::from_status(&status).unwrap().reason, Reason::RevisionInFuture);
    }
}
