//! Tests of the xDS protocol state and resources, against a real state machine.

use std::collections::BTreeSet;

use proptest::prelude::*;
use prost::Message;
use prost_types::{Struct, value::Kind};

use super::{
    changed_services,
    resources::ResourceType::{self, Cluster, Endpoints, Listener},
    session::{ChangedServices, Session},
    take_deliveries,
    target::Target,
};
use crate::{
    model::{LeaseTime, LogIndex, Scope, Selector, ServiceKey},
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
    let node = xds::Node {
        metadata: Some(Struct {
            fields: [("roster_prefer_zone".into(), Kind::BoolValue(true).into())].into(),
        }),
        locality: Some(xds::Locality {
            zone: "a".into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    fixture
        .session
        .subscribe(DiscoveryRequest {
            node: Some(node),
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

proptest! {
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
