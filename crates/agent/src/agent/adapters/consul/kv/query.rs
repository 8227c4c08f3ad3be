//! Reads keys for Consul's clients, with blocking queries.
//!
//! The index of a key that exists is its `ModifyIndex`. Other reads have no such number that a deletion would raise, so
//! their index is the cluster's revision. A blocking query asks a node whether the keys have changed since then.
//!
//! The holder of a lock keeps such a query open, and stops once it has failed a few times. So an agent that is cut off
//! fails its reads early, including those that are waiting (docs/design/agent.md).

use std::time::Duration;

use http::HeaderValue;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::call::{Call, Reply};
use crate::{
    agent::{
        backend::keys::{Listing, range_request},
        error::{Error, Result},
    },
    model::KeyRange,
    wire::etcd::RangeRequest,
};

/// The interval at which a blocking query reads again while it has no watch.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After this many failed watches, any higher index counts as a change. Only a watch finds an earlier deletion.
const WATCH_FAILURES_MAX: u32 = 3;
/// The time for which a read that may be stale still tries to reach a quorum.
const STALE_AFTER: Duration = Duration::from_secs(2);

pub(super) struct Answer {
    pub(super) listing: Listing,
    pub(super) freshness: Freshness,
}

#[derive(Clone, Copy)]
pub(super) struct Freshness {
    pub(super) index: i64,
    /// `None` if a quorum has confirmed the read.
    pub(super) age: Option<Duration>,
}

impl Freshness {
    pub(super) fn add_to(self, mut reply: Reply) -> Reply {
        let age_ms = u64::try_from(self.age.unwrap_or_default().as_millis()).unwrap_or(u64::MAX);
        let has_leader = if self.age.is_none() { "true" } else { "false" };
        let headers = reply.headers_mut();
        headers.insert("x-consul-index", self.index.max(1).into());
        headers.insert("x-consul-knownleader", HeaderValue::from_static(has_leader));
        headers.insert("x-consul-lastcontact", age_ms.into());
        reply
    }
}

impl Call<'_> {
    /// Reads `ranges`. With the parameter `index`, first waits until they have changed.
    ///
    /// While they are empty, a change in `directory` also ends the wait, as in Consul. Spring asks for its prefixes in
    /// turn, and keeps the old index of an empty one, so it only gets to the others if that query returns.
    pub(super) async fn query(&self, ranges: &[KeyRange], directory: &[KeyRange], keys_only: bool) -> Result<Answer> {
        let Some((known, wait)) = self.params.blocking()? else {
            return self.read(ranges, keys_only).await;
        };
        let (known, deadline) = (i64::try_from(known).unwrap_or(i64::MAX), Instant::now() + wait);
        let lower_index_due_at = deadline.min(Instant::now() + POLL_INTERVAL);
        let (mut first, mut failures, mut may_have_changed) = (None, 0, false);
        loop {
            let answer = self.read(ranges, keys_only).await?;
            let (index, revision) = (answer.freshness.index, answer.listing.revision);
            // Without a quorum, a lower index may only mean that the node is behind.
            let is_lower = index < known && answer.freshness.age.is_none();
            // The catalog's indexes are one above the revision. A higher one comes from another cluster.
            let is_foreign = is_lower && known > revision + 1;
            let count = answer.listing.kvs.len();
            let is_new = first.is_some_and(|(first_index, first_count)| {
                is_lower || (index > known.min(first_index) && (may_have_changed || count != first_count))
            });
            if is_foreign
                || is_new
                || answer.listing.kvs.iter().any(|kv| kv.mod_revision > known)
                || Instant::now() >= deadline
            {
                if is_lower {
                    // A client that keeps its highest index would otherwise ask again without a pause.
                    sleep_until(lower_index_due_at).await;
                }
                return Ok(answer);
            }
            first.get_or_insert((index, count));
            // If the key is older than `known`, a restore may have undone a write. A watch from there then fails as
            // compacted.
            let unchanged_at = if index == known { revision } else { known.min(revision) };
            drop(answer);
            let change = async {
                let is_empty = count == 0 && !ranges.is_empty();
                tokio::select! {
                    change = self.store.wait_for_change(ranges, unchanged_at) => change,
                    Some(()) = self.store.wait_for_change(directory, unchanged_at), if is_empty => Some(()),
                }
            };
            match timeout_at(deadline, self.context.backend.unless_cut_off(change)).await {
                Ok(Ok(Some(())) | Err(_)) => may_have_changed = true,
                Ok(Ok(None)) => {
                    failures += 1;
                    may_have_changed = failures >= WATCH_FAILURES_MAX;
                    sleep_until(deadline.min(Instant::now() + POLL_INTERVAL)).await;
                }
                Err(_) => {
                    let mut answer = self.read(ranges, keys_only).await?;
                    let kvs = &answer.listing.kvs;
                    if kvs.len() == count && kvs.iter().all(|kv| kv.mod_revision <= known) {
                        answer.freshness.index = answer.freshness.index.min(known);
                    }
                    return Ok(answer);
                }
            }
        }
    }

    async fn read(&self, ranges: &[KeyRange], keys_only: bool) -> Result<Answer> {
        let requests = |serializable| {
            let request = |range| RangeRequest {
                keys_only,
                serializable,
                ..range_request(range)
            };
            ranges.iter().map(request).collect::<Vec<_>>()
        };
        let (listing, age) = if ranges.is_empty() {
            (Listing::default(), None)
        } else if self.params.has("stale") {
            self.read_preferring_quorum(requests(false), requests(true)).await?
        } else {
            let read = self.store.list(requests(false));
            (self.context.backend.unless_cut_off(read).await??, None)
        };
        let index = match (ranges, listing.kvs.as_slice()) {
            ([range], [kv]) if range.is_single_key() => kv.mod_revision,
            // The caller may read none of the keys, so its list never changes.
            ([], _) => 1,
            _ => listing.revision,
        };
        Ok(Answer {
            listing,
            freshness: Freshness { index, age },
        })
    }

    async fn read_preferring_quorum(
        &self,
        current: Vec<RangeRequest>,
        stale: Vec<RangeRequest>,
    ) -> Result<(Listing, Option<Duration>)> {
        let backend = &self.context.backend;
        if backend
            .snapshot()
            .ok()
            .and_then(|snapshot| snapshot.age())
            .is_some_and(|age| age < STALE_AFTER)
        {
            let store = self.store.with_timeout(STALE_AFTER);
            if let Ok(listing) = store.list(current).await {
                return Ok((listing, None));
            }
        }
        let snapshot = backend.snapshot()?;
        let listing = self.store.list(stale).await?;
        // The age of the agent's view also bounds that of a node which is at least as far.
        match snapshot
            .age()
            .filter(|_| listing.revision >= snapshot.revision.as_i64())
        {
            Some(age) => Ok((listing, Some(age))),
            None => Err(Error::Failed(
                "no quorum, and the node that responds is behind this agent".into(),
            )),
        }
    }
}
