//! Follows the candidates of one lock or election in the node's copy of the keys.

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};
use tonic::{Request, Status};

use crate::{
    model::{KeyRange, Revision, Role, StoredKey, limits::KEY_MAX_BYTES},
    node::CALL_TIMEOUT,
    registry::{KeyChange, State},
    service::{
        etcd::{AuthorizedCall, EtcdApi, INLINE_KEYS_MAX, error, range::has_few_keys},
        limits::shares::Share,
    },
    watch::{KeyCursor, KeySignal, Watch},
};

/// The maximum length of a name. A candidate's key also has a slash and a lease id in hexadecimal.
const NAME_MAX_BYTES: usize = KEY_MAX_BYTES - 17;
const READ_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Returns the range of the keys of all candidates for `name`.
pub(super) fn candidates_of(name: &[u8]) -> KeyRange {
    KeyRange::with_prefix(&[name, b"/"].concat())
}

/// A view of the candidates, which counts as a watch of its caller.
pub(super) struct Queue {
    pub(super) call: AuthorizedCall,
    pub(super) range: KeyRange,
    _reservation: (Share, Watch),
}

impl Queue {
    pub(super) fn open<T>(api: &EtcdApi, request: &Request<T>, name: &[u8], role: Role) -> Result<Self, Status> {
        if name.len() > NAME_MAX_BYTES {
            return Err(Status::invalid_argument(format!(
                "name too long: at most {NAME_MAX_BYTES} bytes"
            )));
        }
        let range = candidates_of(name);
        let call = api.authorize(request, |caller| caller.authorize_range(role, &range))?;
        if range.overlaps_mount(call.node.mounts()) {
            return Err(Status::invalid_argument(
                "invalid name: its keys overlap a mount; choose another name",
            ));
        }
        let share = call.caller.reserve_watch().map_err(|error| error.into_status())?;
        let watch = call.node.watch_from_now(range.selector(call.node.mounts()));
        Ok(Self {
            _reservation: (share, watch.map_err(error::from_node)?),
            call,
            range,
        })
    }

    /// Waits until the candidate `key`, which was created in revision `created`, is the oldest. Returns a revision in
    /// which it is, or fails once the key is gone.
    ///
    /// A stale state suffices to see that the older candidates are gone, because none can come back. But the candidate
    /// itself may have expired since, so a linearizable read has the last word.
    pub(super) async fn wait_until_first(&mut self, key: &[u8], created: Revision) -> Result<Revision, Status> {
        let node = self.call.node.clone();
        node.hub().wait_for_revision(created).await;
        while has_key(&node.state(), key, created)
            && let Some((other, other_created)) = self.predecessor(created).await?
        {
            let must_wait = |state: &State| has_key(state, &other, other_created) && has_key(state, key, created);
            let [own, predecessor] = [key, &other].map(|key| KeySignal::new(node.hub(), KeyRange::new(key, &[])));
            while must_wait(&node.hub().view().state) {
                tokio::select! {
                    _ = own.changed() => {}
                    _ = predecessor.changed() => {}
                }
            }
        }
        loop {
            match self.call.linearizable_state(Instant::now() + CALL_TIMEOUT).await {
                Ok(state) if has_key(&state, key, created) => return Ok(state.revision()),
                Ok(_) => return Err(Status::unknown("mutex: session is expired")),
                // The candidate keeps its place while the cluster has no leader.
                Err(_) => {}
            }
            sleep(READ_RETRY_DELAY).await;
        }
    }

    /// Returns the key and the creation revision of the newest candidate that was created before `revision`.
    async fn predecessor(&self, revision: Revision) -> Result<Option<(Arc<[u8]>, Revision)>, Status> {
        self.scan(move |state, range| {
            let older = state.keys().range(range).filter(|it| it.create_revision < revision);
            let newest = older.max_by_key(|it| it.create_revision)?;
            Some((Arc::clone(&newest.key), newest.create_revision))
        })
        .await
    }

    /// Returns the oldest candidate, and the current revision.
    pub(super) async fn leader(&self) -> Result<(Option<Arc<StoredKey>>, Revision), Status> {
        self.scan(|state, range| {
            let oldest = state.keys().range(range).min_by_key(|it| it.create_revision);
            (oldest.cloned(), state.revision())
        })
        .await
    }

    async fn scan<T: Send + 'static>(
        &self,
        read: impl FnOnce(&State, &KeyRange) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let node = self.call.node.clone();
        let range = self.range.clone();
        let is_small = has_few_keys(&node.state(), &range);
        self.call
            .run_inline_or_scan(is_small, move || read(&node.state(), &range))
            .await
    }

    /// Waits for the first change in `range` after a revision. Returns `None` if the history may have dropped it.
    pub(super) async fn next_change(
        &mut self,
        range: &KeyRange,
        mut after: Revision,
    ) -> Result<Option<KeyChange>, Status> {
        let signal = KeySignal::new(self.call.node.hub(), range.clone());
        loop {
            let current = self.call.node.revision();
            let history = self.call.node.hub().key_history();
            let cursor = KeyCursor::after(after);
            let is_small = match history.candidate_changes(cursor, range) {
                Ok(mut changes) => changes.nth(INLINE_KEYS_MAX).is_none(),
                Err(_) => return Ok(None),
            };
            let range = range.clone();
            let find = move || {
                let mut changes = history.candidate_changes(cursor, &range).ok()?;
                changes
                    .find(|it| it.revision <= current && range.contains(it.key()))
                    .cloned()
            };
            if let Some(change) = self.call.run_inline_or_scan(is_small, find).await? {
                return Ok(Some(change));
            }
            after = signal.changed().await.after.max(current);
        }
    }
}

fn has_key(state: &State, key: &[u8], created: Revision) -> bool {
    state
        .keys()
        .get(key)
        .is_some_and(|stored| stored.create_revision == created)
}
