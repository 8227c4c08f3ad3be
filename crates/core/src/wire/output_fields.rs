//! Finds the output-only fields of an instance with which a caller has tried to choose its lease.

use super::v1::{self, batch_register_request::Hold as BatchHold, register_request::Hold};

/// Returns true if the record has a field that only the server would write.
pub fn was_read(instance: &v1::Instance) -> bool {
    instance.create_revision != 0 || instance.registered_at.is_some() || instance.updated_at.is_some()
}

/// Returns the name of the field that asks for another lease than `hold`.
pub fn conflicting_field(instance: &v1::Instance, hold: Option<&Hold>) -> Option<&'static str> {
    match hold {
        _ if was_read(instance) => None,
        Some(Hold::OwnLease(lease)) if lease.ttl.is_some() && lease.ttl == instance.ttl => None,
        Some(Hold::LeaseId(id)) if *id == instance.lease_id => None,
        _ if instance.ttl.is_some() => Some("ttl"),
        _ => (instance.lease_id != 0).then_some("leaseId"),
    }
}

/// Returns the lease that a batch asks for, as if for one instance.
pub fn single_hold(hold: BatchHold) -> Hold {
    match hold {
        BatchHold::LeaseId(id) => Hold::LeaseId(id),
        BatchHold::Permanent(permanent) => Hold::Permanent(permanent),
    }
}
