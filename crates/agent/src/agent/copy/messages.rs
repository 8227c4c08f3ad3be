//! The Redis messages that mounts generate from the changes of the view.

use std::borrow::Cow;

use super::snapshot::{GeneratedMessage, PathChange, Snapshot};
use crate::{model::Instance, mount::Adapter};

/// Returns the messages for the changes between two snapshots. Those of consecutive snapshots are only built once.
pub(in crate::agent) fn messages_of<'a>(older: &Snapshot, newer: &'a Snapshot) -> Cow<'a, [GeneratedMessage]> {
    if older.sequence + 1 == newer.sequence {
        newer.messages.get_or_init(|| generate(older, newer)).into()
    } else {
        generate(older, newer).into()
    }
}

fn generate(older: &Snapshot, newer: &Snapshot) -> Vec<GeneratedMessage> {
    let (mounts, mut messages) = (newer.paths.mounts(Adapter::RedisHash), Vec::new());
    for mount in mounts.filter(|mount| mount.publishes()) {
        let message = |event, record: &Instance| {
            let (channel, text) = mount.message(event, record)?;
            let subject = record.key().clone();
            Some(GeneratedMessage { subject, channel, text })
        };
        for PathChange { before, after, .. } in newer.path_changes(older, mount, |_| true) {
            messages.extend(match (before, after) {
                (Some(before), Some(after)) if mount.has_same_value(&before, &after) => None,
                (_, Some(after)) => message("register", &after),
                (before, None) => before.and_then(|before| message("deregister", &before)),
            });
        }
    }
    messages
}
