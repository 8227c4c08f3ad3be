//! Sends requests to a source that speaks HTTP.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http::{
    HeaderValue, Method, Request, Response, StatusCode,
    header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST},
};
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;

use super::{
    connection::{Connections, connection_failure},
    secret::{Login, Secret},
};
use crate::cli::failure::Failure;

const RESPONSE_MAX_BYTES: usize = 1 << 30;
/// The length up to which an error quotes the response.
const QUOTE_MAX_BYTES: usize = 300;

const JSON: &str = "application/json";

type Sender = SendRequest<Full<Bytes>>;

pub(super) struct HttpClient {
    pub(super) connections: Connections,
    pub(super) login: Option<Login>,
    pub(super) consul_token: Option<Secret>,
    /// The idle connections to each server. There are no more than there have been concurrent requests.
    idle: Vec<Mutex<Vec<Sender>>>,
}

impl HttpClient {
    pub(super) fn new(connections: Connections, login: Option<Login>, consul_token: Option<Secret>) -> Self {
        Self {
            idle: connections.urls.iter().map(|_| Mutex::default()).collect(),
            connections,
            login,
            consul_token,
        }
    }

    pub(super) fn has_credentials(&self) -> bool {
        self.login.is_some() || self.consul_token.is_some() || self.connections.has_certificate
    }

    /// Returns a response with status 200, or an empty one with status 404. `path` must be percent-encoded.
    pub(super) async fn get(&self, path: &str) -> Result<Response<Bytes>, Failure> {
        self.connections
            .call(|server| self.attempt(server, &Method::GET, path, ""))
            .await
    }

    /// Sends a request that is safe to repeat. Unless it is a POST, a missing target is no error.
    pub(super) async fn write(&self, method: Method, path: &str, json: &str) -> Result<(), Failure> {
        let attempt = |server| self.attempt(server, &method, path, json);
        self.connections.call_to("write to", attempt).await.map(drop)
    }

    async fn attempt(
        &self,
        server: usize,
        method: &Method,
        path: &str,
        json: &str,
    ) -> Result<Response<Bytes>, Failure> {
        let host = self.connections.urls[server].authority().map_or("", |it| it.as_str());
        let mut request = Request::builder().method(method).uri(path).header(HOST, host);
        if let Some(Login { user, password }) = &self.login {
            let pair = BASE64_STANDARD.encode(format!("{user}:{}", password.current()));
            request = request.header(AUTHORIZATION, format!("Basic {pair}"));
        }
        if let Some(token) = &self.consul_token {
            request = request.header("x-consul-token", token_header(token).map_err(Failure::Other)?);
        }
        let request = request.header(ACCEPT, JSON).header(CONTENT_TYPE, JSON);
        let request = request.body(Full::from(json.to_owned()));
        let request = request.map_err(|error| Failure::Other(error.to_string()))?;
        let mut sender = self.sender(server).await?;
        let response = sender.send_request(request).await;
        let (head, body) = response.map_err(|error| connection_failure(&error))?.into_parts();
        let body = match Limited::new(body, RESPONSE_MAX_BYTES).collect().await {
            Ok(body) => body.to_bytes(),
            Err(error) if error.is::<LengthLimitError>() => {
                return Err(Failure::Other("the response exceeds 1 GiB; use --prefix".into()));
            }
            Err(error) => return Err(connection_failure(&*error)),
        };
        self.idle[server].lock().push(sender);
        let status = head.status;
        let may_be_missing = if method == Method::GET {
            body.is_empty()
        } else {
            method != Method::POST
        };
        if status.is_success() || (status == StatusCode::NOT_FOUND && may_be_missing) {
            return Ok(Response::from_parts(head, body));
        }
        let quote = String::from_utf8_lossy(&body[..body.len().min(QUOTE_MAX_BYTES)]);
        let message = format!("{path} returned {status}: {}", quote.trim());
        if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
            return Err(Failure::Unavailable(message));
        }
        Err(Failure::Other(message))
    }

    async fn sender(&self, server: usize) -> Result<Sender, Failure> {
        let idle = self.idle[server].lock().pop();
        if let Some(mut sender) = idle
            && sender.ready().await.is_ok()
        {
            return Ok(sender);
        }
        let stream = self
            .connections
            .connector
            .open(self.connections.urls[server].clone())
            .await;
        let stream = TokioIo::new(stream.map_err(|error| connection_failure(&error))?);
        let (sender, connection) = http1::handshake(stream)
            .await
            .map_err(|error| connection_failure(&error))?;
        // The task ends when the sender is dropped.
        tokio::spawn(connection);
        Ok(sender)
    }
}

pub(super) fn token_header(token: &Secret) -> Result<HeaderValue, String> {
    let value = HeaderValue::from_str(token.current().trim()).ok();
    let value = value.filter(|it| !it.is_empty());
    value.ok_or_else(|| "invalid Consul token: expected one line of text".into())
}
