//! Consul's HTTP API for services, checks, keys and sessions. `docs/use/consul.md` lists the differences.

pub(super) mod cache;
mod caller_node;
mod catalog;
mod catalog_write;
pub(in crate::agent) mod config_dir;
pub(in crate::agent) mod data_dir;
mod filter;
mod fuzz;
mod input;
mod json_writer;
pub(super) mod kv;
mod local_read;
mod local_write;
mod members;
mod output;
mod params;
mod query;
mod remote_read;
mod render;
pub(super) mod replacement;
mod scheduling;
mod token;
mod weights;

use std::{io, net::IpAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, header, request::Parts};
use hyper::body::Incoming;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use serde_json::{Value as Json, json};
use tracing::Instrument as _;

pub use self::fuzz::fuzz_parsers;
use self::{
    cache::ResponseCache,
    input::{CatalogDeregistration, CatalogRegistration},
    kv::keeper::SessionKeeper,
    local_read::{HealthOf, LocalRead},
    local_write::LocalWrite,
    output::JsonResponse,
    params::Params,
    query::Query,
    replacement::IssuedIndexes,
    token::Access,
};
pub use self::{catalog_write::instance_from_consul, output::instance_to_consul};
use crate::{
    agent::{
        backend,
        consul_model::{CheckStatus, NodeRef},
        error::{Error, Result},
        limits::{
            budgets::CONSUL_WRITES,
            connection::{Connection, EvictionGuard, REQUEST_MAX_BYTES},
            shared_body::SharedBody,
        },
        protocol::Protocol,
        shared::{
            audit::audit,
            context::Context,
            http_server::{self, metrics_response, read_body, reject_host, text_response},
            metrics,
        },
    },
    wire::{text::truncate, v1},
};

/// The version that the agent reports to clients, which use it to choose between old and new URLs.
const VERSION: &str = "1.17.0";
/// A node names the last leader that it knew. Once the agent's view is this old, that leader has no quorum.
const LEADER_AGE_MAX: Duration = Duration::from_secs(10);

/// The Consul client on a connection. Services are tracked per client host, as if each host ran its own Consul agent.
struct Caller {
    context: Arc<Context>,
    session_keeper: Arc<SessionKeeper>,
    cache: Arc<ResponseCache>,
    indexes: Arc<IssuedIndexes>,
    peer: IpAddr,
    is_tls: bool,
    host: String,
    /// The default address of the host's services.
    address: String,
    is_remote: bool,
    may_run_scripts: bool,
    eviction_guard: Mutex<Option<EvictionGuard>>,
}

pub(super) async fn serve(
    connection: Connection,
    context: Arc<Context>,
    session_keeper: Arc<SessionKeeper>,
    cache: Arc<ResponseCache>,
    indexes: Arc<IssuedIndexes>,
) -> io::Result<()> {
    let is_local =
        connection.peer.is_loopback() || connection.stream.local_addr()?.ip().to_canonical() == connection.peer;
    let (host, address) = if is_local {
        (
            context.config.name.clone(),
            context.config.identity.node().address.clone(),
        )
    } else if context.config.shared_node {
        (context.config.name.clone(), connection.peer.to_string())
    } else {
        (
            caller_node::node_name(&context, connection.peer),
            connection.peer.to_string(),
        )
    };
    let eviction_guard = Mutex::new(connection.eviction_guard);
    let caller = Arc::new(Caller {
        is_remote: !is_local,
        may_run_scripts: is_local && context.config.enable_script_checks,
        context,
        session_keeper,
        cache,
        indexes,
        peer: connection.peer,
        is_tls: connection.stream.is_tls(),
        host,
        address,
        eviction_guard,
    });
    let respond = move |request: Request<Incoming>| {
        let span = tracing::debug_span!(
            target: "roster::agent::consul",
            "consul",
            method = %request.method(),
            path = request.uri().path()
        );
        let caller = Arc::clone(&caller);
        let respond = async move {
            let response = Arc::clone(&caller).respond(request).await;
            caller.context.counts.consul_responses.record(response.status());
            response
        };
        respond.instrument(span)
    };
    http_server::serve(connection.stream, respond).await
}

impl Caller {
    async fn respond(self: Arc<Self>, request: Request<Incoming>) -> Response<SharedBody> {
        let (head, body) = request.into_parts();
        if let Some(response) = reject_host(&head, self.is_tls, &self.context.config.allowed_hosts) {
            return response;
        }
        let is_for_keys = kv::has_route(head.uri.path());
        let max_bytes = if is_for_keys {
            kv::BODY_MAX_BYTES
        } else {
            REQUEST_MAX_BYTES
        };
        let body = match read_body(body, max_bytes).await {
            Ok(body) => body,
            Err(Error::TooLarge(reason)) if !is_for_keys => return text_response(StatusCode::BAD_REQUEST, reason),
            Err(error) => return error_response(&error),
        };
        let mut access = backend::Access::anonymous(&self.context.config.policy);
        let result = self.authenticate_and_route(&head, body, &mut access).await;
        result.unwrap_or_else(|error| {
            let method = format_args!("{} {}", head.method, head.uri.path());
            audit(Protocol::Consul, self.peer, &access, method, &error);
            error_response(&error)
        })
    }

    /// Leaves the caller's identity in `access`, for the audit log.
    async fn authenticate_and_route(
        self: &Arc<Self>,
        head: &Parts,
        body: Bytes,
        access: &mut backend::Access,
    ) -> Result<Response<SharedBody>> {
        let context = &self.context;
        match (&head.method, head.uri.path()) {
            (&Method::GET, "/metrics") => return Ok(metrics_response(context)),
            (&Method::GET, "/readyz") => {
                return context.ensure_ready().map(|()| json_response(json!("ready").into()));
            }
            _ => {}
        }
        let params = Params::parse(head.uri.query().unwrap_or_default())?;
        let secret = token::presented(head, &params);
        if let Some(list) = token::empty_list(&context.config, head, &params, secret) {
            return Ok(json_response(JsonResponse {
                index: Some((1, Duration::ZERO)),
                ..list.into()
            }));
        }
        let is_for_keys = kv::has_route(head.uri.path());
        // The node would refuse a list as a whole, so the agent needs the grants for it.
        let is_left_to_node = is_for_keys
            && !context.config.policy.checks_passwords()
            && secret.is_some_and(token::is_from_roster)
            && !kv::lists_keys(head, &params, &body);
        let is_public = token::is_public(&context.config, head, secret);
        if !is_left_to_node && !is_public {
            *access = token::log_in(context, secret).await?;
            context.admit(Protocol::Consul, access)?;
        }
        // A caller that may do nothing else must not hold a connection against those that have a token.
        if !is_public || access.require_login().is_ok() {
            self.eviction_guard.lock().take();
        }
        let (access, body) = (&*access, &body);
        let dispatch = |params| async move {
            if is_for_keys {
                let keeper = &self.session_keeper;
                Box::pin(kv::serve(
                    context,
                    keeper,
                    &self.host,
                    access,
                    head,
                    params,
                    body.clone(),
                ))
                .await
            } else {
                self.route(head, params, body.clone(), access.clone()).await
            }
        };
        let route = async {
            if head.method != Method::GET {
                return dispatch(params).await;
            }
            let (backend, uri) = (&context.backend, &head.uri);
            self.indexes.serve(backend, &self.host, uri, params, dispatch).await
        };
        tokio::select! {
            biased;
            result = route => result,
            error = access.ended(), if head.method == Method::GET => Err(error),
        }
    }

    async fn route(
        self: &Arc<Self>,
        head: &Parts,
        params: Params,
        body: Bytes,
        caller: backend::Access,
    ) -> Result<Response<SharedBody>> {
        // Only PUT can write. Browsers send a CORS preflight before a cross-origin PUT, so a web page can't forge one.
        if ![Method::GET, Method::PUT].contains(&head.method) {
            return Ok(text_response(
                StatusCode::METHOD_NOT_ALLOWED,
                "expected GET or PUT".into(),
            ));
        }
        if ["/v1/acl/", "/v1/agent/token/"]
            .iter()
            .any(|prefix| head.uri.path().starts_with(prefix))
        {
            return Ok(text_response(StatusCode::UNAUTHORIZED, "ACL support disabled".into()));
        }
        let path = percent_decode_str(head.uri.path()).decode_utf8_lossy().into_owned();
        let namespace = self.context.config.namespace.clone();
        let access = Access { namespace, caller };
        if head.method == Method::GET {
            return self.read(head, &path, &params, access).await.map(json_response);
        }
        if !access.caller.has_token() {
            access.require_write_on_all()?;
        }
        // A write changes both the agent and the registry, so it runs to completion even if the client disconnects.
        let permit = CONSUL_WRITES.acquire(None, 1).await;
        // Run on the main runtime, so that probes started by this write don't time out when the adapter is busy.
        let (runtime, caller) = (&self.context.main_runtime, Arc::clone(self));
        let write = async move {
            let _permit = permit;
            access.caller.require_login()?;
            caller.write(&path, &params, &body, &access).await
        };
        runtime.spawn(write.in_current_span()).await?.map(json_response)
    }

    async fn write(&self, path: &str, params: &Params, body: &[u8], access: &Access) -> Result<JsonResponse> {
        let context = &self.context;
        let topology = context.backend.topology();
        topology.require_local(params.first("dc"))?;
        let local = LocalWrite {
            context,
            access,
            host: &self.host,
            address: &self.address,
            is_remote: self.is_remote,
            may_run_scripts: self.may_run_scripts,
        };
        let note = params.first("note").unwrap_or_default();
        match segments(path)[..] {
            ["agent", "service", "register"] => local.register_service(body, params).await?,
            ["agent", "service", "deregister", id] => local.deregister_service(id).await?,
            ["agent", "service", "maintenance", id] => local.set_maintenance(Some(id), params).await?,
            ["agent", "maintenance"] => local.set_maintenance(None, params).await?,
            ["agent", "check", "register"] => local.register_check(body).await?,
            ["agent", "check", "deregister", id] => local.deregister_check(id).await?,
            ["agent", "check", "pass", id] => local.update_check(id, CheckStatus::Passing, note).await?,
            ["agent", "check", "warn", id] => local.update_check(id, CheckStatus::Warning, note).await?,
            ["agent", "check", "fail", id] => local.update_check(id, CheckStatus::Critical, note).await?,
            ["agent", "check", "update", id] => {
                let (status, output) = input::parse_check_update(body).map_err(Error::Invalid)?;
                local.update_check(id, status, &output).await?;
            }
            ["agent", "force-leave", name] => members::force_leave(context, access, name).await?,
            ["agent", "reload"] => {
                access.require_write_on_all()?;
                config_dir::reload(context).await?;
            }
            ["catalog", "register"] => {
                let request = CatalogRegistration::parse(body).map_err(Error::Invalid)?;
                topology.require_local(request.datacenter.as_deref())?;
                catalog_write::register(context, access, &request).await?;
                return Ok(json!(true).into());
            }
            ["catalog", "deregister"] => {
                let request = CatalogDeregistration::parse(body).map_err(Error::Invalid)?;
                topology.require_local(request.datacenter.as_deref())?;
                catalog_write::deregister(context, access, &request).await?;
                return Ok(json!(true).into());
            }
            _ => return Err(unsupported("PUT", path)),
        }
        Ok(JsonResponse::default())
    }

    async fn read(&self, head: &Parts, path: &str, params: &Params, access: Access) -> Result<JsonResponse> {
        let context = &self.context;
        if let Some(query) = Query::parse(path, params, &self.host)? {
            return catalog::serve(context, Arc::clone(&self.cache), query, params, access).await;
        }
        let topology = context.backend.topology();
        if path == "/v1/catalog/datacenters" {
            topology.find(params.first("dc"))?;
            return Ok(json!(topology.names()?).into());
        }
        topology.require_local(params.first("dc"))?;
        let local = LocalRead {
            datacenter: topology.local.clone(),
            context: Arc::clone(context),
            host: self.host.clone(),
            access,
        };
        match segments(path)[..] {
            ["status", "leader"] => Ok(json!(self.leader_and_peers().await?.0).into()),
            ["status", "peers"] => Ok(json!(self.leader_and_peers().await?.1).into()),
            ["agent", "self"] => Ok(self.describe_agent().await.into()),
            ["agent", "metrics"] if params.first("format") == Some("prometheus") => Ok(JsonResponse {
                body: metrics::page(context).encode().into_bytes().into(),
                is_text: true,
                ..JsonResponse::default()
            }),
            ["agent", "metrics"] => Ok(metrics::consul_summary(context).into()),
            ["agent", "members"] => Ok(members::list(context, &local.access, self.node(), params)?.into()),
            _ if path == "/" => Ok(json!("Roster agent, serving Consul's API under /v1/").into()),
            ["agent", "services"] => local.services(params).await,
            ["agent", "checks"] => local.checks(params).await,
            ["agent", "service", "deregister" | "maintenance", _] => {
                Err(Error::Invalid("expected the method PUT".into()))
            }
            ["agent", "service", ref id @ ..] => local.service(&id.join("/"), params).await,
            ["agent", "health", "service", subject] => match subject.split_once('/') {
                Some(("id", id)) => local.health(HealthOf::Id(id), wants_text(head, params)),
                Some(("name", name)) => local.health(HealthOf::Name(name), wants_text(head, params)),
                _ => Err(unsupported("GET", path)),
            },
            _ => Err(unsupported("GET", path)),
        }
    }

    fn datacenter(&self) -> String {
        self.context.backend.topology().local.to_string()
    }

    fn node(&self) -> NodeRef<'_> {
        let own = self.context.config.identity.node();
        NodeRef {
            id: if own.name == self.host { &own.id } else { "" },
            ..NodeRef::new(&self.host, &self.address)
        }
    }

    async fn describe_agent(&self) -> Json {
        // The leader is unknown if no node responds.
        let (leader, _) = self.leader_and_peers().await.unwrap_or_default();
        let mut metadata = self.context.config.identity.node_of(&self.host).metadata.clone();
        metadata.insert("roster-version".into(), env!("CARGO_PKG_VERSION").into());
        json!({
            "Config": {
                "Datacenter": self.datacenter(), "PrimaryDatacenter": self.datacenter(), "NodeName": self.host,
                "NodeID": self.node().id, "Server": false, "Version": VERSION, "Revision": "roster",
            },
            "Member": members::describe(&self.context, self.node(), members::ALIVE),
            "Stats": { "consul": { "leader_addr": leader } },
            "Meta": metadata, "DebugConfig": {}, "Coord": {}, "xDS": null,
        })
    }

    /// Returns the leader's peer address (empty if there is no leader) and the peer addresses of all members.
    async fn leader_and_peers(&self) -> Result<(String, Vec<String>)> {
        let v1::ListMembersResponse { header, members, .. } = self.context.backend.members().await?;
        let leader = header.unwrap_or_default().leader;
        let age = self.context.backend.snapshot().ok().and_then(|it| it.age());
        let has_quorum = age.is_none_or(|age| age < LEADER_AGE_MAX);
        let leader = members.iter().find(|member| member.name == leader && has_quorum);
        let leader = leader.map(|member| member.peer_address.clone()).unwrap_or_default();
        Ok((leader, members.into_iter().map(|member| member.peer_address).collect()))
    }
}

/// Returns the segments after `/v1/`. The fourth is an id, which may contain slashes.
fn segments(path: &str) -> Vec<&str> {
    path.strip_prefix("/v1/").unwrap_or_default().splitn(4, '/').collect()
}

fn wants_text(head: &Parts, params: &Params) -> bool {
    let accept = head.headers.get(header::ACCEPT);
    params.first("format") == Some("text") || accept.is_some_and(|value| value.as_bytes().starts_with(b"text/plain"))
}

/// Returns an error with status 400, because clients interpret a 404 as a missing key or service.
fn unsupported(method: &str, path: &str) -> Error {
    let advice = match segments(path)[..] {
        ["agent", "leave"] => "stop or restart the agent's process instead",
        ["agent", "monitor"] => "read the agent's log instead",
        ["snapshot"] => "use `roster snapshot` instead",
        ["operator", ..] | ["agent", "join", ..] => "use `roster cluster` instead",
        _ => "docs/use/consul.md lists the parts of Consul's API that Roster has",
    };
    Error::Invalid(format!("{method} {} is not supported: {advice}", truncate(path)))
}

fn error_response(error: &Error) -> Response<SharedBody> {
    let status = match error {
        Error::NotFound(_) => StatusCode::NOT_FOUND,
        Error::TooLarge(_) => StatusCode::PAYLOAD_TOO_LARGE,
        _ if error.is_temporary() => StatusCode::INTERNAL_SERVER_ERROR,
        _ if error.is_not_allowed() => StatusCode::FORBIDDEN,
        _ => StatusCode::BAD_REQUEST,
    };
    // Consul's clients recognize these starts.
    let start = match error {
        Error::UnknownToken => "ACL not found: ",
        Error::NoToken | Error::NoGrant(_) => "Permission denied: ",
        _ => "",
    };
    text_response(status, format!("{start}{error}"))
}

fn json_response(reply: JsonResponse) -> Response<SharedBody> {
    let JsonResponse {
        status,
        body,
        is_text,
        index,
        content_hash,
    } = reply;
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let headers = response.headers_mut();
    let content_type = if is_text {
        "text/plain; charset=utf-8"
    } else {
        "application/json"
    };
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    if let Some(hash) = content_hash.and_then(|hash| hash.try_into().ok()) {
        headers.insert("x-consul-contenthash", hash);
    }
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
