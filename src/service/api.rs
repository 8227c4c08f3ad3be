//! The entry point for gRPC calls, which routes each call to a service by its path.
//!
//! API calls bypass axum's router, because the router boxes requests and responses once for each of its layers. For a
//! short call, the boxing costs as much as the call itself. Only health checks, reflection and the less frequent etcd
//! calls go through an axum router.

use std::{
    convert::Infallible,
    net::IpAddr,
    sync::{Arc, OnceLock},
    task::{Context, Poll},
    time::Duration,
};

use axum::{BoxError, Router};
use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt as _, TryFutureExt as _};
use http::{HeaderValue, Request, Response, header::AUTHORIZATION};
use prost::Message as _;
use prost_types::FileDescriptorSet;
use roster_api::{CLUSTER_ID_KEY, is_same_lineage};
use tonic::{Status, body::Body, server::NamedService as _, service::Routes};
use tonic_health::{
    ServingStatus::{NotServing, Serving},
    pb::health_server::HealthServer,
    server::{HealthReporter, HealthService},
};
use tower::{Service, ServiceExt as _};
use tracing::Instrument as _;

use super::{
    call::{PUBLIC_REQUEST_MAX_BYTES, bearer_token},
    call_kind::{Access, BLOCKING_PATHS, Lane, service_name},
    caller::Caller,
    etcd::{self, EtcdApi},
    incoming_call::{ETCD_KV_SERVICE, IncomingCall, add_error_details},
    limits::{
        connection::{Connection, Origin},
        shares::Share,
    },
    shared::stream_body::wait_for_first_frame,
    status,
    v1::{
        auth::AuthService, cluster::ClusterService, datacenters::DatacentersService, history::HistoryService,
        host_addresses::HostAddresses, last_backup::LastBackup, leases::LeasesService, registry::RegistryService,
    },
    xds::{Failover, XdsService},
};
use crate::{
    metrics::RequestMetrics,
    model::{SecretHash, Token, limits::MESSAGE_MAX_BYTES},
    node::Node,
    wire::{
        ApiError, DESCRIPTOR_SET, Reason, WriteOutcome,
        etcd::kv_server::KvServer,
        server_stubs::{
            auth_server::AuthServer, cluster_server::ClusterServer, datacenters_server::DatacentersServer,
            history_server::HistoryServer, leases_server::LeasesServer, registry_server::RegistryServer,
        },
        xds::aggregated_discovery_service_server::AggregatedDiscoveryServiceServer as XdsServer,
    },
};

const REGISTRY_SERVICE: &str = RegistryServer::<RegistryService>::NAME;
const LEASES_SERVICE: &str = LeasesServer::<LeasesService>::NAME;
const CLUSTER_SERVICE: &str = ClusterServer::<ClusterService>::NAME;
const DATACENTERS_SERVICE: &str = DatacentersServer::<DatacentersService>::NAME;
const HISTORY_SERVICE: &str = HistoryServer::<HistoryService>::NAME;
const AUTH_SERVICE: &str = AuthServer::<AuthService>::NAME;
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

/// A per-connection handle to the gRPC services of the client port. Clones share their state.
#[derive(Clone)]
pub struct Api {
    shared: Arc<Shared>,
    connection: Arc<Connection>,
    /// The `Authorization` header to add to each call that is made on behalf of an HTTP request.
    authorization: Option<HeaderValue>,
}

struct Shared {
    services: OnceLock<Services>,
    router: Router,
    health: HealthReporter,
    requests: Arc<RequestMetrics>,
    xds_failover: Arc<Failover>,
    last_backup: Arc<LastBackup>,
    host_addresses: Arc<HostAddresses>,
}

struct Services {
    node: Node,
    cluster_id: String,
    registry: RegistryServer<RegistryService>,
    leases: LeasesServer<LeasesService>,
    cluster: ClusterServer<ClusterService>,
    datacenters: DatacentersServer<DatacentersService>,
    history: HistoryServer<HistoryService>,
    auth: AuthServer<AuthService>,
    xds: XdsServer<XdsService>,
    etcd_kv: KvServer<EtcdApi>,
    etcd_others: Router,
}

impl Services {
    fn call<B>(&self, request: Request<B>) -> BoxFuture<'static, Result<Response<Body>, Infallible>>
    where
        B: http_body::Body<Data = Bytes, Error = BoxError> + Send + 'static,
    {
        match service_name(request.uri().path()) {
            REGISTRY_SERVICE => self.registry.clone().call(request),
            LEASES_SERVICE => self.leases.clone().call(request),
            CLUSTER_SERVICE => self.cluster.clone().call(request),
            DATACENTERS_SERVICE => self.datacenters.clone().call(request),
            HISTORY_SERVICE => self.history.clone().call(request),
            AUTH_SERVICE => self.auth.clone().call(request),
            XDS_SERVICE => self.xds.clone().call(request),
            ETCD_KV_SERVICE => self.etcd_kv.clone().call(request),
            _ => Box::pin(route(&self.etcd_others, request)),
        }
    }
}

/// Returns the descriptors of the details of errors, which no method's signature refers to.
fn error_details() -> FileDescriptorSet {
    let mut set =
        FileDescriptorSet::decode(tonic_types::pb::FILE_DESCRIPTOR_SET).expect("tonic's descriptors are valid");
    // The API's own descriptors have the other files.
    set.file.retain(|file| file.name().ends_with("error_details.proto"));
    for file in &mut set.file {
        file.name = Some("google/rpc/error_details.proto".into());
    }
    set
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
                .register_file_descriptor_set(error_details())
        };
        let routes = Routes::new(
            HealthServer::new(HealthService::from_health_reporter(health.clone()))
                .max_decoding_message_size(PUBLIC_REQUEST_MAX_BYTES),
        )
        .add_service(
            reflection()
                .build_v1()
                .expect("generated descriptors are valid")
                .max_decoding_message_size(PUBLIC_REQUEST_MAX_BYTES),
        )
        // Older versions of grpcurl use v1alpha.
        .add_service(
            reflection()
                .build_v1alpha()
                .expect("generated descriptors are valid")
                .max_decoding_message_size(PUBLIC_REQUEST_MAX_BYTES),
        );
        Self {
            shared: Arc::new(Shared {
                services: OnceLock::new(),
                router: routes.into_axum_router(),
                health,
                requests: Arc::default(),
                xds_failover: Arc::default(),
                last_backup: Arc::default(),
                host_addresses: Arc::default(),
            }),
            connection: Connection::new(Origin::UNKNOWN_CLIENT),
            authorization: None,
        }
    }
}

impl Api {
    /// Starts serving API calls with `node`, including calls on connections that are already open.
    pub fn start(&self, node: Node) {
        let (etcd_kv, etcd_others) = etcd::services();
        let failover = Arc::clone(&self.shared.xds_failover);
        let cluster = ClusterService::new(
            Arc::clone(&self.shared.last_backup),
            Arc::clone(&self.shared.host_addresses),
        );
        self.shared.services.get_or_init(|| Services {
            cluster_id: node.cluster_id().to_string(),
            registry: RegistryServer::new(RegistryService)
                .max_decoding_message_size(MESSAGE_MAX_BYTES)
                .max_encoding_message_size(MESSAGE_MAX_BYTES),
            leases: LeasesServer::new(LeasesService)
                .max_decoding_message_size(MESSAGE_MAX_BYTES)
                .max_encoding_message_size(MESSAGE_MAX_BYTES),
            xds: XdsServer::new(XdsService::new(failover)).max_decoding_message_size(MESSAGE_MAX_BYTES),
            etcd_kv,
            etcd_others,
            history: HistoryServer::new(HistoryService).max_decoding_message_size(MESSAGE_MAX_BYTES),
            datacenters: DatacentersServer::new(DatacentersService).max_decoding_message_size(MESSAGE_MAX_BYTES),
            auth: AuthServer::new(AuthService).max_decoding_message_size(MESSAGE_MAX_BYTES),
            cluster: ClusterServer::new(cluster)
                .max_decoding_message_size(MESSAGE_MAX_BYTES)
                .max_encoding_message_size(MESSAGE_MAX_BYTES),
            node,
        });
    }

    /// Returns an `Api` that serves the calls on `connection`.
    #[must_use]
    pub fn for_connection(&self, connection: Arc<Connection>) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
            connection,
            authorization: None,
        }
    }

    /// Returns an `Api` that adds an HTTP request's `Authorization` header to each call.
    #[must_use]
    pub fn with_authorization(self, authorization: Option<HeaderValue>) -> Self {
        Self { authorization, ..self }
    }

    pub(crate) fn connection(&self) -> &Arc<Connection> {
        &self.connection
    }

    /// Returns true if the `Authorization` header has the secret of a token, with or without Roster's prefix.
    pub(crate) fn knows_token(&self, value: &HeaderValue) -> bool {
        let (Some(services), Some(secret)) = (self.shared.services.get(), bearer_token(value)) else {
            return false;
        };
        let view = services.node.hub().view();
        view.state.access().token(&SecretHash::of(secret)).is_some()
    }

    /// Returns the time to wait before serving a new connection, if an xDS client at `address` should use another node.
    pub(crate) fn connection_delay(&self, address: IpAddr) -> Option<Duration> {
        let node = self.shared.services.get().map(|services| &services.node);
        let age = node
            .filter(|node| !node.datacenters().has_better_mirror_elsewhere())
            .and_then(Node::age);
        self.shared.xds_failover.connection_delay(address, age)
    }

    /// Reserves an event stream for the HTTP request's token. The stream counts towards that token's share of `limit`.
    pub(crate) fn reserve_event_stream(&self, limit: usize) -> Result<Share, Status> {
        let (mut head, ()) = Request::new(()).into_parts();
        head.headers
            .extend(self.authorization.clone().map(|value| (AUTHORIZATION, value)));
        let services = self.shared.services.get().ok_or_else(not_ready)?;
        let holder = Caller::identify(&services.node, &self.connection, &head).holder();
        let share = self.connection.limits.streams.reserve_event_stream(holder, limit);
        share.map_err(|error| error.into_status())
    }

    pub(crate) fn host_addresses(&self) -> &HostAddresses {
        &self.shared.host_addresses
    }

    pub(crate) fn last_backup(&self) -> &LastBackup {
        &self.shared.last_backup
    }

    pub(crate) fn request_metrics(&self) -> &RequestMetrics {
        &self.shared.requests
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
            self.shared.health.set_service_status(service, status).await;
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
        let call = self.shared.requests.start(request.uri().path());
        let xds_api = (service_name(request.uri().path()) == XDS_SERVICE).then(|| self.clone());
        let is_blocking = BLOCKING_PATHS.contains(&request.uri().path());
        let response = self.clone().serve(request).map(|result| {
            if let (Some(api), Err(status)) = (xds_api, &result) {
                api.shared.xds_failover.on_error(&api.connection, status);
            }
            Ok(result.unwrap_or_else(Status::into_http))
        });
        let response = Box::pin(call.measure(response).instrument(span));
        if is_blocking {
            return Box::pin(response.and_then(|response| wait_for_first_frame(response).map(Ok)));
        }
        response
    }
}

impl Api {
    /// Takes a call through all checks, and passes it to its service.
    async fn serve<B>(self, request: Request<B>) -> Result<Response<Body>, Status>
    where
        B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + Unpin + 'static,
    {
        let (mut head, body) = request.into_parts();
        head.headers
            .extend(self.authorization.map(|value| (AUTHORIZATION, value)));
        let call = IncomingCall::new(&self.connection, &head);
        let services = self.shared.services.get();
        if let Some(services) = services.filter(|services| is_for_other_cluster(&head.headers, &services.cluster_id)) {
            return Err(wrong_cluster(&services.cluster_id));
        }
        if call.method.access == Access::Public {
            // Health checks and reflection need no token, and are never rejected.
            call.admit(Some(Lane::Public), &head).await?;
            let stream = call.reserve_public_stream()?;
            let request = Request::from_parts(head, call.limit_body(body, Some(Lane::Public)));
            let Ok(response) = route(&self.shared.router, request).await;
            return Ok(stream.attach_to(add_error_details(response)));
        }
        let services = services.ok_or_else(not_ready)?;
        if !call.method.describes_node() {
            let result = services.node.ensure_not_quarantined();
            result.map_err(|error| status::with_outcome(error.into(), WriteOutcome::NotApplied))?;
        }

        let (caller, lane) = call.identify(&services.node, &head);
        call.admit(lane, &head).await?;
        if call.method.is_etcd() {
            etcd::require_leader::check_new_call(&services.node, &head.headers)?;
        }
        let caller = call.authenticate(caller, &head).await?;
        if call.method.is_unsupported_etcd() {
            return Err(etcd::unsupported_call(head.uri.path()));
        }
        let stream = call.reserve_stream(&caller)?;
        let request = Request::from_parts(head, call.limit_body(body, lane));
        let response = call
            .dispatch(&caller, request, |request| services.call(request))
            .await?;
        Ok(stream.attach_to(call.finish(&caller, response)?))
    }
}

/// Returns true if the `Authorization` header contains what looks like a Roster token. Such a call can only succeed if
/// the token is valid.
pub fn looks_like_roster_token(value: &HeaderValue) -> bool {
    bearer_token(value).is_some_and(|secret| secret.starts_with(Token::SECRET_PREFIX.as_bytes()))
}

fn route<B>(router: &Router, request: Request<B>) -> impl Future<Output = Result<Response<Body>, Infallible>> + use<B>
where
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    let response = router.clone().oneshot(request.map(axum::body::Body::new));
    response.map_ok(|response| response.map(Body::new))
}

fn is_for_other_cluster(headers: &http::HeaderMap, cluster_id: &str) -> bool {
    headers
        .get(CLUSTER_ID_KEY)
        .is_some_and(|expected| !is_same_lineage(expected.to_str().unwrap_or_default(), cluster_id))
}

/// Returns an error that makes clients try another node.
fn wrong_cluster(cluster_id: &str) -> Status {
    let description = format!("this node belongs to another cluster: {cluster_id}");
    status::with_outcome(ApiError::new(Reason::NotReady, description), WriteOutcome::NotApplied)
}

fn not_ready() -> Status {
    let description = "this node is starting: replaying its log or waiting for peers";
    // The call may be a write, so report that it was not applied.
    status::with_outcome(ApiError::new(Reason::NotReady, description), WriteOutcome::NotApplied)
}

#[cfg(test)]
mod tests {
    use tonic::Code;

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
