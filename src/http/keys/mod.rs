//! The read-only HTTP handlers for keys and locks, served at REST endpoints under `/v1/`. The handlers call etcd's API,
//! because Roster's own gRPC API has no key-value methods.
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

pub(super) use self::text::parse_key;
use super::{
    call::{Call, response_message},
    error::{Error, Result},
    grpc,
    json::json_response,
    params::{self, Param},
};
use crate::{
    fair_queue::{FairQueue, Turn},
    model::limits::{KEY_MAX_BYTES, PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX},
};

/// The limit on the total size of the key names in one page. The page ends once they reach this size.
const PAGE_NAMES_MAX_BYTES: usize = 1 << 20;

/// Limits the number of concurrent list requests, because building a list can use tens of MiB of memory.
static LISTS: FairQueue = FairQueue::new(4);

/// Waits for the client's turn to build a list. Call this after the first read, which authenticates the client and may
/// have to wait for a quorum.
async fn wait_for_turn() -> Turn<'static> {
    LISTS.turn().await
}

/// Encodes `message` as a JSON response, using the route's response type.
async fn respond(call: &Call, message: impl Message) -> Result<Response> {
    let descriptor = response_message(call.action);
    let encoded = call.api.connection().charge_bytes(message.encode_to_vec().into());
    drop(message);
    let json = grpc::to_json(descriptor, encoded).await?;
    Ok(json_response(json))
}

/// Parses a query parameter as a key or prefix. Returns an empty key if the parameter is missing.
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

/// Returns the start key of the requested page, when listing the keys under `prefix`.
fn page_start(call: &Call, prefix: &[u8]) -> Result<Vec<u8>> {
    match call.query.get(params::PAGE_TOKEN) {
        None | Some("") => Ok(prefix.into()),
        Some(token) => (BASE64_URL_SAFE_NO_PAD.decode(token).ok())
            .filter(|start| start.starts_with(prefix) && start.len() <= KEY_MAX_BYTES)
            .ok_or_else(invalid_page_token),
    }
}

/// Returns the token for the page that begins at the key `start`, or an empty token if `start` is `None`.
fn page_token(start: Option<impl AsRef<[u8]>>) -> String {
    start.map_or_else(String::new, |start| BASE64_URL_SAFE_NO_PAD.encode(start))
}

fn invalid_page_token() -> Error {
    Error::invalid("page-token", "must be the nextPageToken of the previous page")
}

fn to_i32(count: impl TryInto<i32>) -> i32 {
    count.try_into().unwrap_or(i32::MAX)
}
