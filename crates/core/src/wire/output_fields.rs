//! Gives effect to the `ttl` and `lease_id` of an instance in a registration, or rejects them.

use super::{
    FieldErrors, Path,
    v1::{self, batch_register_request::Hold as BatchHold, register_request::Hold},
};

const CONFLICT: &str = "contradicts the lease that the request names; set only one";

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

/// Makes the instance's own fields choose the lease, if the request doesn't.
pub fn apply_lease_fields(request: &mut v1::RegisterRequest) -> Result<(), FieldErrors> {
    let Some(instance) = &request.instance else {
        return Ok(());
    };
    // A record that was read names its lease, which may be dedicated or gone, so only its TTL counts.
    let names_lease = instance.lease_id != 0 && !was_read(instance);
    request.hold = match (request.hold, instance.ttl) {
        (None, None) if names_lease => Some(Hold::LeaseId(instance.lease_id)),
        (None | Some(Hold::OwnLease(v1::OwnLease { ttl: None })), ttl @ Some(_)) if !names_lease => {
            Some(Hold::OwnLease(v1::OwnLease { ttl }))
        }
        (hold, _) => hold,
    };
    check(&Path::Root.field("instance"), instance, request.hold.as_ref())
}

/// Fails if an instance of a batch asks for another lease than the batch.
pub fn check_lease_fields(request: &v1::BatchRegisterRequest) -> Result<(), FieldErrors> {
    let hold = request.hold.map(|hold| match hold {
        BatchHold::LeaseId(id) => Hold::LeaseId(id),
        BatchHold::Permanent(permanent) => Hold::Permanent(permanent),
    });
    let mut instances = request.instances.iter().enumerate();
    instances.try_for_each(|(index, it)| check(&Path::Root.field("instances").item(index), it, hold.as_ref()))
}

fn check(path: &Path<'_>, instance: &v1::Instance, hold: Option<&Hold>) -> Result<(), FieldErrors> {
    let field = match conflicting_field(instance, hold) {
        None => return Ok(()),
        Some("ttl") => "ttl",
        Some(_) => "lease_id",
    };
    Err(FieldErrors::single(&path.field(field), CONFLICT))
}
