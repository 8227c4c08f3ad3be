//! Drains, which let an operator override the status of an instance (docs/design/leases.md).
//!
//! A drain belongs to an instance key, not to a record. If the record is removed, the drain is *remembered* for
//! [`DRAIN_RETENTION`], and a new record with that key is drained as soon as it is registered. An operator's weight
//! is retained in the same way.
//!
//! From format 5 on, a drain also covers the other records of its service that have the same host and port. Each of them
//! gets a drain of its own, and they all end together.

use std::{collections::BTreeSet, iter, ops::Bound::Unbounded, time::Duration};

use imbl::{OrdMap, OrdSet};

use super::{
    Format, State,
    sort_key::{SortKey, lower_bound},
};
use crate::model::{
    InstanceKey, InstanceSpec, LeaseTime, Namespace, Process, Scope, Selector, ServiceKey, ServiceName, Text,
};

/// The time for which a drain is retained after its instance is removed, measured on the lease clock. It is long enough
/// to reboot a host, and short enough that the instance's id, which is often an address, is rarely reused by another
/// instance in that time.
pub(super) const DRAIN_RETENTION: Duration = Duration::from_secs(60 * 60);
/// The maximum number of drains that are retained after their instances have been removed.
pub(super) const REMEMBERED_DRAINS_MAX: usize = 10_000;
/// The number of drains that are evicted together when `REMEMBERED_DRAINS_MAX` is exceeded. Eviction is batched,
/// because choosing the drains to evict requires a full scan.
const EVICTION_BATCH_SIZE: usize = 500;

/// A drain as reported to clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DrainSummary {
    pub key: InstanceKey,
    /// The time until the drain is forgotten, or `None` while the instance is registered.
    pub remaining: Option<Duration>,
}

/// An operator's override for an instance: a weight, or a drain of a process.
pub(super) trait Override: Clone {
    fn process(&self) -> Option<&Process>;
}

impl Override for u32 {
    fn process(&self) -> Option<&Process> {
        None
    }
}

impl Override for Option<Process> {
    fn process(&self) -> Option<&Process> {
        self.as_ref()
    }
}

type Endpoint = (ServiceKey, Text, u16);

fn endpoint(key: &InstanceKey, process: &Process) -> Endpoint {
    (key.service_key(), process.host.clone(), process.port)
}

/// The drains, or with `T`, another of an operator's overrides for single instances.
#[derive(Clone, Debug, Default)]
pub(super) struct Drains<T = Option<Process>> {
    /// All drains. A drain has an expiry time only if its instance has been removed.
    by_key: OrdMap<InstanceKey, (T, Option<LeaseTime>)>,
    by_expiry: OrdSet<(LeaseTime, InstanceKey)>,
    by_endpoint: OrdMap<Endpoint, OrdSet<InstanceKey>>,
}

impl<T: Override> Drains<T> {
    pub(super) fn contains(&self, key: &InstanceKey) -> bool {
        self.by_key.contains_key(key)
    }

    pub(super) fn get(&self, key: &InstanceKey) -> Option<&T> {
        self.by_key.get(key).map(|(value, _)| value)
    }

    pub(super) fn insert(&mut self, key: &InstanceKey, value: T, expires_at: Option<LeaseTime>) {
        self.remove(key);
        if let Some(process) = value.process() {
            let keys = self.by_endpoint.entry(endpoint(key, process)).or_default();
            keys.insert(key.clone());
        }
        self.by_key.insert(key.clone(), (value, expires_at));
        self.by_expiry.extend(expires_at.map(|time| (time, key.clone())));
    }

    /// Remembers the drain of a removed instance, for a retention period that starts at `clock`. The number of
    /// remembered drains may then exceed its limit, so [`Self::evict_excess`] must run at the end of the log entry.
    pub(super) fn remember(&mut self, key: &InstanceKey, value: T, clock: LeaseTime) {
        self.insert(key, value, Some(clock.after(DRAIN_RETENTION)));
    }

    pub(super) fn drop_expired(&mut self, clock: LeaseTime) {
        while self.next_expiry().is_some_and(|expires_at| expires_at < clock) {
            self.forget_oldest();
        }
    }

    pub(super) fn next_expiry(&self) -> Option<LeaseTime> {
        self.by_expiry.get_min().map(|(expires_at, _)| *expires_at)
    }

    /// Returns the drains that are retained for removed instances, with their expiry times, in key order.
    pub(super) fn remembered(&self) -> impl Iterator<Item = (&InstanceKey, &T, LeaseTime)> {
        self.by_key
            .iter()
            .filter_map(|(key, (value, expires_at))| Some((key, value, (*expires_at)?)))
    }

    pub(super) fn remembered_count(&self) -> usize {
        self.by_expiry.len()
    }

    /// Enforces `REMEMBERED_DRAINS_MAX`. Groups the drains by key prefix, and evicts the oldest drains of the largest
    /// group. Because token grants are also based on prefixes, eviction targets the client that filled the table.
    ///
    /// Eviction sorts all remembered drains, so it runs once per log entry rather than once per removed instance.
    pub(super) fn evict_excess(&mut self) {
        if self.remembered_count() <= REMEMBERED_DRAINS_MAX {
            return;
        }
        let oldest_first = Vec::from_iter(self.by_expiry.iter().map(|(_, key)| key.clone()));
        let mut by_name = Vec::from_iter(oldest_first.iter().map(ToString::to_string).zip(0..));
        by_name.sort_unstable();
        let mut is_forgotten = vec![false; oldest_first.len()];
        while by_name.len() > REMEMBERED_DRAINS_MAX {
            let mut ranks = Vec::from_iter(largest_group(&by_name).iter().map(|(_, rank)| *rank));
            ranks.select_nth_unstable(EVICTION_BATCH_SIZE - 1);
            for &rank in &ranks[..EVICTION_BATCH_SIZE] {
                self.remove(&oldest_first[rank]);
                is_forgotten[rank] = true;
            }
            by_name.retain(|(_, rank)| !is_forgotten[*rank]);
        }
    }

    fn forget_oldest(&mut self) {
        if let Some((_, key)) = self.by_expiry.remove_min() {
            self.remove(&key);
        }
    }

    /// Removes the drain for `key`. Returns true if the drain existed.
    pub(super) fn remove(&mut self, key: &InstanceKey) -> bool {
        let Some((value, expires_at)) = self.by_key.remove(key) else {
            return false;
        };
        if let Some(expires_at) = expires_at {
            self.by_expiry.remove(&(expires_at, key.clone()));
        }
        if let Some(endpoint) = value.process().map(|process| endpoint(key, process))
            && let Some(keys) = self.by_endpoint.remove(&endpoint).map(|keys| keys.without(key))
            && !keys.is_empty()
        {
            self.by_endpoint.insert(endpoint, keys);
        }
        true
    }
}

/// Repeatedly narrows the sorted names to the largest subgroup that shares a longer prefix. Stops when that subgroup
/// would have fewer than [`EVICTION_BATCH_SIZE`] names.
fn largest_group(mut group: &[(String, usize)]) -> &[(String, usize)] {
    while let [(first, _), .., (last, _)] = group {
        let depth = first.bytes().zip(last.bytes()).take_while(|(a, b)| a == b).count();
        let mut rest = group;
        let parts = iter::from_fn(|| {
            let byte = rest.first()?.0.as_bytes().get(depth);
            let len = rest.partition_point(|(name, _)| name.as_bytes().get(depth) == byte);
            rest.split_off(..len)
        });
        match parts.max_by_key(|part| part.len()) {
            Some(largest) if largest.len() >= EVICTION_BATCH_SIZE => group = largest,
            _ => break,
        }
    }
    group
}

/// The part of the registry whose drains are listed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DrainScope {
    All,
    Namespace(Namespace),
    Service(ServiceKey),
}

impl State {
    /// Returns the drains in `scope` in key order, starting after `after`.
    pub fn drains<'a>(
        &'a self,
        scope: &'a DrainScope,
        after: Option<&InstanceKey>,
    ) -> impl Iterator<Item = DrainSummary> + use<'a> {
        let (namespace, service) = match scope {
            DrainScope::All => (None, None),
            DrainScope::Namespace(namespace) => (Some(namespace), None),
            DrainScope::Service((namespace, service)) => (Some(namespace), Some(service)),
        };
        let from = (
            namespace.map_or("", Namespace::as_str),
            service.map_or("", ServiceName::as_str),
            "",
        );
        let range = (lower_bound(&from, after), Unbounded);
        let drains = self.drains.by_key.range::<_, dyn SortKey + '_>(range);
        drains
            .take_while(move |(key, _)| namespace.is_none_or(|namespace| *namespace == key.namespace))
            .take_while(move |(key, _)| service.is_none_or(|service| *service == key.service))
            .map(|(key, (_, expires_at))| DrainSummary {
                key: key.clone(),
                remaining: expires_at.map(|time| time.since(self.clock)),
            })
    }

    /// Returns true if a record is drained as soon as it is written.
    pub(super) fn has_drain_for(&self, spec: &InstanceSpec) -> bool {
        let Drains {
            by_key, by_endpoint, ..
        } = &self.drains;
        let is_at_drain = |process| by_endpoint.contains_key(&endpoint(&spec.key, &process));
        by_key.contains_key(&spec.key)
            || (self.format.number >= Format::FIFTH
                && !by_endpoint.is_empty()
                && Process::of(spec).is_some_and(is_at_drain))
    }

    /// Returns the process of a record, or that of its remembered drain.
    fn process_of(&self, key: &InstanceKey) -> Option<Process> {
        match self.instance(key) {
            Some(record) => Process::of(&record.spec),
            None => self.drains.get(key)?.clone(),
        }
    }

    /// Returns `key`, and the records and the drains of its service that have the same host and port.
    pub(super) fn keys_at_endpoint_of(&self, key: &InstanceKey) -> BTreeSet<InstanceKey> {
        let mut keys = BTreeSet::from([key.clone()]);
        if let Some(process) = self.process_of(key).filter(|_| self.format.number >= Format::FIFTH) {
            let records = self.service_instances(&key.namespace, &key.service);
            keys.extend(records.filter(|it| process.serves(&it.spec)).map(|it| it.key().clone()));
            let drained = self.drains.by_endpoint.get(&endpoint(key, &process));
            keys.extend(drained.into_iter().flatten().cloned());
        }
        keys
    }

    /// Selects the records that can belong to the application of `key`. Only a Dubbo interface belongs to another
    /// application than its service.
    fn candidates_for_provider(&self, key: &InstanceKey, process: &Process) -> Selector {
        let scope = if self.summaries.dubbo_interfaces == 0 && process.application.as_str() == key.service.as_str() {
            Scope::Services([key.service.clone()].into())
        } else {
            Scope::All
        };
        Selector::new(Some(key.namespace.clone()), scope)
    }

    /// Returns the records and remembered drains of the Dubbo provider that has registered `key`, except for those that
    /// a drain of `key` covers by itself.
    pub fn other_keys_of_provider(&self, key: &InstanceKey) -> Vec<InstanceKey> {
        let Some(own) = self.process_of(key) else {
            return Vec::new();
        };
        let selector = self.candidates_for_provider(key, &own);
        let records = self.select(&selector, None).filter(|it| own.is_on_host_of(&it.spec));
        let records = records.filter_map(|it| Some((it.key(), Process::of(&it.spec)?)));
        let removed = self
            .drains
            .remembered()
            .filter(|(it, ..)| it.namespace == key.namespace);
        let removed = removed.filter_map(|(key, process, _)| Some((key, process.clone()?)));
        let mut found = Vec::from_iter(records.chain(removed));
        own.retain_own(&mut found);
        found.retain(|(other, it)| (&other.service, it.port) != (&key.service, own.port));
        found.into_iter().map(|(key, _)| key.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::{LeaseMode, Port, Status, annotations::DUBBO_URL},
        registry::{
            Command, Entry, InvalidSnapshot, RegisterEffect, Registry, Update,
            fixture::{RegistryHarness, dedicated_lease, key, spec, update},
        },
    };

    #[test]
    fn drain_hides_the_owners_status_until_undrain() {
        let mut harness = RegistryHarness::default();
        harness.register(spec("api/a"), dedicated_lease(5)).unwrap();
        harness.run(Command::Drain(key("api/a"))).unwrap();
        assert_eq!(
            harness.register(spec("api/a"), dedicated_lease(5)),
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

    fn at_port(name: &str, number: u16) -> InstanceSpec {
        let spec = spec(name);
        let ports = [Port {
            number,
            ..spec.ports[0].clone()
        }]
        .into();
        InstanceSpec { ports, ..spec }
    }

    fn drained(harness: &RegistryHarness) -> Vec<String> {
        let records = harness.registry.state().instances().filter(|it| it.marks.drained);
        records
            .map(|it| format!("{}/{}", it.key().service, it.key().id))
            .collect()
    }

    fn in_fifth_format() -> RegistryHarness {
        let mut harness = RegistryHarness::default();
        let format = Format {
            number: Format::FIFTH,
            ..Format::default()
        };
        harness.run(Command::SetFormat(format)).unwrap();
        harness
    }

    #[test]
    fn drain_covers_its_service_at_the_host_and_port_under_any_id() {
        let mut harness = in_fifth_format();
        for spec in [
            at_port("api/a", 1),
            at_port("api/twin", 1),
            at_port("api/b", 2),
            at_port("web/a", 1),
        ] {
            harness.register(spec, dedicated_lease(5)).unwrap();
        }
        harness.run(Command::Drain(key("api/a"))).unwrap();
        assert_eq!(drained(&harness), ["api/a", "api/twin"]);
        for name in ["api/a", "api/twin"] {
            let lease_id = harness.lease_of(name);
            harness.run(Command::RevokeLease { lease_id }).unwrap();
        }
        let items = harness.registry.state().items().map(Ok::<_, InvalidSnapshot>);
        harness.registry = Registry::from_state(State::from_items(items).unwrap());
        for spec in [at_port("api/successor", 1), at_port("api/c", 3)] {
            harness.register(spec, dedicated_lease(5)).unwrap();
        }
        assert_eq!(drained(&harness), ["api/successor"]);
        harness.run(Command::Undrain(key("api/a"))).unwrap();
        assert_eq!(harness.registry.state().drains(&DrainScope::All, None).count(), 0);
        assert!(drained(&harness).is_empty());
    }

    #[test]
    fn provider_has_the_interfaces_on_all_ports_of_its_application() {
        let mut harness = in_fifth_format();
        let interface = |name, port, application: &str| InstanceSpec {
            metadata: [("application", application)].into_iter().collect(),
            annotations: [(DUBBO_URL, "")].into_iter().collect(),
            ..at_port(name, port)
        };
        let endpoints = ("dubbo.endpoints", r#"[{"port": 1}, {"port": 2}]"#);
        let application = InstanceSpec {
            metadata: [endpoints].into_iter().collect(),
            ..at_port("shop/1", 1)
        };
        let others = [
            interface("Cart/3", 3, "shop"),
            interface("Bank/1", 1, "bank"),
            at_port("web/1", 1),
        ];
        let own = [
            application,
            interface("Cart/1", 1, "shop"),
            interface("Cart/2", 2, "shop"),
        ];
        for spec in own.into_iter().chain(others) {
            harness.register(spec, LeaseMode::Permanent).unwrap();
        }
        let others_of = |name| harness.registry.state().other_keys_of_provider(&key(name));
        assert_eq!(others_of("shop/1"), ["Cart/1", "Cart/2"].map(key));
        assert_eq!(others_of("Cart/2"), ["Cart/1", "shop/1"].map(key));
        assert_eq!([others_of("Cart/3"), others_of("web/1")], [[], []]);
    }

    #[test]
    fn drain_only_scans_its_service_without_dubbo() {
        let mut harness = in_fifth_format();
        for name in ["api/a", "db/a", "web/a"] {
            harness.register(spec(name), LeaseMode::Permanent).unwrap();
        }
        let scanned = |harness: &RegistryHarness| {
            let (state, key) = (harness.registry.state(), key("api/a"));
            let selector = state.candidates_for_provider(&key, &state.process_of(&key).unwrap());
            state.select(&selector, None).count()
        };
        assert_eq!(scanned(&harness), 1);
        let interface = InstanceSpec {
            annotations: [(DUBBO_URL, "")].into_iter().collect(),
            ..spec("Cart/a")
        };
        harness.register(interface, dedicated_lease(5)).unwrap();
        assert_eq!(scanned(&harness), 4);
        let lease_id = harness.lease_of("Cart/a");
        harness.run(Command::RevokeLease { lease_id }).unwrap();
        assert_eq!(scanned(&harness), 1);
    }

    #[test]
    fn drains_are_listed_by_scope_and_page() {
        let mut harness = RegistryHarness::default();
        let names = ["a/api/1", "b/api/1", "b/web/1", "c/api/1"];
        for name in names {
            harness.register(spec(name), LeaseMode::Permanent).unwrap();
            harness.run(Command::Drain(key(name))).unwrap();
        }
        let (state, keys) = (harness.registry.state(), names.map(key));
        let list = |scope: &_, after| Vec::from_iter(state.drains(scope, after).map(|drain| drain.key.to_string()));
        let namespace = DrainScope::Namespace(keys[1].namespace.clone());
        let [api, web] = [1, 2].map(|index| DrainScope::Service(keys[index].service_key()));
        assert_eq!(list(&DrainScope::All, None), names);
        assert_eq!(list(&namespace, None), names[1..3]);
        assert_eq!(list(&namespace, Some(&keys[1])), names[2..3]);
        assert_eq!(list(&api, None), names[1..2]);
        assert_eq!(
            list(&web, Some(&keys[0])),
            names[2..3],
            "a forged cursor can't widen the scope"
        );
    }

    #[test]
    fn eviction_only_affects_the_largest_prefix_group() {
        let (mut drains, mut kept) = (<Drains>::default(), vec![key("pay-0/registered")]);
        drains.insert(&kept[0], None, None);
        for number in 0..3 * REMEMBERED_DRAINS_MAX as u64 {
            drains.remember(&key(&format!("pay-{number}/1")), None, LeaseTime(number));
            if number % 100 == 0 {
                for service in ["pay", "payroll"] {
                    kept.push(key(&format!("{service}/{number}")));
                    drains.remember(kept.last().unwrap(), None, LeaseTime(number));
                }
            }
            drains.evict_excess();
            assert!(drains.remembered_count() <= REMEMBERED_DRAINS_MAX);
        }
        assert!(drains.remembered_count() > REMEMBERED_DRAINS_MAX - EVICTION_BATCH_SIZE);
        assert!(kept.iter().all(|key| drains.contains(key)));
    }

    #[test]
    fn limit_is_enforced_once_per_entry() {
        let mut state = State::default();
        state.drains.remember(&key("other/1"), None, LeaseTime(0));
        for number in 1..2 * REMEMBERED_DRAINS_MAX {
            state
                .drains
                .remember(&key(&format!("pay/{number}")), None, LeaseTime(1));
        }
        assert_eq!(state.drains.remembered_count(), 2 * REMEMBERED_DRAINS_MAX);
        let mut registry = Registry::from_state(state);
        registry.apply(&Entry::default());
        assert_eq!(registry.state().drains.remembered_count(), REMEMBERED_DRAINS_MAX);
        assert!(registry.state().drains.contains(&key("other/1")));
    }
}
