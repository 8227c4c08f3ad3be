//! Reads single keys and key ranges. A range read returns both stored keys and keys in mounts.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
};

use bytes::Bytes;
use prost::Message as _;
use tonic::Status;

use super::{
    AuthorizedCall, INLINE_KEYS_MAX, additions::attributes_to_etcd, count_to_i64, error, has_few_instances,
    shared_mounts::reads_shared_mounts,
};
use crate::{
    model::{Instance, KeyRange, Revision, StoredKey},
    mount::{
        Mount, PathRecords,
        etcd::{lease_to_etcd, without_value},
    },
    registry::State,
    watch::KeyCursor,
    wire::etcd::{
        KeyValue, RangeRequest, RangeResponse,
        range_request::{SortOrder, SortTarget},
    },
};

pub(super) const RESPONSE_MAX_BYTES: usize = 16 << 20;
/// The size at which a range with a limit ends early. It leaves room for the rest of a transaction's response.
const PAGE_MAX_BYTES: usize = RESPONSE_MAX_BYTES - (64 << 10);
/// The most bytes that precede a key in a response: its field number and its length.
const KEY_FRAMING_MAX_BYTES: usize = 5;

type MountedEntries<'a> = BTreeMap<String, (&'a Mount, PathRecords)>;

impl AuthorizedCall {
    pub(super) async fn read_key(&self, state: &State, key: &[u8]) -> Result<Option<KeyValue>, Status> {
        let request = RangeRequest {
            key: key.into(),
            ..Default::default()
        };
        Ok(self.read_range(state.clone(), request).await?.kvs.pop())
    }

    pub(super) async fn read_range(&self, state: State, request: RangeRequest) -> Result<RangeResponse, Status> {
        if request.key.is_empty() {
            return Err(error::invalid("key is not provided"));
        }
        let (current, mounts) = (state.revision(), self.node.mounts());
        let past = self
            .requested_revision(&request, current)?
            .filter(|revision| *revision < current);
        let range = KeyRange::new(&request.key, &request.range_end);
        let with_shared = reads_shared_mounts(&request);
        let parts = self.caller.readable_parts(&range, with_shared);
        let (overlaps_mount, may_have_stored_keys) = (parts.mounted, parts.stored);
        // The revision also advances with changes that don't affect stored keys. If no stored key has changed since the
        // requested revision, a range outside the mounts can be read from the current state.
        let past =
            past.filter(|revision| overlaps_mount || !self.node.hub().key_history().is_unchanged_after(*revision));
        let is_small = past.is_none()
            && !sorts_by_value(&request)
            && (!may_have_stored_keys || has_few_keys(&state, &range))
            && (!overlaps_mount || has_few_instances(&state, &range.selector(mounts)));
        if overlaps_mount {
            // Rendering records is slow, so yield to let other tasks run between the reads of a transaction.
            tokio::task::yield_now().await;
        }
        let call = self.clone();
        let read = move || {
            let (hub, mounts) = (call.node.hub(), call.node.mounts());
            let mut mounted = match past {
                _ if !overlaps_mount => BTreeMap::new(),
                None => range.entries(mounts, &state, &[]),
                Some(revision) => {
                    let history = hub.changes_after(revision, &range.selector(mounts));
                    let (later, state) = history.map_err(|_| error::compacted())?;
                    range.entries(mounts, &state, &later)
                }
            };
            let skips_presets = request.skip_presets && may_have_stored_keys;
            mounted
                .retain(|_, (mount, _)| !(skips_presets && mount.is_preset()) && (with_shared || !mount.is_shared()));
            let mut omitted = 0;
            let needed = if overlaps_mount {
                usize::MAX
            } else {
                leading_rows_needed(&request)
            };
            let stored = match past {
                _ if !may_have_stored_keys => Vec::new(),
                None => {
                    let mut keys = state.keys().range(&range);
                    let leading = keys.by_ref().take(needed).cloned().collect();
                    omitted = if request.skip_count { 0 } else { keys.count() };
                    leading
                }
                Some(revision) => {
                    let limit = if request.skip_count { needed } else { usize::MAX };
                    let found = hub
                        .key_history()
                        .first_keys_at(KeyCursor::after(revision), &range, limit);
                    found.map_err(|_| error::compacted())?
                }
            };
            let mut response = call.respond_to_range(&request, current, &stored, &mounted)?;
            response.count += count_to_i64(omitted);
            Ok(response)
        };
        self.run_inline_or_scan(is_small, read).await?
    }

    /// Reads stored keys within a transaction. `cursor` is the position of this read in the key history, and `revision`
    /// is the revision of the transaction's result.
    pub(super) async fn read_stored_in_txn(
        &self,
        request: RangeRequest,
        revision: Revision,
        cursor: KeyCursor,
    ) -> Result<RangeResponse, Status> {
        let (cursor, missing_history) = match self.requested_revision(&request, revision)? {
            Some(requested) => (
                cursor.min(KeyCursor::after(requested)),
                error::compacted as fn() -> Status,
            ),
            None => (cursor, error::timed_out as fn() -> Status),
        };
        let (history, range) = (
            self.node.hub().key_history(),
            KeyRange::new(&request.key, &request.range_end),
        );
        let is_small = !sorts_by_value(&request) && history.is_cheap_to_scan(cursor, &range, INLINE_KEYS_MAX);
        let call = self.clone();
        let read = move || {
            let stored = history.range_at(cursor, &range).map_err(|_| missing_history())?;
            call.respond_to_range(&request, revision, &stored, &BTreeMap::new())
        };
        tokio::task::consume_budget().await;
        self.run_inline_or_scan(is_small, read).await?
    }

    /// Returns the revision that a Range request specifies, if any.
    pub(super) fn requested_revision(
        &self,
        request: &RangeRequest,
        current: Revision,
    ) -> Result<Option<Revision>, Status> {
        match Revision::from_i64(request.revision) {
            Revision(0) => Ok(None),
            requested if requested > current => Err(error::future_revision()),
            requested if requested < self.compact_revision() => Err(error::compacted()),
            requested
                if self
                    .gap_after(requested, &KeyRange::new(&request.key, &request.range_end))
                    .is_some() =>
            {
                Err(error::compacted())
            }
            requested => Ok(Some(requested)),
        }
    }

    pub(super) fn compact_revision(&self) -> Revision {
        Revision(self.compact_revision.load(Ordering::Relaxed))
            .max(self.node.hub().view().state.keys().compact_revision())
    }

    fn respond_to_range(
        &self,
        request: &RangeRequest,
        revision: Revision,
        stored: &[Arc<StoredKey>],
        mounted: &MountedEntries<'_>,
    ) -> Result<RangeResponse, Status> {
        // Hide keys that now belong to a mount. They may have been stored before the mount was configured.
        let visible = stored.iter().filter(|it| !self.node.mounts().is_mounted_key(&it.key));
        let mut rows: Vec<_> = visible
            .map(|it| Row::Stored(it))
            .chain(Row::all_mounted(mounted))
            .collect();
        if !stored.is_empty() && !mounted.is_empty() {
            rows.sort_by_key(Row::key);
        }
        Ok(RangeResponse {
            header: self.header(revision),
            ..build_response(request, rows)?
        })
    }
}

pub(super) fn has_few_keys(state: &State, range: &KeyRange) -> bool {
    range.is_single_key() || state.keys().range(range).nth(INLINE_KEYS_MAX).is_none()
}

fn limit(request: &RangeRequest) -> usize {
    let limit = usize::try_from(request.limit).ok();
    limit.filter(|limit| *limit > 0).unwrap_or(usize::MAX)
}

/// Returns the number of keys that must be read from the start of the range to build the response. This doesn't include
/// keys that are needed only to compute the response's `count` field.
fn leading_rows_needed(request: &RangeRequest) -> usize {
    let filters = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    let is_ascending = request.sort_target() == SortTarget::Key && request.sort_order() != SortOrder::Descend;
    if request.count_only {
        0
    } else if is_ascending && filters == [0; 4] {
        limit(request).saturating_add(1)
    } else {
        usize::MAX
    }
}

/// Returns true if the request sorts by value. Such a request never counts as small, because comparing even a few large
/// values is slow.
fn sorts_by_value(request: &RangeRequest) -> bool {
    request.sort_target() == SortTarget::Value
}

/// A key in a range, whose value hasn't been rendered yet.
pub(super) enum Row<'a> {
    Stored(&'a StoredKey),
    Mounted(&'a str, &'a Mount, &'a Instance),
}

impl<'a> Row<'a> {
    pub(super) fn all_mounted(entries: &'a MountedEntries<'a>) -> impl Iterator<Item = Self> {
        let entries = entries.iter();
        entries.filter_map(|(key, (mount, records))| Some(Self::Mounted(key, mount, records.visible()?)))
    }

    fn key(&self) -> &'a [u8] {
        match self {
            Self::Stored(stored) => &stored.key,
            Self::Mounted(key, ..) => key.as_bytes(),
        }
    }

    fn value(&self) -> Bytes {
        match self {
            Self::Stored(stored) => stored.value.clone(),
            Self::Mounted(_, mount, record) => mount.value_of(record).into(),
        }
    }

    /// Returns all fields except the key and the value.
    fn metadata(&self) -> KeyValue {
        match self {
            Self::Stored(stored) => KeyValue {
                create_revision: stored.create_revision.as_i64(),
                mod_revision: stored.mod_revision.as_i64(),
                version: stored.version.try_into().unwrap_or(i64::MAX),
                lease: stored.lease_id.map_or(0, lease_to_etcd),
                attributes: stored.attributes.as_deref().map(attributes_to_etcd),
                ..KeyValue::default()
            },
            Self::Mounted(_, _, record) => without_value("", record),
        }
    }

    fn to_key_value(&self, with_value: bool) -> KeyValue {
        KeyValue {
            key: self.key().into(),
            value: if with_value { self.value() } else { Bytes::new() },
            ..self.metadata()
        }
    }
}

pub(super) fn stored_key_value(stored: &StoredKey) -> KeyValue {
    Row::Stored(stored).to_key_value(true)
}

/// Builds a Range response by filtering, sorting and limiting `rows`. The input must be in ascending key order.
pub(super) fn build_response(request: &RangeRequest, mut rows: Vec<Row<'_>>) -> Result<RangeResponse, Status> {
    let count = count_to_i64(rows.len());
    let is_within = |revision: i64, min, max| revision >= min && (max == 0 || revision <= max);
    rows.retain(|row| {
        let kv = row.metadata();
        !request.count_only
            && is_within(kv.mod_revision, request.min_mod_revision, request.max_mod_revision)
            && is_within(
                kv.create_revision,
                request.min_create_revision,
                request.max_create_revision,
            )
    });
    let is_descending = request.sort_order() == SortOrder::Descend;
    if is_descending && request.sort_target() != SortTarget::Key {
        // The sorts are stable, so reversing before and after them leaves ties in key order.
        rows.reverse();
    }
    match request.sort_target() {
        SortTarget::Key => {}
        SortTarget::Version => rows.sort_by_cached_key(|row| row.metadata().version),
        SortTarget::Create => rows.sort_by_cached_key(|row| row.metadata().create_revision),
        SortTarget::Mod => rows.sort_by_cached_key(|row| row.metadata().mod_revision),
        SortTarget::Value => rows = sort_by_value(rows)?,
    }
    if is_descending {
        rows.reverse();
    }
    let limit = limit(request);
    let (mut kvs, mut bytes) = (Vec::new(), 0);
    for row in rows.iter().take(limit) {
        let kv = row.to_key_value(!request.keys_only);
        bytes += kv.encoded_len();
        if request.limit > 0 && bytes + kvs.len() * KEY_FRAMING_MAX_BYTES > PAGE_MAX_BYTES {
            break;
        }
        if bytes > RESPONSE_MAX_BYTES {
            return Err(error::response_too_large(RESPONSE_MAX_BYTES));
        }
        kvs.push(kv);
    }
    Ok(RangeResponse {
        header: None,
        more: rows.len() > kvs.len(),
        kvs,
        count,
    })
}

/// Sorts rows by value. This requires rendering the values of mounted keys, and fails if their total size exceeds the
/// response size limit.
fn sort_by_value(rows: Vec<Row<'_>>) -> Result<Vec<Row<'_>>, Status> {
    let (mut with_values, mut rendered_bytes) = (Vec::new(), 0);
    for row in rows {
        let value = row.value();
        if let Row::Mounted(..) = row {
            rendered_bytes += value.len();
        }
        if rendered_bytes > RESPONSE_MAX_BYTES {
            return Err(Status::resource_exhausted(format!(
                "cannot sort more than {RESPONSE_MAX_BYTES} bytes of instances by value: read a smaller range"
            )));
        }
        with_values.push((value, row));
    }
    with_values.sort_by(|(a, _), (b, _)| a.cmp(b));
    Ok(with_values.into_iter().map(|(_, row)| row).collect())
}
