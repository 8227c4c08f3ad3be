//! Tells a reader of the key history when its range has changed.

use std::sync::Arc;

use tokio::sync::{Notify, futures::OwnedNotified};

use super::Hub;
use crate::{
    model::{KeyRange, Revision},
    watch::key_waiters::WaiterId,
};

/// The revisions in which something may have changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangedSpan {
    pub after: Revision,
    pub until: Revision,
}

/// Covers the changes of stored keys that are published after its creation.
pub struct KeySignal {
    hub: Arc<Hub>,
    id: WaiterId,
    notify: Arc<Notify>,
}

impl KeySignal {
    pub fn new(hub: &Arc<Hub>, range: KeyRange) -> Self {
        let notify = Arc::default();
        let id = hub.lock().key_waiters.insert(range, Arc::clone(&notify));
        Self {
            hub: Arc::clone(hub),
            id,
            notify,
        }
    }

    /// Returns the revisions that contain all changes since the previous call. They have all been published.
    pub fn take(&self) -> Option<ChangedSpan> {
        let mut inner = self.hub.lock();
        let after = inner.key_waiters.take(self.id)?;
        Some(ChangedSpan {
            after,
            until: self.hub.revision(),
        })
    }

    /// Completes with the first change after the next call of [`Self::take`] at the latest.
    pub fn notified(&self) -> OwnedNotified {
        Arc::clone(&self.notify).notified_owned()
    }

    /// Waits for a change, and takes it. Cancel-safe.
    pub async fn changed(&self) -> ChangedSpan {
        loop {
            let notified = self.notified();
            if let Some(span) = self.take() {
                return span;
            }
            notified.await;
        }
    }
}

impl Drop for KeySignal {
    fn drop(&mut self) {
        self.hub.lock().key_waiters.remove(self.id);
    }
}
