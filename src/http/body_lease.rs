//! Gives effect to the output-only fields of an instance in a JSON request, or rejects them.
//!
//! People who write `"ttl": "300s"` expect that TTL. A record that was read from the
//! API has all of them, and must remain a valid body. Its lease therefore yields to one that the request names.

use roster_api::input::text_file;
use serde::{Deserialize, de::IgnoredAny};

use super::{
    call::Call,
    error::{Error, Result},
    grpc,
};
use crate::wire::{
    Reason,
    output_fields::{conflicting_field, was_read},
    v1::{self, register_request::Hold},
};

/// Returns the lease for a registration at a REST endpoint. `in_url` is the lease that the parameters name.
pub(super) async fn resolve(call: &Call, instance: &v1::Instance, in_url: Option<Hold>) -> Result<Hold> {
    check_output_fields(instance)?;
    if let Some(hold) = in_url {
        return match conflicting_field(instance, Some(&hold)) {
            Some(field) => Err(Error::invalid(
                field,
                "contradicts ?ttl=, ?lease= or ?permanent; set only one",
            )),
            None => Ok(hold),
        };
    }
    Ok(match (instance.lease_id, instance.ttl) {
        (0, None) if was_read(instance) && has_lease_id(&call.body) => Hold::Permanent(true),
        (0, ttl) => Hold::OwnLease(v1::OwnLease { ttl }),
        (lease_id, None) => Hold::LeaseId(lease_id),
        (_, Some(_)) => current_lease(call, instance).await?,
    })
}

/// Returns true if the JSON has a `leaseId`. A record whose lease fields were deleted must not become permanent.
fn has_lease_id(body: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Fields {
        #[serde(alias = "leaseId")]
        lease_id: Option<IgnoredAny>,
    }
    let Ok(text) = text_file::decode(body) else {
        return false;
    };
    serde_json::from_str(&text).is_ok_and(|fields: Fields| fields.lease_id.is_some())
}

fn check_output_fields(instance: &v1::Instance) -> Result<()> {
    let (field, advice) = if was_read(instance) {
        return Ok(());
    } else if instance.mod_revision != 0 {
        ("modRevision", "for a conditional write, use ?expect=")
    } else if instance.drain.is_some() && instance.status() != v1::instance::Status::Draining {
        ("drain", "use PUT /v1/services/SERVICE/ID/drain")
    } else if instance.kept {
        ("kept", "leave it out")
    } else {
        return Ok(());
    };
    Err(Error::invalid(field, format!("is output only; {advice}")))
}

/// Returns the lease for a record with both a lease id and a TTL. Only the lease itself says whether it is shared.
async fn current_lease(call: &Call, instance: &v1::Instance) -> Result<Hold> {
    let (lease_id, ttl) = (instance.lease_id, instance.ttl);
    let dedicated = Hold::OwnLease(v1::OwnLease { ttl });
    let request = v1::GetLeaseRequest {
        lease_id,
        page_size: 1,
        ..Default::default()
    };
    let is_missing = |error: &Error| {
        error
            .detail()
            .is_some_and(|detail| detail.reason == Reason::LeaseNotFound)
    };
    let lease = match grpc::call::<v1::GetLeaseResponse>(&call.api, "Leases/GetLease", &request).await {
        Ok(response) => response.lease.unwrap_or_default(),
        // The record may have outlived its lease, or come from another cluster.
        Err(error) if was_read(instance) && (is_missing(&error) || error.is_denial()) => return Ok(dedicated),
        Err(error) => return Err(error.detail().map_or(error, Error::rejected)),
    };
    if lease.own {
        Ok(dedicated)
    } else if lease.ttl == ttl {
        Ok(Hold::LeaseId(lease_id))
    } else {
        let description = format!("differs from the TTL of the shared lease {lease_id}; to leave the lease, use ?ttl=");
        Err(Error::invalid("ttl", description))
    }
}
