//! The part of Consul's HTTP API that registers and discovers services. `docs/use/agent.md` lists the differences.

mod catalog;
mod input;
mod output;
mod params;

use std::{
    convert::Infallible,
    io,
    sync::{Arc, LazyLock},
    time::Duration,
};

use axum::body::{Body, to_bytes};
use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, header, request::Parts};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use serde_json::{Map, Value as Json, json};
use tokio::time::timeout;
use tracing::Instrument as _;

pub use self::input::fuzz_parsers;
use self::{
    catalog::Read,
    output::JsonResponse,
    params::{DATACENTER, Params},
};
use super::{
    connection::{Connection, EvictionGuard, READ_TIMEOUT, REQUEST_MAX_BYTES},
    context::Context,
    error::{Error, Result},
    local::{CheckStatus, ExistingChecks, remote_host, unknown_id_error},
    memory,
};
use crate::{
    allowed_hosts::requested_host,
    budget::Budget,
    wire::{text::truncate, v1},
};

/// The version that the agent reports to clients, which use it to choose between old and new URLs.
const VERSION: &str = "1.17.0";
/// The idle timeout of a connection. The value is deliberately not a multiple of any common heartbeat interval, because
/// a request fails if it arrives just as the connection is being closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(337);
const HEADERS_MAX_BYTES: usize = 32 << 10;
const CONCURRENT_WRITES_MAX: usize = 1_024;

/// The Consul client on a connection. Services are tracked per client host, as if each host ran its own Consul agent.
struct Caller {
    context: Arc<Context>,
    host: String,
    /// The default address of the host's services.
    address: String,
    eviction_guard: Mutex<Option<EvictionGuard>>,
}

pub(super) async fn serve(connection: Connection, context: Arc<Context>) -> io::Result<()> {
    let is_local =
        connection.peer.is_loopback() || connection.stream.local_addr()?.ip().to_canonical() == connection.peer;
    let (host, address) = if is_local {
        (context.config.name.clone(), context.config.address.clone())
    } else {
        (remote_host(connection.peer), connection.peer.to_string())
    };
    let eviction_guard = Mutex::new(connection.eviction_guard);
    let caller = Arc::new(Caller {
        context,
        host,
        address,
        eviction_guard,
    });
    let service = service_fn(move |request: Request<Incoming>| {
        let span = tracing::debug_span!(
            target: "roster::agent::consul",
            "consul",
            method = %request.method(),
            path = request.uri().path()
        );
        let caller = Arc::clone(&caller);
        let respond = async move {
            let (head, body) = caller.respond(request).await.into_parts();
            Ok::<_, Infallible>(match memory::reserve_body(body) {
                Ok(body) => Response::from_parts(head, Body::from(body)),
                Err(error) => text_response(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).map(Body::from),
            })
        };
        respond.instrument(span)
    });
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .max_buf_size(HEADERS_MAX_BYTES);
    let result = builder.serve_connection(TokioIo::new(connection.stream), service).await;
    result.map_err(io::Error::other)
}

impl Caller {
    async fn respond(self: Arc<Self>, request: Request<Incoming>) -> Response<Vec<u8>> {
        let (head, body) = request.into_parts();
        match requested_host(&head) {
            Ok(Some(host)) if !self.context.config.allowed_hosts.contains(&host) => {
                let advice = format!("use an IP address, or start the agent with --allowed-host {host}");
                return text_response(StatusCode::FORBIDDEN, format!("host {host:?} is not allowed: {advice}"));
            }
            Ok(_) => {}
            Err(reason) => return text_response(StatusCode::BAD_REQUEST, format!("Host: {reason}")),
        }
        let Ok(Ok(body)) = timeout(READ_TIMEOUT, to_bytes(Body::new(body), REQUEST_MAX_BYTES)).await else {
            let limits = format!("at most {REQUEST_MAX_BYTES} bytes within {} s", READ_TIMEOUT.as_secs());
            return text_response(
                StatusCode::BAD_REQUEST,
                format!("cannot read the request body: expected {limits}"),
            );
        };
        self.eviction_guard.lock().take();
        // Only PUT can write. Browsers send a CORS preflight before a cross-origin PUT, so a web page can't forge one.
        if ![Method::GET, Method::PUT].contains(&head.method) {
            return text_response(StatusCode::METHOD_NOT_ALLOWED, "expected GET or PUT".into());
        }
        if ["/v1/acl/", "/v1/agent/token/"]
            .iter()
            .any(|prefix| head.uri.path().starts_with(prefix))
        {
            return text_response(StatusCode::UNAUTHORIZED, "ACL support disabled".into());
        }
        match self.route(head, body).await {
            Ok(reply) => json_response(reply),
            Err(error @ Error::NotFound(_)) => text_response(StatusCode::NOT_FOUND, error.to_string()),
            Err(error) if error.is_temporary() => text_response(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
            Err(error) if error.is_not_allowed() => text_response(StatusCode::FORBIDDEN, error.to_string()),
            Err(error) => text_response(StatusCode::BAD_REQUEST, error.to_string()),
        }
    }

    async fn route(self: Arc<Self>, head: Parts, body: Bytes) -> Result<JsonResponse> {
        let params = Params::parse(head.uri.query().unwrap_or_default())?;
        let path = percent_decode_str(head.uri.path()).decode_utf8_lossy().into_owned();
        if head.method == Method::GET {
            return self.read(&path, &params).await;
        }
        // A write changes both the agent and the registry, so it runs to completion even if the client disconnects.
        static WRITES: LazyLock<Budget> = LazyLock::new(|| Budget::new(CONCURRENT_WRITES_MAX));
        let permit = WRITES.acquire(None, 1).await;
        // Run on the main runtime, so that probes started by this write don't time out when the adapter is busy.
        let runtime = self.context.main_runtime.clone();
        let write = async move {
            let _permit = permit;
            self.write(&path, &params, &body)
                .await
                .map(|()| JsonResponse::default())
        };
        runtime.spawn(write.in_current_span()).await?
    }

    async fn write(&self, path: &str, params: &Params, body: &[u8]) -> Result<()> {
        let (services, host) = (&self.context.local, self.host.as_str());
        let note = |name| truncate(params.first(name).unwrap_or_default()).to_owned();
        let maintenance = || match params.first("enable") {
            Some(_) => Ok(params.flag("enable")?.then(|| note("reason"))),
            None => Err(Error::Invalid("the `enable` parameter is required".into())),
        };
        match segments(path)[..] {
            ["agent", "service", "register"] => {
                let registration = input::parse_service(body, &self.address).map_err(Error::Invalid)?;
                let existing = if params.flag("replace-existing-checks")? {
                    ExistingChecks::Replace
                } else {
                    ExistingChecks::Keep
                };
                services.register(host, registration, existing).await
            }
            ["agent", "service", "deregister", id] => services.deregister(host, id).await,
            ["agent", "service", "maintenance", id] => services.set_maintenance(host, Some(id), maintenance()?).await,
            ["agent", "maintenance"] => services.set_maintenance(host, None, maintenance()?).await,
            ["agent", "check", "register"] => {
                let (service_id, spec) = input::parse_check(body, &self.address).map_err(Error::Invalid)?;
                services.add_check(host, service_id.as_deref(), spec).await
            }
            ["agent", "check", "deregister", id] => services.remove_check(host, id).await,
            ["agent", "check", "pass", id] => {
                services
                    .update_check(host, id, CheckStatus::Passing, note("note"))
                    .await
            }
            ["agent", "check", "warn", id] => {
                services
                    .update_check(host, id, CheckStatus::Warning, note("note"))
                    .await
            }
            ["agent", "check", "fail", id] => {
                services
                    .update_check(host, id, CheckStatus::Critical, note("note"))
                    .await
            }
            ["agent", "check", "update", id] => {
                let (status, output) = input::parse_check_update(body).map_err(Error::Invalid)?;
                services.update_check(host, id, status, truncate(&output).into()).await
            }
            _ => Err(unsupported("PUT", path)),
        }
    }

    async fn read(&self, path: &str, params: &Params) -> Result<JsonResponse> {
        let (context, name) = (&self.context, self.host.as_str());
        let read = match segments(path)[..] {
            ["health", "service", service] => Read::HealthService(service.into()),
            ["health", "checks", service] => Read::HealthChecks(service.into()),
            ["health", "node", node] => Read::HealthNode(node.into()),
            ["health", "state", state] => Read::HealthState(state.into()),
            ["catalog", "service", service] => Read::Service(service.into()),
            // Roster has no service mesh, so Consul Connect queries return no instances.
            ["health" | "catalog", "connect", _] => Read::Service(String::new()),
            ["catalog", "services"] => Read::Services,
            ["catalog", "nodes"] => Read::Nodes,
            ["catalog", "datacenters"] => return Ok(json!([DATACENTER]).into()),
            ["status", "leader"] => return Ok(json!(self.leader_and_peers().await?.0).into()),
            ["status", "peers"] => return Ok(json!(self.leader_and_peers().await?.1).into()),
            ["agent", "self"] => return Ok(self.describe_agent().await.into()),
            ["agent", "members"] => return Ok(json!([self.member(params.flag("wan")?)]).into()),
            _ if path == "/readyz" => return context.backend.view.ensure_recent().map(|()| json!("ready").into()),
            _ if path == "/" => return Ok(json!("Roster agent, serving Consul's API under /v1/").into()),
            ["agent", "services"] => return Ok(Json::from(self.local_services()).into()),
            ["agent", "service", id] => {
                return Ok(self
                    .local_services()
                    .remove(id)
                    .ok_or_else(|| unknown_id_error("service", id))?
                    .into());
            }
            ["agent", "checks"] => {
                return Ok(context.local.with_host(name, |host| {
                    let checks = host
                        .all_checks()
                        .map(|(service, check)| output::local_check(name, service, check));
                    let owners = host
                        .services
                        .values()
                        .map(|service| (Some(service), &service.maintenance));
                    let owners = owners.chain([(None, &host.maintenance)]);
                    let drains = owners.filter_map(|(service, reason)| {
                        Some(output::maintenance_check(name, service, reason.as_ref()?))
                    });
                    let checks = checks.chain(drains).map(|check| (check.check_id.clone(), json!(check)));
                    checks.collect::<Json>().into()
                }));
            }
            _ => return Err(unsupported("GET", path)),
        };
        catalog::serve(context, read, params).await
    }

    fn local_services(&self) -> Map<String, Json> {
        self.context.local.with_host(&self.host, |host| {
            let services = host.services.iter();
            services
                .map(|(id, service)| (id.clone(), output::local_service(&service.definition)))
                .collect()
        })
    }

    fn member(&self, with_datacenter: bool) -> Json {
        let name = if with_datacenter {
            format!("{}.{DATACENTER}", self.host)
        } else {
            self.host.clone()
        };
        json!({ "Name": name, "Addr": self.address, "Port": 0, "Status": 1, "Tags": { "dc": DATACENTER } })
    }

    async fn describe_agent(&self) -> Json {
        // The leader is unknown if no node responds.
        let (leader, _) = self.leader_and_peers().await.unwrap_or_default();
        json!({
            "Config": { "Datacenter": DATACENTER, "NodeName": self.host, "Server": false, "Version": VERSION },
            "Member": self.member(false), "Stats": { "consul": { "leader_addr": leader } },
            "Meta": { "roster-version": env!("CARGO_PKG_VERSION") }, "DebugConfig": {}, "Coord": {}, "xDS": null,
        })
    }

    /// Returns the leader's peer address (empty if there is no leader) and the peer addresses of all members.
    async fn leader_and_peers(&self) -> Result<(String, Vec<String>)> {
        let v1::ListMembersResponse { header, members, .. } = self.context.backend.client.members().await?;
        let leader = header.unwrap_or_default().leader;
        let leader = members.iter().find(|member| member.name == leader);
        let leader = leader.map(|member| member.peer_address.clone()).unwrap_or_default();
        Ok((leader, members.into_iter().map(|member| member.peer_address).collect()))
    }
}

/// Returns the segments after `/v1/`. The fourth is an id, which may contain slashes.
fn segments(path: &str) -> Vec<&str> {
    path.strip_prefix("/v1/").unwrap_or_default().splitn(4, '/').collect()
}

/// Returns an error with status 400, because clients interpret a 404 as a missing key or service.
fn unsupported(method: &str, path: &str) -> Error {
    let supported = "Roster implements only the service, check and health parts of Consul's API";
    Error::Invalid(format!("{method} {} is not supported: {supported}", truncate(path)))
}

fn text_response(status: StatusCode, text: String) -> Response<Vec<u8>> {
    let mut response = Response::new(text.into_bytes());
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("text/plain; charset=utf-8"),
    );
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

fn json_response(JsonResponse { body, index }: JsonResponse) -> Response<Vec<u8>> {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    if let Some((index, age)) = index {
        headers.insert("x-consul-index", index.into());
        headers.insert("x-consul-knownleader", HeaderValue::from_static("true"));
        headers.insert(
            "x-consul-lastcontact",
            u64::try_from(age.as_millis()).unwrap_or(u64::MAX).into(),
        );
    }
    response
}
