//! The writes of the golden log that need format 2.

use super::{instance, ttl};
use crate::wire::{
    command::WriteRequest,
    internal::{self, compare::Target, key_write::Write},
    txn::range_to_proto,
    v1,
};

/// An id in the range from which the state machine assigns ids.
const LEASE_ID: u32 = 500;

pub(super) fn writes() -> Vec<WriteRequest> {
    let settings = v1::Settings {
        format_max: Some(0),
        max_instances: Some(99),
        max_leases: Some(99),
        ..Default::default()
    };
    let annotated = v1::Instance {
        annotations: [("consul".into(), "{}".into())].into(),
        ..instance("a", 9)
    };
    vec![
        WriteRequest::ChangeSettings(v1::ChangeSettingsRequest {
            settings: Some(settings),
            ..Default::default()
        }),
        WriteRequest::SetFormat(internal::SetFormat {
            format: 2,
            version: "0.2.0".into(),
        }),
        WriteRequest::Register(v1::RegisterRequest {
            instance: Some(annotated),
            ..Default::default()
        }),
        WriteRequest::GrantLease(v1::GrantLeaseRequest {
            lease_id: LEASE_ID.into(),
            ttl: ttl(7 * 86_400_000),
            ..Default::default()
        }),
        lock("released", true, 3),
        lock("deleted", false, 3),
        // The key can't have had that many versions.
        lock("released", true, 9_999),
        WriteRequest::RevokeLease(v1::RevokeLeaseRequest {
            lease_id: LEASE_ID.into(),
            ..Default::default()
        }),
        // The lock delay makes the comparison fail.
        lock("deleted", false, 3),
        WriteRequest::Compact(1_001),
    ]
}

fn lock(key: &str, keeps_key: bool, version: u64) -> WriteRequest {
    let holder = internal::LockHolder {
        session: "session".into(),
        delay_ms: 1_500,
        keeps_key,
    };
    let put = internal::PutKey {
        key: key.into(),
        value: Some(b"holder".into()),
        lease_id: Some(LEASE_ID.into()),
        attributes: Some(internal::KeyAttributes {
            flags: 42,
            lock_index: 1,
            holder: Some(holder),
        }),
        origin: Some(internal::KeyOrigin {
            create_revision: 900,
            version,
        }),
    };
    let branch = |write| vec![internal::KeyWrite { write: Some(write) }];
    let nested = internal::Txn {
        compares: vec![internal::Compare {
            range: Some(range_to_proto(key.into(), Vec::new())),
            relation: internal::Relation::Equal.into(),
            target: Some(Target::LockDelayed(false)),
        }],
        success: branch(Write::Put(put)),
        ..Default::default()
    };
    WriteRequest::Txn(internal::Txn {
        success: branch(Write::Nested(nested)),
        min_revision: 1_000,
        ..Default::default()
    })
}
