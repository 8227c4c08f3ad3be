//! HTTP and HTTPS probes.

use std::{fmt, sync::LazyLock};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use http::{HeaderName, HeaderValue, Method, Request, StatusCode, Uri, header, response::Parts};
use http_body_util::BodyExt as _;
use hyper_util::rt::TokioIo;
use iri_string::types::{UriAbsoluteStr, UriReferenceStr};
use percent_encoding::{AsciiSet, percent_decode_str, percent_encode};
use regex_lite::{Captures, Regex};
use roster_client::host_port;
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::{Instant, timeout_at},
};

use super::{
    connection::{Dialer, RESPONSE_MAX_BYTES, limit_input, log_and_map_error},
    reach::Effect,
    tls::{Handshake, validate_server_name},
};

const USER_AGENT: &str = concat!("roster-check/", env!("CARGO_PKG_VERSION"));
const ACCEPT: &str = "text/plain, text/*, */*";
/// The number of bytes after which a probe hangs up. Servers log an error if that happens before the body has ended.
const INPUT_MAX_BYTES: u64 = 1 << 20;
const RESPONSE_HEADERS_MAX: usize = 512;
/// The maximum number of requests in one probe, which ends a loop of redirects.
const REQUESTS_MAX: usize = 10;
const HEADERS_MAX: usize = 64;
/// The maximum total size of a probe's headers and body.
const REQUEST_MAX_BYTES: usize = 16 << 10;
/// Characters that people and servers put into a URL, although it must not contain them.
const NOT_IN_URLS: &AsciiSet = &AsciiSet::EMPTY
    .add(b' ')
    .add(b'"')
    .add(b'<')
    .add(b'>')
    .add(b'\\')
    .add(b'^')
    .add(b'`')
    .add(b'{')
    .add(b'|')
    .add(b'}');
/// A URL may only have these around an IPv6 address, but queries such as `?a[]=1` are common.
const BRACKETS: &AsciiSet = &AsciiSet::EMPTY.add(b'[').add(b']');

/// The settings of an HTTP probe besides its address and path. `Debug` doesn't show them, because they hold secrets.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HttpOptions {
    pub uses_tls: bool,
    /// The `Authorization` header for the user and password in the URL.
    pub basic_auth: Option<String>,
    /// The method, which is GET by default.
    pub method: Option<String>,
    pub headers: Vec<(String, String)>,
    pub body: String,
    pub disable_redirects: bool,
    pub tls_skip_verify: bool,
    /// The name that the certificate must have, which is the URL's host by default.
    pub tls_server_name: Option<String>,
}

impl fmt::Debug for HttpOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HttpOptions(..)")
    }
}

impl HttpOptions {
    /// Checks that a request can be built. The error never quotes the value of a header.
    pub fn validate(&self) -> Result<(), String> {
        let header_bytes: usize = self.headers.iter().map(|(name, value)| name.len() + value.len()).sum();
        if self.headers.len() > HEADERS_MAX || header_bytes + self.body.len() > REQUEST_MAX_BYTES {
            return Err(format!(
                "a check may have {HEADERS_MAX} headers, and {REQUEST_MAX_BYTES} bytes of headers and body"
            ));
        }
        if self.method().parse::<Method>().is_err() {
            return Err(format!("invalid method {:?}: expected one such as HEAD", self.method()));
        }
        for (name, value) in &self.headers {
            HeaderName::try_from(name).map_err(|_| format!("invalid header name {name:?}"))?;
            HeaderValue::try_from(value).map_err(|_| format!("invalid header {name}: it has a control character"))?;
        }
        self.tls_server_name.as_deref().map_or(Ok(()), validate_server_name)
    }

    fn is_get_or_head(&self) -> bool {
        ["GET", "HEAD"].contains(&self.method())
    }

    fn effect(&self) -> Effect {
        // A port for another protocol could take the body of any request for commands.
        if self.is_get_or_head() && self.body.is_empty() {
            Effect::Read
        } else {
            Effect::Write
        }
    }

    fn method(&self) -> &str {
        self.method.as_deref().unwrap_or("GET")
    }

    fn scheme_and_default_port(&self) -> (&'static str, u16) {
        if self.uses_tls { ("https", 443) } else { ("http", 80) }
    }
}

/// A request of a probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpTarget {
    pub(super) host: String,
    pub(super) port: u16,
    pub(super) path: String,
    pub(super) options: HttpOptions,
}

impl HttpTarget {
    /// Parses a URL, whose host may be empty.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let uri: Uri = percent_encode(text.as_bytes(), NOT_IN_URLS).to_string().parse().ok()?;
        let authority = uri.authority()?;
        let (credentials, address) = authority.as_str().rsplit_once('@').unzip();
        let options = HttpOptions {
            uses_tls: uri.scheme_str().filter(|it| ["http", "https"].contains(it))? == "https",
            basic_auth: credentials.map(basic_auth),
            ..HttpOptions::default()
        };
        let port = if address.unwrap_or(authority.as_str()).trim_end_matches(':') == authority.host() {
            options.scheme_and_default_port().1
        } else {
            authority.port_u16().filter(|&port| port > 0)?
        };
        Some(Self {
            host: authority.host().trim_matches(['[', ']']).into(),
            port,
            path: (uri.query()).map_or_else(|| uri.path().into(), |query| format!("{}?{query}", uri.path())),
            options,
        })
    }

    fn address(&self) -> String {
        host_port(&self.host, self.port.into())
    }

    fn to_request(&self) -> Result<Request<String>, http::Error> {
        let options = &self.options;
        let mut request = Request::builder().method(options.method()).uri(&self.path);
        for (name, value) in &options.headers {
            request = request.header(name, value);
        }
        let mut request = request.body(options.body.clone())?;
        let needs_length = [Method::POST, Method::PUT, Method::PATCH].contains(request.method());
        let headers = request.headers_mut();
        // The body alone determines the framing.
        headers.remove(header::CONTENT_LENGTH);
        headers.remove(header::TRANSFER_ENCODING);
        if needs_length {
            headers.insert(header::CONTENT_LENGTH, options.body.len().into());
        }
        let address = self.address();
        let default_port = format!(":{}", options.scheme_and_default_port().1);
        let host = address.strip_suffix(&default_port).unwrap_or(&address);
        headers.entry(header::HOST).or_insert(host.try_into()?);
        headers
            .entry(header::USER_AGENT)
            .or_insert(HeaderValue::from_static(USER_AGENT));
        headers
            .entry(header::ACCEPT)
            .or_insert(HeaderValue::from_static(ACCEPT));
        if let Some(value) = &options.basic_auth {
            headers.entry(header::AUTHORIZATION).or_insert(value.try_into()?);
        }
        Ok(request)
    }

    async fn send(&self, dialer: &Dialer, presents_certificate: bool, body_deadline: Instant) -> Result<Parts, String> {
        let request = self.to_request().map_err(log_and_map_error("invalid address"))?;
        let stream = limit_input(
            dialer.connect(&self.address(), self.options.effect()).await?,
            INPUT_MAX_BYTES,
        );
        if !self.options.uses_tls {
            return exchange(stream, request, body_deadline).await;
        }
        let handshake = Handshake {
            server_name: self.options.tls_server_name.as_ref().unwrap_or(&self.host),
            skip_verify: self.options.tls_skip_verify,
            presents_certificate,
            is_http2: false,
        };
        let over_tls = async { exchange(dialer.handshake(stream, handshake).await?, request, body_deadline).await };
        // The state of TLS is large, and would otherwise be part of every check's task.
        Box::pin(over_tls).await
    }

    /// Returns the request that follows a redirect.
    fn redirect(self, status: StatusCode, location: &[u8]) -> Option<Self> {
        let (scheme, _) = self.options.scheme_and_default_port();
        let base = format!("{scheme}://{}{}", self.address(), repair(&self.path));
        let mut location = percent_encode(location, NOT_IN_URLS).to_string();
        if UriReferenceStr::new(&location).is_err() {
            location = repair(&location);
        }
        let url = UriReferenceStr::new(&location)
            .ok()?
            .resolve_against(UriAbsoluteStr::new(&base).ok()?);
        let next = Self::parse(&url.to_string())?;
        let mut options = self.options;
        // Any header may be a credential, so none goes to another host, or from HTTPS to HTTP.
        if !next.host.eq_ignore_ascii_case(&self.host) || (options.uses_tls && !next.options.uses_tls) {
            options.headers.clear();
            options.basic_auth = None;
            options.tls_server_name = None;
        }
        if ![StatusCode::TEMPORARY_REDIRECT, StatusCode::PERMANENT_REDIRECT].contains(&status) {
            options.method.take_if(|method| method != "HEAD");
            options.body.clear();
        }
        options.uses_tls = next.options.uses_tls;
        options.basic_auth = next.options.basic_auth.or(options.basic_auth);
        Some(Self { options, ..next })
    }
}

/// Encodes brackets, and each `%` that starts no escape.
fn repair(text: &str) -> String {
    static PERCENT: LazyLock<Regex> =
        LazyLock::new(|| Regex::new("%([[:xdigit:]]{2})?").expect("the pattern is valid"));
    let text = PERCENT.replace_all(text, |it: &Captures<'_>| {
        format!("%{}", it.get(1).map_or("25", |it| it.as_str()))
    });
    percent_encode(text.as_bytes(), BRACKETS).to_string()
}

fn basic_auth(credentials: &str) -> String {
    let mut bytes: Vec<u8> = percent_decode_str(credentials).collect();
    bytes.extend((!credentials.contains(':')).then_some(b':'));
    format!("Basic {}", BASE64_STANDARD.encode(bytes))
}

/// Succeeds if the request, after any redirects, gets a 2xx status. A body that hasn't ended by `body_deadline` doesn't
/// change the result.
pub(super) async fn run(
    dialer: &Dialer,
    address: &str,
    path: &str,
    options: &HttpOptions,
    body_deadline: Instant,
) -> Result<(), String> {
    let mut target = HttpTarget::parse(&format!("http://{address}{path}")).ok_or("invalid address")?;
    target.options = options.clone();
    let first_host = target.host.clone();
    let mut presents_certificate = options.is_get_or_head();
    for _ in 0..REQUESTS_MAX {
        // Like the other credentials, the certificate doesn't follow a redirect to another host.
        presents_certificate &= target.host.eq_ignore_ascii_case(&first_host);
        let Parts { status, headers, .. } = target.send(dialer, presents_certificate, body_deadline).await?;
        match (status.as_u16(), headers.get(header::LOCATION)) {
            (200..=299, _) => return Ok(()),
            (301..=303 | 307 | 308, Some(location)) if !options.disable_redirects => {
                target = target.redirect(status, location.as_bytes()).ok_or("invalid redirect")?;
            }
            (status, _) => return Err(format!("http {status}")),
        }
    }
    Err("too many redirects".into())
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    request: Request<String>,
    body_deadline: Instant,
) -> Result<Parts, String> {
    // Go's client, which Consul uses, tolerates these headers.
    let handshake = hyper::client::conn::http1::Builder::new()
        .allow_obsolete_multiline_headers_in_responses(true)
        .allow_spaces_after_header_name_in_responses(true)
        .ignore_invalid_headers_in_responses(true)
        .max_headers(RESPONSE_HEADERS_MAX)
        .max_buf_size(RESPONSE_MAX_BYTES.into())
        .handshake(TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.map_err(log_and_map_error("http error"))?;
    let response = async {
        let (head, mut body) = sender.send_request(request).await?.into_parts();
        let discard = async { while let Some(Ok(_)) = body.frame().await {} };
        let _ = timeout_at(body_deadline, discard).await;
        Ok(head)
    };
    tokio::pin!(response);
    // Poll the connection future too, because it drives the I/O. Once it completes, `response` is ready, possibly with
    // an error.
    let response: hyper::Result<Parts> = tokio::select! {
        response = &mut response => response,
        _ = connection => response.await,
    };
    response.map_err(|error| match error.is_parse_too_large() {
        true => "http headers too large".into(),
        false => log_and_map_error("no http response")(error),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_stay_with_their_host_and_tls() {
        let mut first = HttpTarget::parse("https://user:p%40ss@web/a/b?c").unwrap();
        assert_eq!(first.options.basic_auth.as_deref(), Some("Basic dXNlcjpwQHNz"));
        first.options.headers.push(("X-Key".into(), "secret".into()));
        for (location, url, has_credentials) in [
            ("../d e#f", "web:443/d%20e", true),
            ("?d[]=<e>%", "web:443/a/b?d%5B%5D=%3Ce%3E%25", true),
            ("?d", "web:443/a/b?d", true),
            ("//other/", "other:443/", false),
            ("http://web", "web:80/", false),
        ] {
            let next = first.clone().redirect(StatusCode::FOUND, location.as_bytes()).unwrap();
            assert_eq!(next.address() + &next.path, url);
            let request = next.to_request().unwrap();
            for name in ["authorization", "x-key"] {
                assert_eq!(request.headers().contains_key(name), has_credentials, "{location}");
            }
        }
        assert_eq!(first.redirect(StatusCode::FOUND, b"ftp://web/"), None);
    }
}
