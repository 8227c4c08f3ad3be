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
pub(super) struct Remotes(Vec<(Usability, Arc<Remote>, Option<Arc<Mirror>>)>);

/// The state of a datacenter. Only a remote has a name.
pub(super) type Layer = (Option<DatacenterName>, State);

impl Remotes {
    pub(super) fn assess(datacenters: &Datacenters) -> Self {
        let mut remotes = Vec::from_iter(datacenters.remotes.iter().map(|remote| {
            let (usability, mirror) = remote.assess(None);
            (usability, Arc::clone(remote), mirror.filter(|_| usability.is_served()))
        }));
        remotes.sort_by_key(|(usability, ..)| *usability);
        Self(remotes)
    }

    pub(super) fn mirrors(&self) -> impl Iterator<Item = &Arc<Mirror>> {
        self.0.iter().filter_map(|(.., mirror)| mirror.as_ref())
    }

    pub(super) fn is_same(&self, other: &Self) -> bool {
        let identify = |(usability, _, mirror): &(Usability, _, Option<Arc<Mirror>>)| {
            (*usability, mirror.as_ref().map(Arc::as_ptr))
        };
        self.0.iter().map(identify).eq(other.0.iter().map(identify))
    }

    /// Returns `None` if the instances are unknown, so that the client must keep those that it has. Once `any` has
    /// been sent, it doesn't wait for a remote, because the client would keep instances that are known to be gone.
    pub(super) fn layers(&self, target: &Target, local: &State, was_sent: bool) -> Option<Vec<Layer>> {
        let layer = |mirror: &Arc<Mirror>| (Some(mirror.name.clone()), mirror.hub.view().state.clone());
        let mut layers = vec![(None, local.clone())];
        match &target.datacenter {
            None => {}
            Some(Datacenter::Named(name)) => {
                if let Some((.., mirror)) = self.0.iter().find(|(_, remote, _)| remote.config.name == *name) {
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
                    let mut awaited = self.0.iter().filter(|(usability, ..)| *usability == Usability::Awaited);
                    if layers.len() > 1 {
                        layers.remove(0);
                    } else if !was_sent
                        && awaited.any(|(_, remote, _)| remote.config.import.covers_selector(&target.selector()))
                    {
                        return None;
                    }
                }
            }
        }
        Some(layers)
    }
}
