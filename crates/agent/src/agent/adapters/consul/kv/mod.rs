//! Consul's KV store, transactions and sessions, on top of Roster's stored keys and leases (docs/design/keys.md).

mod authorize;
mod call;
mod commit;
mod entry;
pub(in crate::agent) mod keeper;
mod key_routes;
mod operation;
mod query;
mod session;
mod session_routes;

use bytes::Bytes;
use http::{HeaderValue, Method, StatusCode, header, request::Parts};
use percent_encoding::percent_decode_str;

use self::{
    call::{Call, Reply, text},
    keeper::SessionKeeper,
};
use super::{params::Params, token};
use crate::{
    agent::{
        backend::Access,
        error::{Error, Result},
        shared::context::Context,
    },
    wire::{Reason, text::truncate},
};

/// The maximum size of a request's body. The largest value fits as base64.
pub(super) const BODY_MAX_BYTES: usize = 1 << 20;

pub(super) fn has_route(path: &str) -> bool {
    path.starts_with("/v1/kv/") || path.starts_with("/v1/session/") || path == "/v1/txn" || path == "/v1/kv"
}

/// Returns true if a request may list keys.
pub(super) fn lists_keys(head: &Parts, params: &Params, body: &[u8]) -> bool {
    const VERB: &[u8] = b"get-tree";
    match head.uri.path() {
        "/v1/txn" => body.windows(VERB.len()).any(|it| it == VERB),
        _ => head.method == Method::GET && (params.has("recurse") || params.has("keys")),
    }
}

/// Serves a request of a program on `node`.
pub(super) async fn serve(
    context: &Context,
    session_keeper: &SessionKeeper,
    node: &str,
    access: &Access,
    head: &Parts,
    params: Params,
    body: Bytes,
) -> Result<Reply> {
    if !context.config.keys {
        let reason = "the KV store and sessions are disabled: start the agent with --keys";
        return Err(Error::Invalid(reason.into()));
    }
    context.backend.topology().require_local(params.first("dc"))?;
    let secret = token::presented(head, &params).filter(|secret| access.has_token() || token::is_from_roster(secret));
    let store = secret
        .map(|secret| context.backend.keys().with_call_token(secret))
        .transpose();
    let store = store.map_err(|error| Error::Invalid(format!("invalid token: {error}")))?;
    let store = store.unwrap_or_else(|| context.backend.keys());
    let session_store = if context.config.policy.checks_passwords() {
        context.backend.keys().on_behalf_of(access.token_name())
    } else {
        store.clone()
    };
    let is_for_sessions = head.uri.path().starts_with("/v1/session/");
    let call = Call {
        context,
        session_keeper,
        store: if is_for_sessions { session_store.clone() } else { store },
        session_store,
        access,
        node,
        params,
    };
    match route(&call, head, body).await {
        Err(error) if error.reason() == Some(Reason::TokenInvalid) && call.store.has_call_token() => {
            Ok(text(StatusCode::FORBIDDEN, format!("ACL not found: {error}")))
        }
        Err(error) if error.reason() == Some(Reason::NotAllowed) => {
            Ok(text(StatusCode::FORBIDDEN, format!("Permission denied: {error}")))
        }
        result => result,
    }
}

async fn route(call: &Call<'_>, head: &Parts, body: Bytes) -> Result<Reply> {
    if head.uri.path().contains("//") {
        return redirect_to_single_slashes(head);
    }
    if call.params.first("filter").is_some() {
        return Err(Error::Invalid("keys and sessions have no filter".into()));
    }
    if call.params.has("stale") && call.params.has("consistent") {
        return Err(Error::Invalid("Conflicting flags: stale and consistent".into()));
    }
    let path = percent_decode_str(head.uri.path()).decode_utf8();
    let path = path.map_err(|_| Error::Invalid("invalid key: expected UTF-8".into()))?;
    let (area, rest) = first_segment(path.trim_start_matches("/v1/"));
    // A web page can't forge a PUT or a DELETE, because browsers send a CORS preflight first.
    match (head.method.as_str(), area, first_segment(rest)) {
        ("GET", "kv", _) => call.read_keys(rest).await,
        ("PUT", "kv", _) => call.put_key(rest, body).await,
        ("DELETE", "kv", _) => call.delete_keys(rest).await,
        ("PUT", "txn", _) => call.transaction(&body).await,
        ("PUT", "session", ("create", "")) => call.create_session(&body).await,
        ("PUT", "session", ("destroy", id)) => call.destroy_session(id).await,
        ("PUT", "session", ("renew", id)) => call.renew_session(id).await,
        ("GET", "session", ("info", id)) => call.read_session(id).await,
        ("GET", "session", ("node", node)) => call.list_sessions(Some(node)).await,
        ("GET", "session", ("list", "")) => call.list_sessions(None).await,
        (method, ..) => Ok(text(
            StatusCode::METHOD_NOT_ALLOWED,
            format!("{method} {} is not supported", truncate(&path)),
        )),
    }
}

fn first_segment(path: &str) -> (&str, &str) {
    path.split_once('/').unwrap_or((path, ""))
}

/// Redirects a read, as Consul does. A write fails instead, because clients would follow the redirect with a GET.
fn redirect_to_single_slashes(head: &Parts) -> Result<Reply> {
    let mut location = head.uri.path().as_bytes().to_vec();
    location.dedup_by(|a, b| *a == b'/' && *b == b'/');
    location.extend(
        head.uri
            .query()
            .map(|query| format!("?{query}"))
            .unwrap_or_default()
            .bytes(),
    );
    let location = HeaderValue::from_bytes(&location)
        .ok()
        .filter(|_| head.method == Method::GET);
    let invalid = || Error::Invalid("invalid key: must not start with a slash, or have two in a row".into());
    let mut reply = text(StatusCode::MOVED_PERMANENTLY, "");
    reply
        .headers_mut()
        .insert(header::LOCATION, location.ok_or_else(invalid)?);
    Ok(reply)
}

/// Runs the parsers of request bodies, and the operations that they yield.
pub(super) fn fuzz_parsers(body: &[u8]) {
    drop(session::Session::parse(body, "node").map(|session| (session.lease_ttl(), session.lock())));
    drop(key_routes::parse_transaction(body).map(|operations| operation::Draft::default().run(&operations)));
}
