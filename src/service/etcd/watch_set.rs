//! The watches of one stream. A change only costs time for those whose range it is in.

use std::{
    collections::{BTreeMap, BTreeSet},
    future, mem,
    pin::Pin,
};

use futures_util::{
    FutureExt as _, StreamExt as _,
    future::{AbortHandle, abortable},
    stream::FuturesUnordered,
};

use super::watcher::Watcher;
use crate::model::Revision;

/// Yields the id of a watch that has a change, or `None` if it has been removed.
type Parked = Pin<Box<dyn Future<Output = Option<i64>> + Send + Sync>>;

struct Member {
    watcher: Box<Watcher>,
    /// Ends the watch's future in `parked`.
    parking: Option<AbortHandle>,
}

/// Each watch is parked until its next change, or ready, or has been taken by the stream, which then parks it again.
#[derive(Default)]
pub(super) struct WatchSet {
    members: BTreeMap<i64, Member>,
    parked: FuturesUnordered<Parked>,
    ready: BTreeSet<i64>,
}

impl WatchSet {
    pub(super) fn count(&self) -> usize {
        self.members.len()
    }

    pub(super) fn get(&self, id: i64) -> Option<&Watcher> {
        Some(&self.members.get(&id)?.watcher)
    }

    pub(super) fn get_mut(&mut self, id: i64) -> Option<&mut Watcher> {
        Some(&mut self.members.get_mut(&id)?.watcher)
    }

    pub(super) fn ids(&self) -> Vec<i64> {
        self.members.keys().copied().collect()
    }

    pub(super) fn highest_position(&self) -> Revision {
        self.members
            .values()
            .map(|it| it.watcher.position)
            .max()
            .unwrap_or_default()
    }

    /// Adds a watch, which counts as taken.
    pub(super) fn insert(&mut self, id: i64, watcher: Watcher) {
        self.members.insert(
            id,
            Member {
                watcher: Box::new(watcher),
                parking: None,
            },
        );
    }

    /// Returns false if there is no such watch.
    pub(super) fn remove(&mut self, id: i64) -> bool {
        let Some(member) = self.members.remove(&id) else {
            return false;
        };
        self.ready.remove(&id);
        if let Some(parking) = member.parking {
            parking.abort();
            // This frees the future, even if the client's requests never pause.
            self.collect_woken();
        }
        true
    }

    /// Hands a taken watch back.
    pub(super) fn park(&mut self, id: i64) {
        let Some(member) = self.members.get_mut(&id) else {
            return;
        };
        if let Some((change, parking)) = member.watcher.next_change().map(abortable) {
            member.parking = Some(parking);
            self.parked
                .push(Box::pin(change.map(move |result| result.ok().map(|()| id))));
        } else {
            self.ready.insert(id);
        }
    }

    /// Waits until some watches may have events, and takes them. Cancel-safe.
    pub(super) async fn take_ready(&mut self) -> BTreeSet<i64> {
        while self.ready.is_empty() {
            let Some(woken) = self.parked.next().await else {
                return future::pending().await;
            };
            self.ready.extend(woken);
        }
        self.collect_woken();
        mem::take(&mut self.ready)
    }

    fn collect_woken(&mut self) {
        while let Some(Some(woken)) = self.parked.next().now_or_never() {
            self.ready.extend(woken);
        }
    }
}
