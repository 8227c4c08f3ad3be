//! Lists the versions of a key. etcd's API has no RPC for listing versions, so this module uses a watch to replay the
//! node's history.

use std::{collections::VecDeque, time::Duration};

use axum::response::Response;
use prost::Message as _;

use super::{
    invalid_page_token,
    messages::KeyHistory,
    page_size,
    reader::{Reader, decode, to_http_error},
    required_key, respond,
    text::with_value,
    wait_for_turn,
};
use crate::{
    http::{
        call::Call,
        error::{Error, Result},
        grpc, params,
    },
    wire::{
        ApiError, Reason,
        etcd::{
            Event, KeyValue, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
            watch_request::RequestUnion,
        },
        text::parse_digits,
    },
};

/// The maximum size of the keys and values on a page.
const PAGE_MAX_BYTES: usize = 4 << 20;
const REPLAY_TIMEOUT: Duration = Duration::from_secs(10);

pub(in crate::http) async fn versions(call: Call) -> Result<Response> {
    let (key, size) = (required_key(&call)?, page_size(&call)?);
    // The page token is the revision of the first (newest) key version on the page.
    let newest: i64 = match call.query.get(params::PAGE_TOKEN) {
        None | Some("") => i64::MAX,
        Some(token) => parse_digits(token).ok_or_else(invalid_page_token)?,
    };
    let newest = newest.min(call.query.integer(params::REVISION)?.unwrap_or(i64::MAX));
    let reader = Reader::open(&call, &key).await?;
    let _turn = wait_for_turn().await;
    let current = reader.get(&key).await?;
    let mut page = Page {
        size,
        newest: newest.min(reader.revision),
        ..Page::default()
    };
    let replay = tokio::time::timeout(REPLAY_TIMEOUT, replay_all(&call, &key, &mut page)).await;
    let first_revision = replay.map_err(|_| replay_error(Reason::Overloaded, "it took too long; try again"))??;
    if !page.has_events {
        page.push_version(current);
    }
    let history = KeyHistory {
        revision: reader.revision,
        versions: page.versions.iter().map(|kv| with_value(kv, usize::MAX)).collect(),
        first_revision,
        next_page_token: page.next.map(|revision| revision.to_string()).unwrap_or_default(),
    };
    respond(&call, history).await
}

/// Replays the changes to a key from the start of the history. Returns the revision at which the replay started.
async fn replay_all(call: &Call, key: &[u8], page: &mut Page) -> Result<i64> {
    let (mut start, mut margin) = (1, 0_i64);
    while let Some(oldest) = replay(call, key, start, page).await? {
        // A busy node may compact its history again before the retry, so skip ahead of the oldest available revision.
        // The margin grows with each retry.
        start = oldest.saturating_add(margin).min(page.newest).max(oldest);
        margin = margin.saturating_mul(4).max(64);
        page.clear();
    }
    Ok(start)
}

/// Adds the key's changes at or after revision `start` to the page. If `start` has been compacted, returns the oldest
/// available revision instead.
async fn replay(call: &Call, key: &[u8], start: i64, page: &mut Page) -> Result<Option<i64>> {
    let create = RequestUnion::CreateRequest(WatchCreateRequest {
        key: key.into(),
        start_revision: start,
        prev_kv: true,
        ..Default::default()
    });
    // The node answers a progress request only after it has sent all events up to its current revision, so the progress
    // response marks the end of the replay.
    let requests = [create, RequestUnion::ProgressRequest(WatchProgressRequest {})].map(|request| WatchRequest {
        request_union: Some(request),
    });
    let stream = grpc::open_stream(&call.api, call.action.rpc, &requests).await;
    let mut stream = stream.map_err(|error| to_http_error(error.into_status()))?;
    while let Some(encoded) = stream.message().await.map_err(to_http_error)? {
        let response: WatchResponse = decode(encoded).await?;
        if response.compact_revision > 0 {
            return Ok(Some(response.compact_revision));
        }
        if response.canceled {
            return Err(replay_error(Reason::TooManyWatches, &response.cancel_reason));
        }
        if !response.created && response.events.is_empty() {
            return Ok(None);
        }
        response.events.into_iter().for_each(|event| page.add(event));
    }
    Err(replay_error(Reason::ShuttingDown, "the watch ended; try another node"))
}

fn replay_error(reason: Reason, cause: &str) -> Error {
    let message = format!("cannot read the history of the key: {cause}");
    ApiError::new(reason, message).into_status().into()
}

/// One page of a key's history: the most recent versions at or before the revision `newest`.
#[derive(Default)]
struct Page {
    size: usize,
    /// The highest revision to include in the page.
    newest: i64,
    /// The versions, newest first.
    versions: VecDeque<KeyValue>,
    bytes: usize,
    has_events: bool,
    /// The revision of the newest version that didn't fit on the page.
    next: Option<i64>,
}

impl Page {
    fn add(&mut self, event: Event) {
        // The first event's `prev_kv` supplies one more version, from before the start of the replay.
        if !self.has_events {
            self.push_version(event.prev_kv);
        }
        self.has_events = true;
        self.push_version(event.kv);
    }

    fn push_version(&mut self, version: Option<KeyValue>) {
        let Some(version) = version.filter(|version| version.mod_revision <= self.newest) else {
            return;
        };
        self.bytes += version.encoded_len();
        self.versions.push_front(version);
        while (self.versions.len() > self.size || self.bytes > PAGE_MAX_BYTES)
            && let Some(oldest) = self.versions.pop_back()
        {
            self.bytes -= oldest.encoded_len();
            self.next = Some(oldest.mod_revision);
        }
    }

    fn clear(&mut self) {
        *self = Self {
            size: self.size,
            newest: self.newest,
            ..Self::default()
        };
    }
}
