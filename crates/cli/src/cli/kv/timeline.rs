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
    cli::{etcd::one_key, failure::Failure, history::format_time, session::Session, suggest},
    key_client::{
        KeyClient,
        requests::{range_request, revision_of},
        watch::{KeyWatch, Update},
    },
    wire::{
        etcd::{KeyValue, RangeRequest, event::EventType},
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
    /// Consul's flags, if the version has them.
    pub(super) flags: Option<u64>,
}

impl Entry {
    fn new(change: Change) -> Self {
        Self {
            change,
            time: None,
            author: None,
            flags: None,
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

    pub(super) fn differs_from(&self, other: &Self) -> bool {
        self.value() != other.value() || self.flags.zip(other.flags).is_some_and(|(own, other)| own != other)
    }

    pub(super) fn to_json(&self) -> Value {
        let mut object = self.change.to_json();
        object["time"] = format_time(self.time).into();
        object["author"] = json!(self.author.as_ref().map(Json::new));
        object
    }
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
    /// True if the key has one of the prefixes of the setting `versioned-keys`.
    pub(super) is_versioned: bool,
    /// True if the kept values are left out, because the caller may not write the key.
    pub(super) is_restricted: bool,
}

impl Timeline {
    /// Reads the newest `limit` changes.
    pub(super) async fn read(client: &Client, key: &[u8], limit: usize, stale: bool) -> Result<Self, Failure> {
        let request = RangeRequest {
            serializable: stale,
            ..range_request(&key)
        };
        let mut response = KeyClient::new(client).range(request).await?;
        let mut timeline = Self {
            key: key.into(),
            revision: revision_of(&response),
            current: response.kvs.pop(),
            start_revision: 1,
            ..Default::default()
        };
        timeline.replay(client, limit, stale).await?;
        if timeline.entries.is_empty() {
            timeline.entries.extend(timeline.current.clone().map(Entry::put));
        }
        timeline.add_versions(&Versions::read(client, key, stale).await?);
        timeline.truncate(limit);
        Ok(timeline)
    }

    /// Collects the changes from the start of a node's history.
    async fn replay(&mut self, client: &Client, limit: usize, stale: bool) -> Result<(), Failure> {
        let keys = one_key(&self.key);
        let mut watch = KeyWatch::open_with(client, &keys, self.start_revision, true, stale).await?;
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
                    watch = KeyWatch::open_with(client, &keys, self.start_revision, true, stale).await?;
                    // A busy node keeps compacting its history, so skip more of the oldest revisions on each retry.
                    skipped = skipped.saturating_mul(4).max(16);
                }
            }
        }
        Ok(())
    }

    fn add_versions(&mut self, versions: &Versions) {
        (self.is_versioned, self.is_restricted) = (versions.is_versioned, versions.is_restricted);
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
            (entry.time, entry.author, entry.flags) = (version.time, version.author.clone(), version.flags);
            let rewrites = version.revision + 1..=version.rewritten_revision;
            for entry in self.entries.iter_mut().filter(|it| rewrites.contains(&it.revision())) {
                entry.flags = version.flags;
            }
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

    /// Returns the change that was the newest at a time.
    pub(super) fn at_time(&self, time: prost_types::Timestamp) -> Result<&Entry, Failure> {
        let is_later = |entry: &Entry| {
            entry
                .time
                .is_some_and(|it| (it.seconds, it.nanos) > (time.seconds, time.nanos))
        };
        let earlier = self.entries.iter().take_while(|it| !is_later(it));
        // The time of any other change is unknown.
        let entry = earlier.filter(|it| it.time.is_some()).last();
        entry.ok_or_else(|| self.lacks(&format!("no known version from {time} or earlier")))
    }

    /// Fails with `advice` if nothing is known of the key, and it is the prefix of others.
    pub(super) async fn reject_prefix(&self, session: &Session, advice: &str) -> Result<(), Failure> {
        if !self.entries.is_empty() {
            return Ok(());
        }
        let Some(hint) = suggest::for_key(session, &self.key).await else {
            return Ok(());
        };
        Err(Failure::Other(format!(
            "key {} has no known versions; {hint}: {advice}",
            text(&self.key)
        )))
    }

    /// Returns the change that led to the current state.
    pub(super) fn latest(&self) -> Result<&Entry, Failure> {
        match self.entries.back() {
            None => Err(self.lacks("no known versions")),
            Some(entry) if entry.value().is_some() && self.current.is_none() => {
                Err(self.lacks("been deleted while it had a lease, so name the revisions to use"))
            }
            // A put that has changed nothing is no version, and has no author.
            Some(entry) => {
                let mut same = self.entries.iter().rev().take_while(|it| !it.differs_from(entry));
                Ok(same.find(|it| it.time.is_some()).unwrap_or(entry))
            }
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
        let current = self.latest()?;
        let entry = self
            .entries
            .iter()
            .rfind(|it| it.differs_from(current) && is_wanted(it));
        entry.ok_or_else(|| self.lacks("no known earlier value"))
    }

    fn lacks(&self, problem: &str) -> Failure {
        let advice = if self.is_versioned {
            "`roster kv history KEY` lists the revisions"
        } else {
            "it keeps no versions, and `roster kv history KEY` shows how to turn them on"
        };
        Failure::Other(format!("key {} has {problem}; {advice}", text(&self.key)))
    }
}
