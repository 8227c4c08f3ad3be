//! Turns the endpoints of Kubernetes Services into the instances of one Roster service.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::{
    core::v1::Service,
    discovery::v1::{Endpoint, EndpointPort, EndpointSlice},
};
use kube::ResourceExt as _;
use roster_api::{
    limits::{METADATA_ENTRIES_MAX, METADATA_KEY_MAX_BYTES, PORT_NAME_MAX_BYTES, PORTS_MAX},
    v1::{self, instance::Status},
};

use super::{Config, objects::NAME_ANNOTATION, source::SYNC_LABEL, traffic};
use crate::{
    model::ServiceName,
    wire::instance::{spec_from_proto, spec_to_proto},
};

/// The metadata that says where an instance comes from.
pub(super) const CLUSTER_KEY: &str = "k8s-cluster";
pub(super) const NAMESPACE_KEY: &str = "k8s-namespace";
pub(super) const SERVICE_KEY: &str = "k8s-service";
pub(super) const POD_KEY: &str = "k8s-pod";
const NODE_KEY: &str = "k8s-node";
/// A Pod's address in the family that its Service doesn't prefer.
const SECOND_ADDRESS_KEY: &str = "k8s-second-address";
const OWN_KEYS: [&str; 7] = [
    CLUSTER_KEY,
    NAMESPACE_KEY,
    SERVICE_KEY,
    POD_KEY,
    NODE_KEY,
    SECOND_ADDRESS_KEY,
    traffic::FIELDS_KEY,
];

#[derive(Debug, Default)]
pub(super) struct Translation {
    /// The instances, by id.
    pub(super) instances: BTreeMap<String, v1::Instance>,
    /// One sentence for each thing that Roster can't store.
    pub(super) problems: BTreeSet<String>,
}

/// An endpoint, with the slice that lists it.
#[derive(Clone, Copy)]
struct Listing<'a> {
    slice: &'a EndpointSlice,
    endpoint: &'a Endpoint,
    address: &'a str,
}

impl<'a> Listing<'a> {
    fn new(slice: &'a EndpointSlice, endpoint: &'a Endpoint) -> Option<Self> {
        // Kubernetes defines no meaning for further addresses.
        let address = endpoint.addresses.first()?;
        Some(Self {
            slice,
            endpoint,
            address,
        })
    }

    fn pod(&self) -> Option<&'a str> {
        let target = self.endpoint.target_ref.as_ref()?;
        target.name.as_deref().filter(|_| target.kind.as_deref() == Some("Pod"))
    }

    fn uid(&self) -> Option<&'a str> {
        self.endpoint.target_ref.as_ref()?.uid.as_deref()
    }

    fn ports(&self) -> impl Iterator<Item = v1::Port> + use<'a> {
        self.slice.ports.iter().flatten().filter_map(to_port)
    }

    fn status(&self) -> Status {
        let conditions = self.endpoint.conditions.clone().unwrap_or_default();
        // Kubernetes defines an unknown readiness as ready.
        match (conditions.terminating, conditions.ready) {
            (Some(true), _) => Status::Draining,
            (_, Some(false)) => Status::Down,
            _ => Status::Up,
        }
    }
}

pub(super) fn translate(config: &Config, name: &str, sources: &[(&Service, Vec<&EndpointSlice>)]) -> Translation {
    let mut translation = Translation::default();
    let mut most_labels = BTreeMap::new();
    for (service, slices) in sources {
        let mut problems = BTreeSet::new();
        let labels = service.spec.iter().flat_map(|spec| &spec.selector).flatten().count();
        for instance in instances_of(config, name, service, slices, &mut problems) {
            let id = instance.key.as_ref().map(|key| key.id.clone());
            let most = most_labels.entry(id).or_insert(labels);
            let is_narrower = labels > *most;
            *most = labels.max(*most);
            translation.add(instance, is_narrower, &mut problems);
        }
        let source = format!("{}/{}", service.namespace().unwrap_or_default(), service.name_any());
        let problems = problems.iter().map(|problem| format!("Service {source}: {problem}"));
        translation.problems.extend(problems);
    }
    translation
}

impl Translation {
    /// Adds an instance in the form in which the registry returns it. A Pod behind two Services gets the ports of both.
    fn add(&mut self, mut instance: v1::Instance, is_narrower: bool, problems: &mut BTreeSet<String>) {
        let id = instance.key.as_ref().map(|key| key.id.clone()).unwrap_or_default();
        let ports = std::mem::take(&mut instance.ports);
        if let Some(earlier) = self.instances.get(&id) {
            let further = std::mem::replace(&mut instance, earlier.clone());
            traffic::complete(&mut instance, &further, is_narrower);
        }
        for port in ports {
            let is_known = |known: &&v1::Port| *known == &port || (!port.name.is_empty() && known.name == port.name);
            match instance.ports.iter().find(is_known) {
                None => instance.ports.push(port),
                Some(known) if known.number == port.number => {}
                Some(_) => drop(problems.insert(format!("the port {} is left out: another has its name", port.number))),
            }
        }
        if instance.ports.len() > PORTS_MAX {
            instance.ports.truncate(PORTS_MAX);
            problems.insert(format!("only the first {PORTS_MAX} ports are registered"));
        }
        match spec_from_proto(instance) {
            Ok(spec) => drop(self.instances.insert(id, spec_to_proto(&spec))),
            Err(errors) => drop(problems.insert(format!("{id} isn't registered: {errors}"))),
        }
    }
}

fn instances_of(
    config: &Config,
    name: &str,
    service: &Service,
    slices: &[&EndpointSlice],
    problems: &mut BTreeSet<String>,
) -> Vec<v1::Instance> {
    if let Err(error) = ServiceName::parse(name) {
        problems.insert(format!("invalid {NAME_ANNOTATION} {name:?}: {error}"));
        return Vec::new();
    }
    let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    if slices.is_empty() && selector.is_none_or(BTreeMap::is_empty) {
        problems.insert(format!(
            "it has no selector, so its Endpoints object, or else each EndpointSlice, needs the label {SYNC_LABEL}=true"
        ));
    }
    let namespace = service.namespace().unwrap_or_default();
    let mut template = traffic::read(service, problems);
    let metadata = &mut template.metadata;
    metadata.extend(labels_as_metadata(service, problems));
    metadata.insert(CLUSTER_KEY.into(), config.cluster.clone());
    metadata.insert(NAMESPACE_KEY.into(), namespace.clone());
    metadata.insert(SERVICE_KEY.into(), service.name_any());
    let instance = |(target, listings): (String, Vec<Listing<'_>>)| v1::Instance {
        key: Some(v1::InstanceKey {
            namespace: config.namespace.to_string(),
            service: name.into(),
            id: format!("{target}.{namespace}.{}", config.cluster),
        }),
        ..merge(service, listings, template.clone())
    };
    group_by_target(slices).into_iter().map(instance).collect()
}

fn labels_as_metadata(service: &Service, problems: &mut BTreeSet<String>) -> BTreeMap<String, String> {
    const LABELS_MAX: usize = METADATA_ENTRIES_MAX - OWN_KEYS.len();
    let mut metadata = BTreeMap::new();
    for (key, value) in service.labels().iter().filter(|(key, _)| *key != SYNC_LABEL) {
        let reason = if key.len() > METADATA_KEY_MAX_BYTES {
            format!("its name has more than {METADATA_KEY_MAX_BYTES} bytes")
        } else if OWN_KEYS.contains(&key.as_str()) {
            "the sync sets this name itself".to_owned()
        } else if metadata.len() == LABELS_MAX {
            format!("an instance has at most {LABELS_MAX} labels")
        } else {
            metadata.insert(key.clone(), value.clone());
            continue;
        };
        problems.insert(format!("the label {key} is left out: {reason}"));
    }
    metadata
}

/// Groups the endpoints by the name of their Pod, or by their address if they have none.
fn group_by_target<'a>(slices: &[&'a EndpointSlice]) -> BTreeMap<String, Vec<Listing<'a>>> {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for slice in slices {
        for listing in slice.endpoints.iter().filter_map(|it| Listing::new(slice, it)) {
            let target = listing.pod().unwrap_or(listing.address);
            groups.entry(target.to_owned()).or_default().push(listing);
        }
    }
    // One address with two numbers for a port stands for two backends.
    let has_backends = |_: &String, listings: &mut Vec<Listing<'_>>| {
        let mut numbers = BTreeMap::new();
        let mut ports = listings.iter().filter(|it| it.pod().is_none()).flat_map(Listing::ports);
        ports.any(|port| *numbers.entry(port.name).or_insert(port.number) != port.number)
    };
    for (address, listings) in Vec::from_iter(groups.extract_if(.., has_backends)) {
        for listing in listings {
            let numbers = Vec::from_iter(BTreeSet::from_iter(listing.ports().map(|port| port.number.to_string())));
            groups
                .entry(format!("{address}:{}", numbers.join(":")))
                .or_default()
                .push(listing);
        }
    }
    groups
}

/// Merges the listings of one Pod, which slices may report at different stages of its life.
fn merge(service: &Service, mut listings: Vec<Listing<'_>>, mut template: v1::Instance) -> v1::Instance {
    let spec = service.spec.as_ref();
    // A StatefulSet's new Pod has the name of the one that it replaces. A Pod never stops terminating.
    let terminating = listings.iter().filter(|it| it.status() == Status::Draining);
    let terminating: Vec<_> = terminating.map(Listing::uid).collect();
    let successor = listings.iter().map(Listing::uid).find(|uid| !terminating.contains(uid));
    let uid = successor.unwrap_or_else(|| listings[0].uid());
    listings.retain(|it| it.uid() == uid);

    let family = spec.and_then(|spec| spec.ip_families.as_ref()?.first());
    listings.sort_by_key(|it| (Some(&it.slice.address_type) != family, it.status() != Status::Up));
    let first = listings[0];
    let second_address = listings
        .iter()
        .find(|it| it.slice.address_type != first.slice.address_type);
    let optional = [
        (POD_KEY, first.pod()),
        (NODE_KEY, first.endpoint.node_name.as_deref()),
        (SECOND_ADDRESS_KEY, second_address.map(|it| it.address)),
    ];
    template.metadata.extend(
        optional
            .iter()
            .filter_map(|&(key, value)| Some((key.into(), value?.into()))),
    );

    // Callers use the first port by default, and a slice lists the ports in any order.
    let order = Vec::from_iter(spec.and_then(|spec| spec.ports.as_ref()).into_iter().flatten());
    let position = |port: &v1::Port| {
        order
            .iter()
            .position(|it| it.name.as_deref().unwrap_or_default() == port.name)
    };
    let mut ports: Vec<_> = listings.iter().flat_map(Listing::ports).collect();
    ports.sort_by_key(|port| position(port).unwrap_or(usize::MAX));
    v1::Instance {
        address: first.address.into(),
        ports,
        zone: first.endpoint.zone.clone().unwrap_or_default(),
        status: successor.map_or(Status::Draining, |_| first.status()).into(),
        ..template
    }
}

/// Returns `None` for a port without a number, which means all ports.
fn to_port(port: &EndpointPort) -> Option<v1::Port> {
    let transport = port.protocol.as_deref().unwrap_or("tcp").to_ascii_lowercase();
    // Probes and DNS must still recognize UDP.
    let application = port.app_protocol.as_deref();
    let protocol = match application.filter(|it| transport == "tcp" && it.len() <= PORT_NAME_MAX_BYTES) {
        Some("kubernetes.io/h2c" | "h2c") => "http2".into(),
        Some(name) => name.trim_start_matches("kubernetes.io/").to_ascii_lowercase(),
        None => transport,
    };
    Some(v1::Port {
        name: port.name.clone().unwrap_or_default(),
        number: port.port?,
        protocol,
        address: String::new(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn service(labels: &Value) -> Service {
        let metadata = json!({"namespace": "shop", "name": "web", "labels": labels});
        let ports = json!([{"name": "http", "port": 80}, {"name": "admin", "port": 81}]);
        let spec = json!({"selector": {"app": "web"}, "ipFamilies": ["IPv6", "IPv4"], "ports": ports});
        from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    }

    fn pod(name: &str, uid: &str, address: &str, conditions: &Value) -> Value {
        let target = json!({"kind": "Pod", "name": name, "uid": uid});
        json!({"addresses": [address], "conditions": conditions, "targetRef": target, "zone": "a"})
    }

    fn slice(family: &str, port: &str, endpoints: &[Value]) -> EndpointSlice {
        let ports = json!([{"name": port, "port": 8000, "protocol": "TCP"}]);
        from_value(json!({"addressType": family, "ports": ports, "endpoints": endpoints})).unwrap()
    }

    fn run(name: &str, labels: &Value, slices: &[EndpointSlice]) -> Translation {
        let sources = [(&service(labels), slices.iter().collect())];
        translate(&Config::for_tests(), name, &sources)
    }

    fn only_instance(slices: &[EndpointSlice]) -> v1::Instance {
        let translation = run("web", &json!({}), slices);
        assert_eq!((translation.instances.len(), translation.problems.len()), (1, 0));
        translation.instances.into_values().next().unwrap()
    }

    #[test]
    fn conditions_decide_the_status() {
        for (conditions, status) in [
            (json!({"ready": true}), Status::Up),
            (json!({}), Status::Up),
            (json!({"ready": false}), Status::Down),
            (
                json!({"ready": false, "serving": true, "terminating": true}),
                Status::Draining,
            ),
            (json!({"ready": true, "terminating": true}), Status::Draining),
        ] {
            let slices = [slice("IPv4", "http", &[pod("a", "1", "10.0.0.1", &conditions)])];
            assert_eq!(only_instance(&slices).status(), status, "{conditions}");
        }
    }

    #[test]
    fn pod_in_several_slices_is_one_instance() {
        let ready = json!({"ready": true});
        let instance = only_instance(&[
            slice("IPv4", "admin", &[pod("a", "1", "10.0.0.1", &ready)]),
            slice("IPv6", "admin", &[pod("a", "1", "fd00::1", &ready)]),
            slice("IPv6", "http", &[pod("a", "1", "fd00::1", &ready)]),
        ]);
        assert_eq!(instance.key.unwrap().id, "a.shop.east");
        assert_eq!((instance.address.as_str(), instance.zone.as_str()), ("fd00::1", "a"));
        assert_eq!(instance.metadata[SECOND_ADDRESS_KEY], "10.0.0.1");
        assert_eq!(
            Vec::from_iter(instance.ports.iter().map(|it| &it.name)),
            ["http", "admin"]
        );
    }

    #[test]
    fn terminating_pod_drains_until_its_successor_appears() {
        let listing = |uid, address, conditions| slice("IPv4", "http", &[pod("a", uid, address, &conditions)]);
        let mut slices = vec![
            listing("1", "10.0.0.1", json!({"ready": true})),
            listing("1", "10.0.0.1", json!({"terminating": true})),
        ];
        assert_eq!(only_instance(&slices).status(), Status::Draining);
        slices.push(listing("2", "10.0.0.2", json!({"ready": false})));
        let instance = only_instance(&slices);
        assert_eq!(
            (instance.status(), instance.address.as_str()),
            (Status::Down, "10.0.0.2")
        );
    }

    #[test]
    fn address_with_two_numbers_for_a_port_is_two_instances() {
        let slices = [(5432, "kubernetes.io/h2c"), (5433, "postgresql")].map(|(number, protocol)| {
            let ports = json!([{"name": "db", "port": number, "appProtocol": protocol}]);
            from_value(json!({"addressType": "IPv4", "ports": ports, "endpoints": [{"addresses": ["10.0.0.5"]}]}))
                .unwrap()
        });
        let instances = run("web", &json!({}), &slices).instances;
        assert_eq!(
            Vec::from_iter(
                instances
                    .iter()
                    .map(|(id, it)| format!("{id} {}", it.ports[0].protocol))
            ),
            ["10.0.0.5:5432.shop.east http2", "10.0.0.5:5433.shop.east postgresql"]
        );
    }

    #[test]
    fn unstorable_parts_are_reported_and_left_out() {
        let long = "x".repeat(250);
        let pods = ["a", &long].map(|name| pod(name, name, "10.0.0.1", &json!({})));
        let slices = [slice("IPv4", "http", &pods)];
        let labels = json!({"team": "red", format!("{long}/team"): "blue", CLUSTER_KEY: "west", SYNC_LABEL: "true"});
        let Translation { instances, problems } = run("web", &labels, &slices);
        assert_eq!(Vec::from_iter(instances.keys()), ["a.shop.east"]);
        let metadata = &instances["a.shop.east"].metadata;
        assert_eq!(
            (metadata["team"].as_str(), metadata[CLUSTER_KEY].as_str()),
            ("red", "east")
        );
        assert_eq!((metadata.len(), problems.len()), (5, 3), "{problems:?}");

        let Translation { instances, problems } = run("a b", &json!({}), &slices);
        assert!(instances.is_empty());
        assert!(
            problems
                .first()
                .unwrap()
                .starts_with("Service shop/web: invalid roster/service")
        );
    }
}
