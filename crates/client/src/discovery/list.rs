//! The list that a discovery's task writes, and that its readers share.

use std::sync::{Arc, Mutex, Weak};

use roster_api::v1;
use tokio::sync::watch;

use crate::{ClockInstant, Error, lock};

/// A list of instances at one revision. Cheap to clone.
pub type Instances = Arc<[Arc<v1::Instance>]>;

/// Derives data from a list in the background, so that its own readers don't have to.
pub(crate) trait Subscriber: Send + Sync {
    fn on_change(&self, instances: &Instances);
}

/// The datacenter and the age of a list.
#[derive(Clone, Debug, Default)]
pub(super) struct Origin {
    /// Empty unless the selector names a datacenter.
    pub(super) datacenter: String,
    /// The list includes every write that was acknowledged there before this time.
    pub(super) current_at: Option<ClockInstant>,
}

#[derive(Debug, Default)]
pub(super) struct SharedList {
    instances: watch::Sender<Instances>,
    subscribers: Mutex<Vec<Weak<dyn Subscriber>>>,
    origin: Mutex<Origin>,
    error: Mutex<Option<Error>>,
}

impl SharedList {
    pub(super) fn instances(&self) -> Instances {
        Arc::clone(&self.instances.borrow())
    }

    pub(super) fn changes(&self) -> watch::Receiver<Instances> {
        self.instances.subscribe()
    }

    pub(super) fn replace(&self, instances: Instances) {
        let mut subscribers = lock(&self.subscribers);
        for subscriber in subscribers.iter().filter_map(Weak::upgrade) {
            subscriber.on_change(&instances);
        }
        subscribers.retain(|subscriber| subscriber.strong_count() > 0);
        self.instances.send_replace(instances);
    }

    pub(super) fn subscribe(&self, subscriber: &Arc<dyn Subscriber>) {
        let mut subscribers = lock(&self.subscribers);
        subscriber.on_change(&self.instances());
        subscribers.retain(|subscriber| subscriber.strong_count() > 0);
        subscribers.push(Arc::downgrade(subscriber));
    }

    pub(super) fn origin(&self) -> Origin {
        lock(&self.origin).clone()
    }

    pub(super) fn set_origin(&self, origin: Origin) {
        *lock(&self.origin) = origin;
    }

    pub(super) fn error(&self) -> Option<Error> {
        lock(&self.error).clone()
    }

    pub(super) fn set_error(&self, error: Option<Error>) {
        *lock(&self.error) = error;
    }
}
