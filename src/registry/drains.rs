//! Drains, with which an operator overrides the status of an instance (ADR 27).
//!
//! A drain belongs to an instance key, not to a record. If the record is removed, the drain is *remembered* for
//! [`DRAIN_RETENTION`], and a new record with that key starts drained.

use std::{collections::BTreeSet, ops::Bound::Unbounded, time::Duration};

use imbl::{OrdMap, OrdSet};

use super::{
    Outcome, Rejection, State,
    apply::Applier,
    sort_key::{SortKey, lower_bound},
};
use crate::model::{InstanceKey, LeaseTime, Namespace};

/// The lease time for which the drain of a removed instance is remembered. It is long enough to reboot a host, and
/// short enough that another instance rarely gets the same address as its id meanwhile.
pub(super) const DRAIN_RETENTION: Duration = Duration::from_secs(60 * 60);
/// The maximum number of remembered drains.
pub(super) const REMEMBERED_DRAINS_MAX: usize = 10_000;
/// The number of drains that are forgotten at that limit. Choosing them visits all.
const FORGOTTEN_AT_ONCE: usize = 500;

/// A drain as reported to clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DrainSummary {
    pub key: InstanceKey,
    /// The time until the drain is forgotten, or `None` while the instance is registered.
    pub remaining: Option<Duration>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Drains {
    /// All drains. Those that are remembered have an expiry.
    by_key: OrdMap<InstanceKey, Option<LeaseTime>>,
    by_expiry: OrdSet<(LeaseTime, InstanceKey)>,
}

impl Drains {
    pub(super) fn contains(&self, key: &InstanceKey) -> bool {
        self.by_key.contains_key(key)
    }

    pub(super) fn insert(&mut self, key: &InstanceKey, expires_at: Option<LeaseTime>) {
        self.remove(key);
        self.by_key.insert(key.clone(), expires_at);
        self.by_expiry.extend(expires_at.map(|time| (time, key.clone())));
    }

    /// Remembers the drain of a removed instance, counting from `clock`.
    pub(super) fn remember(&mut self, key: &InstanceKey, clock: LeaseTime) {
        self.insert(key, Some(clock.after(DRAIN_RETENTION)));
        if self.remembered_count() > REMEMBERED_DRAINS_MAX {
            self.make_room();
        }
    }

    pub(super) fn drop_expired(&mut self, clock: LeaseTime) {
        while self.next_expiry().is_some_and(|expires_at| expires_at < clock) {
            self.forget_oldest();
        }
    }

    pub(super) fn next_expiry(&self) -> Option<LeaseTime> {
        self.by_expiry.get_min().map(|(expires_at, _)| *expires_at)
    }

    /// Returns the remembered drains with their expiries, in key order.
    pub(super) fn remembered(&self) -> impl Iterator<Item = (&InstanceKey, LeaseTime)> {
        self.by_key
            .iter()
            .filter_map(|(key, expires_at)| Some((key, (*expires_at)?)))
    }

    pub(super) fn remembered_count(&self) -> usize {
        self.by_expiry.len()
    }

    /// Forgets the oldest drains among those with the most common prefix. Grants are prefixes too, so a team that fills
    /// the table only loses its own drains.
    fn make_room(&mut self) {
        let mut drains = Vec::from_iter(self.by_expiry.iter().map(|drain| (drain.1.to_string(), drain.clone())));
        drains.sort_unstable();
        let mut group = drains.as_slice();
        while let [(first, _), .., (last, _)] = group {
            let depth = first.bytes().zip(last.bytes()).take_while(|(a, b)| a == b).count();
            let parts = group.chunk_by(|(a, _), (b, _)| a.as_bytes().get(depth) == b.as_bytes().get(depth));
            match parts.max_by_key(|part| part.len()) {
                Some(largest) if largest.len() >= FORGOTTEN_AT_ONCE => group = largest,
                _ => break,
            }
        }
        let oldest_first = BTreeSet::from_iter(group.iter().map(|(_, drain)| drain));
        for (_, key) in oldest_first.into_iter().take(FORGOTTEN_AT_ONCE) {
            self.remove(key);
        }
    }

    fn forget_oldest(&mut self) {
        if let Some((_, key)) = self.by_expiry.remove_min() {
            self.by_key.remove(&key);
        }
    }

    /// Returns true if there was a drain.
    fn remove(&mut self, key: &InstanceKey) -> bool {
        let removed = self.by_key.remove(key);
        if let Some(Some(expires_at)) = removed {
            self.by_expiry.remove(&(expires_at, key.clone()));
        }
        removed.is_some()
    }
}

impl State {
    /// Returns the drains in key order, starting after `after`. If `namespace` is set, returns only those in it.
    pub fn drains<'a>(
        &'a self,
        namespace: Option<&'a Namespace>,
        after: Option<&InstanceKey>,
    ) -> impl Iterator<Item = DrainSummary> + use<'a> {
        let from = (namespace.map_or("", Namespace::as_str), "", "");
        let range = (lower_bound(&from, after), Unbounded);
        let drains = self.drains.by_key.range::<_, dyn SortKey + '_>(range);
        drains
            .take_while(move |(key, _)| namespace.is_none_or(|namespace| *namespace == key.namespace))
            .map(|(key, expires_at)| DrainSummary {
                key: key.clone(),
                remaining: expires_at.map(|time| time.since(self.clock)),
            })
    }
}

impl Applier<'_> {
    pub(super) fn drain(&mut self, key: &InstanceKey) -> Result<Outcome, Rejection> {
        let changed = !self.state.drains.contains(key);
        match (self.state.instance(key).is_some(), changed) {
            (true, true) => {
                self.state.revision = self.next_revision();
                self.mark(key, |marks| marks.drained = true);
            }
            (true, false) => {}
            // A mistyped key must not look like a successful drain.
            (false, true) => return Err(Rejection::InstanceNotFound(key.clone())),
            // Like the renewal of a lease, this creates no revision.
            (false, false) => self.state.drains.remember(key, self.state.clock),
        }
        Ok(Outcome::DrainSet { changed })
    }

    pub(super) fn undrain(&mut self, key: &InstanceKey) -> Result<Outcome, Rejection> {
        let changed = self.state.drains.remove(key);
        if changed {
            self.state.revision = self.next_revision();
            self.mark(key, |marks| marks.drained = false);
        } else if self.state.instance(key).is_none() {
            return Err(Rejection::InstanceNotFound(key.clone()));
        }
        Ok(Outcome::DrainSet { changed })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::{LeaseMode, Status},
        registry::{
            Command, RegisterEffect, Update,
            fixture::{RegistryHarness, key, own_lease, spec, update},
        },
    };

    #[test]
    fn drain_hides_the_owners_status_until_undrain() {
        let mut harness = RegistryHarness::default();
        harness.register(spec("api/a"), own_lease(5)).unwrap();
        harness.run(Command::Drain(key("api/a"))).unwrap();
        assert_eq!(
            harness.register(spec("api/a"), own_lease(5)),
            Ok(RegisterEffect::Unchanged)
        );
        let set_down = Update {
            status: Some(Status::Down),
            ..update("api/a")
        };
        harness.run(Command::Update(set_down)).unwrap();
        assert_eq!(harness.instance("api/a").unwrap().status(), Status::Draining);
        let summary = harness.registry.state().services(None, None).next().unwrap();
        assert_eq!((summary.up, summary.draining, summary.down), (0, 1, 0));

        harness.run(Command::Undrain(key("api/a"))).unwrap();
        assert_eq!(harness.instance("api/a").unwrap().status(), Status::Down);
    }

    #[test]
    fn drains_are_listed_by_namespace_and_page() {
        let mut harness = RegistryHarness::default();
        let names = ["a/api/1", "b/api/1", "b/web/1", "c/api/1"];
        for name in names {
            harness.register(spec(name), LeaseMode::Permanent).unwrap();
            harness.run(Command::Drain(key(name))).unwrap();
        }
        let (state, b) = (harness.registry.state(), Namespace::parse("b").unwrap());
        let list = |namespace, after| Vec::from_iter(state.drains(namespace, after).map(|drain| drain.key.to_string()));
        let second = key(names[1]);
        assert_eq!(list(None, None), names);
        assert_eq!(list(Some(&b), None), names[1..3]);
        assert_eq!(list(Some(&b), Some(&second)), names[2..3]);
    }

    #[test]
    fn team_that_exceeds_the_limit_only_loses_its_own_remembered_drains() {
        let (mut drains, mut kept) = (Drains::default(), vec![key("pay-0/registered")]);
        drains.insert(&kept[0], None);
        for number in 0..3 * REMEMBERED_DRAINS_MAX as u64 {
            drains.remember(&key(&format!("pay-{number}/1")), LeaseTime(number));
            if number % 100 == 0 {
                for service in ["pay", "payroll"] {
                    kept.push(key(&format!("{service}/{number}")));
                    drains.remember(kept.last().unwrap(), LeaseTime(number));
                }
            }
            assert!(drains.remembered_count() <= REMEMBERED_DRAINS_MAX);
        }
        assert!(drains.remembered_count() > REMEMBERED_DRAINS_MAX - FORGOTTEN_AT_ONCE);
        assert!(kept.iter().all(|key| drains.contains(key)));
    }
}
