//! Answers the queries for Consul's nodes, and reverse queries.

use std::net::IpAddr;

use domain::base::iana::Rcode;

use crate::{
    agent::{
        backend::Source,
        consul_model::{Identity, NodeRef, agreed_node},
        policy::Policy,
    },
    model::{InstanceKey, Namespace},
};

pub(super) struct Nodes<'a> {
    pub(super) source: &'a Source,
    pub(super) namespace: &'a Namespace,
    pub(super) identity: &'a Identity,
    pub(super) policy: &'a Policy,
}

impl<'a> Nodes<'a> {
    fn shows(&self, key: &InstanceKey) -> bool {
        self.policy.shows_in_dns(&key.namespace, &key.service)
    }

    /// Returns the node with this name. Fails if its instances disagree about its address.
    pub(super) fn find(&self, name: &str) -> Result<Option<NodeRef<'a>>, Rcode> {
        if self.source.is_local() && self.identity.node().name.eq_ignore_ascii_case(name) {
            return Ok(Some(self.identity.node().into()));
        }
        let entries = self.source.snapshot.on_node(self.namespace, name);
        let entries = Vec::from_iter(entries.filter(|entry| self.shows(entry.instance.key())));
        if entries.is_empty() {
            return Ok(None);
        }
        agreed_node(&entries).map(Some).ok_or(Rcode::SERVFAIL)
    }

    /// Returns the DNS name of a node with this address, or else that of a service.
    pub(super) fn name_of(&self, address: IpAddr) -> Option<String> {
        let keys = self
            .source
            .snapshot
            .nodes
            .candidates(self.namespace, &address.to_string());
        let entries = keys
            .filter(|key| key.namespace == *self.namespace && self.shows(key))
            .filter_map(|key| self.source.snapshot.consul_entry(key));
        let mut service = None;
        for entry in [self.identity.entry()].into_iter().chain(entries) {
            let node = entry.node();
            // A node that is named after its address says less than the name of a service.
            if node.address.parse() == Ok(address) && (node.name != node.address || entry.is_node()) {
                return Some(format!("{}.node.{}.consul", node.name, self.source.datacenter));
            }
            if entry.instance.spec.host().parse() == Ok(address) {
                service.get_or_insert(&entry.instance.key().service);
            }
        }
        Some(format!("{}.service.{}.consul", service?, self.source.datacenter))
    }
}
