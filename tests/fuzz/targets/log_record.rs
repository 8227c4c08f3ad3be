//! Fuzzes the decoding of log entries and their commands.

use bytes::Bytes;
use prost::Message as _;
use roster_core::{
    model::{Grant, LeaseId, LeaseMode, LeaseTime, Role},
    registry::{Command, Entry, Format},
    wire::{
        access::new_token,
        command::{Write, WriteRequest},
        decode_strict,
        internal::{self, log_record::Payload},
        log::{Proposal, entry_from_proto},
        txn::range_to_proto,
        v1,
    },
};

use super::{Verdict, sample};

pub(crate) fn run(bytes: &[u8]) -> Verdict {
    match decode_strict::<internal::LogRecord>(Bytes::copy_from_slice(bytes)).map(|record| record.payload) {
        Ok(Some(Payload::Entry(entry))) => Verdict::from_result(&entry_from_proto(entry).inspect(check_entry)),
        // The `peer` fuzz target (`raft.rs`) covers the other payload types.
        _ => Verdict::Rejected,
    }
}

/// Checks the invariants that `Registry::apply` assumes for a decoded entry.
pub(crate) fn check_entry(entry: &Entry) {
    assert!(entry.renewals.is_sorted_by(|a, b| a < b));
    assert!(entry.renewals.iter().all(|id| id.0 > 0 && i64::try_from(id.0).is_ok()));
    for request in &entry.requests {
        if let Command::BatchRegister(batch) = &request.command {
            assert!(!matches!(batch.lease_mode, LeaseMode::Dedicated { .. }));
        }
    }
}

fn txn(lease: LeaseId) -> internal::Txn {
    use internal::key_write::Write::{Delete, Put};
    let put = Put(internal::PutKey {
        key: b"lock".into(),
        value: Some(b"holder".into()),
        lease_id: Some(lease.0),
        attributes: None,
        origin: None,
    });
    let writes = [put, Delete(range_to_proto(b"a".into(), b"b".into()))];
    let writes = writes.map(|write| internal::KeyWrite { write: Some(write) });
    internal::Txn {
        compares: vec![internal::Compare {
            range: Some(range_to_proto(b"lock".into(), Vec::new())),
            relation: internal::Relation::Equal.into(),
            target: Some(internal::compare::Target::CreateRevision(0)),
        }],
        failure: writes[1..].into(),
        success: writes.into(),
        ..Default::default()
    }
}

fn drain_requests() -> (v1::DrainRequest, v1::UndrainRequest) {
    let drain = v1::DrainRequest {
        key: sample::instance("web", "1").key,
        ..Default::default()
    };
    let undrain = v1::UndrainRequest {
        key: sample::instance("web", "3").key,
        ..Default::default()
    };
    (drain, undrain)
}

/// Returns an entry with one command of each type.
pub(crate) fn entry() -> internal::Entry {
    let instance = |id| sample::instance("web", id);
    let lease = LeaseId(LeaseId::FIRST_CALLER_CHOSEN.0 + 1);
    let lease_id = lease.as_i64();
    let grants = Grant::for_everything(Role::Write).into();
    let (_, token) = new_token("ops".parse().expect("a valid name"), grants, [7; 32]);
    let (drain, undrain) = drain_requests();
    let requests = [
        WriteRequest::GrantLease(v1::GrantLeaseRequest {
            lease_id,
            ttl: Some(prost_types::Duration { seconds: 15, nanos: 0 }),
            request_id: "r1".into(),
        }),
        WriteRequest::Register(v1::RegisterRequest {
            instance: Some(instance("1")),
            hold: None,
            expected_mod_revision: Some(0),
            request_id: "r2".into(),
        }),
        WriteRequest::BatchRegister(v1::BatchRegisterRequest {
            instances: vec![instance("2"), instance("3")],
            hold: Some(v1::batch_register_request::Hold::LeaseId(lease_id)),
            request_id: "r3".into(),
        }),
        WriteRequest::Update(v1::UpdateRequest {
            key: instance("1").key,
            weight: Some(3),
            version: Some("v".into()),
            add_tags: vec!["t".into()],
            remove_tags: vec!["blue".into()],
            set_metadata: [("k".into(), "v".into())].into(),
            remove_metadata: vec!["team".into()],
            incarnation: instance("1").incarnation,
            ..Default::default()
        }),
        WriteRequest::Deregister(v1::DeregisterRequest {
            key: instance("2").key,
            lease_id,
            ..Default::default()
        }),
        WriteRequest::ChangeSettings(v1::ChangeSettingsRequest {
            settings: Some(v1::Settings {
                max_leases: Some(9),
                namespace_quotas: vec![v1::NamespaceQuota {
                    namespace: "default".into(),
                    max_instances: 9,
                }],
                expiry_guards: vec![v1::ExpiryGuard {
                    max_percent: 30,
                    ..Default::default()
                }],
                ..Default::default()
            }),
            ..Default::default()
        }),
        WriteRequest::Drain(drain),
        WriteRequest::Undrain(undrain),
        WriteRequest::BatchDeregister(internal::BatchDeregister {
            instances: vec![v1::DeregisterRequest {
                key: instance("1").key,
                ..Default::default()
            }],
        }),
        WriteRequest::Txn(txn(lease)),
        WriteRequest::CreateToken(token),
        WriteRequest::RevokeLease(v1::RevokeLeaseRequest {
            lease_id,
            ..Default::default()
        }),
    ];
    let check = |request| Write::new(request, || unreachable!("each instance has an id")).expect("a valid request");
    let writes = requests
        .into_iter()
        .map(check)
        .chain([Write::set_format(Format::default())]);
    let renewals = vec![LeaseId(1), LeaseId(700), lease];
    Proposal::new(LeaseTime(5_000_000_000), 1_763_000_000_000, renewals, writes.collect()).message
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let record = |entry| internal::LogRecord {
        term: 3,
        index: 44,
        payload: Some(Payload::Entry(entry)),
    };
    [entry(), internal::Entry::default()]
        .map(|entry| record(entry).encode_to_vec())
        .into()
}
