//! The entry point of the client port, which passes each call to the gRPC service that its path names.
//!
//! API calls bypass axum's router, because the router boxes requests and responses once for each of its layers. For a
//! short call, that costs as much as the call itself. The router serves only health, reflection and plain HTTP.

use std::{
    convert::Infallible,
    task::{Context, Poll},
};

use axum::Router;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use http_body::Body as HttpBody;
use tonic::{body::Body, server::NamedService as _};
use tower::{Service, ServiceExt as _};
use tracing::Instrument as _;

use super::{
    HealthService, add_error_details, cluster::ClusterService, leases::LeasesService, read_timeout::with_read_timeout,
    registry::RegistryService, running_router, waiting_router,
};
use crate::{
    model::limits::MESSAGE_MAX_BYTES,
    node::Node,
    wire::served::{cluster_server::ClusterServer, leases_server::LeasesServer, registry_server::RegistryServer},
};

/// The services of the client port; cheap to clone.
#[derive(Clone)]
pub struct Api {
    /// `None` until the node belongs to a cluster.
    services: Option<Services>,
    router: Router,
}

#[derive(Clone)]
struct Services {
    registry: RegistryServer<RegistryService>,
    leases: LeasesServer<LeasesService>,
    cluster: ClusterServer<ClusterService>,
}

/// The future that returns the response to a request.
pub type ResponseFuture = BoxFuture<'static, Result<Response<Body>, Infallible>>;
type Error = Box<dyn std::error::Error + Send + Sync>;

impl Api {
    /// Returns the services of a running node.
    #[must_use]
    pub fn new(node: Node, health: HealthService) -> Self {
        let registry = RegistryServer::new(RegistryService::new(node.clone()))
            .max_decoding_message_size(MESSAGE_MAX_BYTES)
            .max_encoding_message_size(MESSAGE_MAX_BYTES);
        let leases = LeasesServer::new(LeasesService::new(node.clone()))
            .max_decoding_message_size(MESSAGE_MAX_BYTES)
            .max_encoding_message_size(MESSAGE_MAX_BYTES);
        let cluster = ClusterServer::new(ClusterService::new(node))
            .max_decoding_message_size(MESSAGE_MAX_BYTES)
            .max_encoding_message_size(MESSAGE_MAX_BYTES);
        Self {
            services: Some(Services {
                registry,
                leases,
                cluster,
            }),
            router: running_router(health),
        }
    }

    /// Returns the services of a node that has no cluster yet. API calls fail with `NOT_READY`.
    #[must_use]
    pub fn waiting(health: HealthService) -> Self {
        Self {
            services: None,
            router: waiting_router(health),
        }
    }

    /// Adds other routes to the port.
    #[must_use]
    pub fn and(self, others: Router) -> Self {
        Self {
            router: self.router.merge(others),
            ..self
        }
    }

    /// Handles a request.
    pub fn answer<B>(&self, request: Request<B>) -> ResponseFuture
    where
        B: HttpBody<Data = Bytes, Error: Into<Error>> + Send + Unpin + 'static,
    {
        let span = tracing::debug_span!("call", path = request.uri().path());
        let service = service_of(request.uri().path());
        let response = match &self.services {
            Some(services) if service == RegistryServer::<RegistryService>::NAME => {
                services.registry.clone().call(with_read_timeout(request))
            }
            Some(services) if service == LeasesServer::<LeasesService>::NAME => {
                services.leases.clone().call(with_read_timeout(request))
            }
            Some(services) if service == ClusterServer::<ClusterService>::NAME => {
                services.cluster.clone().call(with_read_timeout(request))
            }
            _ => {
                let others = self.router.clone();
                return Box::pin(async move {
                    Ok(others.oneshot(request.map(axum::body::Body::new)).await?.map(Body::new))
                });
            }
        };
        Box::pin(async move { Ok(add_error_details(response.await?)) }.instrument(span))
    }
}

/// Returns the service in a path of the form `/service/method`, or `""` if the path has another form.
fn service_of(path: &str) -> &str {
    let service = path.strip_prefix('/').and_then(|path| path.split_once('/'));
    service.map_or("", |(service, _method)| service)
}

impl<B> Service<Request<B>> for Api
where
    B: HttpBody<Data = Bytes, Error: Into<Error>> + Send + Unpin + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> ResponseFuture {
        self.answer(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_is_first_part_of_path() {
        assert_eq!(
            service_of("/roster.v1.Registry/List"),
            RegistryServer::<RegistryService>::NAME
        );
        assert_eq!(
            service_of("/roster.v1.Leases/KeepAlive"),
            LeasesServer::<LeasesService>::NAME
        );
        assert_eq!(
            service_of("/roster.v1.Cluster/ListMembers"),
            ClusterServer::<ClusterService>::NAME
        );
        for path in ["", "/", "/livez", "roster.v1.Registry/List"] {
            assert_eq!(service_of(path), "", "{path}");
        }
    }
}
