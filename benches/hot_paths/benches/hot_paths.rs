//! Counts the instructions that Roster executes per call, excluding I/O. Unlike timings, instruction counts are stable
//! on a busy machine.
//!
//! Each benchmark starts and ends with encoded bytes. gRPC, Raft, the disk and the kernel are not included. Use
//! `scripts/bench-etcd` for end-to-end measurements.

use std::{hint::black_box, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::FutureExt as _;
use gungraun::{library_benchmark, library_benchmark_group, main};
use prost::Message as _;
use roster_bench::sample_instance;
use roster_core::{
    model::{LeaseId, LeaseTime, LogIndex, Selector},
    registry::{ApplyResult, Format, Registry, State, TimelineQuery},
    watch::{Hub, HubLimits, Start, Watch},
    wire::{
        FORMAT,
        command::{Write, WriteRequest},
        decode_strict, deltas,
        instance::encoded,
        internal,
        log::{Proposal, entry_from_proto},
        raw, request,
        time::duration_to_proto,
        timeline::row_to_proto,
        v1::{self, register_request::Hold, rule_target::Kind},
    },
};
use roster_runtime::metrics::{RequestMetrics, Stage};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The number of instances per service.
const INSTANCES_PER_SERVICE: usize = 100;
/// The number of watchers of one service.
const WATCHER_COUNT: usize = 1_000;
/// The number of renewals in one message.
const RENEWALS_PER_MESSAGE: usize = 100;
/// The number of entries that a write benchmark applies. Applying many entries averages out occasional costs, such as
/// allocator overhead.
const ENTRY_COUNT: usize = 100;
/// The number of calls recorded in the request metrics benchmark.
const CALL_COUNT: usize = 100;

fn instance(index: usize) -> v1::Instance {
    sample_instance(v1::InstanceKey {
        namespace: String::new(),
        service: format!("service-{}", index / INSTANCES_PER_SERVICE),
        id: format!("instance-{index}"),
    })
}

/// Returns an encoded Register request for an instance with a dedicated lease.
fn encoded_register_request(index: usize, has_request_id: bool) -> Vec<u8> {
    v1::RegisterRequest {
        instance: Some(instance(index)),
        hold: Some(Hold::OwnLease(v1::OwnLease {
            ttl: Some(duration_to_proto(Duration::from_secs(60))),
        })),
        request_id: if has_request_id {
            format!("{index:032x}")
        } else {
            String::new()
        },
        ..Default::default()
    }
    .encode_to_vec()
}

fn decode_register(bytes: &[u8]) -> Write {
    let request = v1::RegisterRequest::decode(bytes).expect("the bytes are a valid RegisterRequest");
    let register = Write::new(WriteRequest::Register(request), || {
        unreachable!("the instance has an id")
    });
    register.expect("the request is valid")
}

fn proposal(renewals: Vec<LeaseId>, writes: Vec<Write>) -> Proposal {
    Proposal::new(LeaseTime::default(), 1_700_000_000_000, renewals, writes)
}

/// Returns a registry with the given number of instances, each with its own lease.
fn populated_registry(instances: usize) -> Registry {
    let mut registry = Registry::from_state(State::default().starting_in(Format::of_this_version(FORMAT)));
    let indexes: Vec<usize> = (0..instances).collect();
    for chunk in indexes.chunks(1_000) {
        let commands = chunk
            .iter()
            .map(|&index| decode_register(&encoded_register_request(index, true)))
            .collect();
        registry.apply(&proposal(Vec::new(), commands).entry);
    }
    registry
}

/// Simulates replication: encodes an entry as the leader would, then decodes and applies it as a follower would.
fn replicate_and_apply(registry: &mut Registry, proposal: Proposal) -> ApplyResult {
    let bytes = Bytes::from(proposal.message.encode_to_vec());
    registry.apply(
        &decode_strict(bytes)
            .and_then(entry_from_proto)
            .expect("the entry is valid"),
    )
}

fn setup_register(instances: usize, has_request_id: bool) -> (Registry, Vec<Vec<u8>>) {
    let requests = (instances..instances + ENTRY_COUNT).map(|index| encoded_register_request(index, has_request_id));
    (populated_registry(instances), requests.collect())
}

/// Adds 1,000 rules: a split of each service, the new one included, and drains of addresses.
fn setup_register_with_rules(instances: usize) -> (Registry, Vec<Vec<u8>>) {
    let (registry, requests) = setup_register(instances, true);
    let request = |index: usize| {
        let (mut rule, mut target) = (v1::Rule::default(), v1::RuleTarget::default());
        if index <= instances / INSTANCES_PER_SERVICE {
            (target.service, target.kind) = (format!("service-{index}"), Some(Kind::Split(true)));
            rule.shares = [(instance(0).version, 100)].into();
        } else {
            target.kind = Some(Kind::Address(format!("host-{index}")));
        }
        rule.target = Some(target);
        WriteRequest::SetRule(v1::SetRuleRequest {
            rule: Some(rule),
            force: true,
            ..Default::default()
        })
    };
    (apply_each(registry, (0..1_000).map(request)), requests)
}

// Registers one instance per log entry. Measures decoding the request, encoding and decoding the entry, applying the
// entry, and encoding the record for readers.
#[library_benchmark]
#[bench::at_10_thousand(args = (10_000, true), setup = setup_register)]
#[bench::at_100_thousand(args = (100_000, true), setup = setup_register)]
#[bench::at_10_thousand_with_rules(args = (10_000), setup = setup_register_with_rules)]
#[bench::at_10_thousand_without_request_id(args = (10_000, false), setup = setup_register)]
#[bench::at_100_thousand_without_request_id(args = (100_000, false), setup = setup_register)]
fn register((mut registry, requests): (Registry, Vec<Vec<u8>>)) -> (Registry, Vec<Vec<u8>>) {
    for request in &requests {
        let applied = replicate_and_apply(&mut registry, proposal(Vec::new(), vec![decode_register(request)]));
        let after = applied.changes.iter().find_map(|change| change.after.as_ref());
        black_box(encoded(after.expect("the entry registers an instance")));
    }
    (registry, requests)
}

fn setup_put(prefix: &str) -> (Registry, Vec<WriteRequest>) {
    let request = |index: usize, byte: u8| {
        let put = internal::PutKey {
            key: format!("{prefix}/{index}").into(),
            value: Some(vec![byte; 100]),
            lease_id: Some(0),
            ..Default::default()
        };
        let write = Some(internal::key_write::Write::Put(put));
        WriteRequest::Txn(internal::Txn {
            success: vec![internal::KeyWrite { write }],
            ..Default::default()
        })
    };
    let registry = apply_each(populated_registry(0), (0..10_000).map(|index| request(index, 0)));
    // The same value again would add no version.
    (registry, (0..ENTRY_COUNT).map(|index| request(index, 1)).collect())
}

fn apply_each(mut registry: Registry, requests: impl IntoIterator<Item = WriteRequest>) -> Registry {
    for request in requests {
        let write = Write::new(request, || unreachable!("the request has no instance")).expect("the request is valid");
        black_box(replicate_and_apply(&mut registry, proposal(Vec::new(), vec![write])));
    }
    registry
}

// Overwrites one of 10,000 keys per log entry.
#[library_benchmark]
#[bench::unversioned(args = ("plain"), setup = setup_put)]
#[bench::versioned(args = ("config"), setup = setup_put)]
fn put((registry, requests): (Registry, Vec<WriteRequest>)) -> Registry {
    apply_each(registry, requests)
}

/// Returns a registry whose timeline has this many tenths of the entries of services and keys that fit.
fn setup_timeline(tenths: usize) -> Registry {
    let put = |index: usize| {
        let put = internal::PutKey {
            key: format!("config/{}", index % 1_000).into(),
            value: Some(index.to_string().into()),
            lease_id: Some(0),
            ..Default::default()
        };
        let write = Some(internal::key_write::Write::Put(put));
        internal::KeyWrite { write }
    };
    let fail = |index: usize| {
        let request = v1::RegisterRequest::decode(&encoded_register_request(index, false)[..]);
        WriteRequest::Deregister(v1::DeregisterRequest {
            key: request.ok().and_then(|it| it.instance?.key),
            failure: format!("exit status {index}"),
            ..Default::default()
        })
    };
    let changes = |index: usize| {
        let push = WriteRequest::Txn(internal::Txn {
            success: vec![put(2 * index), put(2 * index + 1)],
            ..Default::default()
        });
        (4 * index..4 * index + 4).map(fail).chain([push])
    };
    apply_each(populated_registry(2_000 * tenths), (0..500 * tenths).flat_map(changes))
}

// Reads and encodes a page of 100 rows, and a page for a filter that selects nothing.
#[library_benchmark]
#[bench::a_tenth(args = (1), setup = setup_timeline)]
#[bench::full(args = (10), setup = setup_timeline)]
fn timeline_page(registry: Registry) -> Registry {
    for is_selected in [true, false] {
        let page = registry.state().timeline().page(
            &TimelineQuery {
                size: 100,
                ..TimelineQuery::ALL
            },
            |_| is_selected,
        );
        black_box(Vec::from_iter(
            page.rows.iter().map(|row| row_to_proto(row).encode_to_vec()),
        ));
    }
    registry
}

fn setup_renew(instances: usize) -> (Registry, Vec<Vec<LeaseId>>) {
    let registry = populated_registry(instances);
    let ids: Vec<LeaseId> = registry.state().leases(None).map(|lease| lease.lease_id).collect();
    let stride = instances / RENEWALS_PER_MESSAGE;
    let message = |first: usize| ids[first..].iter().copied().step_by(stride).collect();
    let messages = (0..ENTRY_COUNT).map(message).collect();
    (registry, messages)
}

// Renews 100 leases per entry. Includes delta-encoding and decoding the lease ids, as when a follower forwards them to
// the leader.
#[library_benchmark]
#[bench::at_10_thousand(args = (10_000), setup = setup_renew)]
#[bench::at_100_thousand(args = (100_000), setup = setup_renew)]
fn renew_100((mut registry, messages): (Registry, Vec<Vec<LeaseId>>)) -> (Registry, Vec<Vec<LeaseId>>) {
    for ids in &messages {
        let ids = deltas::ids_from_deltas(&deltas::ids_to_deltas(ids)).expect("the ids are in ascending order");
        black_box(replicate_and_apply(&mut registry, proposal(ids, Vec::new())));
    }
    (registry, messages)
}

fn selector(scope: v1::selector::Scope) -> Selector {
    let request = v1::ListRequest {
        selector: Some(v1::Selector {
            scope: Some(scope),
            ..Default::default()
        }),
        ..Default::default()
    };
    request::list(request).expect("the request is valid").0
}

fn service_selector(index: usize) -> Selector {
    selector(v1::selector::Scope::Services(v1::Services {
        names: vec![format!("service-{index}")],
    }))
}

fn setup_list(instances: usize) -> (Registry, Selector) {
    let registry = populated_registry(instances);
    // Encode each record up front, as a node does when it applies an entry. The benchmark then reuses the cached bytes.
    for record in registry
        .state()
        .select(&selector(v1::selector::Scope::AllServices(true)), None)
    {
        let _bytes = encoded(record);
    }
    (registry, service_selector(7))
}

// Lists 100 instances: selects them and encodes the response.
#[library_benchmark]
#[bench::at_10_thousand(args = (10_000), setup = setup_list)]
#[bench::at_100_thousand(args = (100_000), setup = setup_list)]
fn list_100((registry, selector): (Registry, Selector)) -> (Registry, Vec<u8>) {
    let response = raw::ListResponse {
        instances: registry
            .state()
            .select(&selector, None)
            .map(|record| encoded(record))
            .collect(),
        ..Default::default()
    };
    assert_eq!(response.instances.len(), INSTANCES_PER_SERVICE);
    (registry, black_box(response.encode_to_vec()))
}

struct WatchFixture {
    registry: Registry,
    hub: Arc<Hub>,
    watches: Vec<Watch>,
    applied: ApplyResult,
}

fn setup_deliver(watchers: usize) -> WatchFixture {
    let mut registry = populated_registry(10_000);
    let hub = Hub::new(HubLimits::default());
    hub.replace(registry.state().clone(), LogIndex(10));
    let mut watches: Vec<Watch> = (0..watchers)
        .map(|_| {
            hub.watch(service_selector(7), Start::Now)
                .expect("the watch limit is not reached")
        })
        .collect();
    for watch in &mut watches {
        assert!(watch.next().now_or_never().is_none(), "unexpected delivery");
    }
    let mut changed = instance(7 * INSTANCES_PER_SERVICE);
    changed.version = "1.2.4".into();
    let request = v1::RegisterRequest {
        instance: Some(changed),
        ..Default::default()
    };
    let applied = registry.apply(&proposal(Vec::new(), vec![decode_register(&request.encode_to_vec())]).entry);
    assert_eq!(applied.changes.len(), 1);
    WatchFixture {
        registry,
        hub,
        watches,
        applied,
    }
}

// Publishes one change and delivers it to 1,000 watchers.
#[library_benchmark]
#[bench::of_one_service(args = (WATCHER_COUNT), setup = setup_deliver)]
fn deliver_to_1000_watchers(mut fixture: WatchFixture) -> WatchFixture {
    let changes = std::mem::take(&mut fixture.applied.changes);
    fixture
        .hub
        .publish(fixture.registry.state().clone(), LogIndex(11), changes, &[]);
    for watch in &mut fixture.watches {
        let delivery = watch.next().now_or_never();
        assert!(black_box(delivery).is_some());
    }
    fixture
}

fn setup_measure(path: &'static str) -> (Arc<RequestMetrics>, &'static str) {
    (Arc::default(), path)
}

// Records 100 calls in `requests_total` and `request_duration_seconds`, and times one stage of each. Divide by 100 for
// the cost per call.
#[library_benchmark]
#[bench::known_method(args = ("/roster.v1.Registry/Register"), setup = setup_measure)]
#[bench::unknown_method(args = ("/no.such.Service/Method"), setup = setup_measure)]
fn measure_100_calls((metrics, path): (Arc<RequestMetrics>, &'static str)) -> Arc<RequestMetrics> {
    for _ in 0..CALL_COUNT {
        let call = metrics.start(black_box(path)).measure::<(), ()>(async {
            let _stage = Stage::Commit.start();
            Ok(Default::default())
        });
        assert!(black_box(call.now_or_never()).is_some());
    }
    metrics
}

library_benchmark_group!(
    name = hot_paths,
    benchmarks = [
        register,
        put,
        timeline_page,
        renew_100,
        list_100,
        deliver_to_1000_watchers,
        measure_100_calls
    ]
);
main!(library_benchmark_groups = hot_paths);
