//! The agent: an ordinary cluster client that serves the Consul, DNS, Eureka, Redis and ZooKeeper protocols
//! (docs/design/agent.md).
//!
//! Each row imports only from the rows below it:
//!
//! ```text
//! startup           binds the ports, and runs the tasks of all layers
//! adapters          one for each protocol, with its own state
//! shared            the adapters' `Context`, HTTP server and metrics
//! local             registrations that the agent keeps alive and checks
//! backend           the only way for the rows above to read and write; writes wait for the copy to catch up
//! copy              a watched view of the registry, and of each remote datacenter that the nodes mirror
//! limits            connections, memory and budgets
//! config, service_settings, policy, anonymous, import, error, protocol, consul_model
//! ```
//!
//! Adapters only translate between protocols. They store no instances, and don't depend on each other or on server
//! code. The parsers are public for the fuzz targets.
//!
//! Each adapter runs on dedicated threads, because its load depends on its clients and on the size of the registry.
//! Lease renewals for local services use a dedicated thread and dedicated connections. The view, the probes and the
//! writes for local services run on the caller's runtime.

mod adapters;
mod anonymous;
mod backend;
mod config;
mod consul_model;
mod copy;
mod error;
mod import;
mod limits;
mod local;
mod policy;
mod protocol;
mod service_settings;
mod shared;
mod startup;

pub use self::{
    adapters::{
        consul::{self, instance_from_consul, instance_to_consul},
        dns, eureka, redis, zookeeper,
    },
    config::{Config, Settings},
    consul_model::{AGENT_NODE_ID, NODES_SERVICE, consul_token_name},
    copy::snapshot::Snapshot,
    error::StartError,
    protocol::Protocol,
    startup::Agent,
};
