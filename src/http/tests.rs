//! Tests of everything that happens before a request reaches the gRPC service. The node isn't started, so a request
//! that gets that far fails with `NOT_READY`. `tests/clients` tests the API against a cluster.

use std::{collections::BTreeSet, fs, io::Write as _};

use futures_util::stream;
use http::StatusCode;
use proptest::prelude::*;
use serde_json::Value;

use super::{
    routes::{ROUTES, WATCHES_PATH},
    *,
};
use crate::wire::descriptor_pool;

const JSON: (&str, &str) = ("content-type", "application/json");
const NOT_READY: StatusCode = StatusCode::SERVICE_UNAVAILABLE;

/// The unary RPCs that have no REST endpoint.
const ONLY_AT_GRPC_PATH: [&str; 22] = [
    "Cluster/ConfirmSnapshot",
    "Auth/CreateToken", // for operators, who have `roster auth`
    "Auth/ListTokens",
    "Auth/UpdateToken",
    "Auth/RevokeToken",
    "Auth/SetAnonymousAccess",
    "Auth/GetAuthStatus",
    "Auth/LookUpTokens", // for agents
    "Auth/GetTokenCutoffs",
    "Cluster/PromoteMembers", // for operators, who have `roster cluster`
    "Cluster/RemoveMember",
    "Cluster/TransferLeadership",
    "Cluster/ChangeSettings",   // for operators, who have `roster cluster settings`
    "Cluster/GetStateHash",     // for tests
    "Cluster/ListMembers",      // `/v1/cluster` includes the members
    "History/ListKeyVersions",  // for `roster kv` and the web UI
    "History/EraseKeyVersions", // for `roster kv`
    "History/ListKeysAt",       // for `roster kv` and the web UI
    "Registry/SetRule",         // for `roster drain`, `roster split` and the web UI
    "Registry/ClearRule",
    "Registry/ListRules",
    "Registry/BatchRegister", // for programs, which don't need REST endpoints
];

/// Sends a request such as `GET /v1/node`. Returns the status, and the message if the response is a JSON error.
async fn send(request_line: &str, headers: &[(&str, &str)], body: impl Into<Body>) -> (StatusCode, String) {
    let (method, uri) = request_line.split_once(' ').unwrap();
    let request = Request::builder().method(method).uri(uri);
    let request = headers
        .iter()
        .fold(request, |request, (name, value)| request.header(*name, *value));
    let port = ClientPort::new(
        Api::default(),
        Router::new(),
        AllowedHosts::parse(["roster.example"]).unwrap(),
        Budget::new(1),
        Mounts::new(Vec::new()).expect("the built-in mount is valid"),
    );
    let response = port.oneshot(request.body(body.into()).unwrap()).await.unwrap();
    let status = response.status();
    let body = axum::body::to_bytes(Body::new(response.into_body()), usize::MAX)
        .await
        .unwrap();
    let json: Value = serde_json::from_slice(&body).unwrap_or_default();
    (status, json["message"].as_str().unwrap_or_default().to_owned())
}

#[test]
fn every_unary_call_has_a_rest_endpoint() {
    let covered: BTreeSet<_> = ROUTES
        .iter()
        .filter(|route| route.action.response.is_none() && route.path != WATCHES_PATH)
        .map(|route| route.action.rpc)
        .chain(ONLY_AT_GRPC_PATH)
        .map(String::from)
        .collect();
    let methods = descriptor_pool()
        .services()
        .flat_map(|service| service.methods().collect::<Vec<_>>());
    let unary = methods.filter(|method| !method.is_server_streaming());
    let names = unary.map(|method| format!("{}/{}", method.parent_service().name(), method.name()));
    assert_eq!(covered, names.collect());
}

#[test]
fn every_ui_file_is_embedded() {
    let directory = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src/http/ui")).unwrap();
    let on_disk: BTreeSet<_> = directory
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    assert_eq!(on_disk, ui::FILES.iter().map(|(name, _)| (*name).to_owned()).collect());
}

#[test]
fn openapi_document_has_comments_and_no_dangling_references() {
    let text = String::from_utf8(openapi::document().into()).unwrap();
    let document: Value = serde_json::from_str(&text).unwrap();
    let zone = &document["components"]["schemas"]["Instance"]["properties"]["zone"]["description"];
    assert!(
        zone.as_str().unwrap().starts_with("The zone within the region"),
        "{zone}"
    );
    for rest in text.split(r##""$ref":"#"##).skip(1) {
        let pointer = rest.split('"').next().unwrap();
        assert!(document.pointer(pointer).is_some(), "{pointer}");
    }
}

#[tokio::test]
async fn errors_name_the_invalid_part() {
    #[rustfmt::skip] // a table is easier to read with one case per row
    let cases = [
        ("GET /v1/service", "", 404, "path: no such URL"),
        ("GET /ui/../Cargo.toml", "", 404, "path: no such URL"),
        ("POST /v1/node", "", 405, "method: not allowed for this URL; use GET"),
        ("GET /v1/services/web?zome=a", "", 400, "zome: unknown parameter; expected namespace"),
        ("GET /v1/services/web?serving=maybe", "", 400, "serving: must be true or false"),
        ("GET /v1/services/web?status=fine", "", 400, "status: invalid status"),
        ("GET /v1/services/web?max-age=1s", "", 400, "max-age: requires the stale parameter"),
        ("GET /v1/services/web?page-size=1&page-size=2", "", 400, "page-size: must not be given more than once"),
        ("GET /v1/services/%ff", "", 400, "path: must be UTF-8"),
        ("GET /v1/instances?service=a&prefix=a", "", 400, "prefix: cannot be used with service"),
        ("GET /v1/services?stale&max-age=18446744073709551615s1000ms", "", 400, "max-age: invalid duration"),
        ("GET /v1/prometheus?port=%00", "", 400, "port: must be"),
        ("GET /v1/leases/x", "", 400, "lease: invalid lease id"),
        ("GET /v1/key", "", 400, "key: is required"),
        ("GET /v1/keys?prefix=%0a", "", 400, "prefix: must not contain control characters"),
        ("GET /v1/locks?prefix=a&page-token=Yg", "", 400, "page-token: must be the nextPageToken"),
        ("GET /v1/key/versions?key=a&page-token=-1", "", 400, "page-token: must be the nextPageToken"),
        ("PUT /v1/services/web/a?ttl=soon", "{}", 400, "ttl: invalid duration"),
        ("PUT /v1/services/web/a?ttl=3s&permanent", "{}", 400, "query: must have at most one of"),
        ("PUT /v1/services/web/a", r#"{"ports":[{"number":"x"}]}"#, 400, "ports[0].number: "),
        ("PUT /v1/services/web/a", r#"{"adress":"x"}"#, 400, "body: unrecognized field name 'adress'"),
        ("PUT /v1/services/web/a", r#"{"key":{"id":"b"}}"#, 400, "key: must match the URL"),
        ("PUT /v1/services/web/a", "{} {}", 400, "body: trailing characters"),
        ("DELETE /v1/services/web/a", r#"{"incarnation":1}"#, 400, "body: must be empty"),
        ("POST /roster.v1.Registry/Nothing", "", 404, "path: no such URL"),
        ("POST /roster.v1.Registry/Watch", "", 501, "streaming calls need gRPC"),
    ];
    for (request, body, status, message) in cases {
        let response = send(request, &[JSON], body).await;
        assert!(
            response.0 == status && response.1.starts_with(message),
            "{request} {body}: {response:?}"
        );
    }
}

#[tokio::test]
async fn requests_that_need_no_preflight_cannot_write() {
    for request in [
        "POST /v1/services/web",
        "POST /v1/leases?ttl=5s",
        "POST /roster.v1.Registry/Deregister",
    ] {
        for content_type in [
            "text/plain",
            "application/x-www-form-urlencoded",
            "application/grpc",
            "text/plain; application/json",
        ] {
            let (status, _) = send(request, &[("content-type", content_type)], "{}").await;
            assert_eq!(status, StatusCode::UNSUPPORTED_MEDIA_TYPE, "{request} {content_type}");
        }
        assert_eq!(
            send(request, &[], "{}").await.0,
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "{request}"
        );
        assert_eq!(send(request, &[JSON], "{}").await.0, NOT_READY, "{request}");
    }
}

#[tokio::test]
async fn only_known_hosts_are_served() {
    for host in ["127.0.0.1:7400", "[::1]:7400", "localhost", "Roster.Example.:80"] {
        assert_eq!(send("GET /", &[("host", host)], "").await.0, StatusCode::OK, "{host}");
    }
    // The node doesn't know the members yet, so it can't rule out that these host names belong to members.
    for host in ["evil.example", "127.0.0.1.evil.example", "localhost.evil.example"] {
        assert_eq!(send("GET /", &[("host", host)], "").await.0, NOT_READY, "{host}");
    }
}

#[tokio::test(start_paused = true)]
async fn body_is_limited_in_size_and_time() {
    let (status, _) = send("PUT /v1/services/web/a", &[], vec![b' '; 3 << 20]).await;
    assert_eq!(status, StatusCode::PAYLOAD_TOO_LARGE);
    let endless = Body::from_stream(stream::pending::<Result<Bytes, Infallible>>());
    assert_eq!(
        send("PUT /v1/services/web/a", &[], endless).await.0,
        StatusCode::REQUEST_TIMEOUT
    );
}

#[tokio::test]
async fn compressed_body_is_limited_after_decompression() {
    for (size, status) in [(1 << 20, NOT_READY), (3 << 20, StatusCode::PAYLOAD_TOO_LARGE)] {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        write!(encoder, "{{}}{}", " ".repeat(size)).unwrap();
        let headers = [JSON, ("content-encoding", "gzip")];
        assert_eq!(
            send("POST /roster.v1.Registry/List", &headers, encoder.finish().unwrap())
                .await
                .0,
            status
        );
    }
}

/// Generates JSON with the API's field names and extreme values.
fn hostile_json() -> impl Strategy<Value = Value> {
    let names = descriptor_pool()
        .all_messages()
        .flat_map(|message| message.fields().collect::<Vec<_>>());
    let name = prop::sample::select(names.map(|field| field.json_name().to_owned()).collect::<Vec<_>>());
    let text =
        r"-?[0-9]{1,21}(\.[0-9]{0,12})?s?|[0-9]{4}-[01][0-9]-[0-3][0-9]T[0-2][0-9]:00:[056]0(Z|\+99:99)|\PC{0,8}";
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        any::<f64>().prop_map(Value::from),
        text.prop_map(Value::from),
    ];
    leaf.prop_recursive(3, 12, 3, move |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..3).prop_map(Value::from),
            prop::collection::vec((name.clone(), inner), 0..2).prop_map(Value::from_iter),
        ]
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn any_request_gets_an_error_with_a_message(
        route in 0..ROUTES.len(),
        segment in "[a-z0-9%._-]{1,6}",
        query in prop::collection::vec((any::<prop::sample::Index>(), "[0-9]{0,21}[a-z%:=+]{0,5}"), 0..3),
        (field, value) in (any::<prop::sample::Index>(), hostile_json()),
    ) {
        let route = &ROUTES[route];
        let path = route.path.replace("{service}", &segment).replace("{id}", &segment).replace("{lease}", &segment);
        let params = route.action.params.iter().copied().flatten();
        let names: Vec<_> = params.map(|param| param.name).chain(["x"]).collect();
        let query: Vec<_> = query.iter().map(|(name, value)| format!("{}={value}", name.get(&names))).collect();
        let body = route.body.map_or_else(String::new, |message| {
            let message = descriptor_pool().get_message_by_name(&format!("roster.v1.{message}")).unwrap();
            let fields: Vec<_> = message.fields().collect();
            serde_json::json!({ field.get(&fields).json_name(): value }).to_string()
        });
        let request = format!("{} {path}?{}", route.method, query.join("&"));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let (status, message) = runtime.block_on(send(&request, &[JSON], body));
        prop_assert!([StatusCode::BAD_REQUEST, NOT_READY].contains(&status), "{status} {message}");
        prop_assert!(!message.is_empty());
    }
}
