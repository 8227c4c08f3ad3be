//! Writes the converted copy of a snapshot and a log, and checks that the copy yields the old state.
//!
//! The copy omits the entries that the snapshot covers. They can't be replayed, so a follower that received them would
//! apply entries that no node has checked.

use std::io::{Read as _, Write as _};

use bytes::Bytes;
use prost::Message as _;

use super::{Cause, OldData, commands};
use crate::{
    registry::{CommandReply, InvalidFieldReason, Registry, Rejection, Settings, SnapshotItem, State},
    storage::{
        DataDir, LogLimits, Marker, RawEntry, SnapshotFile, SnapshotStore, data_dir::LOG_DIR, database::Database,
    },
    wire::{
        decode_strict,
        internal::{self, log_record::Payload},
        log::entry_from_proto,
        snapshot::{ItemReader, write_item},
    },
};

/// Writes a durable copy of `old` in format 1 to the empty directory `copy`.
pub(super) fn write_copy(old: &OldData, copy: &DataDir) -> Result<(), Cause> {
    let snapshots = SnapshotStore::open(copy)?;
    let (last_covered, state) = match &old.snapshot {
        Some(file) => copy_snapshot(file, old.needs_dedup_limit, &snapshots)
            .map_err(|error| format!("cannot convert {}: {error}", file.path.display()))?,
        None => (None, State::default()),
    };
    let start = last_covered.map_or(0, |id| id.index + 1);
    if old.log.start_index()? > start {
        return Err(format!("log entry {start} was purged, but no snapshot covers it").into());
    }
    let write_buffer_bytes = LogLimits::default().write_buffer_bytes;
    let log = Database::open(&copy.path().join(LOG_DIR), write_buffer_bytes, false)?;
    let mut registry = Registry::from_state(state);
    let mut entries = old.log.entries(start..u64::MAX);
    while let Some(RawEntry { index, bytes }) = entries.next()? {
        let bytes = convert_and_apply(bytes, &mut registry).map_err(|error| format!("log entry {index}: {error}"))?;
        let mut batch = log.batch(bytes.len());
        batch.put(&RawEntry { index, bytes });
        log.write(batch, false)?;
    }

    let mut batch = log.batch(0);
    batch.put_start_index(start);
    for marker in Marker::ALL {
        let value = match marker {
            Marker::Purged => last_covered.map(purged_marker),
            Marker::Vote | Marker::Committed | Marker::Acknowledged => old.log.marker(marker.key())?,
        };
        if let Some(value) = value {
            batch.put_marker(marker.key(), &value);
        }
    }
    Ok(log.write(batch, true)?)
}

fn purged_marker(id: internal::LogId) -> Bytes {
    let marker = internal::PeerLog {
        node_id: 0,
        log_id: Some(id),
    };
    marker.encode_to_vec().into()
}

/// Copies a snapshot to `store`. Returns the id of the last entry that it covers, and its state.
fn copy_snapshot(
    file: &SnapshotFile,
    needs_dedup_limit: bool,
    store: &SnapshotStore,
) -> Result<(Option<internal::LogId>, State), Cause> {
    let mut body = file.body_reader();
    let mut meta_length = [0; 4];
    body.read_exact(&mut meta_length)?;
    let mut meta = Vec::new();
    let mut meta_reader = body.by_ref().take(u32::from_le_bytes(meta_length).into());
    meta_reader.read_to_end(&mut meta)?;
    let state = State::from_items(ItemReader::new(body).map(|mut item| {
        // A node without a snapshot starts from the default settings, and all nodes must reach the same state.
        if needs_dedup_limit && let Ok(SnapshotItem::State { settings, .. }) = &mut item {
            settings.max_remembered_requests = Settings::default().max_remembered_requests;
        }
        item
    }))?;

    let mut copy = store.create(file.index)?;
    copy.write_all(&meta_length)?;
    copy.write_all(&meta)?;
    let mut bytes = Vec::new();
    for item in state.items() {
        bytes.clear();
        write_item(&mut bytes, &item);
        copy.write_all(&bytes)?;
    }
    copy.commit()?;
    Ok((internal::SnapshotMeta::decode(meta.as_slice())?.last_log_id, state))
}

/// Converts an entry, and applies the result as the node will.
fn convert_and_apply(bytes: Bytes, registry: &mut Registry) -> Result<Bytes, Cause> {
    let is_current = commands::encoding_of_entry(bytes.clone()) == commands::Encoding::Current;
    let converted = commands::convert_entry(bytes)?;
    let record: internal::LogRecord = decode_strict(converted.clone())?;
    if let Some(Payload::Entry(entry)) = record.payload {
        let replies = registry.apply(&entry_from_proto(entry)?).replies;
        if !is_current && replies.iter().any(exceeds_record_quota) {
            let reason = "this release would reject the write, because all records together take more than 4 GiB. \
                          Start release 9021821, remove large records, and upgrade after its next snapshot";
            return Err(reason.into());
        }
    }
    Ok(converted)
}

/// Detects the only rule of format 1 that can reject a command that release 9021821 accepted.
fn exceeds_record_quota(reply: &CommandReply) -> bool {
    matches!(
        reply.result,
        Err(Rejection::InvalidField {
            reason: InvalidFieldReason::RecordQuotaExceeded(_),
            ..
        })
    )
}
