//! HTTP handlers that read a single key, list keys by prefix, or list the keys attached to a lease.

use axum::response::Response;

use super::{
    PAGE_NAMES_MAX_BYTES, key_param,
    messages::{KeyFolder, KeyList, KeyLookup, LeaseKeyList, StoredKey},
    page_size, page_start, page_token,
    reader::{CHUNK_MAX_KEYS, Cursor, Reader, call_etcd},
    required_key, respond,
    text::{PREVIEW_BYTES, format_key, with_value, without_value},
    to_i32, wait_for_turn,
};
use crate::{
    http::{call::Call, error::Result, params},
    model::LeaseId,
    mount::etcd::lease_to_etcd,
    wire::{
        ApiError, Reason,
        etcd::{KeyValue, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse},
    },
};

/// The maximum number of chunks that are read for one page. Each large folder requires a separate chunk read.
const PAGE_MAX_CHUNKS: usize = 64;
/// The maximum total size of the values that are read to build the previews on one page.
const PREVIEW_READ_MAX_BYTES: usize = 16 << 20;

pub(in crate::http) async fn key(call: Call) -> Result<Response> {
    let key = required_key(&call)?;
    let reader = Reader::open(&call, &key).await?;
    let lookup = KeyLookup {
        revision: reader.revision,
        current: reader.get(&key).await?.map(|kv| with_value(&kv, usize::MAX)),
    };
    respond(&call, lookup).await
}

pub(in crate::http) async fn keys(call: Call) -> Result<Response> {
    let prefix = key_param(&call, params::KEY_PREFIX)?;
    let cursor = Cursor::new(&prefix, &page_start(&call, &prefix)?);
    let mut page = Page {
        size: page_size(&call)?,
        // A leading slash, as in `/config/web`, isn't a folder separator.
        separator_search_start: call.query.flag(params::FOLDERS)?.then_some(prefix.len().max(1)),
        ..Page::default()
    };
    let reader = Reader::open(&call, &prefix).await?;
    let _turn = wait_for_turn().await;
    let next_start = page.fill(&reader, cursor).await?;
    let folders = page.folders.iter().map(|(prefix, count)| KeyFolder {
        prefix: format_key(prefix),
        keys: to_i32(*count),
    });
    let list = KeyList {
        revision: reader.revision,
        total: to_i32(reader.count(Cursor::new(&prefix, &prefix)).await?),
        folders: folders.collect(),
        keys: Previews::new(&reader).read(&page.keys).await?,
        next_page_token: page_token(next_start),
    };
    respond(&call, list).await
}

pub(in crate::http) async fn lease_keys(call: Call) -> Result<Response> {
    let (lease_id, size, start) = (call.lease_id()?, page_size(&call)?, page_start(&call, b"")?);
    let mut request = LeaseTimeToLiveRequest {
        id: lease_to_etcd(LeaseId(lease_id.unsigned_abs())),
        keys: false,
    };
    // Check for a quorum before entering the queue of list requests. Otherwise, this call could block stale reads in
    // that queue while it waits for a quorum.
    call_etcd::<LeaseTimeToLiveResponse>(&call.api, call.action.rpc, &request).await?;
    let _turn = wait_for_turn().await;
    request.keys = true;
    let LeaseTimeToLiveResponse { ttl, mut keys, .. } = call_etcd(&call.api, call.action.rpc, &request).await?;
    if ttl < 0 {
        let error = ApiError::new(Reason::LeaseNotFound, format!("lease {lease_id} not found"));
        return Err(error.into_status().into());
    }
    keys.retain(|key| !call.mounts.is_mounted_key(key));
    keys.sort_unstable();
    let rest = &keys[keys.partition_point(|key| *key < start)..];
    let mut name_bytes = 0;
    let fitting = rest.iter().take(size).take_while(|key| {
        name_bytes += key.len();
        name_bytes <= PAGE_NAMES_MAX_BYTES
    });
    let size = fitting.count();
    let list = LeaseKeyList {
        total: to_i32(keys.len()),
        keys: rest.iter().take(size).map(|key| format_key(key)).collect(),
        next_page_token: page_token(rest.get(size)),
    };
    respond(&call, list).await
}

#[derive(Default)]
struct Page {
    /// The maximum number of entries on the page, counting both folders and keys.
    size: usize,
    /// The offset in each key at which to start searching for a folder separator (`/`), or `None` if keys aren't
    /// grouped into folders.
    separator_search_start: Option<usize>,
    /// The prefix of each folder, and its number of keys.
    folders: Vec<(Vec<u8>, i64)>,
    keys: Vec<KeyValue>,
}

impl Page {
    /// Fills this page, and returns the first key of the next page, if any.
    async fn fill(&mut self, reader: &Reader, mut cursor: Cursor) -> Result<Option<Vec<u8>>> {
        let (mut chunks, chunk_size) = (0, self.separator_search_start.map_or(self.size + 1, |_| CHUNK_MAX_KEYS));
        let mut name_bytes = 0;
        while let Some(chunk) = reader.next_chunk(&mut cursor, chunk_size).await? {
            chunks += 1;
            let ends_in_folder = chunk.last().is_some_and(|kv| self.folder_of(&kv.key).is_some());
            for kv in chunk {
                let folder = self.folder_of(&kv.key);
                let is_full = self.folders.len() + self.keys.len() == self.size
                    || chunks > PAGE_MAX_CHUNKS
                    || name_bytes >= PAGE_NAMES_MAX_BYTES;
                match (folder, self.folders.last_mut()) {
                    (Some(folder), Some((last, count))) if folder == last.as_slice() => *count += 1,
                    _ if is_full => return Ok(Some(kv.key)),
                    (Some(folder), _) => {
                        name_bytes += folder.len();
                        self.folders.push((folder.into(), 1));
                    }
                    (None, _) => {
                        name_bytes += kv.key.len();
                        self.keys.push(kv);
                    }
                }
            }
            // If the chunk ends inside a folder, count the folder's keys and skip past them. The folder may be large,
            // so avoid reading its remaining keys.
            if let Some((folder, count)) = self.folders.last_mut().filter(|_| ends_in_folder) {
                *count = reader.count(Cursor::new(folder, folder)).await?;
                cursor.skip(folder);
            }
        }
        Ok(None)
    }

    fn folder_of<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        let from = self.separator_search_start?;
        let slash = from + key.get(from..)?.iter().position(|byte| *byte == b'/')?;
        Some(&key[..=slash])
    }
}

/// Reads the value previews for one page. Keys are read one at a time, because the values of a whole range may not fit
/// in one response.
pub(super) struct Previews<'a> {
    reader: &'a Reader,
    read_bytes: usize,
}

impl<'a> Previews<'a> {
    pub(super) fn new(reader: &'a Reader) -> Self {
        Self { reader, read_bytes: 0 }
    }

    pub(super) async fn read(&mut self, keys: &[KeyValue]) -> Result<Vec<StoredKey>> {
        let mut previewed = Vec::new();
        for kv in keys {
            // These reads rarely yield on their own, so yield periodically to let the thread serve renewals.
            tokio::task::consume_budget().await;
            if self.read_bytes < PREVIEW_READ_MAX_BYTES
                && let Some(kv) = self.reader.get(&kv.key).await?
            {
                self.read_bytes += kv.value.len();
                previewed.push(with_value(&kv, PREVIEW_BYTES));
            } else {
                previewed.push(without_value(kv));
            }
        }
        Ok(previewed)
    }
}
