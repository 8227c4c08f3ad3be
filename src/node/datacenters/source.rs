//! Chooses the state that a list or a watch reads: the node's own, or a mirror.

use std::{sync::Arc, time::Duration};

use super::{
    Datacenters,
    mirror::{Mirror, Remote},
};
use crate::{
    model::{
        Position, Revision, Selector,
        datacenter::{Datacenter, DatacenterName, Failover, fail_over},
    },
    node::{Node, Pins},
    registry::State,
    watch::Hub,
};

#[derive(Clone, Debug)]
pub(crate) enum Source {
    Local,
    Mirror(Arc<Mirror>),
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum SourceError {
    #[error("{0}")]
    Invalid(String),
    #[error("this node has not read the datacenter {0} yet; `roster datacenters` shows why")]
    NotLoaded(DatacenterName),
    #[error("this node's copy of the datacenter {name} is up to {age:.1?} old, but the maximum age is {max_age:?}")]
    TooStale {
        name: DatacenterName,
        age: Duration,
        max_age: Duration,
    },
    #[error("this node has lost contact with the datacenter {0}, but another node hasn't: use that one")]
    BetterElsewhere(DatacenterName),
}

impl Source {
    pub(crate) fn mirror(&self) -> Option<&Mirror> {
        match self {
            Self::Local => None,
            Self::Mirror(mirror) => Some(mirror),
        }
    }

    pub(crate) fn name<'a>(&'a self, node: &'a Node) -> &'a DatacenterName {
        self.mirror().map_or(&node.datacenters().local, |mirror| &mirror.name)
    }

    pub(crate) fn hub<'a>(&'a self, node: &'a Node) -> &'a Arc<Hub> {
        self.mirror().map_or(node.hub(), |mirror| &mirror.hub)
    }

    pub(crate) fn pins<'a>(&'a self, node: &'a Node) -> &'a Pins {
        self.mirror().map_or(node.pins(), |mirror| &mirror.pins)
    }

    pub(crate) fn age(&self, node: &Node) -> Option<Duration> {
        self.mirror().map_or_else(|| node.age(), |mirror| Some(mirror.age()))
    }

    pub(crate) fn position(&self, node: &Node, revision: Revision) -> Position {
        let cluster_id = self.mirror().map_or(node.cluster_id(), |mirror| mirror.cluster_id);
        Position { cluster_id, revision }
    }
}

impl Datacenters {
    /// Returns the remote with this name, or `None` for the local datacenter.
    pub(crate) fn find(&self, name: &DatacenterName, selector: &Selector) -> Result<Option<&Arc<Remote>>, SourceError> {
        let remote = self.remotes.iter().find(|remote| remote.config.name == *name);
        match remote.map(|remote| &remote.config.import) {
            Some(import) if !import.covers_selector(selector) => Err(SourceError::Invalid(format!(
                "only the services {import} are imported from {name}"
            ))),
            None if *name != self.local => {
                let remotes = String::from_iter(self.remotes.iter().map(|remote| format!(", {}", remote.config.name)));
                Err(SourceError::Invalid(format!(
                    "{name} is unknown: expected {}{remotes} or any",
                    self.local
                )))
            }
            _ => Ok(remote),
        }
    }
}

impl Node {
    /// The caller must still check the age of the local state.
    pub(crate) fn choose_source(
        &self,
        wanted: &Datacenter,
        selector: &Selector,
        max_age: Option<Duration>,
    ) -> Result<Source, SourceError> {
        let Datacenter::Named(name) = wanted else {
            return self.choose_any(selector, max_age);
        };
        let Some(remote) = self.datacenters().find(name, selector)? else {
            return Ok(Source::Local);
        };
        match remote.assess(max_age) {
            (usability, Some(mirror)) if usability.is_served() => Ok(Source::Mirror(mirror)),
            (_, Some(mirror)) => Err(SourceError::TooStale {
                name: name.clone(),
                age: mirror.age(),
                max_age: remote.max_age(max_age),
            }),
            (_, None) => Err(SourceError::NotLoaded(name.clone())),
        }
    }

    fn choose_any(&self, selector: &Selector, max_age: Option<Duration>) -> Result<Source, SourceError> {
        let serves = |state: &State| state.select(selector, None).any(|record| record.is_serving());
        let is_recent = max_age.is_none_or(|max_age| self.age().is_some_and(|age| age <= max_age));
        if is_recent && serves(&self.hub().view().state) {
            return Ok(Source::Local);
        }
        let mut importing = self
            .datacenters()
            .remotes
            .iter()
            .filter(|remote| remote.config.import.covers_selector(selector));
        let candidates = importing.clone().map(|remote| {
            let (usability, mirror) = remote.assess(max_age);
            (usability, (&remote.config.name, mirror))
        });
        let failover = fail_over(candidates, |(_, mirror)| {
            mirror.as_ref().is_some_and(|it| serves(&it.hub.view().state))
        });
        if !matches!(failover, Failover::To(_))
            && let Some(remote) = importing.find(|remote| remote.is_better_elsewhere(max_age))
        {
            return Err(SourceError::BetterElsewhere(remote.config.name.clone()));
        }
        match failover {
            Failover::To((_, Some(mirror))) => Ok(Source::Mirror(mirror)),
            Failover::To((name, None)) | Failover::Awaiting((name, _)) => Err(SourceError::NotLoaded(name.clone())),
            Failover::Nowhere => Ok(Source::Local),
        }
    }
}
