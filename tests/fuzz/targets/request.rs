//! Fuzzes client request validation. The first byte selects the method. Errors must name the invalid fields and be
//! bounded in size. Accepted writes must round-trip through the log encoding.

use prost::Message;
use roster_core::{
    model::{
        InstanceId,
        limits::{MESSAGE_MAX_BYTES, PAGE_SIZE_MAX, RECORD_MAX_BYTES, RENEWAL_IDS_MAX},
    },
    registry::Command,
    wire::{
        ApiError, FieldErrors, Path,
        command::{Write, WriteRequest},
        field::{VIOLATIONS_MAX, VIOLATIONS_MAX_BYTES},
        request, v1,
    },
};

use super::{Verdict, sample};

/// An upper bound on the size of one field violation. A list of violations may exceed `VIOLATIONS_MAX_BYTES` by at most
/// this much.
const SINGLE_VIOLATION_MAX_BYTES: usize = 4 << 10;

type Decoder = fn(&[u8]) -> Option<Result<(), FieldErrors>>;

/// The request decoders, indexed by the first input byte. Add new decoders at the end to keep the existing corpus
/// valid.
const DECODERS: &[Decoder] = &[
    |bytes| fuzz_write(bytes, WriteRequest::Register),
    |bytes| fuzz_write(bytes, WriteRequest::BatchRegister),
    |bytes| fuzz_write(bytes, WriteRequest::Update),
    |bytes| fuzz_write(bytes, WriteRequest::Deregister),
    |bytes| fuzz_request(bytes, request::get, drop),
    |bytes| {
        fuzz_request(bytes, request::list, |(_, page)| {
            assert!((1..=PAGE_SIZE_MAX).contains(&page.size));
        })
    },
    |bytes| fuzz_request(bytes, |message| request::list_services(&message), drop),
    |bytes| fuzz_request(bytes, |message| request::list_namespaces(&message), drop),
    |bytes| {
        fuzz_request(
            bytes,
            |message| request::watch(message, &Path::Root),
            |watch| check_watch(&watch),
        )
    },
    |bytes| fuzz_request(bytes, request::watch_many, check_watch_many),
    |bytes| fuzz_write(bytes, WriteRequest::GrantLease),
    |bytes| fuzz_write(bytes, WriteRequest::RevokeLease),
    |bytes| fuzz_request(bytes, |message| request::get_lease(&message), drop),
    |bytes| fuzz_request(bytes, |message| request::list_leases(&message), drop),
    |bytes| {
        fuzz_request(bytes, request::renew, |renew| {
            assert!(renew.lease_ids.len() <= RENEWAL_IDS_MAX && renew.lease_ids.len() == renew.requested_ids.len());
        })
    },
    |bytes| fuzz_request(bytes, |message| request::get_state_hash(&message), drop),
    |bytes| fuzz_write(bytes, WriteRequest::ChangeSettings),
    |bytes| fuzz_request(bytes, request::get_settings, drop),
    |bytes| fuzz_write(bytes, WriteRequest::Drain),
    |bytes| fuzz_write(bytes, WriteRequest::Undrain),
    |bytes| fuzz_request(bytes, |message| request::list_drains(&message), drop),
    |bytes| fuzz_request(bytes, request::count_watchers, drop),
    |bytes| fuzz_write(bytes, WriteRequest::CreateToken),
    |bytes| fuzz_write(bytes, WriteRequest::RevokeToken),
    |bytes| fuzz_write(bytes, WriteRequest::SetAnonymousAccess),
    |bytes| fuzz_write(bytes, WriteRequest::Dismiss),
    |bytes| fuzz_write(bytes, WriteRequest::EraseKeyVersions),
    |bytes| fuzz_request(bytes, |message| request::explain_service(&message), drop),
    |bytes| fuzz_request(bytes, |message| request::list_lost_services(&message), drop),
    |bytes| fuzz_request(bytes, |message| request::list_key_versions(&message), drop),
    |bytes| fuzz_request(bytes, |message| request::list_keys_at(&message), drop),
    |bytes| fuzz_request(bytes, request::list_timeline, drop),
    |bytes| fuzz_write(bytes, WriteRequest::SetRule),
    |bytes| fuzz_write(bytes, WriteRequest::ClearRule),
    |bytes| fuzz_request(bytes, |message| request::list_rules(&message), drop),
    |bytes| fuzz_write(bytes, WriteRequest::UpdateToken),
    |bytes| fuzz_write(bytes, WriteRequest::Zookeeper),
];

pub(crate) fn run(bytes: &[u8]) -> Verdict {
    let Some((&tag, bytes)) = bytes.split_first() else {
        return Verdict::Rejected;
    };
    match DECODERS[usize::from(tag) % DECODERS.len()](bytes) {
        Some(Ok(())) => Verdict::Accepted,
        Some(Err(errors)) => {
            check_errors(&errors);
            Verdict::Rejected
        }
        None => Verdict::Rejected,
    }
}

/// Decodes a request, validates it with `convert`, and runs `check` on the result. Returns `None` if the bytes aren't a
/// valid Protobuf message.
fn fuzz_request<M: Message + Default, T>(
    bytes: &[u8],
    convert: impl FnOnce(M) -> Result<T, FieldErrors>,
    check: impl FnOnce(T),
) -> Option<Result<(), FieldErrors>> {
    Some(convert(M::decode(bytes).ok()?).map(check))
}

fn fuzz_write<M: Message + Default>(bytes: &[u8], kind: fn(M) -> WriteRequest) -> Option<Result<(), FieldErrors>> {
    fuzz_request(
        bytes,
        |message| Write::new(kind(message), generated_id),
        |write| check_write(&write),
    )
}

fn generated_id() -> InstanceId {
    InstanceId::parse("generated-id").expect("valid name")
}

/// Checks that an accepted write respects the record size limit and round-trips through the log encoding.
fn check_write(write: &Write) {
    let specs = match &write.request.command {
        Command::Register(register) => std::slice::from_ref(&register.instance),
        Command::BatchRegister(batch) => &batch.instances,
        _ => &[],
    };
    for spec in specs {
        assert!(
            spec.encoded_bytes() <= RECORD_MAX_BYTES,
            "{} bytes",
            spec.encoded_bytes()
        );
    }
    assert_eq!(
        Write::decode(write.encoded.clone()).expect("an encoded write is valid"),
        *write
    );
}

fn check_watch(watch: &request::Watch) {
    let range = request::MIN_PROGRESS_INTERVAL..=request::MAX_PROGRESS_INTERVAL;
    assert!(range.contains(&watch.progress_interval));
    assert!(
        watch
            .max_age
            .is_none_or(|age| age >= request::WATCH_MAX_AGE_LOWER_BOUND)
    );
}

fn check_watch_many(message: request::WatchMany) {
    if let request::WatchMany::Create { watch_id, watch } = message {
        match watch {
            Ok(watch) => {
                assert!(watch_id > 0);
                check_watch(&watch);
            }
            Err(errors) => check_errors(&errors),
        }
    }
}

/// Checks that every violation has a printable field path and description, and that the error fits in a response.
pub(crate) fn check_errors(errors: &FieldErrors) {
    let violations = errors.violations();
    assert!((1..=VIOLATIONS_MAX).contains(&violations.len()), "{errors:?}");
    let bytes: usize = violations.iter().map(|v| v.path.len() + v.description.len()).sum();
    assert!(
        bytes <= VIOLATIONS_MAX_BYTES + SINGLE_VIOLATION_MAX_BYTES,
        "{bytes} bytes of violations"
    );
    for violation in violations {
        assert!(
            !violation.path.is_empty() && !violation.description.is_empty(),
            "{violation:?}"
        );
        let printable = |text: &str| !text.chars().any(char::is_control);
        assert!(
            printable(&violation.path) && printable(&violation.description),
            "{violation:?}"
        );
    }
    let status = ApiError::from(errors.clone()).into_status();
    assert!(
        status.details().len() <= MESSAGE_MAX_BYTES / 64,
        "{} bytes of details",
        status.details().len()
    );
    assert!(ApiError::from_status(&status).is_some());
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let messages = [
        write_request_seeds(),
        read_request_seeds(),
        watch_seeds(),
        lease_seeds(),
    ];
    messages
        .into_iter()
        .flatten()
        .map(|(tag, message)| [vec![tag], message].concat())
        .collect()
}

fn instance() -> Option<v1::Instance> {
    Some(sample::instance("web", "10.0.0.7:80"))
}

fn write_request_seeds() -> Vec<(u8, Vec<u8>)> {
    let register = |hold| v1::RegisterRequest {
        instance: instance(),
        hold,
        expected_mod_revision: Some(3),
        ..Default::default()
    };
    let own_lease = v1::register_request::Hold::OwnLease(v1::OwnLease {
        ttl: sample::duration(5),
    });
    let batch = v1::BatchRegisterRequest {
        instances: instance().into_iter().collect(),
        hold: Some(v1::batch_register_request::Hold::LeaseId(7)),
        ..Default::default()
    };
    let update = v1::UpdateRequest {
        key: Some(sample::key_message()),
        status: 2,
        weight: Some(65_535),
        version: Some("v".into()),
        add_tags: vec!["t".into()],
        remove_tags: vec!["u".into()],
        set_metadata: [("k".to_owned(), "v".to_owned())].into(),
        remove_metadata: vec!["l".into()],
        expected_mod_revision: Some(0),
        incarnation: 9,
        ..Default::default()
    };
    let deregister = v1::DeregisterRequest {
        key: Some(sample::key_message()),
        expected_mod_revision: Some(1),
        incarnation: 2,
        lease_id: 3,
        ..Default::default()
    };
    vec![
        (0, register(Some(own_lease)).encode_to_vec()),
        (
            0,
            register(Some(v1::register_request::Hold::LeaseId(4))).encode_to_vec(),
        ),
        (
            0,
            register(Some(v1::register_request::Hold::Permanent(true))).encode_to_vec(),
        ),
        (1, batch.encode_to_vec()),
        (2, update.encode_to_vec()),
        (3, deregister.encode_to_vec()),
    ]
}

fn read_request_seeds() -> Vec<(u8, Vec<u8>)> {
    let read = Some(v1::ReadOptions {
        consistency: v1::read_options::Consistency::Stale.into(),
        max_age: sample::duration(2),
        min_revision: 5,
    });
    let get = v1::GetRequest {
        key: Some(sample::key_message()),
        read,
    };
    let list = v1::ListRequest {
        selector: Some(sample::selector_message()),
        read,
        page_size: 5_000,
        page_token: String::new(),
    };
    let services = v1::ListServicesRequest {
        namespace: "default".into(),
        read,
        page_size: 1,
        ..v1::ListServicesRequest::default()
    };
    let namespaces = v1::ListNamespacesRequest {
        read,
        page_size: 1,
        ..v1::ListNamespacesRequest::default()
    };
    let hash = v1::GetStateHashRequest { at_index: 44 };
    let watchers = v1::CountWatchersRequest {
        key: Some(sample::key_message()),
        revision: 9,
    };
    vec![
        (4, get.encode_to_vec()),
        (5, list.encode_to_vec()),
        (6, services.encode_to_vec()),
        (7, namespaces.encode_to_vec()),
        (15, hash.encode_to_vec()),
        (20, services.encode_to_vec()),
        (21, watchers.encode_to_vec()),
    ]
}

fn watch_seeds() -> Vec<(u8, Vec<u8>)> {
    use v1::watch_many_request::Request;
    let watch = v1::WatchRequest {
        selector: Some(sample::selector_message()),
        start: Some(v1::watch_request::Start::After(v1::Position {
            cluster_id: "00c0ffee00c0ffee".into(),
            revision: 9,
        })),
        progress_interval: sample::duration(3),
        max_age: sample::duration(4),
    };
    let create = Request::Create(v1::CreateWatch {
        watch_id: 3,
        watch: Some(watch.clone()),
    });
    let cancel = Request::Cancel(v1::CancelWatch { watch_id: 3 });
    let many = |request| v1::WatchManyRequest { request: Some(request) }.encode_to_vec();
    vec![(8, watch.encode_to_vec()), (9, many(create)), (9, many(cancel))]
}

fn lease_seeds() -> Vec<(u8, Vec<u8>)> {
    let grant = v1::GrantLeaseRequest {
        lease_id: (1 << 62) + 1,
        ttl: sample::duration(86_400),
        ..Default::default()
    };
    let revoke = v1::RevokeLeaseRequest {
        lease_id: 5,
        ..Default::default()
    };
    let get = v1::GetLeaseRequest {
        lease_id: 5,
        page_size: 9,
        ..v1::GetLeaseRequest::default()
    };
    let list = v1::ListLeasesRequest {
        page_size: 9,
        ..v1::ListLeasesRequest::default()
    };
    let renew = v1::RenewRequest {
        seq: -1,
        lease_ids: vec![1, 0, -5, i64::MAX],
    };
    vec![
        (10, grant.encode_to_vec()),
        (11, revoke.encode_to_vec()),
        (12, get.encode_to_vec()),
        (13, list.encode_to_vec()),
        (14, renew.encode_to_vec()),
    ]
}
