//! Lets another task find out whether a watch has anything to send.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use super::{Hub, Watch};
use crate::watch::{group::WatcherId, index::GroupId};

/// A handle that tells whether a [`Watch`] is idle, without waking the task that owns the watch.
#[derive(Debug)]
pub struct IdleCheck {
    hub: Arc<Hub>,
    group_id: GroupId,
    id: WatcherId,
    /// Changes only while the hub is locked. The hub gives the ids of a closed watch to other watches.
    is_open: Arc<AtomicBool>,
}

impl IdleCheck {
    /// Returns true if the watch has sent all matching changes that were published before this call, and its owner has
    /// since asked for the next delivery.
    pub fn is_idle(&self) -> bool {
        let inner = self.hub.lock();
        self.is_open.load(Ordering::Relaxed) && inner.groups[self.group_id].is_idle(self.id)
    }
}

impl Watch {
    pub fn idle_check(&mut self) -> IdleCheck {
        IdleCheck {
            hub: Arc::clone(&self.hub),
            group_id: self.group_id,
            id: self.id,
            is_open: Arc::clone(self.is_open.get_or_insert_with(|| Arc::new(AtomicBool::new(true)))),
        }
    }
}
