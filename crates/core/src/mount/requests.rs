//! Builds the write requests of the adapters. Each request is conditional on the `mod_revision` that the adapter has
//! read, so that a delayed request can't undo a newer write.

use crate::{
    model::{Instance, InstanceSpec, LeaseMode},
    wire::{
        instance::{key_to_proto, spec_to_proto},
        lease::lease_mode_to_proto,
        v1,
    },
};

/// Returns a request that writes `record` only if the existing record is still `current`. If `current` is `None`, the
/// instance must not exist.
pub fn register(record: v1::Instance, lease: LeaseMode, current: Option<&Instance>) -> v1::RegisterRequest {
    v1::RegisterRequest {
        instance: Some(record),
        hold: Some(lease_mode_to_proto(lease)),
        expected_mod_revision: Some(current.map_or(0, |current| current.mod_revision.as_i64())),
        request_id: String::new(),
    }
}

/// Like [`register`], but for a record that is written through a mount. An existing record keeps its incarnation, so
/// that the write doesn't fence the record's owner.
pub fn put(
    spec: &InstanceSpec,
    lease: LeaseMode,
    current: Option<&Instance>,
    new_incarnation: i64,
) -> v1::RegisterRequest {
    let record = v1::Instance {
        incarnation: current.map_or(new_incarnation, |current| current.spec.incarnation.as_i64()),
        ..spec_to_proto(spec)
    };
    register(record, lease, current)
}

pub fn delete(record: &Instance) -> v1::DeregisterRequest {
    v1::DeregisterRequest {
        key: Some(key_to_proto(record.key())),
        expected_mod_revision: Some(record.mod_revision.as_i64()),
        incarnation: record.spec.incarnation.as_i64(),
        ..Default::default()
    }
}
