//! Chooses the thread on which a query runs, so that large queries don't delay small ones.

use super::query::{Query, Scope};
use crate::{
    agent::{
        backend::Snapshot,
        error::Result,
        shared::context::{Context, scan},
    },
    blocking::SerialQueue,
};

/// The maximum number of instances that a read may scan on an async worker thread. Larger reads run on a blocking
/// thread.
const INLINE_INSTANCES_MAX: usize = 200;
/// The maximum number of instances in a short read. Reading a larger service, or a whole namespace, can take seconds.
/// Such long reads use a separate queue, so that they don't delay short reads.
const SHORT_READ_INSTANCES_MAX: usize = 5_000;

pub(super) static LONG_READS: SerialQueue = SerialQueue::new();

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cost {
    Inline,
    Short,
    Long,
}

impl Cost {
    pub(super) fn of(context: &Context, query: &Query, snapshot: &Snapshot) -> Self {
        let is_within = |limit| !query.filter.is_slow && query.is_within(context, snapshot, limit);
        if is_within(INLINE_INSTANCES_MAX) {
            Self::Inline
        } else if !matches!(query.scope, Scope::All) && is_within(SHORT_READ_INSTANCES_MAX) {
            Self::Short
        } else {
            Self::Long
        }
    }

    pub(super) async fn run<T: Send + 'static>(self, work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
        match self {
            Self::Inline => work(),
            Self::Short => scan(work).await?,
            Self::Long => LONG_READS.run(work).await?,
        }
    }
}
