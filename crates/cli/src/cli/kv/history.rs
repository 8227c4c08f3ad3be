//! `roster kv history`: lists the versions of a key, by replaying a node's history through a watch.

use std::{collections::VecDeque, ffi::OsString};

use clap::Args;
use roster_client::Client;
use serde_json::json;

use super::{
    format::{Change, with_values},
    keys::nonempty_key,
};
use crate::{
    cli::{etcd::one_key, failure::Failure, output::Output, session::Session, table::Table},
    key_client::{
        KeyClient,
        requests::{range_request, revision_of},
        watch::{KeyWatch, Update},
    },
    model::KeyRange,
    wire::etcd::{KeyValue, event::EventType},
};

/// The maximum number of failovers to another node while replaying a key's history.
const INTERRUPTIONS_MAX: u32 = 2;

/// Lists the versions and deletions of a key, oldest first
///
/// Nodes retain a limited history. The output notes where that history starts, and includes the key's value at that
/// point. `roster kv get KEY --rev REVISION` prints the exact value of one version.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster kv history config/color
  roster kv history config/color --limit 2 -o json")]
pub struct HistoryArgs {
    /// The key
    key: OsString,
    /// List only this many of the newest changes
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
}

#[derive(Default)]
struct History {
    changes: VecDeque<Change>,
    /// The revision from which the key's history is complete (inclusive).
    start_revision: i64,
    /// True if older changes were omitted because of the limit.
    more: bool,
}

impl HistoryArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let keys = one_key(nonempty_key(&self.key)?);
        let mut current = KeyClient::new(&session.client).range(range_request(&keys)).await?;
        let revision = revision_of(&current);
        let mut history = self.replay(&session.client, &keys, revision).await?;
        if history.changes.is_empty() {
            history.changes.extend(current.kvs.pop().map(put));
        }
        history.print(&mut session.output, revision)
    }

    /// Collects the changes from the start of a node's history up to `end_revision`.
    async fn replay(&self, client: &Client, keys: &KeyRange, end_revision: i64) -> Result<History, Failure> {
        let mut history = History::starting_at(1);
        let mut watch = KeyWatch::open(client, keys, history.start_revision, true).await?;
        let (mut interruptions, mut skipped) = (0, 0_i64);
        while watch.next_revision() <= end_revision {
            match watch.next().await? {
                Update::Events(events) => {
                    for mut event in events {
                        // The first event's `prev_kv` supplies one more version of the key, from before the start of
                        // the history.
                        let earlier = event.prev_kv.take().filter(|_| history.changes.is_empty());
                        history.changes.extend(earlier.map(put));
                        history.changes.push_back(event.into());
                    }
                    history.truncate(self.limit as usize);
                }
                Update::Resumed(_) => {}
                Update::Interrupted(error) if interruptions == INTERRUPTIONS_MAX => return Err(error.into()),
                Update::Interrupted(_) => interruptions += 1,
                Update::Compacted(start) => {
                    history = History::starting_at(start.saturating_add(skipped).min(end_revision.saturating_add(1)));
                    watch = KeyWatch::open(client, keys, history.start_revision, true).await?;
                    // A busy node keeps compacting its history, so skip more of the oldest revisions on each retry.
                    skipped = skipped.saturating_mul(4).max(16);
                }
            }
        }
        Ok(history)
    }
}

fn put(kv: KeyValue) -> Change {
    let kind = EventType::Put;
    Change { kind, kv }
}

impl History {
    fn starting_at(start_revision: i64) -> Self {
        Self {
            start_revision,
            ..Default::default()
        }
    }

    fn truncate(&mut self, limit: usize) {
        let excess = self.changes.len().saturating_sub(limit);
        self.changes.drain(..excess);
        self.more |= excess > 0;
    }

    fn print(mut self, output: &mut Output, revision: i64) -> Result<(), Failure> {
        let (changes, start) = (&*self.changes.make_contiguous(), self.start_revision);
        if output.is_json() {
            let object = json!({
                "revision": revision.to_string(),
                "startRevision": start.to_string(),
                "changes": changes.iter().map(Change::to_json).collect::<Vec<_>>(),
                "more": self.more,
            });
            return output.print_line(&object.to_string());
        }
        let table = Table::new(changes)
            .column("REVISION", |change| change.kv.mod_revision)
            .column("CHANGE", |change| change.kind.as_str_name())
            .column("VERSION", |change| match change.kind {
                EventType::Put => change.kv.version.to_string(),
                EventType::Delete => "-".into(),
            });
        let values = changes.iter().map(|change| &change.kv.value[..]);
        output.print_lines(with_values(&table.lines(), values, output.is_wide()))?;
        output.flush()?;
        output.print_note(&match start {
            _ if self.more => "there are older changes; increase --limit to see them".into(),
            1 => "the history is complete".into(),
            _ => format!("the node's history starts at revision {start}; earlier changes are no longer known"),
        });
        Ok(())
    }
}
