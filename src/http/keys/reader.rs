//! Reads keys through etcd's API, all at one revision.

use bytes::Bytes;
use prost::Message;
use tonic::{Code, Status};

use crate::{
    http::{
        call::Call,
        error::{Error, Result},
        grpc, params,
    },
    model::KeyRange,
    mount::{Adapter, Mount},
    service::Api,
    wire::{
        ApiError, Reason,
        etcd::{
            KeyValue, RangeRequest, RangeResponse,
            range_request::{SortOrder, SortTarget},
        },
        etcd_errors,
    },
};

const RANGE: &str = "etcdserverpb.KV/Range";
/// The maximum number of keys to read in one call. Even with maximum-length keys, the response stays within the etcd
/// API's limit of 16 MiB.
pub(super) const CHUNK_MAX_KEYS: usize = 3_000;
const OLDER_KEYS_MAX: i64 = 100;

/// A view of the keys at one revision.
pub(super) struct Reader {
    api: Api,
    /// The key prefixes of the mounts. Keys under these prefixes represent instances, which are served at separate
    /// URLs.
    mounts: Vec<Vec<u8>>,
    pub(super) revision: i64,
}

/// The part of a key range that hasn't been read yet. For both `start` and `end`, `None` means the end of the keyspace.
pub(super) struct Cursor {
    start: Option<Vec<u8>>,
    end: Option<Vec<u8>>,
}

impl Cursor {
    /// Returns a cursor for the keys with `prefix`, from `start` on.
    pub(super) fn new(prefix: &[u8], start: &[u8]) -> Self {
        Self {
            // etcd doesn't allow an empty key, so the smallest valid start is `\0`.
            start: Some(start.max([0].as_slice()).into()),
            end: prefix_end(prefix),
        }
    }

    /// Moves past all keys with `prefix`.
    pub(super) fn skip(&mut self, prefix: &[u8]) {
        self.start = prefix_end(prefix);
    }

    /// Returns the next key range that doesn't overlap a mount, and advances the cursor past that range.
    fn next_range(&mut self, mounts: &[Vec<u8>]) -> Option<RangeRequest> {
        let mut start = self.start.take()?;
        while let Some(mount) = mounts.iter().find(|mount| start.starts_with(mount)) {
            start = prefix_end(mount)?;
        }
        if self.end.as_ref().is_some_and(|end| start >= *end) {
            return None;
        }
        let later_mounts = mounts.iter().filter(|mount| **mount > start);
        self.start = later_mounts.chain(&self.end).min().cloned();
        Some(RangeRequest {
            key: start,
            range_end: self.start.clone().unwrap_or_else(|| vec![0]),
            ..Default::default()
        })
    }
}

/// Returns the exclusive end of the range of keys that start with `prefix`, or `None` if the range is unbounded.
fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    Some(KeyRange::with_prefix(prefix).end).filter(|end| end != KeyRange::UNBOUNDED)
}

impl Reader {
    /// Opens a reader at the cluster's current revision, or at this node's local revision if the request sets `stale`.
    /// All keys that will be read must start with `prefix`. The caller's token only needs access to those keys.
    pub(super) async fn open(call: &Call, prefix: &[u8]) -> Result<Self> {
        let request = RangeRequest {
            key: KeyRange::with_prefix(prefix).start,
            count_only: true,
            skip_presets: true,
            serializable: call.query.flag(params::STALE)?,
            ..Default::default()
        };
        let response: RangeResponse = call_etcd(&call.api, RANGE, &request).await?;
        let prefixes = call
            .mounts
            .for_adapter(Adapter::Etcd)
            .filter_map(Mount::reserved_prefix);
        Ok(Self {
            api: call.api.clone(),
            mounts: prefixes.map(Vec::from).collect(),
            revision: response.header.map_or(0, |header| header.revision),
        })
    }

    pub(super) async fn get(&self, key: &[u8]) -> Result<Option<KeyValue>> {
        let request = RangeRequest {
            key: key.into(),
            ..Default::default()
        };
        Ok(self.range(request).await?.kvs.pop())
    }

    /// Returns the oldest keys with `prefix` that were created before `revision`.
    pub(super) async fn keys_older_than(&self, prefix: &[u8], revision: i64) -> Result<Vec<KeyValue>> {
        let KeyRange { start, end } = KeyRange::with_prefix(prefix);
        let request = RangeRequest {
            key: start,
            range_end: end,
            sort_target: SortTarget::Create.into(),
            sort_order: SortOrder::Ascend.into(),
            limit: OLDER_KEYS_MAX,
            keys_only: true,
            ..Default::default()
        };
        let mut oldest = self.range(request).await?.kvs;
        oldest.retain(|kv| kv.create_revision < revision);
        Ok(oldest)
    }

    /// Returns the number of stored keys that a cursor has yet to read.
    pub(super) async fn count(&self, mut cursor: Cursor) -> Result<i64> {
        let mut count = 0;
        while let Some(mut request) = cursor.next_range(&self.mounts) {
            request.count_only = true;
            count += self.range(request).await?.count;
        }
        Ok(count)
    }

    /// Returns the next stored keys without their values, or `None` at the end. A chunk may be empty.
    pub(super) async fn next_chunk(&self, cursor: &mut Cursor, max_keys: usize) -> Result<Option<Vec<KeyValue>>> {
        let Some(mut request) = cursor.next_range(&self.mounts) else {
            return Ok(None);
        };
        (request.keys_only, request.skip_count) = (true, true);
        request.limit = super::to_i32(max_keys.min(CHUNK_MAX_KEYS)).into();
        let response = self.range(request).await?;
        if let Some(last) = response.kvs.last().filter(|_| response.more) {
            cursor.start = Some([&last.key[..], &[0]].concat());
        }
        Ok(Some(response.kvs))
    }

    async fn range(&self, mut request: RangeRequest) -> Result<RangeResponse> {
        // There are no keys at revision 0, but etcd's API would interpret 0 as the latest revision.
        if self.revision == 0 {
            return Ok(RangeResponse::default());
        }
        (request.revision, request.serializable, request.skip_presets) = (self.revision, true, true);
        call_etcd(&self.api, RANGE, &request).await
    }
}

/// Calls a unary method of the etcd API.
pub(super) async fn call_etcd<R>(api: &Api, name: &str, request: &impl Message) -> Result<R>
where
    R: Message + Default + 'static,
{
    let response = grpc::call_encoded(api, name, request.encode_to_vec().into()).await;
    decode(response.map_err(|error| to_http_error(error.into_status()))?).await
}

pub(super) async fn decode<R: Message + Default + 'static>(encoded: Bytes) -> Result<R> {
    let size_bytes = encoded.len();
    let decode = || R::decode(encoded).expect("the node's own response is valid");
    grpc::convert(size_bytes, decode).await
}

/// Converts an etcd API error to an HTTP API error, which includes a machine-readable reason.
pub(super) fn to_http_error(status: Status) -> Error {
    let (reason, advice) = match status.code() {
        _ if ApiError::from_status(&status).is_some() => return status.into(),
        Code::Unavailable => (Reason::NoQuorum, "try another node, or a stale read"),
        // An oversized response fails with the same code, but its message lacks etcd's prefix.
        Code::ResourceExhausted if status.message().starts_with(etcd_errors::PREFIX) => {
            (Reason::Overloaded, "try again")
        }
        Code::OutOfRange => (Reason::PageExpired, "try again"),
        _ => return status.into(),
    };
    let message = format!("cannot read keys: {}; {advice}", status.message());
    ApiError::new(reason, message).into_status().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ranges(prefix: &[u8]) -> Vec<String> {
        let (mut cursor, mounts) = (Cursor::new(prefix, prefix), [b"/s/".to_vec(), b"/r/".to_vec()]);
        std::iter::from_fn(|| cursor.next_range(&mounts))
            .map(|range| format!("{}..{}", range.key.escape_ascii(), range.range_end.escape_ascii()))
            .collect()
    }

    #[test]
    fn ranges_leave_out_the_mounts() {
        assert_eq!(ranges(b""), [r"\x00../r/", "/r0../s/", r"/s0..\x00"]);
        assert_eq!(ranges(b"/r"), ["/r../r/", "/r0../s"]);
        assert!(ranges(b"/r/a").is_empty());
        assert_eq!(ranges(b"a\xff"), [r"a\xff..b"]);
        assert_eq!(ranges(b"\xff"), [r"\xff..\x00"]);
    }
}
