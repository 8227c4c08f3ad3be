//! An HTTP/1.1 client with one connection, for Consul's API and Roster's HTTP API.

use std::fmt::Display;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::{
    Method, Request, Uri,
    client::conn::http1::{SendRequest, handshake},
    header::{HOST, HeaderValue},
};
use hyper_util::rt::TokioIo;
use roster_bench::measure::CallError;
use serde_json::{Value, json};
use tokio::net::TcpStream;

pub(crate) struct Connection(SendRequest<Full<Bytes>>);

pub(crate) struct Response {
    /// The value of `X-Consul-Index`, or 0.
    pub(crate) index: u64,
    pub(crate) body: Bytes,
}

fn failed(error: impl Display) -> CallError {
    CallError::new("FAILED", error.to_string())
}

impl Connection {
    pub(crate) async fn open(address: &str) -> Result<Self, CallError> {
        let stream = TcpStream::connect(address).await.map_err(failed)?;
        stream.set_nodelay(true).map_err(failed)?;
        let (requests, connection) = handshake(TokioIo::new(stream)).await.map_err(failed)?;
        tokio::spawn(connection);
        Ok(Self(requests))
    }

    pub(crate) async fn get(&mut self, path: &str) -> Result<Response, CallError> {
        self.send(Method::GET, path, Bytes::new()).await
    }

    pub(crate) async fn put(&mut self, path: &str, body: &Value) -> Result<(), CallError> {
        self.send(Method::PUT, path, body.to_string().into()).await.map(drop)
    }

    /// Registers an instance with a passing check through Consul's API.
    pub(crate) async fn register_in_consul(
        &mut self,
        service: &str,
        number: usize,
        version: &str,
    ) -> Result<(), CallError> {
        let registration = json!({
            "ID": format!("{service}-{number}"), "Name": service, "Address": format!("10.1.2.{}", number + 1),
            "Port": 8080, "Meta": { "zone": "z1", "version": version }, "Check": { "TTL": "10m", "Status": "passing" },
        });
        self.put("/v1/agent/service/register", &registration).await
    }

    /// Queries the passing instances of a service from the server's own state. Blocks until their index exceeds `index`.
    pub(crate) async fn query_health(&mut self, service: &str, index: u64) -> Result<Response, CallError> {
        self.get(&format!("/v1/health/service/{service}?passing&stale&index={index}"))
            .await
    }

    async fn send(&mut self, method: Method, path: &str, body: Bytes) -> Result<Response, CallError> {
        let mut request = Request::new(Full::new(body));
        (*request.method_mut(), *request.uri_mut()) = (method, Uri::try_from(path).map_err(failed)?);
        request
            .headers_mut()
            .insert(HOST, HeaderValue::from_static("127.0.0.1"));
        self.0.ready().await.map_err(failed)?;
        let (head, body) = self.0.send_request(request).await.map_err(failed)?.into_parts();
        let body = body.collect().await.map_err(failed)?.to_bytes();
        if !head.status.is_success() {
            return Err(failed(format!("{}: {}", head.status, String::from_utf8_lossy(&body))));
        }
        let index = head.headers.get("x-consul-index");
        let index = index.and_then(|index| index.to_str().ok()?.parse().ok());
        Ok(Response {
            index: index.unwrap_or(0),
            body,
        })
    }
}

impl Response {
    /// Counts the instances of a version in a JSON body, without parsing it.
    pub(crate) fn count_version(&self, version: &str) -> usize {
        memchr::memmem::find_iter(&self.body, &format!(r#""version":"{version}""#)).count()
    }
}
