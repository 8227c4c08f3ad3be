//! Tests request validation, including the field paths reported in errors.

use std::time::Duration;

use super::*;
use crate::{
    model::{InstanceId, LeaseId, LeaseMode, RequestId, Revision, Status, Ttl, limits::RECORD_MAX_BYTES},
    registry::{Command, Request},
    wire::{
        FieldErrors, Path,
        command::{Write, WriteRequest},
        v1,
    },
};

fn generated_id() -> InstanceId {
    InstanceId::parse("generated").unwrap()
}

fn write(message: WriteRequest) -> Result<Request, FieldErrors> {
    write_with_id_generator(message, generated_id)
}

/// Validates a write, and asserts that it round-trips through the log encoding.
fn write_with_id_generator(
    message: WriteRequest,
    random_id: impl FnMut() -> InstanceId,
) -> Result<Request, FieldErrors> {
    let write = Write::new(message, random_id)?;
    assert_eq!(Write::decode(write.encoded.clone()).unwrap(), write);
    Ok(*write.request)
}

fn register(request: v1::RegisterRequest, random_id: impl FnMut() -> InstanceId) -> Result<Request, FieldErrors> {
    write_with_id_generator(WriteRequest::Register(request), random_id)
}

/// Validates a BatchRegister request, and returns its instance ids.
fn batch_register(request: v1::BatchRegisterRequest) -> Result<Vec<String>, FieldErrors> {
    match write(WriteRequest::BatchRegister(request))?.command {
        Command::BatchRegister(batch) => Ok(batch.instances.iter().map(|spec| spec.key.id.to_string()).collect()),
        other => panic!("{other:?}"),
    }
}

fn update(request: v1::UpdateRequest) -> Result<Request, FieldErrors> {
    write(WriteRequest::Update(request))
}

fn instance() -> v1::Instance {
    v1::Instance {
        key: Some(v1::InstanceKey {
            namespace: String::new(),
            service: "web".into(),
            id: "i-1".into(),
        }),
        address: "10.0.0.7".into(),
        ports: vec![
            v1::Port {
                name: "http".into(),
                number: 8080,
                ..v1::Port::default()
            };
            3
        ],
        ..v1::Instance::default()
    }
}

fn register_request(change: impl FnOnce(&mut v1::RegisterRequest)) -> v1::RegisterRequest {
    let mut request = v1::RegisterRequest {
        instance: Some(instance()),
        ..v1::RegisterRequest::default()
    };
    change(&mut request);
    request
}

fn selector() -> v1::Selector {
    v1::Selector {
        scope: Some(v1::selector::Scope::AllServices(true)),
        ..v1::Selector::default()
    }
}

fn duration(seconds: i64, nanos: i32) -> Option<prost_types::Duration> {
    Some(prost_types::Duration { seconds, nanos })
}

/// Returns the paths of the violations.
fn violation_paths<T: std::fmt::Debug>(result: Result<T, FieldErrors>) -> Vec<String> {
    result
        .unwrap_err()
        .violations()
        .iter()
        .map(|violation| violation.path.clone())
        .collect()
}

#[test]
fn register_fills_in_defaults() {
    let register = register(
        register_request(|request| {
            let instance = request.instance.as_mut().unwrap();
            instance.key.as_mut().unwrap().id = String::new();
            instance.ports.clear();
            // Output-only fields are ignored.
            instance.lease_id = -5;
            instance.mod_revision = -1;
        }),
        generated_id,
    )
    .unwrap();
    let Command::Register(register) = register.command else {
        panic!("{register:?}");
    };
    assert_eq!(register.lease_mode, LeaseMode::Dedicated { ttl: Ttl::DEFAULT });
    assert_eq!(register.expected_mod_revision, None);
    let spec = register.instance;
    assert_eq!(spec.key.to_string(), "default/web/generated");
    assert_eq!((spec.status, spec.weight, spec.incarnation.0), (Status::Up, 100, 0));
}

#[test]
fn addresses_are_normalized_before_the_log() {
    let request = |address: &str, port_address: &str| {
        let mut instance = instance();
        instance.address = address.into();
        instance.ports[0].address = port_address.into();
        v1::RegisterRequest {
            instance: Some(instance),
            ..Default::default()
        }
    };
    let write = |request| {
        Write::new(WriteRequest::Register(request), || {
            unreachable!("the instance has an id")
        })
    };
    let expected = write(request("db.example", "::1")).unwrap();
    assert_eq!(write(request("db.example.", "[::1]")), Ok(expected));
    for address in ["db.example..", "[::1].", "[db]"] {
        assert!(write(request(address, "")).is_err(), "{address}");
    }
}

#[test]
fn invalid_instance_fields_are_reported_by_path() {
    type Change = fn(&mut v1::Instance);
    let cases: &[(Change, &str)] = &[
        (|i| i.key = None, "instance.key"),
        (
            |i| i.key.as_mut().unwrap().service = String::new(),
            "instance.key.service",
        ),
        (
            |i| i.key.as_mut().unwrap().service = "x".repeat(254),
            "instance.key.service",
        ),
        (
            |i| i.key.as_mut().unwrap().service = "a b".into(),
            "instance.key.service",
        ),
        (
            |i| i.key.as_mut().unwrap().namespace = "../x".into(),
            "instance.key.namespace",
        ),
        (|i| i.key.as_mut().unwrap().id = "é".into(), "instance.key.id"),
        (|i| i.address = String::new(), "instance.address"),
        (|i| i.address = "10.0.0.256".into(), "instance.address"),
        (|i| i.address = "host:80".into(), "instance.address"),
        (|i| i.ports[2].number = 0, "instance.ports[2].number"),
        (|i| i.ports[2].number = 65_536, "instance.ports[2].number"),
        (|i| i.ports[2].number = -1, "instance.ports[2].number"),
        (|i| i.ports[1].name = "x".repeat(65), "instance.ports[1].name"),
        (|i| i.ports[1].protocol = "a\tb".into(), "instance.ports[1].protocol"),
        (|i| i.ports[0].address = "[::1]:80".into(), "instance.ports[0].address"),
        (|i| i.ports = vec![i.ports[0].clone(); 17], "instance.ports"),
        (|i| i.weight = Some(65_536), "instance.weight"),
        (|i| i.region = "x".repeat(254), "instance.region"),
        (|i| i.zone = "a\u{7f}".into(), "instance.zone"),
        (|i| i.version = "1\n2".into(), "instance.version"),
        (|i| i.tags = vec![String::new()], "instance.tags[0]"),
        (|i| i.tags = vec!["a".into(), "x".repeat(4_097)], "instance.tags[1]"),
        (|i| i.tags = (0..65).map(|n| n.to_string()).collect(), "instance.tags"),
        (
            |i| drop(i.metadata.insert(String::new(), "v".into())),
            "instance.metadata[\"\"]",
        ),
        (
            |i| drop(i.metadata.insert("k\0".into(), "v".into())),
            "instance.metadata[\"k\\0\"]",
        ),
        (
            |i| drop(i.metadata.insert("k".into(), "x".repeat(4_097))),
            "instance.metadata[\"k\"]",
        ),
        (
            |i| drop(i.metadata.insert("k".into(), "\u{1b}[31m".into())),
            "instance.metadata[\"k\"]",
        ),
        (
            |i| i.metadata = (0..65).map(|n| (n.to_string(), String::new())).collect(),
            "instance.metadata",
        ),
        (|i| i.status = 5, "instance.status"),
        (|i| i.status = -1, "instance.status"),
        (|i| i.incarnation = -1, "instance.incarnation"),
    ];
    for (change, path) in cases {
        let request = register_request(|request| change(request.instance.as_mut().unwrap()));
        assert_eq!(violation_paths(register(request, generated_id)), [*path]);
    }
}

#[test]
fn invalid_lease_options_are_reported_by_path() {
    use v1::register_request::Hold as Proto;
    let own_lease = |ttl| Some(Proto::OwnLease(v1::OwnLease { ttl }));
    for (hold, path) in [
        (own_lease(duration(0, 999_000_000)), "own_lease.ttl"),
        (own_lease(duration(86_400, 1_000_000)), "own_lease.ttl"),
        (own_lease(duration(5, 1)), "own_lease.ttl"),
        (own_lease(duration(-5, 0)), "own_lease.ttl"),
        (Some(Proto::LeaseId(0)), "lease_id"),
        (Some(Proto::LeaseId(-1)), "lease_id"),
        (Some(Proto::Permanent(false)), "permanent"),
    ] {
        assert_eq!(
            violation_paths(register(register_request(|request| request.hold = hold), generated_id)),
            [path]
        );
    }
    assert_eq!(
        violation_paths(register(v1::RegisterRequest::default(), generated_id)),
        ["instance"]
    );
    let expected = register_request(|request| request.expected_mod_revision = Some(-1));
    assert_eq!(
        violation_paths(register(expected, generated_id)),
        ["expected_mod_revision"]
    );
}

#[test]
fn record_size_is_limited_to_64_kib() {
    use prost::Message as _;
    let request_with_size = |size: usize| {
        let mut instance = instance();
        // Set the defaults explicitly, because they count towards the record's size.
        instance.key.as_mut().unwrap().namespace = "default".into();
        instance.weight = Some(100);
        instance.set_status(v1::instance::Status::Up);
        for n in 0..15 {
            instance.metadata.insert(format!("k{n:02}"), "x".repeat(4_096));
        }
        instance.metadata.insert("rest".into(), String::new());
        // Pad the last value so that the encoded record is exactly `size` bytes long. A non-empty value adds 4 bytes of
        // overhead for the field tag and the length prefixes.
        let missing = size - instance.encoded_len() - 4;
        instance.metadata.insert("rest".into(), "x".repeat(missing));
        assert_eq!(instance.encoded_len(), size);
        register_request(|request| request.instance = Some(instance))
    };
    assert!(register(request_with_size(RECORD_MAX_BYTES), generated_id).is_ok());
    assert_eq!(
        violation_paths(register(request_with_size(RECORD_MAX_BYTES + 1), generated_id)),
        ["instance"]
    );
    // A server-generated instance id counts towards the size limit, but output-only fields don't.
    let mut without_id = request_with_size(RECORD_MAX_BYTES);
    without_id.instance.as_mut().unwrap().key.as_mut().unwrap().id = String::new();
    assert!(register(without_id.clone(), || InstanceId::parse("i-1").unwrap()).is_ok());
    assert_eq!(
        violation_paths(register(without_id, || InstanceId::parse("i-12").unwrap())),
        ["instance"]
    );
    let mut with_revision = request_with_size(RECORD_MAX_BYTES);
    with_revision.instance.as_mut().unwrap().mod_revision = i64::MAX;
    assert!(register(with_revision, generated_id).is_ok());
}

#[test]
fn all_violations_are_reported_together() {
    let request = register_request(|request| {
        let instance = request.instance.as_mut().unwrap();
        instance.address = "?".into();
        instance.ports[0].number = 0;
        instance.ports[2].number = 70_000;
        instance.status = 9;
        request.hold = Some(v1::register_request::Hold::LeaseId(-3));
    });
    let expected = [
        "instance.address",
        "instance.ports[0].number",
        "instance.ports[2].number",
        "instance.status",
        "lease_id",
    ];
    assert_eq!(violation_paths(register(request, generated_id)), expected);
}

#[test]
fn batch_size_and_unique_keys_are_validated() {
    let batch = |count: usize| v1::BatchRegisterRequest {
        instances: (0..count)
            .map(|n| {
                let mut instance = instance();
                instance.key.as_mut().unwrap().id = format!("i-{n}");
                instance
            })
            .collect(),
        hold: Some(v1::batch_register_request::Hold::Permanent(true)),
        request_id: String::new(),
    };
    let ids = batch_register(batch(1_000)).unwrap();
    assert_eq!((ids.len(), ids[999].as_str()), (1_000, "i-999"));
    assert_eq!(violation_paths(batch_register(batch(1_001))), ["instances"]);
    assert_eq!(violation_paths(batch_register(batch(0))), ["instances"]);
    let mut duplicates = batch(3);
    duplicates.instances[2] = duplicates.instances[0].clone();
    assert_eq!(violation_paths(batch_register(duplicates)), ["instances[2].key"]);
    let without_lease = v1::BatchRegisterRequest { hold: None, ..batch(1) };
    assert_eq!(violation_paths(batch_register(without_lease)), ["hold"]);
    let mut bad = batch(2);
    bad.instances[1].ports[2].number = 0;
    assert_eq!(violation_paths(batch_register(bad)), ["instances[1].ports[2].number"]);
}

#[test]
fn update_ignores_unset_fields() {
    let key = instance().key;
    let request = update(v1::UpdateRequest {
        key: key.clone(),
        ..v1::UpdateRequest::default()
    })
    .unwrap();
    let Command::Update(command) = request.command else {
        panic!("{request:?}");
    };
    assert_eq!((command.status, command.weight, command.version), (None, None, None));
    let bad = v1::UpdateRequest {
        key,
        status: 77,
        weight: Some(70_000),
        version: Some("\0".into()),
        add_tags: vec![String::new()],
        remove_tags: vec!["ok".into(), "x".repeat(4_097)],
        set_metadata: [("k".to_owned(), "x".repeat(5_000))].into(),
        remove_metadata: vec!["x".repeat(65)],
        expected_mod_revision: Some(-4),
        incarnation: -1,
        request_id: "x".repeat(129),
    };
    let long = format!("remove_metadata[\"{}…\"]", "x".repeat(64));
    assert_eq!(
        violation_paths(update(bad)),
        [
            "request_id",
            "status",
            "weight",
            "version",
            "add_tags[0]",
            "remove_tags[1]",
            "set_metadata[\"k\"]",
            &long,
            "expected_mod_revision",
            "incarnation",
        ]
    );
}

#[test]
#[allow(clippy::too_many_lines, reason = "a table of cases")]
fn invalid_selectors_are_rejected() {
    use v1::selector::Scope;
    type Change = fn(&mut v1::Selector);
    fn matcher(field: &str, op: i32, values: &[&str]) -> Vec<v1::Match> {
        vec![v1::Match {
            field: field.into(),
            op,
            values: values.iter().map(|&value| value.into()).collect(),
        }]
    }
    let cases: &[(Change, &str)] = &[
        (|s| s.scope = None, "selector.scope"),
        (|s| s.scope = Some(Scope::AllServices(false)), "selector.all_services"),
        (
            |s| s.scope = Some(Scope::ServicePrefix(String::new())),
            "selector.service_prefix",
        ),
        (
            |s| s.scope = Some(Scope::ServicePrefix("a/".into())),
            "selector.service_prefix",
        ),
        (
            |s| s.scope = Some(Scope::Services(v1::Services { names: vec![] })),
            "selector.services.names",
        ),
        (
            |s| {
                s.scope = Some(Scope::Services(v1::Services {
                    names: vec!["a".into(), "?".into()],
                }));
            },
            "selector.services.names[1]",
        ),
        (
            |s| {
                s.scope = Some(Scope::Services(v1::Services {
                    names: vec!["a".into(); 1_001],
                }));
            },
            "selector.services.names",
        ),
        (
            |s| (s.namespace, s.all_namespaces) = ("a".into(), true),
            "selector.all_namespaces",
        ),
        (|s| s.namespace = "-".into(), "selector.namespace"),
        (
            |s| s.matches = matcher("colour", 1, &["red"]),
            "selector.matches[0].field",
        ),
        (
            |s| s.matches = matcher("metadata.", 1, &["red"]),
            "selector.matches[0].field",
        ),
        (|s| s.matches = matcher("zone", 0, &["a"]), "selector.matches[0].op"),
        (|s| s.matches = matcher("zone", 4, &["a"]), "selector.matches[0].op"),
        (|s| s.matches = matcher("zone", 1, &[]), "selector.matches[0].values"),
        (|s| s.matches = matcher("zone", 2, &[]), "selector.matches[0].values"),
        (|s| s.matches = matcher("zone", 3, &["a"]), "selector.matches[0].values"),
        (
            |s| s.matches = matcher("zone", 1, &["a"; 257]),
            "selector.matches[0].values",
        ),
        (
            |s| s.matches = matcher("status", 1, &["UP", "sideways"]),
            "selector.matches[0].values[1]",
        ),
        (
            |s| s.matches = (0..33).flat_map(|_| matcher("zone", 3, &[])).collect(),
            "selector.matches",
        ),
    ];
    for (change, path) in cases {
        let mut selector = selector();
        change(&mut selector);
        let request = v1::ListRequest {
            selector: Some(selector),
            ..v1::ListRequest::default()
        };
        assert_eq!(violation_paths(list(request)), [*path]);
    }
    assert_eq!(violation_paths(list(v1::ListRequest::default())), ["selector"]);
}

#[test]
fn read_options_are_validated() {
    let read = |consistency, max_age, min_revision| {
        let read = Some(v1::ReadOptions {
            consistency,
            max_age,
            min_revision,
        });
        get(v1::GetRequest {
            key: instance().key,
            read,
        })
        .map(|(_, options)| options)
    };
    assert_eq!(read(0, None, 0), Ok(ReadOptions::default()));
    let stale = Consistency::Stale {
        max_age: Some(Duration::from_millis(1_500)),
    };
    let expected = ReadOptions {
        consistency: stale,
        min_revision: Some(Revision(7)),
    };
    assert_eq!(read(2, duration(1, 500_000_000), 7), Ok(expected));
    assert_eq!(violation_paths(read(3, None, 0)), ["read.consistency"]);
    assert_eq!(violation_paths(read(1, duration(1, 0), 0)), ["read.max_age"]);
    assert_eq!(violation_paths(read(2, duration(-1, 0), 0)), ["read.max_age"]);
    assert_eq!(violation_paths(read(2, None, -1)), ["read.min_revision"]);
}

#[test]
fn page_size_and_token_are_validated() {
    use crate::wire::page_token::{PageToken, request_hash};
    let request = |page_size, page_token: &str, serving| v1::ListRequest {
        selector: Some(v1::Selector { serving, ..selector() }),
        page_size,
        page_token: page_token.into(),
        ..v1::ListRequest::default()
    };
    assert_eq!(list(request(0, "", false)).unwrap().1.size, 500);
    assert_eq!(list(request(5_000, "", false)).unwrap().1.size, 5_000);
    for size in [-1, 5_001, i32::MIN, i32::MAX] {
        assert_eq!(violation_paths(list(request(size, "", false))), ["page_size"]);
    }
    let (_, first) = list(request(0, "", false)).unwrap();
    let Command::Register(command) = register(register_request(|_| ()), generated_id).unwrap().command else {
        panic!("not a Register");
    };
    let key = command.instance.key;
    let token = |after, request_hash| {
        PageToken {
            cluster_id: crate::model::ClusterId::new(1).unwrap(),
            node_id: crate::model::NodeId(2),
            pin_id: 9,
            revision: Revision(4),
            request_hash,
            after,
        }
        .encode()
    };
    let good = token(key.clone(), first.request_hash);
    assert_eq!(list(request(7, &good, false)).unwrap().1.token.unwrap().pin_id, 9);
    assert_eq!(
        violation_paths(list(request(7, &good, true))),
        ["page_token"],
        "token is for a different selector"
    );
    let other = token(key, request_hash("lease", &[]));
    assert_eq!(
        violation_paths(list(request(7, &other, false))),
        ["page_token"],
        "token is for a different list method"
    );
    assert_eq!(violation_paths(list(request(7, "garbage", false))), ["page_token"]);
}

#[test]
fn lease_ids_and_ttls_are_validated() {
    let grant = |lease_id, ttl| {
        write(WriteRequest::GrantLease(v1::GrantLeaseRequest {
            lease_id,
            ttl,
            ..Default::default()
        }))
        .map(|request| request.command)
    };
    let ttl = Ttl::from_ms(5_000).unwrap();
    assert_eq!(
        grant(0, duration(5, 0)),
        Ok(Command::GrantLease { lease_id: None, ttl })
    );
    let chosen_id = LeaseId::FIRST_CALLER_CHOSEN;
    assert_eq!(
        grant(chosen_id.as_i64(), duration(5, 0)),
        Ok(Command::GrantLease {
            lease_id: Some(chosen_id),
            ttl
        })
    );
    assert_eq!(violation_paths(grant(1, None)), ["lease_id", "ttl"]);
    assert_eq!(
        violation_paths(grant(chosen_id.as_i64() - 1, duration(0, 0))),
        ["lease_id", "ttl"]
    );
    assert_eq!(violation_paths(grant(-1, duration(86_401, 0))), ["lease_id", "ttl"]);
    assert_eq!(
        violation_paths(write(WriteRequest::RevokeLease(Default::default()))),
        ["lease_id"]
    );
    assert_eq!(
        violation_paths(get_lease(&v1::GetLeaseRequest {
            lease_id: -1,
            ..Default::default()
        })),
        ["lease_id"]
    );
}

#[test]
fn invalid_lease_id_does_not_affect_others() {
    let parsed = renew(v1::RenewRequest {
        seq: -7,
        lease_ids: vec![3, -1, 0, 3],
    })
    .unwrap();
    assert_eq!(parsed.seq, -7);
    assert_eq!(parsed.lease_ids, [Some(LeaseId(3)), None, None, Some(LeaseId(3))]);
    assert_eq!(parsed.requested_ids, [3, -1, 0, 3]);
    assert!(
        renew(v1::RenewRequest {
            seq: 0,
            lease_ids: vec![1; 10_000]
        })
        .is_ok()
    );
    assert_eq!(
        violation_paths(renew(v1::RenewRequest {
            seq: 0,
            lease_ids: vec![1; 10_001]
        })),
        ["lease_ids"]
    );
}

#[test]
fn watch_defaults_and_limits_are_applied() {
    use v1::watch_request::Start;
    let request = || v1::WatchRequest {
        selector: Some(selector()),
        ..v1::WatchRequest::default()
    };
    let parsed = watch(request(), &Path::Root).unwrap();
    assert_eq!(parsed.start, WatchStart::Snapshot);
    assert_eq!(
        (parsed.progress_interval, parsed.max_age),
        (DEFAULT_PROGRESS_INTERVAL, Some(DEFAULT_WATCH_MAX_AGE))
    );
    let unlimited_age = v1::WatchRequest {
        max_age: duration(0, 0),
        ..request()
    };
    assert_eq!(watch(unlimited_age, &Path::Root).unwrap().max_age, None);
    let position = |cluster_id: &str, revision| {
        Some(Start::After(v1::Position {
            cluster_id: cluster_id.into(),
            revision,
        }))
    };
    for (start, path) in [
        (Some(Start::Snapshot(false)), "snapshot"),
        (Some(Start::Now(false)), "now"),
        (position("", 1), "after.cluster_id"),
        (position("0000000000000000", 1), "after.cluster_id"),
        (position("00000000000000ab", -1), "after.revision"),
    ] {
        assert_eq!(
            violation_paths(watch(v1::WatchRequest { start, ..request() }, &Path::Root)),
            [path]
        );
    }
    for (progress_interval, max_age, path) in [
        (duration(0, 99_000_000), None, "progress_interval"),
        (duration(3_601, 0), None, "progress_interval"),
        (duration(-1, 0), None, "progress_interval"),
        (None, duration(0, 999_999_999), "max_age"),
        (None, duration(0, -1), "max_age"),
    ] {
        assert_eq!(
            violation_paths(watch(
                v1::WatchRequest {
                    progress_interval,
                    max_age,
                    ..request()
                },
                &Path::Root
            )),
            [path]
        );
    }
}

#[test]
fn invalid_watch_error_includes_watch_id() {
    use v1::watch_many_request::Request;
    let parse = |request| watch_many(v1::WatchManyRequest { request });
    assert_eq!(violation_paths(parse(None)), ["request"]);
    let create = |watch_id, watch| parse(Some(Request::Create(v1::CreateWatch { watch_id, watch }))).unwrap();
    let WatchMany::Create { watch_id: 4, watch } = create(4, Some(v1::WatchRequest::default())) else {
        panic!()
    };
    assert_eq!(violation_paths(watch), ["create.watch.selector"]);
    let WatchMany::Create { watch_id: 0, watch } = create(0, Some(v1::WatchRequest::default())) else {
        panic!()
    };
    assert_eq!(violation_paths(watch), ["create.watch_id"]);
    let WatchMany::Create { watch_id: 5, watch } = create(5, None) else {
        panic!()
    };
    assert_eq!(violation_paths(watch), ["create.watch"]);
}

#[test]
fn retries_generate_the_same_instance_ids() {
    let without_id = |request_id: &str| {
        register_request(|request| {
            request.instance.as_mut().unwrap().key.as_mut().unwrap().id = String::new();
            request.request_id = request_id.into();
        })
    };
    let first = register(without_id("r1"), generated_id).unwrap();
    assert_eq!(register(without_id("r1"), generated_id).unwrap(), first);
    assert_ne!(register(without_id("r2"), generated_id).unwrap().command, first.command);
    assert_eq!(first.id, Some(first.command.scoped_id(RequestId::from_text("r1"))));
    assert_eq!(register(without_id(""), generated_id).unwrap().id, None);

    let batch = v1::BatchRegisterRequest {
        instances: vec![without_id("").instance.unwrap(); 2],
        hold: Some(v1::batch_register_request::Hold::Permanent(true)),
        request_id: "r1".into(),
    };
    let ids = batch_register(batch).unwrap();
    assert_ne!(ids[0], ids[1]);
}

#[test]
fn decoding_log_entry_skips_api_limits() {
    let message = WriteRequest::Register(register_request(|request| {
        let instance = request.instance.as_mut().unwrap();
        instance.zone = "z".repeat(RECORD_MAX_BYTES);
        instance.tags = (0..100).map(|tag| tag.to_string()).collect();
    }));
    let mut encoded = Vec::new();
    message.encode(&mut encoded);
    assert_eq!(violation_paths(write(message)), ["instance.zone", "instance.tags"]);
    Write::decode(encoded.into()).unwrap();
}
