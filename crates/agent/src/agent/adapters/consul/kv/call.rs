//! One request for keys or sessions, and the forms of its reply.

use http::{HeaderValue, Response, StatusCode, header};
use serde::Serialize;

use super::keeper::SessionKeeper;
use crate::agent::{
    adapters::consul::params::Params,
    backend::{Access, keys::KeyStore},
    limits::shared_body::SharedBody,
    shared::context::Context,
};

pub(super) type Reply = Response<SharedBody>;

pub(super) struct Call<'a> {
    pub(super) context: &'a Context,
    pub(super) session_keeper: &'a SessionKeeper,
    /// The keys, with the caller's token if it has sent one, and otherwise with the agent's. Under `/v1/session/`, the
    /// same as `session_store`.
    pub(super) store: KeyStore,
    /// The keys for sessions and locks. If the agent checks passwords, they have its own token.
    pub(super) session_store: KeyStore,
    pub(super) access: &'a Access,
    /// The name of the caller's node.
    pub(super) node: &'a str,
    pub(super) params: Params,
}

pub(super) fn json(status: StatusCode, value: &impl Serialize) -> Reply {
    let body = serde_json::to_vec(value).expect("all keys are strings");
    reply(status, "application/json", body)
}

pub(super) fn text(status: StatusCode, body: impl Into<Vec<u8>>) -> Reply {
    reply(status, "text/plain; charset=utf-8", body.into())
}

fn reply(status: StatusCode, content_type: &'static str, body: Vec<u8>) -> Reply {
    let mut reply = Response::new(SharedBody::from(body));
    *reply.status_mut() = status;
    let headers = reply.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    reply
}
