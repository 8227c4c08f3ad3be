//! The agent's copies of other datacenters (ADR 45). It watches the mirrors of the local nodes, and never uses the WAN.

mod candidates;
mod discovery;
mod topology;

pub(in crate::agent) use self::{
    candidates::{Candidates, Source},
    discovery::Datacenters,
    topology::{Place, Topology},
};
