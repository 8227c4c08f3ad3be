//! Logs a registration whose `Instance.ttl` or `Instance.lease_id` has no effect. Releases accept it, so it can't fail.

use std::time::Duration;

use crate::{
    throttle::Throttle,
    wire::{
        output_fields::conflicting_field,
        v1::{self, register_request::Hold},
    },
};

pub(super) struct IgnoredField {
    field: &'static str,
    service: String,
}

impl IgnoredField {
    pub(super) fn find(instances: &[v1::Instance], hold: Option<Hold>) -> Option<Self> {
        instances.iter().find_map(|instance| {
            let field = conflicting_field(instance, hold.as_ref())?;
            Some(Self {
                field,
                service: instance.key.as_ref()?.service.clone(),
            })
        })
    }

    /// Call this after the write has succeeded, which shows that the caller and the name are valid.
    pub(super) fn log(&self) {
        static WARNINGS: Throttle = Throttle::new(Duration::from_secs(60));
        if WARNINGS.allow() {
            tracing::warn!(
                field = self.field,
                service = self.service,
                "ignoring an output-only field of an instance: set own_lease.ttl or lease_id in the request itself"
            );
        }
    }
}
