//! Tests of the xDS protocol state and resources, against a real state machine.

use std::{collections::BTreeSet, sync::Arc};

use proptest::prelude::*;
use prost::Message;
use prost_types::{Struct, value::Kind};

use super::{
    cache::{EndpointCache, Handle},
    changed_services,
    layers::Layer,
    resources::ResourceType::{self, Cluster, Endpoints, Listener},
    session::{ChangedServices, Session},
    take_deliveries,
    target::Target,
};
use crate::{
    model::{Instance, LeaseTime, LogIndex, Scope, Selector, ServiceKey, datacenter::DatacenterName},
    registry::{Change, Format, Registry, State},
    watch::{Hub, HubLimits, Start},
    wire::{
        command::{Write, WriteRequest},
        log::Proposal,
        text::parse_status,
        v1,
        xds::{self, DiscoveryRequest, DiscoveryResponse},
    },
};

struct Fixture {
    registry: Registry,
    session: Session,
    changed: BTreeSet<ServiceKey>,
    history: Vec<Change>,
}

impl Fixture {
    fn new() -> Self {
        Self {
            registry: Registry::new(),
            session: Session::default(),
            changed: BTreeSet::new(),
            history: Vec::new(),
        }
    }

    fn apply(&mut self, request: WriteRequest) {
        let write = Write::new(request, || unreachable!("all instances have ids")).unwrap();
        let proposal = Proposal::new(LeaseTime::default(), 0, Vec::new(), vec![write]);
        for change in self.registry.apply(&proposal.entry).changes {
            self.changed
                .insert((change.key().namespace.clone(), change.key().service.clone()));
            self.history.push(change);
        }
    }

    /// Registers an instance, described as `SERVICE/ID ADDRESS PORT_NAME STATUS WEIGHT ZONE`.
    fn put(&mut self, description: &str) {
        let [name, address, port, status, weight, zone] = description.split(' ').collect::<Vec<_>>()[..] else {
            panic!("invalid description {description:?}");
        };
        self.apply(WriteRequest::Register(v1::RegisterRequest {
            instance: Some(v1::Instance {
                key: Some(key(name)),
                address: address.into(),
                ports: vec![v1::Port {
                    name: port.into(),
                    number: 80,
                    ..Default::default()
                }],
                status: parse_status(status).unwrap().into(),
                weight: Some(weight.parse().unwrap()),
                zone: zone.into(),
                ..Default::default()
            }),
            ..Default::default()
        }));
    }

    fn remove(&mut self, name: &str) {
        let key = Some(key(name));
        self.apply(WriteRequest::Deregister(v1::DeregisterRequest {
            key,
            ..Default::default()
        }));
    }

    fn request(&mut self, kind: ResourceType, names: &[&str]) -> Vec<DiscoveryResponse> {
        self.session.subscribe(request(kind, names)).unwrap();
        self.responses()
    }

    fn responses(&mut self) -> Vec<DiscoveryResponse> {
        let changed = ChangedServices::Services(std::mem::take(&mut self.changed));
        self.session.build_responses(self.registry.state(), &changed)
    }

    fn layers(&self) -> Vec<Layer> {
        vec![(None, self.registry.state().clone())]
    }

    /// Subscribes to the endpoints of `web`, and returns one line for each locality.
    fn localities(&mut self) -> Vec<String> {
        let responses = self.request(Endpoints, &["web"]);
        let assignment = xds::ClusterLoadAssignment::decode(&*responses[0].resources[0].value).unwrap();
        let describe_endpoint = |endpoint: &xds::LbEndpoint| {
            let address = endpoint
                .endpoint
                .clone()
                .unwrap()
                .address
                .unwrap()
                .socket_address
                .unwrap();
            format!(" {} {}", address.address, endpoint.health_status().as_str_name())
        };
        let describe = |locality: &xds::LocalityLbEndpoints| {
            let endpoints: String = locality.lb_endpoints.iter().map(describe_endpoint).collect();
            let (priority, weight) = (locality.priority, locality.load_balancing_weight.unwrap());
            format!("priority {priority} weight {weight}:{endpoints}")
        };
        assignment.endpoints.iter().map(describe).collect()
    }
}

fn key(name: &str) -> v1::InstanceKey {
    let (service, id) = name.split_once('/').unwrap();
    v1::InstanceKey {
        namespace: String::new(),
        service: service.into(),
        id: id.into(),
    }
}

fn request(kind: ResourceType, names: &[&str]) -> DiscoveryRequest {
    DiscoveryRequest {
        type_url: kind.url().into(),
        resource_names: names.iter().map(|&name| name.into()).collect(),
        ..Default::default()
    }
}

fn node_that_prefers(zone: &str) -> xds::Node {
    xds::Node {
        metadata: Some(Struct {
            fields: [("roster_prefer_zone".into(), Kind::BoolValue(true).into())].into(),
        }),
        locality: Some(xds::Locality {
            zone: zone.into(),
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn endpoints_session(cache: &Arc<EndpointCache>, name: &str, zone: &str) -> Session {
    let mut session = Session::new(Arc::default(), Arc::clone(cache));
    let first = DiscoveryRequest {
        node: Some(node_that_prefers(zone)),
        ..request(Endpoints, &[name])
    };
    session.subscribe(first).unwrap();
    session
}

fn web_handles(cache: &Arc<EndpointCache>, count: usize) -> Vec<Handle> {
    (0..count).map(|_| Handle::new(cache, "web", None)).collect()
}

/// Gets the endpoints of `web` through each handle, and returns how often they were built.
fn count_builds(handles: &[Handle], layers: &[Layer]) -> usize {
    let target = Target::parse("web").unwrap();
    let expected = Endpoints.build("web", &target, layers, None);
    let mut builds = 0;
    for handle in handles {
        let resource = handle.get_or_build(&target, layers, || {
            builds += 1;
            Endpoints.build("web", &target, layers, None)
        });
        assert_eq!(resource.bytes, expected.bytes);
    }
    builds
}

/// Summarizes each response as a string that contains its resource type and resource names.
fn summary(responses: &[DiscoveryResponse]) -> Vec<String> {
    let describe = |response: &DiscoveryResponse| {
        // The name is field 1 in all resources.
        let name = |any: &prost_types::Any| format!(" {}", xds::ResourceName::decode(&*any.value).unwrap().name);
        let kind = ResourceType::ALL
            .into_iter()
            .find(|kind| kind.url() == response.type_url)
            .unwrap();
        format!("{kind:?}:{}", response.resources.iter().map(name).collect::<String>())
    };
    responses.iter().map(describe).collect()
}

#[test]
fn target_has_optional_namespace_and_port() {
    let parse = |name| {
        let Target { service, port, .. } = Target::parse(name).ok()?;
        Some(format!("{} {} {}", service.0, service.1, port.unwrap_or_default()))
    };
    assert_eq!(parse("web").unwrap(), "default web ");
    assert_eq!(parse("shop/web:http").unwrap(), "shop web http");
    for name in ["", "web:", "/web", "a/b/c", "no spaces", "xdstp://x/y"] {
        assert_eq!(parse(name), None, "{name:?}");
    }
}

#[test]
fn only_serving_and_draining_ip_addresses_are_endpoints() {
    let mut fixture = Fixture::new();
    fixture.put("web/a 10.0.0.1 grpc up 90 a");
    fixture.put("web/b 10.0.0.2 grpc up 90 a");
    fixture.put("web/c 10.0.0.3 grpc draining 90 a");
    fixture.put("web/d 10.0.0.4 grpc up 10 a");
    fixture.put("web/e 10.0.0.5 grpc up 0 a");
    fixture.put("web/f 10.0.0.6 grpc down 10 a");
    fixture.put("web/g host.example grpc up 10 a");
    assert_eq!(
        fixture.localities(),
        [
            "priority 0 weight 10: 10.0.0.4 HEALTHY",
            "priority 0 weight 180: 10.0.0.1 HEALTHY 10.0.0.2 HEALTHY 10.0.0.3 DRAINING"
        ]
    );
}

#[test]
fn latest_record_wins_a_shared_address() {
    let mut fixture = Fixture::new();
    fixture.put("web/a ::ffff:10.0.0.1 grpc up 1 a");
    fixture.put("web/c 10.0.0.1 grpc up 2 a");
    fixture.put("web/b 10.0.0.1 grpc up 3 a");
    assert_eq!(fixture.localities(), ["priority 0 weight 3: 10.0.0.1 HEALTHY"]);
}

#[test]
fn rule_leaves_a_shared_address_with_the_latest_record() {
    let mut fixture = Fixture::new();
    fixture.registry = Registry::from_state(State::default().starting_in(Format::of_this_version(Format::FIFTH)));
    fixture.put("web/a 10.0.0.1 grpc down 1 a");
    fixture.put("web/b 10.0.0.1 grpc up 2 a");
    let target = Some(v1::RuleTarget {
        kind: Some(v1::rule_target::Kind::Zone("a".into())),
        ..Default::default()
    });
    let rule = v1::Rule {
        target: target.clone(),
        ..Default::default()
    };
    fixture.apply(WriteRequest::SetRule(v1::SetRuleRequest {
        rule: Some(rule),
        force: true,
        ..Default::default()
    }));
    fixture.apply(WriteRequest::ClearRule(v1::ClearRuleRequest {
        target,
        ..Default::default()
    }));
    assert_eq!(fixture.localities(), ["priority 0 weight 2: 10.0.0.1 HEALTHY"]);
}

#[test]
fn large_weights_are_scaled_down() {
    let mut fixture = Fixture::new();
    for number in 0..66_000 {
        let address = std::net::Ipv4Addr::from(0x0a00_0000 + number);
        fixture.put(&format!("web/{number} {address} grpc up 65535 a"));
    }
    assert!(fixture.localities()[0].starts_with("priority 0 weight 1441770000:"));
}

#[test]
fn preferred_zone_has_priority_while_it_serves() {
    let mut fixture = Fixture::new();
    fixture
        .session
        .subscribe(DiscoveryRequest {
            node: Some(node_that_prefers("a")),
            ..request(Endpoints, &["web"])
        })
        .unwrap();
    fixture.put("web/a 10.0.0.1 grpc up 5 a");
    fixture.put("web/b 10.0.0.2 grpc up 5 b");
    assert_eq!(
        fixture.localities(),
        [
            "priority 0 weight 5: 10.0.0.1 HEALTHY",
            "priority 1 weight 5: 10.0.0.2 HEALTHY"
        ]
    );
    fixture.put("web/a 10.0.0.1 grpc draining 5 a");
    assert_eq!(
        fixture.localities(),
        [
            "priority 0 weight 1: 10.0.0.1 DRAINING",
            "priority 0 weight 5: 10.0.0.2 HEALTHY"
        ]
    );
}

#[test]
fn listeners_are_complete_and_endpoints_incremental() {
    let mut fixture = Fixture::new();
    assert_eq!(summary(&fixture.request(Listener, &["a"])), ["Listener: a"]);
    assert_eq!(summary(&fixture.request(Listener, &["a", "b"])), ["Listener: a b"]);
    assert_eq!(summary(&fixture.request(Endpoints, &["a"])), ["Endpoints: a"]);
    assert_eq!(summary(&fixture.request(Endpoints, &["a", "b"])), ["Endpoints: b"]);
    fixture.put("a/1 10.0.0.1 grpc up 1 z");
    assert_eq!(summary(&fixture.responses()), ["Endpoints: a"]);
    fixture.put("a/2 10.0.0.2 grpc starting 1 z");
    assert_eq!(fixture.responses(), []);
}

#[test]
fn large_endpoints_are_built_in_batches() {
    let mut fixture = Fixture::new();
    for number in 0..4_000_u32 {
        let address = std::net::Ipv4Addr::from(number + 1);
        fixture.put(&format!("web/{number} {address} grpc up 1 zone-{number}"));
    }
    let aliases = Vec::from_iter((0..32).map(|zeros| format!("web:{}80", "0".repeat(zeros))));
    let mut batches = vec![fixture.request(Endpoints, &Vec::from_iter(aliases.iter().map(String::as_str)))];
    while fixture.session.has_backlog() {
        batches.push(fixture.responses());
    }
    let bytes = |portion: &Vec<DiscoveryResponse>| portion.iter().map(Message::encoded_len).sum::<usize>();
    assert!(batches.len() > 2 && batches.iter().all(|portion| bytes(portion) < 3 << 20));
    let resources = batches.iter().flatten().map(|response| response.resources.len());
    assert_eq!(resources.sum::<usize>(), aliases.len());
}

#[test]
fn only_added_names_are_answered() {
    let mut fixture = Fixture::new();
    fixture.request(Listener, &["a"]);
    assert_eq!(fixture.request(Listener, &["a"]), []);
    assert_eq!(fixture.request(Listener, &[]), []);
    assert_eq!(summary(&fixture.request(Listener, &["a"])), ["Listener: a"]);
}

#[test]
fn wildcard_follows_the_services() {
    let mut fixture = Fixture::new();
    fixture.put("a/1 10.0.0.1 http up 1 z");
    fixture.responses();
    assert_eq!(summary(&fixture.request(Cluster, &[])), ["Cluster: a"]);
    assert_eq!(summary(&fixture.request(Listener, &[])), ["Listener:"]);
    fixture.put("b/1 10.0.0.1 http up 1 z");
    assert_eq!(summary(&fixture.responses()), ["Cluster: a b"]);
    fixture.remove("a/1");
    assert_eq!(summary(&fixture.responses()), ["Cluster: b"]);
}

#[test]
fn changed_cluster_is_followed_by_its_endpoints() {
    let mut fixture = Fixture::new();
    fixture.put("a/1 10.0.0.1 http up 1 z");
    fixture.request(Cluster, &[]);
    fixture.request(Endpoints, &["a"]);
    fixture.put("a/1 10.0.0.1 grpc up 1 z");
    assert_eq!(summary(&fixture.responses()), ["Cluster: a", "Endpoints: a"]);
}

#[test]
fn invalid_name_does_not_affect_the_others() {
    let responses = Fixture::new().request(Listener, &["a", "no spaces"]);
    assert_eq!(summary(&responses), ["Listener: a"]);
    let error = responses[0].resource_errors[0].error_detail.as_ref().unwrap();
    assert!(error.message.starts_with("the service"), "{error:?}");
}

#[test]
fn unknown_type_and_too_many_names_are_rejected() {
    let mut session = Session::default();
    let error = session.subscribe(DiscoveryRequest::default()).unwrap_err();
    assert!(error.to_string().starts_with("type_url: must be one of"), "{error}");
    let error = session.subscribe(request(Listener, &vec!["a"; 10_001])).unwrap_err();
    assert_eq!(error.to_string(), "resource_names: must have at most 10000 elements");
}

#[test]
fn names_for_one_service_are_limited() {
    let names: Vec<_> = (0..33).map(|port| format!("web:{port}")).collect();
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    assert!(Session::default().subscribe(request(Endpoints, &names[1..])).is_ok());
    assert!(Session::default().subscribe(request(Endpoints, &names)).is_err());
}

#[test]
fn lagged_stream_notices_a_short_lived_instance() {
    let hub = Hub::new(HubLimits {
        queue_changes: 1,
        ..HubLimits::default()
    });
    let watch = hub.watch(Selector::new(None, Scope::All), Start::Now).unwrap();
    let (mut watch, mut fixture) = (Some(watch.without_coalescing()), Fixture::new());
    fixture.put("web/a 10.0.0.1 grpc up 1 z");
    assert_eq!(fixture.localities(), ["priority 0 weight 1: 10.0.0.1 HEALTHY"]);
    fixture.remove("web/a");
    hub.publish(fixture.registry.state().clone(), LogIndex(2), fixture.history, &[]);
    let responses = fixture.session.build_responses(
        fixture.registry.state(),
        &changed_services(take_deliveries(watch.as_mut_slice())),
    );
    assert_eq!(summary(&responses), ["Endpoints: web"]);
}

#[test]
fn endpoints_are_built_once_for_each_change() {
    let mut fixture = Fixture::new();
    let handles = web_handles(&Arc::default(), 20);
    fixture.put("web/a 10.0.0.1 grpc up 1 z");
    assert_eq!(count_builds(&handles, &fixture.layers()), 1);
    fixture.put("other/a 10.0.0.1 grpc up 1 z");
    assert_eq!(count_builds(&handles, &fixture.layers()), 0);
    fixture.put("web/a 10.0.0.1 grpc draining 1 z");
    assert_eq!(count_builds(&handles, &fixture.layers()), 1);
    fixture.remove("web/a");
    assert_eq!(count_builds(&handles, &fixture.layers()), 1);
}

#[test]
fn cache_tells_datacenters_and_histories_apart() {
    let [first, second] = ["web/a 10.0.0.1 grpc up 1 z", "web/a 10.0.0.2 grpc up 1 z"].map(|description| {
        let mut fixture = Fixture::new();
        fixture.put(description);
        fixture.registry.state().clone()
    });
    assert_eq!(first.revision(), second.revision());
    let west = Some(DatacenterName::parse("west").unwrap());
    let handles = web_handles(&Arc::default(), 2);
    for layers in [
        vec![(None, first.clone())],
        vec![(None, first.clone()), (west.clone(), second.clone())],
        vec![(None, first.clone())],
        vec![(west.clone(), first)],
        vec![(west, second)],
    ] {
        assert_eq!(count_builds(&handles, &layers), 1);
    }
}

#[test]
fn full_cache_has_room_after_its_streams_leave() {
    let mut fixture = Fixture::new();
    fixture.put("web/a 10.0.0.1 grpc up 1 z");
    let layers = fixture.layers();
    // One resource with one record fits, but two don't.
    let cache = Arc::new(EndpointCache::new(2 * size_of::<Instance>()));
    let first = ["a", "a"].map(|zone| Handle::new(&cache, "web", Some(zone)));
    let second = web_handles(&cache, 3);
    assert_eq!(count_builds(&first, &layers), 1);
    assert_eq!(count_builds(&second, &layers), 3);
    drop(first);
    assert_eq!(count_builds(&second, &layers), 1);
}

#[test]
fn sessions_share_endpoints_until_they_unsubscribe() {
    let mut fixture = Fixture::new();
    fixture.put("web/a 10.0.0.1 grpc up 1 z");
    let cache = Arc::default();
    let mut sessions = ["web", "web"].map(|name| endpoints_session(&cache, name, ""));
    for session in &mut sessions {
        session.build_responses(fixture.registry.state(), &ChangedServices::All);
    }
    assert_eq!(count_builds(&web_handles(&cache, 1), &fixture.layers()), 0);
    for session in &mut sessions {
        session.subscribe(request(Endpoints, &[])).unwrap();
    }
    assert_eq!(count_builds(&web_handles(&cache, 1), &fixture.layers()), 1);
}

proptest! {
    /// A stream that shares its cache gets the same responses as one that doesn't.
    #[test]
    fn sharing_changes_no_response(steps in prop::collection::vec((0..4_usize, 0..3_usize, 0..2_usize), 1..20)) {
        let mut fixture = Fixture::new();
        let cache = Arc::default();
        let mut pairs = Vec::new();
        for (name, zone) in [("web", ""), ("web", "a"), ("web", "b"), ("web:http", "a")].repeat(2) {
            pairs.push((endpoints_session(&cache, name, zone), endpoints_session(&Arc::default(), name, zone)));
        }
        for (action, id, zone) in steps {
            let zone = ["a", "b"][zone];
            match ["grpc up", "http up", "grpc draining"].get(action) {
                Some(fields) => fixture.put(&format!("web/{id} 10.0.0.{id} {fields} 1 {zone}")),
                None => fixture.remove(&format!("web/{id}")),
            }
            let state = fixture.registry.state();
            for (shared, alone) in &mut pairs {
                let expected = alone.build_responses(state, &ChangedServices::All);
                prop_assert_eq!(shared.build_responses(state, &ChangedServices::All), expected);
            }
        }
    }

    /// Regardless of its earlier requests, a client ends up with the same clusters that a new client would receive.
    #[test]
    fn client_converges_to_the_current_clusters(steps in prop::collection::vec((0..3, 0..16_usize), 1..30)) {
        let mut fixture = Fixture::new();
        let all_names = ["*", "a", "b", "a:80"];
        let (mut names, mut received) = (vec!["*"], Vec::new());
        fixture.session.subscribe(request(Cluster, &names)).unwrap();
        for (action, choice) in steps {
            let service = ["a", "b"][choice % 2];
            match action {
                0 => fixture.put(&format!("{service}/1 10.0.0.1 {} up 1 z", ["http", "grpc"][choice / 8])),
                1 => fixture.remove(&format!("{service}/1")),
                _ => names = (0..4).filter(|bit| choice >> bit & 1 == 1).map(|bit| all_names[bit]).collect(),
            }
            if let Some(response) = fixture.request(Cluster, &names).pop() {
                received = response.resources;
            }
            let mut fresh = Session::default();
            fresh.subscribe(request(Cluster, &names)).unwrap();
            let expected = fresh.build_responses(fixture.registry.state(), &ChangedServices::All).remove(0).resources;
            if names.contains(&"*") {
                prop_assert_eq!(&received, &expected);
            } else if !names.is_empty() {
                // Unsubscribing doesn't trigger a response, because the client drops those resources itself.
                prop_assert!(expected.iter().all(|resource| received.contains(resource)));
            }
        }
    }
}
