//! The short URLs for keys and locks. They only read, and do so through etcd's API, which is the only API of keys.
//!
//! | module | contents |
//! |---|---|
//! | `list` | one key, the keys with a prefix, and the keys of a lease |
//! | `history` | the versions of a key |
//! | `locks` | locks and elections, recognized by the layout of their keys |
//! | `reader` | reads at one revision, and scans of the stored keys |
//! | `text` | the text forms of keys and values |

pub(super) mod history;
pub(super) mod list;
pub(super) mod locks;
mod reader;
mod text;

#[allow(unreachable_pub, clippy::all, reason = "generated")]
mod messages {
    include!(concat!(env!("OUT_DIR"), "/http/roster.http.rs"));
}

use axum::response::Response;
use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use prost::Message;

use super::{
    call::Call,
    error::{Error, Result},
    grpc, openapi,
    params::{self, Param},
};
use crate::{
    fair_queue::{FairQueue, Turn, for_client},
    model::limits::{KEY_MAX_BYTES, PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX},
};

/// A page of keys ends once their names have this size.
const PAGE_NAMES_MAX_BYTES: usize = 1 << 20;

/// The queue for lists, each of which may take tens of MiB while it is built.
static LISTS: FairQueue = FairQueue::new(4);

/// Waits for the caller's turn. Call this after the first read, which authenticates it and may wait for a quorum.
async fn turn(call: &Call) -> Turn<'static> {
    for_client(call.api.connection().client_key(), LISTS.turn()).await
}

/// Returns the URL's response message as JSON.
async fn respond(call: &Call, message: impl Message) -> Result<Response> {
    let descriptor = openapi::response_message(call.action);
    let encoded = call.api.connection().charge_bytes(message.encode_to_vec().into());
    drop(message);
    let json = grpc::to_json(descriptor, encoded).await?;
    Ok(grpc::json_response(json))
}

/// Returns the key or prefix in a parameter, which is empty if the parameter is missing.
fn key_param(call: &Call, param: Param) -> Result<Vec<u8>> {
    Ok(call.query.parse_one(param, text::parse_key)?.unwrap_or_default())
}

fn required_key(call: &Call) -> Result<Vec<u8>> {
    let key = key_param(call, params::KEY)?;
    if key.is_empty() {
        return Err(Error::invalid("key", "is required, as in ?key=config/web"));
    }
    Ok(key)
}

fn page_size(call: &Call) -> Result<usize> {
    match call.query.integer(params::PAGE_SIZE)? {
        None | Some(0) => Ok(PAGE_SIZE_DEFAULT),
        Some(size @ ..=PAGE_SIZE_MAX) => Ok(size),
        Some(_) => Err(Error::invalid("page-size", format!("must be at most {PAGE_SIZE_MAX}"))),
    }
}

/// Returns the key at which the requested page of the keys with `prefix` starts.
fn page_start(call: &Call, prefix: &[u8]) -> Result<Vec<u8>> {
    match call.query.get(params::PAGE_TOKEN) {
        None | Some("") => Ok(prefix.into()),
        Some(token) => (BASE64_URL_SAFE_NO_PAD.decode(token).ok())
            .filter(|start| start.starts_with(prefix) && start.len() <= KEY_MAX_BYTES)
            .ok_or_else(invalid_page_token),
    }
}

/// Returns the token for the page that starts at a key, or an empty token if there is no such page.
fn page_token(start: Option<impl AsRef<[u8]>>) -> String {
    start.map_or_else(String::new, |start| BASE64_URL_SAFE_NO_PAD.encode(start))
}

fn invalid_page_token() -> Error {
    Error::invalid("page-token", "must be the nextPageToken of the previous page")
}

fn to_i32(count: impl TryInto<i32>) -> i32 {
    count.try_into().unwrap_or(i32::MAX)
}
