//! The agent as Consul's clients see it.

use std::{borrow::Cow, collections::BTreeSet, net::IpAddr};

use parking_lot::Mutex;
use roster_api::route;
use roster_client::Latest;
use sha2::{Digest as _, Sha256};

use super::{
    annotation::{Annotation, Node},
    definition::ServiceDefinition,
    entry::Entry,
    names::remote_address,
};
use crate::{
    model::{Instance, Namespace},
    wire::instance::instance_from_proto,
};

/// The service under which clients look for Consul itself.
pub(in crate::agent) const CONSUL_SERVICE: &str = "consul";
/// The port of Consul's servers, on which Roster serves nothing. Gateways publish every listed service, so the entry
/// must not lead to the agent's API. Without a port, they would try port 80.
const CONSUL_SERVICE_PORT: u16 = 8300;

/// The agent's node, and its instance of [`CONSUL_SERVICE`], which isn't in the registry.
#[derive(Debug)]
pub(in crate::agent) struct Identity {
    namespace: Namespace,
    record: Latest<Record>,
    former_addresses: Mutex<BTreeSet<String>>,
}

#[derive(Debug)]
struct Record {
    instance: Instance,
    annotation: Annotation,
}

impl Node {
    /// Adds what a node of Consul has: an id, which follows from the name, and tagged addresses.
    pub(in crate::agent) fn with_details(self) -> Self {
        let hex = format!("{:x}", Sha256::digest(&self.name));
        let family = match self.address.parse() {
            Ok(IpAddr::V4(_)) => "_ipv4",
            Ok(IpAddr::V6(_)) => "_ipv6",
            Err(_) => "",
        };
        let tags = [
            "lan".into(),
            "wan".into(),
            format!("lan{family}"),
            format!("wan{family}"),
        ];
        Self {
            id: [0..8, 8..12, 12..16, 16..20, 20..32]
                .map(|digits| &hex[digits])
                .join("-"),
            tagged_addresses: tags.map(|tag| (tag, self.address.clone())).into(),
            ..self
        }
    }
}

impl Record {
    fn new(namespace: &Namespace, node: &Node) -> Self {
        let definition = ServiceDefinition {
            id: CONSUL_SERVICE.into(),
            name: CONSUL_SERVICE.into(),
            address: node.address.clone(),
            port: Some(CONSUL_SERVICE_PORT),
            ..ServiceDefinition::default()
        };
        let (mut record, annotation) = definition.to_record(namespace, node);
        record.create_revision = 1;
        record.mod_revision = 1;
        let instance = instance_from_proto(record).expect("the key and the port are valid");
        Self { instance, annotation }
    }
}

impl Identity {
    pub(in crate::agent) fn new(namespace: &Namespace, node: &Node) -> Self {
        Self {
            namespace: namespace.clone(),
            record: Latest::new(Record::new(namespace, node)),
            former_addresses: Mutex::default(),
        }
    }

    pub(in crate::agent) fn move_to(&self, address: String) {
        self.former_addresses.lock().insert(self.node().address.clone());
        let node = Node {
            address,
            ..self.node().clone()
        };
        let node = node.with_details();
        self.record.set(Record::new(&self.namespace, &node));
    }

    /// Returns true if the node has had this address since the agent started.
    pub(in crate::agent) fn has_left(&self, address: &str) -> bool {
        self.former_addresses.lock().contains(address)
    }

    /// Returns true if the entry is from an agent that has this agent's name, but is on another host.
    pub(in crate::agent) fn is_from_duplicate(&self, entry: Entry<'_>) -> bool {
        let (own, theirs) = (self.node(), entry.node());
        entry.annotation.is_some_and(|it| !it.is_external)
            && theirs.name == own.name
            && theirs.address != own.address
            && !self.has_left(theirs.address)
            && !theirs.address.parse().is_ok_and(route::is_local)
    }

    pub(in crate::agent) fn node(&self) -> &Node {
        &self.record.get().annotation.node
    }

    /// Returns the node of one of the agent's hosts: its own, or that of a remote caller.
    pub(in crate::agent) fn node_of(&self, host: &str) -> Cow<'_, Node> {
        if host == self.node().name {
            return Cow::Borrowed(self.node());
        }
        Cow::Owned(Node {
            name: host.into(),
            address: remote_address(host),
            ..Node::default()
        })
    }

    pub(in crate::agent) fn entry(&self) -> Entry<'_> {
        let Record { instance, annotation } = self.record.get();
        Entry {
            instance,
            annotation: Some(annotation),
        }
    }
}
