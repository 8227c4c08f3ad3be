//! Chooses the snapshot that answers a read.

use std::sync::Arc;

use crate::{
    agent::{
        copy::snapshot::Snapshot,
        error::{Error, Result},
    },
    model::{
        Text,
        datacenter::{Failover, Usability, fail_over},
    },
};

/// The state of one datacenter.
#[derive(Clone)]
pub(in crate::agent) struct Source {
    pub(in crate::agent) datacenter: Text,
    /// The position in the failover order, which starts with the local datacenter at 0.
    pub(in crate::agent) rank: u64,
    pub(in crate::agent) snapshot: Arc<Snapshot>,
}

impl Source {
    pub(in crate::agent) fn is_local(&self) -> bool {
        self.rank == 0
    }
}

/// A remote datacenter's state, or the reason why it isn't served.
pub(super) type Fallback = (Usability, Result<Source, String>);

/// The states among which a read chooses.
pub(in crate::agent) struct Candidates {
    /// The datacenter that the read names, or the local one for `any`. `None` if that has no usable state.
    pub(super) preferred: Option<Source>,
    /// In failover order. Only `any` has fallbacks.
    pub(super) fallbacks: Vec<Fallback>,
}

impl Candidates {
    pub(in crate::agent) fn sources(&self) -> impl Iterator<Item = &Source> {
        self.preferred
            .iter()
            .chain(self.fallbacks.iter().flat_map(|(_, source)| source))
    }

    pub(in crate::agent) fn usabilities(&self) -> Vec<Usability> {
        self.fallbacks.iter().map(|(usability, _)| *usability).collect()
    }

    /// `serves` returns true if a source has a serving instance that the read selects.
    pub(in crate::agent) fn choose(self, serves: impl Fn(&Source) -> bool) -> Result<Source> {
        if self.fallbacks.is_empty() || self.preferred.as_ref().is_some_and(&serves) {
            return self.preferred.ok_or(Error::NotLoaded);
        }
        match fail_over(self.fallbacks, |source| source.as_ref().is_ok_and(&serves)) {
            Failover::To(source) | Failover::Awaiting(source) => source.map_err(Error::Failed),
            Failover::Nowhere => self.preferred.ok_or(Error::NotLoaded),
        }
    }
}
