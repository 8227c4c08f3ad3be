//! Lists the locks and elections that [`crate::wire::locks`] recognizes, and the single keys of some other recipes.

use std::collections::{BTreeMap, btree_map::Entry};

use axum::response::Response;

use super::{
    key_param,
    list::Previews,
    messages::{Contender, Lock, LockList, StoredKey, lock::Kind},
    page_size, page_start, page_token,
    reader::{CHUNK_MAX_KEYS, Cursor, Reader},
    respond,
    text::format_key,
    to_i32, wait_for_turn,
};
use crate::{
    http::{
        call::Call,
        error::{Error, Result},
        grpc, params,
    },
    model::limits::PAGE_SIZE_MAX,
    wire::{
        Reason,
        etcd::KeyValue,
        locks::{competes, is_held_by_session, queue_name},
        v1::{self, read_options::Consistency},
    },
};

/// The maximum number of keys that a request examines. Any key may be a lock, so the request must read every key under
/// the prefix.
const EXAMINED_KEYS_MAX: i64 = 250_000;
const LISTED_WAITERS_MAX: usize = 100;
/// The maximum number of contenders on a page. Each contender requires up to two calls, to read its value and its
/// lease.
const PAGE_MAX_CONTENDERS: usize = 1_000;
/// The prefix of the locks of Python's `etcd3` and `etcd3gw`.
const SINGLE_LOCKS: &[u8] = b"/locks/";
const CLAIM: &[u8] = b"/owner";

pub(in crate::http) async fn locks(call: Call) -> Result<Response> {
    let prefix = key_param(&call, params::KEY_PREFIX)?;
    let (start, size) = (page_start(&call, &prefix)?, page_size(&call)?);
    let reader = Reader::open(&call, &prefix).await?;
    let _turn = wait_for_turn().await;
    if reader.count(Cursor::new(&prefix, &prefix)).await? > EXAMINED_KEYS_MAX {
        let description = format!("selects more than {EXAMINED_KEYS_MAX} keys; use a longer prefix");
        return Err(Error::invalid("prefix", description));
    }
    let mut page = Page::new(size);
    let mut cursor = Cursor::new(&prefix, &start);
    while let Some(chunk) = reader.next_chunk(&mut cursor, CHUNK_MAX_KEYS).await? {
        // Skip locks whose names sort before `start`. The scan begins at `start`, so it may have missed some keys of
        // those locks, including the holder's key.
        let is_contender =
            |kv: &KeyValue| is_lock(kv) && !call.mounts.is_mounted_key(&kv.key) && lock_name(kv) >= start.as_slice();
        chunk.into_iter().filter(is_contender).for_each(|kv| page.add(kv));
    }
    let (mut locks, mut previews, mut leases) = (Vec::new(), Previews::new(&reader), BTreeMap::new());
    for (name, queue) in &page.queues {
        let keys = previews.read(&queue.oldest).await?;
        let older = match queue.oldest.first().filter(|first| first.key != *name) {
            Some(first) => reader.keys_older_than(name, first.create_revision).await?,
            None => Vec::new(),
        };
        let blocker = older.into_iter().map(|kv| kv.key).find(|key| competes(name, key));
        let is_consul = queue.oldest.first().is_some_and(is_held_by_session);
        locks.push(Lock {
            name: format_key(name),
            kind: if is_consul { Kind::ConsulLock } else { kind(name, &keys) }.into(),
            contenders: read_contenders(&call, keys, &mut leases).await?,
            waiters: to_i32(queue.len - usize::from(blocker.is_none())),
            blocked_by: blocker.map(|key| format_key(&key)).unwrap_or_default(),
        });
    }
    let list = LockList {
        revision: reader.revision,
        locks,
        next_page_token: page_token(page.next),
    };
    respond(&call, list).await
}

/// Returns the name of the key's queue, or else the key.
fn lock_name(kv: &KeyValue) -> &[u8] {
    queue_name(kv).unwrap_or(&kv.key)
}

/// A lease alone makes no lock.
fn is_lock(kv: &KeyValue) -> bool {
    let is_single = kv.lease != 0 && (kv.key.starts_with(SINGLE_LOCKS) || kv.key.ends_with(CLAIM));
    is_single || is_held_by_session(kv) || queue_name(kv).is_some()
}

fn kind(name: &[u8], keys: &[StoredKey]) -> Kind {
    let has_value = |key: &StoredKey| key.value.as_ref().is_some_and(|value| value.size > 0);
    if name.ends_with(b"/") && keys.iter().any(has_value) {
        Kind::LockOrElection
    } else if name.ends_with(CLAIM) && !name.starts_with(SINGLE_LOCKS) {
        Kind::Claim
    } else {
        Kind::Lock
    }
}

async fn read_contenders(
    call: &Call,
    keys: Vec<StoredKey>,
    known: &mut BTreeMap<i64, Option<v1::Lease>>,
) -> Result<Vec<Contender>> {
    let mut contenders = Vec::new();
    for key in keys {
        let lease = match known.entry(key.lease_id) {
            Entry::Occupied(entry) => *entry.get(),
            Entry::Vacant(entry) => *entry.insert(lease(call, key.lease_id).await?),
        };
        contenders.push(Contender { key: Some(key), lease });
    }
    Ok(contenders)
}

/// Reads a lease from the node's local state. This function doesn't use etcd's LeaseTimeToLive, because that call fails
/// without a quorum.
async fn lease(call: &Call, lease_id: i64) -> Result<Option<v1::Lease>> {
    let request = v1::GetLeaseRequest {
        lease_id,
        read: Some(v1::ReadOptions {
            consistency: Consistency::Stale.into(),
            ..Default::default()
        }),
        // Use the maximum page size, because the node pins its state whenever the result doesn't fit on one page.
        page_size: to_i32(PAGE_SIZE_MAX),
        page_token: String::new(),
    };
    match grpc::call::<v1::GetLeaseResponse>(&call.api, "Leases/GetLease", &request).await {
        Ok(response) => Ok(response.lease),
        Err(error) if error.detail().is_some_and(|api| api.reason == Reason::LeaseNotFound) => Ok(None),
        Err(error) => Err(error),
    }
}

/// The holder and the waiters of one lock.
#[derive(Default)]
struct Queue {
    /// The keys of the lock holder and of the waiters at the front of the queue.
    oldest: Vec<KeyValue>,
    len: usize,
}

/// Collects one page of locks in name order, keeping those with the lowest names. Key order differs from name order:
/// the key `a/b/1f` precedes `a/f0`, but the lock `a/` precedes `a/b/`.
struct Page {
    size: usize,
    queues: BTreeMap<Vec<u8>, Queue>,
    contenders: usize,
    /// The name of the first lock that didn't fit on the page.
    next: Option<Vec<u8>>,
}

impl Page {
    fn new(size: usize) -> Self {
        Self {
            size,
            queues: BTreeMap::new(),
            contenders: 0,
            next: None,
        }
    }

    fn add(&mut self, kv: KeyValue) {
        let name = lock_name(&kv);
        if self.next.as_deref().is_some_and(|next| name >= next) {
            return;
        }
        let queue = self.queues.entry(name.into()).or_default();
        let position = queue
            .oldest
            .partition_point(|other| other.create_revision <= kv.create_revision);
        queue.oldest.insert(position, kv);
        queue.oldest.truncate(1 + LISTED_WAITERS_MAX);
        queue.len += 1;
        self.contenders += usize::from(queue.len == queue.oldest.len());
        while (self.queues.len() > self.size || self.contenders > PAGE_MAX_CONTENDERS)
            && let Some((name, queue)) = self.queues.pop_last()
        {
            self.contenders -= queue.oldest.len();
            self.next = Some(name);
        }
    }
}
