//! Serves HTTP for the adapters of Consul and Eureka, within the agent's limits.

use std::{convert::Infallible, io, time::Duration};

use axum::body::Body;
use bytes::Bytes;
use futures_util::FutureExt as _;
use http::{HeaderValue, Request, Response, StatusCode, header, request::Parts};
use http_body_util::BodyExt as _;
use hyper::{
    body::{Body as _, Incoming},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    io::AsyncReadExt as _,
    time::{sleep, timeout},
};

use super::{context::Context, metrics};
use crate::{
    agent::{
        error::{Error, Result},
        limits::{connection::READ_TIMEOUT, shared_body::SharedBody, stream::Stream},
    },
    allowed_hosts::{AllowedHosts, requested_host},
    metrics::Page,
    throttle::Throttle,
};

/// The idle timeout of a connection. The value is deliberately not a multiple of any common heartbeat interval, because
/// a request fails if it arrives just as the connection is being closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(337);
const HEADERS_MAX_BYTES: usize = 32 << 10;
/// The number of bytes after which the agent stops reading a body that is too large.
const DISCARDED_MAX_BYTES: u64 = 8 << 20;
/// The time that a client gets to read its response while it is still sending.
const LINGER_TIME: Duration = Duration::from_secs(2);

/// Answers the requests on a connection.
pub(in crate::agent) async fn serve<F>(mut stream: Stream, respond: impl Fn(Request<Incoming>) -> F) -> io::Result<()>
where
    F: Future<Output = Response<SharedBody>>,
{
    let service = service_fn(move |request| respond(request).map(reserve_memory).map(Ok::<_, Infallible>));
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .max_buf_size(HEADERS_MAX_BYTES);
    let result = builder.serve_connection(TokioIo::new(&mut stream), service).await;
    // Closing with unread input resets the connection. Go's client would often report that instead of the response.
    if result.is_ok() && matches!(timeout(LINGER_TIME, stream.read_u8()).await, Ok(Ok(_))) {
        sleep(LINGER_TIME).await;
    }
    result.map_err(io::Error::other)
}

fn reserve_memory(response: Response<SharedBody>) -> Response<Body> {
    let (head, body) = response.into_parts();
    match body.reserve() {
        Ok(body) => Response::from_parts(head, Body::from(body)),
        Err(error) => {
            let response = text_response(StatusCode::INTERNAL_SERVER_ERROR, error.to_string());
            response.map(|text| Body::from(Bytes::from_owner(text)))
        }
    }
}

/// Returns an error response if the request is for an unknown host, which may be an attempt at DNS rebinding.
/// With TLS, a browser has already checked the name against the certificate.
pub(in crate::agent) fn reject_host(
    head: &Parts,
    is_tls: bool,
    allowed: &AllowedHosts,
) -> Option<Response<SharedBody>> {
    static LOG: Throttle = Throttle::with_burst(Duration::from_secs(10), 5);
    match requested_host(head) {
        Ok(Some(host)) if !is_tls && !allowed.contains(&host) => {
            let advice = format!("use an IP address, or start the agent with --allowed-host {host}");
            // Many clients only show the status.
            if LOG.allow() {
                tracing::warn!(target: "roster::agent", ?advice, "rejecting a request for an unknown host");
            }
            Some(text_response(
                StatusCode::FORBIDDEN,
                format!("host {host:?} is not allowed: {advice}"),
            ))
        }
        Ok(_) => None,
        Err(reason) => Some(text_response(StatusCode::BAD_REQUEST, format!("Host: {reason}"))),
    }
}

/// Reads a request's body. One that is a little too large is read to its end, so that the client gets to see the error.
pub(in crate::agent) async fn read_body(mut body: Incoming, max_bytes: usize) -> Result<Bytes> {
    let (mut bytes, mut length) = (Vec::new(), body.size_hint().lower());
    let read = async {
        let mut received = 0;
        while received <= DISCARDED_MAX_BYTES
            && let Some(frame) = body.frame().await
        {
            let data = frame.ok()?.into_data().unwrap_or_default();
            received += data.len() as u64;
            length = length.max(received);
            if length <= max_bytes as u64 {
                bytes.extend_from_slice(&data);
            }
        }
        Some(())
    };
    let result = timeout(READ_TIMEOUT, read).await;
    match result {
        // Terraform splits its state if the error says "too large".
        _ if length > max_bytes as u64 => Err(Error::TooLarge(format!(
            "the request body is too large: expected at most {max_bytes} bytes"
        ))),
        Ok(Some(())) => Ok(bytes.into()),
        _ => Err(Error::Invalid(format!(
            "cannot read the request body within {} s",
            READ_TIMEOUT.as_secs()
        ))),
    }
}

/// Returns the credentials in the `Authorization` header, if it has this scheme.
pub(in crate::agent) fn authorization<'a>(head: &'a Parts, scheme: &str) -> Option<&'a str> {
    let value = str::from_utf8(head.headers.get(header::AUTHORIZATION)?.as_bytes()).ok()?;
    let (own, credentials) = value.split_once(' ')?;
    own.eq_ignore_ascii_case(scheme).then_some(credentials.trim())
}

pub(in crate::agent) fn text_response(status: StatusCode, text: String) -> Response<SharedBody> {
    let mut response = Response::new(SharedBody::from(text.into_bytes()));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("text/plain; charset=utf-8"),
    );
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

pub(in crate::agent) fn typed_response(content_type: &'static str, body: Vec<u8>) -> Response<SharedBody> {
    let mut response = Response::new(SharedBody::from(body));
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

pub(in crate::agent) fn metrics_response(context: &Context) -> Response<SharedBody> {
    typed_response(Page::CONTENT_TYPE, metrics::page(context).encode().into_bytes())
}
