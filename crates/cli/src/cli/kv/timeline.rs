//! The known changes of a key: those in a node's history, which a watch replays, and the versions that the cluster
//! keeps.

use std::collections::VecDeque;

use roster_api::v1;
use roster_client::Client;
use serde_json::{Value, json};

use super::{
    format::{Change, text},
    versions::Versions,
};
use crate::{
    cli::{
        etcd::one_key,
        failure::Failure,
        history::{format_time, history_failure, is_unsupported},
    },
    key_client::{
        KeyClient,
        requests::{range_request, revision_of},
        watch::{KeyWatch, Update},
    },
    wire::{
        etcd::{KeyValue, event::EventType},
        json::Json,
    },
};

/// The maximum number of failovers to another node while replaying a key's history.
const INTERRUPTIONS_MAX: u32 = 2;

/// A change. It only has a time and an author if the cluster keeps it as a version.
pub(super) struct Entry {
    pub(super) change: Change,
    pub(super) time: Option<prost_types::Timestamp>,
    pub(super) author: Option<v1::Author>,
}

impl Entry {
    fn new(change: Change) -> Self {
        Self {
            change,
            time: None,
            author: None,
        }
    }

    fn put(kv: KeyValue) -> Self {
        let kind = EventType::Put;
        Self::new(Change { kind, kv })
    }

    pub(super) fn revision(&self) -> i64 {
        self.change.kv.mod_revision
    }

    /// Returns `None` for a deletion.
    pub(super) fn value(&self) -> Option<&[u8]> {
        (self.change.kind == EventType::Put).then_some(&self.change.kv.value[..])
    }

    pub(super) fn to_json(&self) -> Value {
        let mut object = self.change.to_json();
        object["time"] = format_time(self.time).into();
        object["author"] = json!(self.author.as_ref().map(Json::new));
        object
    }
}

#[derive(Default, PartialEq)]
pub(super) enum Versioning {
    On,
    /// The key has none of the prefixes of the setting.
    #[default]
    Off,
    /// The cluster can't keep versions, for this reason.
    Unsupported(String),
}

#[derive(Default)]
pub(super) struct Timeline {
    key: Vec<u8>,
    /// The changes up to `revision`, oldest first.
    pub(super) entries: VecDeque<Entry>,
    pub(super) revision: i64,
    /// The key at `revision`.
    pub(super) current: Option<KeyValue>,
    /// The revision from which the node's history is complete (inclusive).
    pub(super) start_revision: i64,
    /// True if older changes were omitted because of the limit.
    pub(super) more: bool,
    pub(super) versioning: Versioning,
}

impl Timeline {
    /// Reads the newest `limit` changes.
    pub(super) async fn read(client: &Client, key: &[u8], limit: usize) -> Result<Self, Failure> {
        let mut response = KeyClient::new(client).range(range_request(&key)).await?;
        let mut timeline = Self {
            key: key.into(),
            revision: revision_of(&response),
            current: response.kvs.pop(),
            start_revision: 1,
            ..Default::default()
        };
        timeline.replay(client, limit).await?;
        if timeline.entries.is_empty() {
            timeline.entries.extend(timeline.current.clone().map(Entry::put));
        }
        match Versions::read(client, key, false).await {
            Ok(versions) => timeline.add_versions(&versions),
            Err(error) if is_unsupported(&error) => {
                timeline.versioning = Versioning::Unsupported(history_failure(error).message());
            }
            Err(error) => return Err(error.into()),
        }
        timeline.truncate(limit);
        Ok(timeline)
    }

    /// Collects the changes from the start of a node's history.
    async fn replay(&mut self, client: &Client, limit: usize) -> Result<(), Failure> {
        let keys = one_key(&self.key);
        let mut watch = KeyWatch::open(client, &keys, self.start_revision, true).await?;
        let (mut interruptions, mut skipped) = (0, 0_i64);
        while watch.next_revision() <= self.revision {
            match watch.next().await? {
                Update::Events(events) => {
                    for mut event in events {
                        // The first event's `prev_kv` supplies one more version of the key, from before the start of
                        // the history.
                        let earlier = event.prev_kv.take().filter(|_| self.entries.is_empty());
                        let entries = earlier.map(Entry::put).into_iter().chain([Entry::new(event.into())]);
                        self.entries.extend(entries.filter(|it| it.revision() <= self.revision));
                    }
                    self.truncate(limit);
                }
                Update::Resumed(_) => {}
                Update::Interrupted(error) if interruptions == INTERRUPTIONS_MAX => return Err(error.into()),
                Update::Interrupted(_) => interruptions += 1,
                Update::Compacted(start) => {
                    (self.entries, self.more) = (VecDeque::new(), false);
                    self.start_revision = start.saturating_add(skipped).min(self.revision.saturating_add(1));
                    watch = KeyWatch::open(client, &keys, self.start_revision, true).await?;
                    // A busy node keeps compacting its history, so skip more of the oldest revisions on each retry.
                    skipped = skipped.saturating_mul(4).max(16);
                }
            }
        }
        Ok(())
    }

    fn add_versions(&mut self, versions: &Versions) {
        if versions.is_versioned {
            self.versioning = Versioning::On;
        }
        for version in versions.list.iter().filter(|it| it.revision <= self.revision) {
            let known = self.entries.iter().rposition(|it| it.revision() == version.revision);
            let index = known.unwrap_or_else(|| {
                let index = self.entries.partition_point(|it| it.revision() < version.revision);
                let kind = if version.deleted {
                    EventType::Delete
                } else {
                    EventType::Put
                };
                let kv = versions.key_value(version);
                self.entries.insert(index, Entry::new(Change { kind, kv }));
                index
            });
            let entry = &mut self.entries[index];
            (entry.time, entry.author) = (version.time, version.author.clone());
        }
    }

    fn truncate(&mut self, limit: usize) {
        let excess = self.entries.len().saturating_sub(limit);
        self.entries.drain(..excess);
        self.more |= excess > 0;
    }

    pub(super) fn has_lease(&self) -> bool {
        self.current.as_ref().is_some_and(|kv| kv.lease != 0)
    }

    /// Returns the change of exactly this revision, so that a mistyped number selects nothing.
    pub(super) fn at(&self, revision: i64) -> Result<&Entry, Failure> {
        let entry = self.entries.iter().rfind(|it| it.revision() == revision);
        entry.ok_or_else(|| self.lacks(&format!("no known version with revision {revision}")))
    }

    /// Returns the change that led to the current state.
    pub(super) fn latest(&self) -> Result<&Entry, Failure> {
        match self.entries.back() {
            None => Err(self.lacks("no known versions")),
            Some(entry) if entry.value().is_some() && self.current.is_none() => {
                Err(self.lacks("been deleted while it had a lease, so name the revisions to use"))
            }
            Some(entry) => Ok(entry),
        }
    }

    /// Returns the newest version that differs from the current state. A deployment may write a bad value many times.
    pub(super) fn previous(&self) -> Result<&Entry, Failure> {
        self.newest_different(|_| true)
    }

    /// Like [`Self::previous`], but skips deletions.
    pub(super) fn previous_value(&self) -> Result<&Entry, Failure> {
        self.newest_different(|it| it.value().is_some())
    }

    fn newest_different(&self, is_wanted: impl Fn(&Entry) -> bool) -> Result<&Entry, Failure> {
        let current = self.latest()?.value();
        let entry = self.entries.iter().rfind(|it| it.value() != current && is_wanted(it));
        entry.ok_or_else(|| self.lacks("no known earlier value"))
    }

    fn lacks(&self, problem: &str) -> Failure {
        let advice = match &self.versioning {
            Versioning::On => "`roster kv history KEY` lists the revisions",
            Versioning::Off => "it keeps no versions, and `roster kv history KEY` shows how to turn them on",
            Versioning::Unsupported(reason) => reason,
        };
        Failure::Other(format!("key {} has {problem}; {advice}", text(&self.key)))
    }
}
