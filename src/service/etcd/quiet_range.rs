//! Lets a watch continue past compacted revisions in which its range didn't change (docs/design/watches.md).
//!
//! The range is *quiet* if none of its keys, as of the compaction revision, was modified after the watch's start
//! revision, and none was deleted in between. The events of the start revision itself are rebuilt, without `prev_kv`.
//! etcd's Go client needs this: until it has received an event, it resumes at the revision at which the watch was
//! created, which is often that of its own last write.

use super::{events::BatchError, range::stored_key_value};
use crate::{
    model::{KeyRange, Revision},
    mount::etcd::key_value,
    node::Node,
    registry::RESTORE_GAP,
    watch::{KeyCursor, KeyHistory},
    wire::etcd::{Event, KeyValue, event::EventType},
};

/// Returns the events of the stored keys from `start` through the compaction revision. Fails unless the range is quiet.
pub(super) fn stored_events(history: &KeyHistory, range: &KeyRange, start: Revision) -> Result<Vec<Event>, BatchError> {
    let until = history.compacted_revision();
    let keys = history.range_at(KeyCursor::after(until), range).ok();
    let keys = keys.filter(|keys| keys.iter().all(|stored| stored.mod_revision <= start));
    let keys = keys.ok_or(BatchError::Compacted { until })?;
    // A single key that still exists proves that it wasn't deleted. That isn't enough if `start` may predate a restore,
    // because the client may have seen a version that the backup lacks.
    let is_same_cluster = history.deletions().reaches_back_to(start) || until.0 < RESTORE_GAP;
    let deleted = if range.is_single_key() && !keys.is_empty() && is_same_cluster {
        Vec::new()
    } else {
        let deleted = history.deletions().last_deleted_at(start, range);
        deleted.ok_or(BatchError::Compacted { until })?
    };
    let written = keys.iter().filter(|stored| stored.mod_revision == start);
    let puts = written.map(|stored| event(EventType::Put, stored_key_value(stored)));
    Ok(deleted.iter().map(|key| deletion(key, start)).chain(puts).collect())
}

/// Returns the events in the mounts from `start` through the compaction revision, and that revision. Fails unless the
/// range is quiet, or if the values exceed `max_bytes`.
pub(super) fn mounted_events(
    node: &Node,
    range: &KeyRange,
    start: Revision,
    max_bytes: usize,
) -> Result<(Vec<Event>, Revision), BatchError> {
    let history = node.hub().instance_history(&range.selector(node.mounts()));
    let until = history.compacted_revision;
    let mut vacated = Vec::new();
    for (mount, _) in range.mounts(node.mounts()) {
        let deletions = history.deletions.of(mount);
        let keys = deletions.and_then(|deletions| deletions.last_deleted_at(start, range));
        vacated.extend(keys.ok_or(BatchError::Compacted { until })?);
    }
    let entries = range.entries(node.mounts(), &history.state, &history.changes);
    let mut events = Vec::new();
    for key in vacated {
        let entry = entries.get(String::from_utf8_lossy(&key).as_ref());
        match entry.and_then(|(_, records)| records.visible()) {
            None => events.push(deletion(&key, start)),
            // Several instances had this key, and it is unknown which of them was visible.
            Some(record) if record.mod_revision < start => return Err(BatchError::Compacted { until }),
            Some(_) => {}
        }
    }
    let mut bytes = 0;
    for (key, (mount, records)) in &entries {
        let Some(record) = records.visible().filter(|record| record.mod_revision >= start) else {
            continue;
        };
        if record.mod_revision > start {
            return Err(BatchError::Compacted { until });
        }
        let kv = key_value(mount, key, record);
        bytes += kv.key.len() + kv.value.len();
        if bytes > max_bytes {
            return Err(BatchError::TooLarge { revision: start });
        }
        events.push(event(EventType::Put, kv));
    }
    Ok((events, until))
}

fn deletion(key: &[u8], revision: Revision) -> Event {
    let kv = KeyValue {
        key: key.into(),
        mod_revision: revision.as_i64(),
        ..KeyValue::default()
    };
    event(EventType::Delete, kv)
}

fn event(kind: EventType, kv: KeyValue) -> Event {
    Event {
        r#type: kind.into(),
        kv: Some(kv),
        prev_kv: None,
    }
}
