//! Maps HTTP requests to reads and writes, and their results to responses.

use std::{
    collections::BTreeMap,
    io,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use http::{HeaderName, HeaderValue, Request, Response, StatusCode, header, request::Parts};
use hyper::body::Incoming;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use tracing::Instrument as _;

use super::{
    authorize::{check_request, log_hidden_vip, password},
    catalog::Query,
    encoding::Encoding,
    input::parse_registration,
    instance_info::{InstanceStatus, Name},
    output::{self, Format},
    record,
    state::{State, with_catalog},
    write::{Edit, Writer},
};
use crate::{
    agent::{
        backend::Access,
        consul_model::service_name,
        error::{Error, Result},
        limits::{
            connection::{Connection, EvictionGuard, REQUEST_MAX_BYTES},
            shared_body::SharedBody,
        },
        protocol::Protocol,
        shared::{
            audit::audit,
            context::Context,
            http_server::{self, metrics_response, read_body, reject_host, text_response, typed_response},
        },
    },
    model::Role,
    query::decode_pairs,
    throttle::Throttle,
    wire::text::truncate,
};

type Reply = Response<SharedBody>;

pub(in crate::agent) async fn serve(
    connection: Connection,
    context: Arc<Context>,
    state: Arc<State>,
) -> io::Result<()> {
    let eviction_guard = Mutex::new(connection.eviction_guard);
    let is_tls = connection.stream.is_tls();
    let handle = |request: Request<Incoming>| {
        let span = tracing::debug_span!(
            target: "roster::agent::eureka",
            "eureka",
            method = %request.method(),
            path = request.uri().path()
        );
        let respond = async {
            let (head, body) = request.into_parts();
            let mut access = Access::anonymous(&context.config.policy);
            let result = match reject_host(&head, is_tls, &context.config.allowed_hosts) {
                Some(response) => Ok(response),
                None => respond(&context, &state, &eviction_guard, &mut access, &head, body).await,
            };
            let response = result.unwrap_or_else(|error| {
                let method = format_args!("{} {}", head.method, head.uri.path());
                let is_audited = audit(Protocol::Eureka, connection.peer, &access, method, &error);
                // A 404 is how a client learns that it has to register again.
                if !is_audited && head.uri.path() != "/readyz" && !matches!(error, Error::NotFound(_)) {
                    log_rejection(&head, &error.to_string());
                }
                error_response(&error)
            });
            context.counts.eureka_responses.record(response.status());
            response
        };
        respond.instrument(span)
    };
    http_server::serve(connection.stream, handle).await
}

/// Leaves the caller's identity in `access`, for the audit log.
async fn respond(
    context: &Arc<Context>,
    state: &Arc<State>,
    eviction_guard: &Mutex<Option<EvictionGuard>>,
    access: &mut Access,
    head: &Parts,
    body: Incoming,
) -> Result<Reply> {
    let body = read_body(body, REQUEST_MAX_BYTES).await?;
    let segments = head.uri.path().split('/').filter(|segment| !segment.is_empty());
    let decoded = segments
        .map(|segment| utf8(percent_decode_str(segment).collect()))
        .collect::<Result<Vec<_>>>()?;
    let segments = Vec::from_iter(decoded.iter().map(String::as_str));
    match (head.method.as_str(), &segments[..]) {
        ("GET", ["metrics"]) => Ok(metrics_response(context)),
        ("GET", ["readyz"]) => context
            .ensure_ready()
            .map(|()| text_response(StatusCode::OK, "ready".into())),
        ("GET", ["actuator", "health"]) => Ok(health_response(context.ensure_ready().is_ok())),
        (method, ["eureka", "v2", path @ ..] | ["eureka", path @ ..]) => {
            if let Some(password) = password(head) {
                *access = context.backend.log_in(&context.config.policy, &password).await?;
            }
            context.admit(Protocol::Eureka, access)?;
            eviction_guard.lock().take();
            let role = if matches!(method, "GET" | "HEAD") {
                Role::Read
            } else {
                Role::Write
            };
            check_request(context, access, role, path)?;
            require_imported(context, path)?;
            match (method, path) {
                ("GET" | "HEAD", _) => read(context, state, access, head, path).await,
                ("POST", ["apps", app]) => register(context, access, head, app, &body).await,
                (_, ["apps", app, id, rest @ ..]) => {
                    let name = Name::new(app, id);
                    write(&Writer { context, access, name }, head, rest).await?;
                    Ok(empty_response(StatusCode::OK))
                }
                _ => Err(unsupported(head)),
            }
        }
        _ => Err(unsupported(head)),
    }
}

fn require_imported(context: &Context, path: &[&str]) -> Result<()> {
    let (import, namespace) = (&context.config.import, &context.config.namespace);
    import.require(match path {
        ["apps", app, ..] if path != ["apps", "delta"] => {
            import.has_ignoring_case(namespace.as_str(), &service_name(app))
        }
        _ => import.overlaps_namespace(namespace),
    })
}

async fn read(
    context: &Arc<Context>,
    state: &Arc<State>,
    access: &Access,
    head: &Parts,
    path: &[&str],
) -> Result<Reply> {
    let format = if header_text(head, &header::ACCEPT).contains("json") {
        Format::Json
    } else {
        Format::Xml
    };
    let query = match *path {
        ["apps"] => Query::All,
        ["apps", "delta"] => Query::Delta,
        ["apps", app] => Query::Application(app.into()),
        ["apps", app, id] => {
            let snapshot = context.backend.snapshot()?;
            let found = record::find(&snapshot, &context.config.namespace, &Name::new(app, id));
            let found = found.filter(|it| access.allows_instance(Role::Read, it.key()));
            let body = found.map(|it| output::instance(format, &context.config.policy, it));
            return Ok(read_response(format, Encoding::Identity, body.map(Vec::from)));
        }
        ["instances", id] => Query::Instance(id.into()),
        ["vips", vip] => Query::Vip(vip.into()),
        ["svips", vip] => Query::SecureVip(vip.into()),
        _ => return Err(unsupported(head)),
    };
    let encoding = if query.is_shared() {
        Encoding::accepted_by(&header_text(head, &header::ACCEPT_ENCODING))
    } else {
        Encoding::Identity
    };
    let access = access.clone();
    let body = with_catalog(context, state, move |catalog, policy| {
        catalog.answer(&query, format, encoding, policy, &access)
    })
    .await??;
    Ok(read_response(format, encoding, body))
}

async fn register(context: &Context, access: &Access, head: &Parts, app: &str, body: &[u8]) -> Result<Reply> {
    // A web page can't send these types to another origin without a CORS preflight, so it can't forge a registration.
    let format = match header_text(head, &header::CONTENT_TYPE)
        .split(';')
        .next()
        .map(str::trim)
    {
        Some("application/json") => Format::Json,
        Some("application/xml" | "text/xml") => Format::Xml,
        _ => {
            let reason = "invalid Content-Type: expected application/json or application/xml";
            log_rejection(head, reason);
            return Ok(text_response(StatusCode::UNSUPPORTED_MEDIA_TYPE, reason.into()));
        }
    };
    let now_ms = UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_millis()
        .try_into()
        .unwrap_or(0);
    let info = parse_registration(body, format, now_ms).map_err(Error::Invalid)?;
    let name = Name::new(app, &info.name.id);
    if name != info.name {
        return Err(Error::Invalid(format!(
            "invalid app {:?}: the URL has {:?}",
            truncate(&info.name.app),
            truncate(app)
        )));
    }
    Writer { context, access, name }.register(&info).await?;
    log_hidden_vip(&context.config, &info);
    Ok(empty_response(StatusCode::NO_CONTENT))
}

async fn write(writer: &Writer<'_>, head: &Parts, path: &[&str]) -> Result<()> {
    let mut params = BTreeMap::new();
    for (name, value) in decode_pairs(head.uri.query().unwrap_or_default()) {
        if !name.is_empty() || !value.is_empty() {
            params.entry(utf8(name)?).or_insert(utf8(value)?);
        }
    }
    let last_dirty_ms = params
        .get("lastDirtyTimestamp")
        .map(|text| text.parse::<i64>())
        .transpose();
    let last_dirty_ms = last_dirty_ms.map_err(|error| Error::Invalid(format!("invalid lastDirtyTimestamp: {error}")));
    let status_or =
        |default| InstanceStatus::parse(params.get("value").map_or(default, String::as_str)).map_err(Error::Invalid);
    match (head.method.as_str(), path) {
        ("PUT", []) => writer.renew(last_dirty_ms?).await,
        ("DELETE", []) => writer.cancel().await,
        ("PUT", ["status"]) => writer.edit(&Edit::SetOverride(status_or("")?), last_dirty_ms?).await,
        ("DELETE", ["status"]) => {
            writer
                .edit(&Edit::RemoveOverride(status_or("UNKNOWN")?), last_dirty_ms?)
                .await
        }
        ("PUT", ["metadata"]) => writer.edit(&Edit::Metadata(params), None).await,
        _ => Err(unsupported(head)),
    }
}

fn utf8(bytes: Vec<u8>) -> Result<String> {
    String::from_utf8(bytes).map_err(|_| Error::Invalid("invalid URL: expected percent-encoded UTF-8".into()))
}

/// Returns the values of a header in lower case.
fn header_text(head: &Parts, name: &HeaderName) -> String {
    let values = head
        .headers
        .get_all(name)
        .iter()
        .filter_map(|value| value.to_str().ok());
    Vec::from_iter(values).join(",").to_ascii_lowercase()
}

/// Returns an error with status 400, because clients interpret a 404 as a missing instance.
fn unsupported(head: &Parts) -> Error {
    let advice = "docs/use/eureka.md lists the requests that the agent serves under /eureka/";
    Error::Invalid(format!(
        "{} {} is not supported: {advice}",
        head.method,
        truncate(head.uri.path())
    ))
}

fn read_response(format: Format, encoding: Encoding, body: Option<Vec<u8>>) -> Reply {
    let Some(mut body) = body else {
        return empty_response(StatusCode::NOT_FOUND);
    };
    body.shrink_to_fit();
    let mut response = typed_response(format.content_type(), body);
    if encoding == Encoding::Gzip {
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        headers.insert(header::VARY, HeaderValue::from_static("Accept-Encoding"));
    }
    response
}

/// Answers like a Eureka server that runs on Spring Boot.
fn health_response(is_ready: bool) -> Reply {
    let (status, body) = if is_ready {
        (StatusCode::OK, r#"{"status":"UP"}"#)
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, r#"{"status":"DOWN"}"#)
    };
    let mut response = typed_response(Format::Json.content_type(), body.into());
    *response.status_mut() = status;
    response
}

/// Java's clients only log the status.
fn log_rejection(head: &Parts, reason: &str) {
    static LOG: Throttle = Throttle::with_burst(Duration::from_secs(10), 20);
    if let Some(omitted) = LOG.admit() {
        tracing::warn!(
            target: "roster::agent::eureka",
            method = ?truncate(head.method.as_str()),
            path = ?truncate(head.uri.path()),
            ?reason,
            omitted_before = (omitted > 0).then_some(omitted),
            "rejecting a Eureka request"
        );
    }
}

fn empty_response(status: StatusCode) -> Reply {
    let mut response = Reply::default();
    *response.status_mut() = status;
    response
}

fn error_response(error: &Error) -> Reply {
    let status = match error {
        // Older versions of Spring parse any body as an instance, and then fail instead of registering again.
        Error::NotFound(_) => return empty_response(StatusCode::NOT_FOUND),
        Error::NoToken | Error::UnknownToken => {
            let mut response = text_response(StatusCode::UNAUTHORIZED, error.to_string());
            let challenge = HeaderValue::from_static("Basic realm=\"Roster\"");
            response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
            return response;
        }
        Error::TooLarge(_) => StatusCode::PAYLOAD_TOO_LARGE,
        _ if error.is_temporary() => StatusCode::SERVICE_UNAVAILABLE,
        _ if error.is_not_allowed() => StatusCode::FORBIDDEN,
        _ => StatusCode::BAD_REQUEST,
    };
    text_response(status, error.to_string())
}
