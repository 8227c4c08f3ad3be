//! Splits a step (changes that a client applies atomically) into messages of limited size.

use bytes::Bytes;

use super::super::paging::fill;
use crate::{
    watch::{ChangeKind, Changes, GoneReason, ResetReason, WatchChange},
    wire::{
        instance::{encoded_put, encoded_put_at, encoded_removal},
        raw::changes_field,
        v1,
    },
};

/// The maximum encoded size of the changes in one message. It is far below the message size limit, so that a large step
/// of one watch doesn't delay the other watches on the same connection for long.
pub(super) const CHANGES_MAX_BYTES: usize = 512 << 10;
/// The maximum number of changes in one message.
pub(super) const CHANGES_MAX: usize = 5_000;

fn change(change: &WatchChange) -> Bytes {
    match &change.kind {
        // The revisions differ only if this node learned of the change later, from an installed snapshot.
        ChangeKind::Put(record) if record.mod_revision == change.revision => encoded_put(record),
        ChangeKind::Put(record) => encoded_put_at(record, change.revision),
        ChangeKind::Remove(key, reason) => encoded_removal(key, reason_to_proto(*reason), change.revision),
    }
}

fn reason_to_proto(reason: Option<GoneReason>) -> v1::change::Reason {
    match reason {
        None => v1::change::Reason::Unspecified,
        Some(GoneReason::Deregistered) => v1::change::Reason::Deregistered,
        Some(GoneReason::Expired) => v1::change::Reason::Expired,
        Some(GoneReason::Revoked) => v1::change::Reason::Revoked,
        Some(GoneReason::LeftSelector) => v1::change::Reason::LeftSelector,
    }
}

pub(super) fn reset_to_proto(reason: ResetReason) -> v1::Reset {
    let reason = match reason {
        ResetReason::Compacted => v1::reset::Reason::Compacted,
        ResetReason::Lagged => v1::reset::Reason::Lagged,
        ResetReason::OtherCluster => v1::reset::Reason::OtherCluster,
    };
    v1::Reset { reason: reason.into() }
}

/// The changes of one message.
///
/// If other watchers get the same message, `shared` holds the changes, encoded once. Otherwise `own` holds one buffer
/// per change. These buffers share their bytes with the records, so they take little memory.
#[derive(Debug)]
pub(super) struct Part {
    pub(super) shared: Bytes,
    pub(super) own: Vec<Bytes>,
    /// Whether the step has more changes.
    pub(super) more: bool,
}

/// Returns the next message's changes, starting at index `from`. Advances `from` by their number.
pub(super) fn next_changes(changes: &Changes, from: &mut usize) -> Part {
    let whole = |shared| Part {
        shared,
        own: Vec::new(),
        more: false,
    };
    if let Some(all) = changes.encoded().get().filter(|_| *from == 0) {
        *from = changes.len();
        return whole(all.clone());
    }
    let rest = changes.get(*from..).unwrap_or_default();
    let filled = fill(rest.iter().map(change), CHANGES_MAX, CHANGES_MAX_BYTES, Bytes::len);
    let first = *from == 0;
    *from += filled.elements.len();
    if first && !filled.more && changes.is_shared() {
        let all = changes.encoded().get_or_init(|| changes_field(&filled.elements));
        return whole(all.clone());
    }
    Part {
        shared: Bytes::new(),
        own: filled.elements,
        more: filled.more,
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::{
        model::{InstanceId, InstanceKey, Namespace, Revision, ServiceName},
        wire::raw::SharedWatchResponse,
    };

    fn removals(count: usize) -> Changes {
        let removal = |number| WatchChange {
            revision: Revision(7),
            kind: ChangeKind::Remove(
                InstanceKey::new(
                    Namespace::default(),
                    ServiceName::parse("web").unwrap(),
                    InstanceId::parse(&format!("i{number}")).unwrap(),
                ),
                Some(GoneReason::Expired),
            ),
        };
        (0..count).map(removal).collect::<Vec<_>>().into()
    }

    /// Returns the ids in each message of a step.
    fn sent(changes: &Changes) -> Vec<Vec<String>> {
        let (mut messages, mut from) = (Vec::new(), 0);
        loop {
            let Part { shared, own, more } = next_changes(changes, &mut from);
            let mut message = SharedWatchResponse::default();
            (message.changes, message.rest.changes) = (shared, own);
            let bytes = message.encode_to_vec();
            assert_eq!(bytes.len(), message.encoded_len());
            let read = v1::WatchResponse::decode(bytes.as_slice()).unwrap();
            messages.push(
                read.changes
                    .into_iter()
                    .map(|change| change.removed.unwrap().id)
                    .collect(),
            );
            if !more {
                assert_eq!(from, changes.len());
                return messages;
            }
        }
    }

    #[test]
    fn shared_changes_are_encoded_once() {
        let changes = removals(3);
        assert_eq!(sent(&changes), [["i0", "i1", "i2"]]);
        assert!(changes.encoded().get().is_none(), "no other watcher gets these changes");
        let others = changes.clone();
        assert_eq!(sent(&changes), [["i0", "i1", "i2"]]);
        assert_eq!(sent(&others), [["i0", "i1", "i2"]]);
        let [one, other] = [&changes, &others].map(|changes| next_changes(changes, &mut 0));
        assert_eq!(one.shared.as_ptr(), other.shared.as_ptr());
    }

    #[test]
    fn long_step_is_split_into_messages() {
        let changes = removals(CHANGES_MAX + 1);
        let _others = changes.clone();
        let messages = sent(&changes);
        let lengths: Vec<_> = messages.iter().map(Vec::len).collect();
        assert_eq!(lengths, [CHANGES_MAX, 1]);
        assert!(changes.encoded().get().is_none());
        let ids: Vec<_> = messages.into_iter().flatten().collect();
        assert!(ids.iter().enumerate().all(|(number, id)| *id == format!("i{number}")));
        assert_eq!(sent(&changes).len(), 2);
    }
}
