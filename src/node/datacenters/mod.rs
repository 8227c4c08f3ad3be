//! The node's mirrors of other clusters (docs/design/other-registries.md). They live in memory, and never change
//! replicated data.

mod follower;
mod mirror;
mod source;
mod survey;

use std::sync::Arc;

pub(crate) use self::{
    mirror::{Mirror, Remote},
    source::{Source, SourceError},
};
use super::Node;
use crate::{config::DatacenterConfig, model::datacenter::DatacenterName};

#[derive(Debug, Default)]
pub(crate) struct Datacenters {
    pub(crate) local: DatacenterName,
    /// In failover order.
    pub(crate) remotes: Vec<Arc<Remote>>,
}

impl Node {
    /// Names the node's datacenter, and starts to mirror the others. Must precede the first call of a client.
    pub(crate) fn start_mirrors(&self, config: &DatacenterConfig) {
        let datacenters = self.0.datacenters.get_or_init(|| {
            let remotes = config.remotes.iter().cloned().map(Remote::new).map(Arc::new).collect();
            Arc::new(Datacenters {
                local: config.name.clone(),
                remotes,
            })
        });
        for remote in &datacenters.remotes {
            let follow = follower::run(Arc::clone(remote), self.cluster_id());
            self.0.tasks.spawn(self.stopping().run_until_cancelled_owned(follow));
            let survey = survey::run(self.clone(), Arc::clone(remote));
            self.0.tasks.spawn(self.stopping().run_until_cancelled_owned(survey));
        }
    }

    pub(crate) fn datacenters(&self) -> &Arc<Datacenters> {
        self.0.datacenters.get_or_init(Arc::default)
    }
}

impl Datacenters {
    pub(crate) fn mirrors(&self) -> impl Iterator<Item = Arc<Mirror>> {
        self.remotes.iter().filter_map(|remote| remote.mirror())
    }

    /// Returns true if another member has a better mirror of any remote.
    pub(crate) fn has_better_mirror_elsewhere(&self) -> bool {
        self.remotes.iter().any(|remote| remote.is_better_elsewhere(None))
    }
}
