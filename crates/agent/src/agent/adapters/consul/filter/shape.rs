//! The fields that a filter can select, and their types. A misspelled field is thus an error even without results.

#[derive(Clone, Copy, Debug)]
pub(in crate::agent::adapters::consul) enum Shape {
    Text,
    Number,
    Bool,
    List(&'static Shape),
    Map(&'static Shape),
    Object(&'static [(&'static str, Shape)]),
}

use Shape::{Bool, List, Map, Number, Object, Text};

const WEIGHTS: Shape = Object(&[("Passing", Number), ("Warning", Number)]);
const TAGGED_ADDRESSES: Shape = Map(&Object(&[("Address", Text), ("Port", Number)]));
const LOCALITY: Shape = Object(&[("Region", Text), ("Zone", Text)]);
// The fields of the service mesh are always empty, but filters use them to exclude proxies.
const CONNECT: Shape = Object(&[("Native", Bool)]);
const PROXY: Shape = Object(&[("DestinationServiceName", Text), ("DestinationServiceID", Text)]);

impl Shape {
    pub(in crate::agent::adapters::consul) const NODE: Self = Object(&[
        ("ID", Text),
        ("Node", Text),
        ("Address", Text),
        ("Datacenter", Text),
        ("TaggedAddresses", Map(&Text)),
        ("Meta", Map(&Text)),
    ]);
    pub(in crate::agent::adapters::consul) const SERVICE: Self = Object(&[
        ("Kind", Text),
        ("ID", Text),
        ("Service", Text),
        ("Tags", List(&Text)),
        ("Address", Text),
        ("TaggedAddresses", TAGGED_ADDRESSES),
        ("Meta", Map(&Text)),
        ("Port", Number),
        ("Weights", WEIGHTS),
        ("EnableTagOverride", Bool),
        ("Locality", LOCALITY),
        ("Connect", CONNECT),
        ("Proxy", PROXY),
        ("PeerName", Text),
    ]);
    pub(in crate::agent::adapters::consul) const CHECK: Self = Object(&[
        ("Node", Text),
        ("CheckID", Text),
        ("Name", Text),
        ("Status", Text),
        ("Notes", Text),
        ("Output", Text),
        ("ServiceID", Text),
        ("ServiceName", Text),
        ("ServiceTags", List(&Text)),
        ("Type", Text),
    ]);
    pub(in crate::agent::adapters::consul) const HEALTH_ENTRY: Self = Object(&[
        ("Node", Self::NODE),
        ("Service", Self::SERVICE),
        ("Checks", List(&Self::CHECK)),
    ]);
    pub(in crate::agent::adapters::consul) const CATALOG_ENTRY: Self = Object(&[
        ("ID", Text),
        ("Node", Text),
        ("Address", Text),
        ("Datacenter", Text),
        ("TaggedAddresses", Map(&Text)),
        ("NodeMeta", Map(&Text)),
        ("ServiceKind", Text),
        ("ServiceID", Text),
        ("ServiceName", Text),
        ("ServiceTags", List(&Text)),
        ("ServiceAddress", Text),
        ("ServiceTaggedAddresses", TAGGED_ADDRESSES),
        ("ServiceMeta", Map(&Text)),
        ("ServicePort", Number),
        ("ServiceWeights", WEIGHTS),
        ("ServiceEnableTagOverride", Bool),
        ("ServiceLocality", LOCALITY),
        ("ServiceConnect", CONNECT),
        ("ServiceProxy", PROXY),
    ]);
    pub(in crate::agent::adapters::consul) const MEMBER: Self = Object(&[
        ("Name", Text),
        ("Addr", Text),
        ("Port", Number),
        ("Status", Number),
        ("Tags", Map(&Text)),
    ]);

    /// Returns the shape of a field, of a map's value, or of a field of a list's elements.
    pub(super) fn child(self, name: &str) -> Option<Self> {
        match self {
            Text | Number | Bool => None,
            List(element) => element.child(name),
            Map(value) => Some(*value),
            Object(fields) => fields.iter().find(|field| field.0 == name).map(|field| field.1),
        }
    }
}
