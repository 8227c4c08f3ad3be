//! The route table for the REST endpoints. It is used to route requests, to reject unknown parameters, and to generate
//! the `GET /` response and the OpenAPI document.

use axum::{body::Body, response::Response};
use http::{Method, StatusCode, request::Parts};
use roster_api::input::text_file;

use super::{
    ClientPort,
    body::read_body,
    browser,
    call::{Action, Call},
    drains,
    error::{Error, Result},
    events, history, keys,
    media_types::accepts,
    params::{self, *},
    prometheus, reads, service_metrics, writes,
};

pub(super) const PROMETHEUS_PATH: &str = "/v1/prometheus";
pub(super) const SERVICE_METRICS_PATH: &str = "/v1/service-metrics";
/// The only route that always responds with a stream.
pub(super) const WATCHES_PATH: &str = "/v1/watches";

const NAMESPACES: &[Param] = &[NAMESPACE, ALL_NAMESPACES];
const SERVICES: &[Param] = &[SERVICE, PREFIX];
const FILTERS: &[Param] = &[SERVING, STATUS, ZONE, REGION, VERSION, ADDRESS, TAG, META, DC];
const READ: &[Param] = &[STALE, MAX_AGE, MIN_REVISION];
const PAGE: &[Param] = &[PAGE_SIZE, PAGE_TOKEN];
/// The query parameters of a stream. `stale` is accepted but ignored, because a stream always reads the node's local
/// state.
const STREAM: &[Param] = &[STALE, MAX_AGE, PROGRESS_INTERVAL];
const REGISTER: &[Param] = &[NAMESPACE, TTL, LEASE, PERMANENT, EXPECT];

pub(super) struct Route {
    pub(super) method: Method,
    /// The path, with placeholders in braces.
    pub(super) path: &'static str,
    /// The OpenAPI operation id, which generated clients use as the method name.
    pub(super) operation_id: &'static str,
    pub(super) summary: &'static str,
    pub(super) action: Action,
    /// The name of the request body's message type, or `None` if the request has no body.
    pub(super) body: Option<&'static str>,
    /// The action to use instead of `action` if the client accepts server-sent events.
    pub(super) stream: Option<Action>,
}

macro_rules! action {
    ($rpc:literal, $handler:path, $params:expr) => {
        action!(@ $rpc, None, $handler, $params)
    };
    ($rpc:literal => $response:literal, $handler:path, $params:expr) => {
        action!(@ $rpc, Some($response), $handler, $params)
    };
    (@ $rpc:literal, $response:expr, $handler:path, $params:expr) => {
        Action {
            rpc: $rpc,
            response: $response,
            handler: |call| Box::pin($handler(call)),
            params: &$params,
        }
    };
}

#[rustfmt::skip] // a table is easier to read with few lines per row
pub(super) static ROUTES: [Route; 37] = [
    route(Method::GET, "/v1/services", "listServices", "List the services, with their counts by status",
        action!("Registry/ListServices", reads::list_services, [&[ONLY_READABLE], NAMESPACES, READ, PAGE]))
        .with_stream(action!("Registry/WatchServices", events::watch_services, [&[ONLY_READABLE], NAMESPACES, STREAM])),
    route(Method::GET, "/v1/services/{service}", "listServiceInstances", "List the instances of a service",
        action!("Registry/List", reads::list_instances, [NAMESPACES, FILTERS, READ, PAGE]))
        .with_stream(action!("Registry/Watch", events::watch_instances, [NAMESPACES, FILTERS, STREAM, &[AFTER]])),
    route(Method::POST, "/v1/services/{service}", "registerWithNewId", "Register an instance with a generated id",
        action!("Registry/Register", writes::register, [REGISTER]))
        .with_body("Instance"),
    route(Method::GET, "/v1/services/{service}/{id}", "getInstance", "Get an instance",
        action!("Registry/Get", reads::instance, [&[NAMESPACE], READ])),
    route(Method::PUT, "/v1/services/{service}/{id}", "register", "Register an instance; repeat to renew its lease",
        action!("Registry/Register", writes::register, [REGISTER]))
        .with_body("Instance"),
    route(Method::PATCH, "/v1/services/{service}/{id}", "update",
        "Change the status, weight, version, tags or metadata",
        action!("Registry/Update", writes::update, [&[NAMESPACE, EXPECT]]))
        .with_body("UpdateRequest"),
    route(Method::DELETE, "/v1/services/{service}/{id}", "deregister", "Remove an instance",
        action!("Registry/Deregister", writes::deregister, [&[NAMESPACE, EXPECT, INCARNATION, LEASE, FAILURE, OVERDUE]])),
    route(Method::PUT, "/v1/services/{service}/{id}/drain", "drain", "Drain an instance, whatever status it reports",
        action!("Registry/Drain", drains::drain, [&[NAMESPACE]])),
    route(Method::DELETE, "/v1/services/{service}/{id}/drain", "undrain", "End a drain",
        action!("Registry/Undrain", drains::undrain, [&[NAMESPACE]])),
    route(Method::GET, "/v1/services/{service}/{id}/watchers", "countWatchers",
        "Count the watchers that have seen a revision",
        action!("Registry/CountWatchers", drains::count_watchers, [&[NAMESPACE, SEEN_REVISION]])),
    route(Method::GET, "/v1/drains", "listDrains", "List the drains, including those of removed instances",
        action!("Registry/ListDrains", drains::list, [NAMESPACES, &[DRAINED_SERVICE], READ, PAGE])),
    route(Method::GET, "/v1/instances", "listInstances", "List the instances of several or all services",
        action!("Registry/List", reads::list_instances, [SERVICES, NAMESPACES, &[ONLY_READABLE], FILTERS, READ, PAGE]))
        .with_stream(action!("Registry/Watch", events::watch_instances,
            [SERVICES, NAMESPACES, FILTERS, STREAM, &[AFTER, ONLY_READABLE]])),
    route(Method::POST, WATCHES_PATH, "watchMany", "Run several watches on one stream of server-sent events",
        action!("Registry/WatchMany", events::watch_many, []))
        .with_stream(action!("Registry/WatchMany", events::watch_many, []))
        .with_body("WatchManyRequests"),
    route(Method::GET, "/v1/namespaces", "listNamespaces", "List the namespaces",
        action!("Registry/ListNamespaces", reads::list_namespaces, [&[ONLY_READABLE], READ, PAGE])),
    route(Method::GET, "/v1/changes", "listChanges", "List the recent changes of a service or an instance",
        action!("Registry/ExplainInstance", reads::changes, [&[NAMESPACE, CHANGED_SERVICE, CHANGED_ID, LIMIT]])),
    route(Method::GET, "/v1/timeline", "listTimeline", "List the changes of services, keys and the cluster",
        action!("History/ListTimeline", history::list_timeline,
            [&[SINCE, AUTHOR, TIMELINE_NAMESPACE, TIMELINE_SERVICE, CHANGED_ID, KEY_PREFIX, TIMELINE_AFTER], READ, PAGE])),
    route(Method::GET, "/v1/history/{service}", "explainService", "List a service's removals of the last 72 hours",
        action!("History/ExplainService", history::explain_service, [&[NAMESPACE], READ])),
    route(Method::GET, "/v1/watchers/{service}", "listWatchers", "List the watchers of a service",
        action!("History/ListWatchers", history::list_watchers, [&[NAMESPACE]])),
    route(Method::GET, "/v1/lost", "listLostServices", "List the services whose last instance has expired or failed",
        action!("History/ListLostServices", history::list_lost, [&[ONLY_READABLE], NAMESPACES, READ, PAGE])),
    route(Method::DELETE, "/v1/lost/{service}", "dismissLostService", "Stop reporting a service as lost",
        action!("History/DismissLostService", history::dismiss, [&[NAMESPACE]])),
    route(Method::GET, "/v1/leases", "listLeases", "List the leases",
        action!("Leases/ListLeases", reads::list_leases, [&[LATE], READ, PAGE])),
    route(Method::POST, "/v1/leases", "grantLease", "Grant a lease that instances can share",
        action!("Leases/GrantLease", writes::grant_lease, [&[TTL, NEW_LEASE_ID]])),
    route(Method::GET, "/v1/leases/{lease}", "getLease", "Get a lease, and list the instances attached to it",
        action!("Leases/GetLease", reads::lease, [READ, PAGE])),
    route(Method::PUT, "/v1/leases/{lease}", "renewLease", "Renew a lease; 404 if it no longer exists",
        action!("Leases/Renew", writes::renew_lease, [])),
    route(Method::DELETE, "/v1/leases/{lease}", "revokeLease", "Revoke a lease and remove its instances",
        action!("Leases/RevokeLease", writes::revoke_lease, [])),
    route(Method::GET, "/v1/leases/{lease}/keys", "listLeaseKeys", "List the stored keys of a lease",
        action!("etcdserverpb.Lease/LeaseTimeToLive" => "LeaseKeyList", keys::list::lease_keys, [PAGE])),
    route(Method::GET, "/v1/keys", "listKeys", "List the stored keys, with a preview of each value",
        action!("etcdserverpb.KV/Range" => "KeyList", keys::list::keys, [&[KEY_PREFIX, FOLDERS, STALE], PAGE])),
    route(Method::GET, "/v1/key", "getKey", "Get a key with its value",
        action!("etcdserverpb.KV/Range" => "KeyLookup", keys::list::key, [&[KEY, STALE]])),
    route(Method::GET, "/v1/key/versions", "listKeyVersions", "List the recent versions of a key",
        action!("etcdserverpb.Watch/Watch" => "KeyHistory", keys::history::versions,
            [&[KEY, REVISION, STALE], PAGE])),
    route(Method::GET, "/v1/locks", "listLocks", "List locks and elections, with their holders and waiters",
        action!("etcdserverpb.KV/Range" => "LockList", keys::locks::locks, [&[KEY_PREFIX, STALE], PAGE])),
    route(Method::GET, "/v1/cluster", "getCluster", "Get the status of all nodes",
        action!("Cluster/GetClusterStatus", reads::empty_request, [])),
    route(Method::GET, "/v1/node", "getNode", "Get the status of this node",
        action!("Cluster/GetNodeStatus", reads::empty_request, [])),
    route(Method::GET, "/v1/datacenters", "listDatacenters", "Get this node's mirrors of other datacenters",
        action!("Datacenters/ListDatacenters", reads::empty_request, [])),
    route(Method::GET, "/v1/caller", "getCaller", "Get the permissions of the request's token",
        action!("Auth/GetCaller", reads::empty_request, [])),
    route(Method::GET, "/v1/settings", "getSettings", "Get the replicated settings",
        action!("Cluster/GetSettings", reads::settings, [READ])),
    route(Method::GET, PROMETHEUS_PATH, "listPrometheusTargets", "List targets for Prometheus",
        action!("Registry/List", prometheus::targets, [SERVICES, NAMESPACES, FILTERS, READ, &[PORT]])),
    route(Method::GET, SERVICE_METRICS_PATH, "getServiceMetrics", "Get each service's health as metrics for Prometheus",
        action!("Registry/ListServices", service_metrics::get, [NAMESPACES, READ])),
];

const fn route(
    method: Method,
    path: &'static str,
    operation_id: &'static str,
    summary: &'static str,
    action: Action,
) -> Route {
    Route {
        method,
        path,
        operation_id,
        summary,
        action,
        body: None,
        stream: None,
    }
}

impl Route {
    const fn with_body(mut self, message: &'static str) -> Self {
        self.body = Some(message);
        self
    }

    const fn with_stream(mut self, action: Action) -> Self {
        self.stream = Some(action);
        self
    }

    /// Returns the values of the placeholders, or `None` if `path` doesn't match.
    fn match_path<'a>(&self, path: &'a str) -> Option<Vec<&'a str>> {
        let (mut segments, mut values) = (path.split('/'), Vec::new());
        for pattern in self.path.split('/') {
            match segments.next()? {
                segment if pattern.starts_with('{') && !segment.is_empty() => values.push(segment),
                segment if segment == pattern => {}
                _ => return None,
            }
        }
        segments.next().is_none().then_some(values)
    }
}

pub(super) async fn serve(port: ClientPort, head: Parts, body: Body) -> Result<Response> {
    let (route, path_values) = find(&head)?;
    if route.method == Method::POST {
        browser::require_json(&head)?;
    }
    let action = match &route.stream {
        _ if !accepts(&head.headers, events::MEDIA_TYPE) => &route.action,
        Some(stream) => stream,
        None if accepts(&head.headers, "application/json") => &route.action,
        None => {
            let error = Error::invalid(
                "Accept",
                "only lists of services and instances are available as streams",
            );
            return Err(error.with_status(StatusCode::NOT_ACCEPTABLE));
        }
    };
    let query = Query::parse(head.uri.query().unwrap_or_default(), action.params)?;
    let body = read_body(&port.api, &head, body).await?;
    if route.body.is_none() && !text_file::decode(&body).is_ok_and(|text| matches!(text.trim_ascii(), "" | "{}")) {
        return Err(Error::invalid(
            "body",
            "must be empty for this URL; use query parameters, such as ?ttl=30s for a lease",
        ));
    }
    let call = Call {
        api: port.api,
        event_streams: port.event_streams,
        mounts: port.mounts,
        action,
        path_values,
        query,
        headers: head.headers,
        body,
    };
    (action.handler)(call).await
}

/// Returns the route of a request, and the decoded values of its placeholders.
fn find(head: &Parts) -> Result<(&'static Route, Vec<String>)> {
    let method = if head.method == Method::HEAD {
        &Method::GET
    } else {
        &head.method
    };
    let mut other_methods = Vec::new();
    for route in &ROUTES {
        match route.match_path(head.uri.path()) {
            Some(values) if route.method == method => {
                let values = values.into_iter().map(|value| params::decode("path", value));
                return Ok((route, values.collect::<Result<_>>()?));
            }
            Some(_) => other_methods.push(route.method.clone()),
            None => {}
        }
    }
    if other_methods.is_empty() {
        return Err(Error::unknown_path());
    }
    Err(Error::method_not_allowed(&other_methods))
}

/// Returns the response to `GET /` for clients other than browsers.
pub(super) fn index() -> String {
    let line = |method: &str, path: &str, summary: &str| format!("{method:<7}{path:<38}{summary}\n");
    let mut text = format!("Roster {}\n\n", env!("CARGO_PKG_VERSION"));
    text += &line("GET", "/ui/", "The web UI");
    text.extend(
        ROUTES
            .iter()
            .map(|route| line(route.method.as_str(), route.path, route.summary)),
    );
    text += &line("GET", "/v1/openapi.json", "The OpenAPI specification");
    text += &line("POST", "/roster.v1.SERVICE/METHOD", "Any unary gRPC call, as JSON");
    text += &line(
        "POST",
        "/v3/SERVICE/METHOD",
        "etcd's JSON gateway, such as /v3/kv/range",
    );
    text += &line(
        "GET",
        "/livez, /readyz, /metrics",
        "Liveness, readiness and metrics of this node",
    );
    text + "\nTo follow a list of services or instances, send `Accept: text/event-stream`.\n"
}
