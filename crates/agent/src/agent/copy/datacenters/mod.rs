//! The agent's copies of other datacenters (docs/design/other-registries.md). It watches the mirrors of the local
//! nodes, and never uses the WAN.

mod candidates;
mod discovery;
mod topology;

pub(in crate::agent) use self::{
    candidates::{Candidates, Source},
    discovery::Datacenters,
    topology::{Place, Topology},
};
