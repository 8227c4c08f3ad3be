//! Translates between instance records and Consul's services, nodes and checks (docs/design/agent.md).
//!
//! A [`ServiceDefinition`] becomes a record and an [`Annotation`], which holds whatever the record can't express. An
//! [`Entry`] combines the two again for the readers of Consul's API and of DNS.

mod annotation;
mod check_definition;
mod definition;
mod entry;
mod identity;
mod names;
mod registration;

pub use self::{
    annotation::consul_token_name,
    names::{AGENT_NODE_ID, NODES_SERVICE},
};
pub(super) use self::{
    annotation::{
        Annotation, CheckState, CheckStatus, Extras, Locality, NamedPort, Node, OUTPUT_MAX_BYTES, TaggedAddress,
        Weights, is_recordable,
    },
    check_definition::CheckDefinition,
    definition::{SECURE_KEY, ServiceDefinition},
    entry::{Entry, NodeRef, agreed_node, has_failed},
    identity::{CONSUL_SERVICE, Identity},
    names::{container_host, remote_host, service_name, unscoped_instance_id},
    registration::{ALIAS_KIND, CheckKind, CheckSpec, Inheritance, Registration, ServiceFiles},
};
