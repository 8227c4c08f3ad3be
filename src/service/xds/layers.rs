//! The datacenters whose instances a target has, in the order of their priority.

use std::sync::Arc;

use super::target::Target;
use crate::{
    model::datacenter::{Datacenter, DatacenterName, Usability},
    node::{Datacenters, Mirror, Remote},
    registry::State,
};

/// The mirrors at one moment, the best first.
#[derive(Debug, Default)]
pub(super) struct Remotes {
    mirrors: Vec<(Usability, Arc<Remote>, Option<Arc<Mirror>>)>,
    /// The remotes of which another member has a better mirror.
    better_elsewhere: Vec<Arc<Remote>>,
}

/// The state of a datacenter. Only a remote has a name.
pub(super) type Layer = (Option<DatacenterName>, State);

impl Remotes {
    pub(super) fn assess(datacenters: &Datacenters) -> Self {
        let mut mirrors = Vec::from_iter(datacenters.remotes.iter().map(|remote| {
            let (usability, mirror) = remote.assess(None);
            (usability, Arc::clone(remote), mirror.filter(|_| usability.is_served()))
        }));
        mirrors.sort_by_key(|(usability, ..)| *usability);
        let better_elsewhere = datacenters.remotes.iter().filter(|it| it.is_better_elsewhere(None));
        Self {
            mirrors,
            better_elsewhere: better_elsewhere.cloned().collect(),
        }
    }

    pub(super) fn mirrors(&self) -> impl Iterator<Item = &Arc<Mirror>> {
        self.mirrors.iter().filter_map(|(.., mirror)| mirror.as_ref())
    }

    pub(super) fn is_same(&self, other: &Self) -> bool {
        let identify = |(usability, _, mirror): &(Usability, _, Option<Arc<Mirror>>)| {
            (*usability, mirror.as_ref().map(Arc::as_ptr))
        };
        self.mirrors.iter().map(identify).eq(other.mirrors.iter().map(identify))
            && self.better_elsewhere.len() == other.better_elsewhere.len()
    }

    /// Returns true if only another member knows the instances of `target`.
    pub(super) fn needs_other_node(&self, target: &Target, local: &State) -> bool {
        self.is_better_elsewhere(target) && self.layers(target, local, true).is_none()
    }

    fn is_better_elsewhere(&self, target: &Target) -> bool {
        self.better_elsewhere.iter().any(|remote| match &target.datacenter {
            None => false,
            Some(Datacenter::Named(name)) => remote.config.name == *name,
            Some(Datacenter::Any) => remote.config.import.covers_selector(&target.selector()),
        })
    }

    /// Returns `None` if the instances are unknown, so that the client must keep those that it has. Once `any` has
    /// been sent, it doesn't wait for a remote, because the client would keep instances that are known to be gone.
    /// It does wait if the client can move to a node that has a current mirror.
    pub(super) fn layers(&self, target: &Target, local: &State, was_sent: bool) -> Option<Vec<Layer>> {
        let layer = |mirror: &Arc<Mirror>| (Some(mirror.name.clone()), mirror.hub.view().state.clone());
        let mut layers = vec![(None, local.clone())];
        match &target.datacenter {
            None => {}
            Some(Datacenter::Named(name)) => {
                if let Some((.., mirror)) = self.mirrors.iter().find(|(_, remote, _)| remote.config.name == *name) {
                    layers = vec![layer(mirror.as_ref()?)];
                }
            }
            Some(Datacenter::Any) => {
                let serves = |(_, state): &Layer| {
                    target
                        .instances(state)
                        .any(|it| it.is_serving() && target.port_of(it).is_some())
                };
                layers.extend(self.mirrors().map(layer).filter(serves));
                if !serves(&layers[0]) {
                    let mut awaited = self
                        .mirrors
                        .iter()
                        .filter(|(usability, ..)| *usability == Usability::Awaited);
                    if layers.len() > 1 {
                        layers.remove(0);
                    } else if self.is_better_elsewhere(target)
                        || (!was_sent
                            && awaited.any(|(_, remote, _)| remote.config.import.covers_selector(&target.selector())))
                    {
                        return None;
                    }
                }
            }
        }
        Some(layers)
    }
}
