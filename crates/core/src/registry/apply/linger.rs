//! Keeps an expired record as `DOWN` if it asks for that, as Consul keeps the services of a failed node
//! (docs/design/leases.md).

use std::sync::Arc;

use super::Applier;
use crate::{
    model::{
        Instance, InstanceSpec, Marks, Status, Ttl,
        annotations::{EXPIRED, LINGER},
    },
    registry::{Format, leases::LeaseInstances},
};

const LINGER_MS: u64 = 24 * 60 * 60 * 1_000;

impl Applier<'_> {
    pub(super) fn may_linger(&self, record: &Instance) -> bool {
        record.spec.annotations.get(LINGER).is_some()
            && self.state.format.number >= Format::THIRD
            && self.state.check_lease_limit().is_ok()
    }

    /// Puts back a record that has just been taken out of the state. Watchers see one update.
    pub(super) fn linger(&mut self, before: Arc<Instance>) {
        let ttl = Ttl::from_ms(LINGER_MS).expect("a day is a valid TTL");
        let lease_id = self.state.leases.allocate_id();
        self.insert_lease(lease_id, LeaseInstances::Dedicated(before.key().clone()), ttl);
        let others = before
            .spec
            .annotations
            .iter()
            .filter(|(name, _)| name != LINGER)
            .cloned();
        let spec = InstanceSpec {
            status: Status::Down,
            annotations: others.chain([(EXPIRED.into(), "".into())]).collect(),
            ..before.spec.clone()
        };
        let marks = Marks {
            kept: false,
            ..before.marks
        };
        self.note_lingering(&before.spec);
        self.put(self.state.revision, spec, Some((lease_id, ttl)), marks, Some(&before));
        self.changes.last_mut().expect("a put adds a change").before = Some(before);
    }
}
