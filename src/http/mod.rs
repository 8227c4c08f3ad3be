//! The client port: passes gRPC calls to [`Api`], and serves the HTTP/JSON API and the web UI (docs/design/api.md).
//!
//! The HTTP API is an adapter. It converts a request to a Protobuf message, calls the gRPC service in process, and
//! converts the response, so validation and limits exist only once.
//!
//! | module | contents |
//! |---|---|
//! | `routes` | the table of REST endpoints, such as `GET /v1/services/web` |
//! | `params`, `call` | URL parameters, and a request to a REST endpoint |
//! | `reads`, `writes`, `drains`, `events`, `prometheus` | the handlers of the REST endpoints |
//! | `keys` | the handlers of the REST endpoints for keys and locks, on top of etcd's API |
//! | `connect` | unary calls at their gRPC paths, in the Connect protocol |
//! | `gateway` | etcd's JSON gateway under `/v3/` |
//! | `body`, `json_body` | request bodies, their limits and their compression; their JSON syntax |
//! | `body_lease` | the lease fields of an instance in a request body |
//! | `grpc` | in-process gRPC calls, and conversions to and from JSON |
//! | `json`, `transcode`, `media_types` | JSON responses, their conversion from Protobuf, and a request's media types |
//! | `error` | errors and their HTTP statuses |
//! | `browser` | protection against requests from foreign web pages |
//! | `openapi`, `ui` | the OpenAPI document and the files of the web UI |

mod body;
mod body_lease;
mod browser;
mod call;
mod connect;
mod drains;
mod error;
mod events;
mod gateway;
mod grpc;
mod history;
mod json;
mod json_body;
mod keys;
mod media_types;
mod openapi;
mod params;
mod prometheus;
mod reads;
mod routes;
mod service_metrics;
#[cfg(test)]
mod tests;
mod transcode;
mod ui;
mod writes;

use std::{
    convert::Infallible,
    sync::Arc,
    task::{Context, Poll},
};

use axum::{
    BoxError, Router,
    body::Body,
    response::{IntoResponse as _, Redirect, Response},
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderValue, Method, Request, Uri, Version, header};
use http_body::Body as _;
use tower::{Service, ServiceExt as _};
use tracing::Instrument as _;

use self::{
    error::{Error, Result},
    json::json_response,
    media_types::{accepts, media_type},
};
use crate::{
    allowed_hosts::AllowedHosts,
    budget::Budget,
    fair_queue::for_dynamic_client,
    metrics::http_responses,
    mount::Mounts,
    service::{Api, Connection},
};

/// The health check and metrics paths. They are exempt from the host name check, because they expose no records.
const MONITORING_PATHS: [&str; 5] = ["/livez", "/readyz", "/metrics", "/health", "/version"];

/// Serves all requests on the client port. Clones share their state.
#[derive(Clone)]
pub struct ClientPort {
    api: Api,
    monitoring: Router,
    allowed_hosts: AllowedHosts,
    event_streams: Budget,
    mounts: Mounts,
}

impl ClientPort {
    /// Creates the service. `monitoring` serves `/livez`, `/readyz`, `/metrics`, and etcd's `/health` and `/version`.
    pub fn new(
        api: Api,
        monitoring: Router,
        allowed_hosts: AllowedHosts,
        event_streams: Budget,
        mounts: Mounts,
    ) -> Self {
        Self {
            api,
            monitoring,
            allowed_hosts,
            event_streams,
            mounts,
        }
    }

    pub(crate) fn api(&self) -> &Api {
        &self.api
    }

    /// Returns a clone of this service that handles the requests received on `connection`.
    #[must_use]
    pub fn for_connection(&self, connection: Arc<Connection>) -> Self {
        Self {
            api: self.api.for_connection(connection),
            ..self.clone()
        }
    }

    async fn serve_http(mut self, mut request: Request<Body>) -> Response {
        if let Some(uri) = without_trailing_slash(request.uri()) {
            *request.uri_mut() = uri;
        }
        let authorization = request.headers().get(header::AUTHORIZATION);
        self.api = self.api.with_authorization(authorization.cloned());
        let path = request.uri().path();
        if MONITORING_PATHS.contains(&path) {
            return self.monitoring.oneshot(request).await.into_response();
        }
        let render_error = if path.starts_with(connect::PATH_PREFIX) {
            Error::into_connect_response
        } else {
            Error::into_response
        };
        let mut response = self.route(request).await.unwrap_or_else(render_error);
        http_responses::record(response.status());
        let headers = response.headers_mut();
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        response
    }

    async fn route(self, request: Request<Body>) -> Result<Response> {
        let (head, body) = request.into_parts();
        if gateway::is_gateway_path(head.uri.path()) {
            let response = gateway::serve(self.api, &self.allowed_hosts, &self.event_streams, head, body);
            // The box keeps the futures of the other requests small.
            return Ok(Box::pin(response).await);
        }
        browser::check_host(&head, &self.allowed_hosts, &self.api).await?;
        body::authenticate_before_large_body(&self.api, &head, body.is_end_stream()).await?;
        let is_get = [Method::GET, Method::HEAD].contains(&head.method);
        match head.uri.path() {
            path if path.starts_with(connect::PATH_PREFIX) => connect::serve(self.api, head, body).await,
            "/" | "/v1/openapi.json" if !is_get => Err(Error::method_not_allowed(&[Method::GET])),
            "/" if accepts(&head.headers, "text/html") => Ok(Redirect::to("/ui/").into_response()),
            "/" => Ok(routes::index().into_response()),
            "/v1/openapi.json" => Ok(json_response(openapi::document())),
            "/ui" if is_get => Ok(Redirect::to("/ui/").into_response()),
            path => match path.strip_prefix("/ui/") {
                Some(name) if is_get => ui::file(name).await,
                _ => routes::serve(self, head, body).await,
            },
        }
    }
}

impl<B> Service<Request<B>> for ClientPort
where
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + Unpin + 'static,
{
    type Response = http::Response<tonic::body::Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        // Browsers don't speak HTTP/2 without TLS, so requiring HTTP/2 keeps web pages from sending gRPC calls to a
        // plaintext port.
        if request.version() == Version::HTTP_2 && media_type(request.headers()).starts_with("application/grpc") {
            return self.api.call(request);
        }
        let span = tracing::debug_span!("http", method = %request.method(), path = request.uri().path());
        let response = self.clone().serve_http(request.map(Body::new));
        let connection = Arc::clone(self.api.connection());
        let response = for_dynamic_client(move || connection.client_key(), response);
        Box::pin(async { Ok(response.await.map(tonic::body::Body::new)) }.instrument(span))
    }
}

/// Returns the URI without the slash at the end of its path, or `None` if it has none or needs it.
fn without_trailing_slash(uri: &Uri) -> Option<Uri> {
    let path = uri.path().strip_suffix('/');
    let path = path.filter(|path| !path.is_empty() && !path.starts_with("/ui"))?;
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(format!("{path}{query}").parse().ok()?);
    Uri::from_parts(parts).ok()
}
