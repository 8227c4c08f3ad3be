//! Chooses among instances. This module does no I/O, and takes the time and random numbers as arguments.

use std::{
    collections::{HashSet, VecDeque},
    ops::Range,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use roster_api::{limits::WEIGHT_DEFAULT, v1};
use tokio::{sync::Notify, time::Instant};
use tonic::transport::Channel;

use super::{failures::Failures, weights::Weights};
use crate::host_port;

/// The time for which an instance that has refused a connection is skipped.
const SKIP_DURATION: Duration = Duration::from_secs(5);

/// The rule by which a [`Balancer`](crate::Balancer) chooses an instance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Policy {
    /// Each instance in turn, whatever its weight.
    RoundRobin,
    /// A random instance, in proportion to its weight.
    #[default]
    Weighted,
    /// Of two random instances, the one with fewer calls in flight for its weight.
    LeastLoad,
}

/// The settings of a [`Balancer`](crate::Balancer).
#[derive(Clone, Debug, Default)]
pub struct BalancerOptions {
    /// The rule for choosing an instance.
    pub policy: Policy,
    /// The caller's zone. Instances in other zones are only chosen while this zone has no usable one.
    pub zone: Option<String>,
    /// The name of the port to call. Instances without it aren't chosen. By default, an instance's first port is used.
    pub port: Option<String>,
}

impl From<Policy> for BalancerOptions {
    fn from(policy: Policy) -> Self {
        Self {
            policy,
            ..Self::default()
        }
    }
}

/// The address of an instance, and the state that outlasts changes to the rest of its record.
#[derive(Debug, Default)]
pub(crate) struct Destination {
    pub(crate) address: String,
    pub(super) calls_in_flight: AtomicUsize,
    /// The connection of a [`ServiceChannel`](crate::ServiceChannel).
    pub(crate) channel: OnceLock<Channel>,
    /// Wakes the calls that wait for that connection when an attempt has failed.
    pub(crate) refused: Notify,
}

/// One version of an instance's record.
#[derive(Clone, Debug)]
pub(super) struct Target {
    pub(super) instance: Arc<v1::Instance>,
    pub(super) destination: Arc<Destination>,
}

impl Target {
    fn address(&self) -> &str {
        &self.destination.address
    }

    fn weight(&self) -> u64 {
        self.instance.weight.unwrap_or(WEIGHT_DEFAULT).into()
    }

    fn has_less_load_than(&self, other: &Self) -> bool {
        let calls = |target: &Self| target.destination.calls_in_flight.load(Ordering::Relaxed) as u64;
        calls(self) * other.weight() < calls(other) * self.weight()
    }
}

/// The targets of one version of a split, or all that have no share.
#[derive(Debug)]
struct Group {
    share: u64,
    /// The targets in the caller's zone, and all of them.
    ranges: [Range<usize>; 2],
}

#[derive(Debug)]
pub(super) struct Pool {
    options: BalancerOptions,
    /// The instances in the order of [`Pool::rank`].
    targets: Vec<Target>,
    groups: Vec<Group>,
    address_count: usize,
    failures: Failures,
    /// The share of each target, which is 0 while it is skipped.
    shares: Weights,
    /// The skipped records, in the order in which they become usable again.
    skipped: VecDeque<(Instant, Arc<v1::Instance>)>,
    turn: u64,
}

impl Pool {
    pub(super) fn new(options: BalancerOptions, first_turn: u32) -> Self {
        Self {
            options,
            targets: Vec::new(),
            groups: Vec::new(),
            address_count: 0,
            failures: Failures::default(),
            shares: Weights::default(),
            skipped: VecDeque::new(),
            turn: first_turn.into(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.targets.len()
    }

    pub(super) fn port_name(&self) -> Option<&str> {
        self.options.port.as_deref()
    }

    /// Replaces the instances. A record that has changed is no longer skipped.
    pub(super) fn replace(&mut self, instances: &[Arc<v1::Instance>]) {
        let mut targets: Vec<Target> = instances.iter().filter_map(|it| self.new_target(it)).collect();
        targets.sort_by(|a, b| self.rank(&a.instance).cmp(&self.rank(&b.instance)));
        self.groups = self.group(&targets);
        let is_unchanged = |new: &&Target| {
            self.index_of(&new.instance)
                .is_some_and(|old| self.targets[old].instance == new.instance)
        };
        let unchanged = HashSet::<&str>::from_iter(targets.iter().filter(is_unchanged).map(Target::address));
        self.failures.retain(|address| unchanged.contains(address));
        self.address_count = HashSet::<&str>::from_iter(targets.iter().map(Target::address)).len();
        self.shares = Weights::new(targets.iter().map(|target| self.share(target)).collect());
        self.targets = targets;
        for (until, instance) in std::mem::take(&mut self.skipped) {
            self.skip_until(instance, until);
        }
    }

    pub(super) fn skip(&mut self, instance: Arc<v1::Instance>, now: Instant) {
        self.skip_until(instance, now + SKIP_DURATION);
    }

    /// Counts the outcome of a call. The workers of one server have one address, and are skipped together.
    pub(super) fn report(&mut self, target: &Target, has_failed: bool, now: Instant) {
        if !has_failed {
            return self.failures.succeed(target.address(), now);
        }
        // The instance may have been restarted since it was picked.
        if self
            .index_of(&target.instance)
            .is_some_and(|index| self.targets[index].instance == target.instance)
            && let Some(duration) = self.failures.fail(target.address(), self.address_count, now)
        {
            let workers = self.targets.iter().filter(|it| it.address() == target.address());
            for instance in Vec::from_iter(workers.map(|it| Arc::clone(&it.instance))) {
                self.skip_until(instance, now + duration);
            }
        }
    }

    fn group(&self, targets: &[Target]) -> Vec<Group> {
        let mut start = 0;
        let group = |targets: &[Target]| {
            let local_count = targets.partition_point(|target| !self.is_remote(&target.instance));
            let ranges = [local_count, targets.len()].map(|count| start..start + count);
            start += targets.len();
            let share = targets[0].instance.share.unwrap_or(100).into();
            Group { share, ranges }
        };
        let versions = targets.chunk_by(|a, b| split_version(&a.instance) == split_version(&b.instance));
        versions.map(group).collect()
    }

    /// Chooses a version that has a usable target. Returns the points of `shares` that belong to its best ones.
    fn choose_points(&self, random: impl FnOnce() -> u64) -> Option<Range<u64>> {
        let points = |range: &Range<usize>| self.shares.sum(range.start)..self.shares.sum(range.end);
        let usable = |group: &Group| Some((group.share, group.ranges.iter().map(points).find(|it| !it.is_empty())?));
        if let [only] = &self.groups[..] {
            return Some(usable(only)?.1);
        }
        let groups = Vec::from_iter(self.groups.iter().filter_map(usable));
        let mut point = random().checked_rem(groups.iter().map(|(share, _)| share).sum())?;
        for (share, points) in groups {
            if point < share {
                return Some(points);
            }
            point -= share;
        }
        None
    }

    pub(super) fn pick(&mut self, now: Instant, mut random: impl FnMut() -> u64) -> Option<&Target> {
        while let Some((_, instance)) = self.skipped.pop_front_if(|(until, _)| *until <= now) {
            if let Some(index) = self.index_of(&instance) {
                self.shares.set(index, self.share(&self.targets[index]));
            }
        }
        self.turn += 1;
        let Some(Range { start, end }) = self.choose_points(&mut random) else {
            // All instances are skipped. One of them may be back, so try them in turn.
            let index = self.turn.checked_rem(self.len() as u64)?;
            return self.targets.get(usize::try_from(index).ok()?);
        };
        let total = end - start;
        let first = match self.options.policy {
            Policy::RoundRobin => self.shares.find(start + self.turn % total),
            Policy::Weighted | Policy::LeastLoad => self.shares.find(start + random() % total),
        };
        let others = total - self.shares.weight(first);
        if self.options.policy != Policy::LeastLoad || others == 0 {
            return self.targets.get(first);
        }
        let mut point = start + random() % others;
        if point >= self.shares.sum(first) {
            point += self.shares.weight(first);
        }
        let (first, second) = (&self.targets[first], &self.targets[self.shares.find(point)]);
        Some(if second.has_less_load_than(first) {
            second
        } else {
            first
        })
    }

    /// Returns `None` if the instance can't receive traffic, or lacks the port.
    fn new_target(&self, instance: &Arc<v1::Instance>) -> Option<Target> {
        if instance.status() != v1::instance::Status::Up || instance.weight == Some(0) {
            return None;
        }
        let port = match &self.options.port {
            Some(name) => Some(instance.ports.iter().find(|port| port.name == *name)?),
            None => instance.ports.first(),
        };
        let address = match port {
            Some(port) if port.address.is_empty() => host_port(&instance.address, port.number),
            Some(port) => host_port(&port.address, port.number),
            None => instance.address.clone(),
        };
        // The connection outlasts the start and the end of a split.
        let mut ranks = [None, Some(instance.version.as_str())]
            .into_iter()
            .map(|version| (version, self.rank(instance).1));
        let previous = ranks
            .find_map(|rank| self.index_at(rank))
            .map(|index| &self.targets[index].destination);
        let destination = match previous {
            Some(previous) if previous.address == address => Arc::clone(previous),
            _ => Arc::new(Destination {
                address,
                ..Destination::default()
            }),
        };
        let instance = Arc::clone(instance);
        Some(Target { instance, destination })
    }

    fn skip_until(&mut self, instance: Arc<v1::Instance>, until: Instant) {
        if let Some(index) = self.index_of(&instance)
            && self.targets[index].instance == instance
        {
            if self.shares.weight(index) == 0 {
                self.skipped.retain(|(end, other)| *end > until || *other != instance);
            }
            if self.shares.weight(index) > 0 || self.skipped.iter().all(|(_, other)| *other != instance) {
                self.shares.set(index, 0);
                let position = self.skipped.partition_point(|(end, _)| *end <= until);
                self.skipped.insert(position, (until, instance));
            }
        }
    }

    fn share(&self, target: &Target) -> u64 {
        match self.options.policy {
            Policy::RoundRobin => 1,
            Policy::Weighted | Policy::LeastLoad => target.weight(),
        }
    }

    fn is_remote(&self, instance: &v1::Instance) -> bool {
        self.options.zone.as_ref().is_some_and(|zone| *zone != instance.zone)
    }

    fn rank<'a>(&self, instance: &'a v1::Instance) -> Rank<'a> {
        let key = instance.key.as_ref();
        let key = key.map(|key| [key.namespace.as_str(), &key.service, &key.id]);
        (split_version(instance), (self.is_remote(instance), key))
    }

    fn index_of(&self, instance: &v1::Instance) -> Option<usize> {
        self.index_at(self.rank(instance))
    }

    fn index_at(&self, rank: Rank<'_>) -> Option<usize> {
        self.targets
            .binary_search_by(|it| self.rank(&it.instance).cmp(&rank))
            .ok()
    }
}

/// The version in a split, then whether the zone is another than the caller's, and the key.
type Rank<'a> = (Option<&'a str>, (bool, Option<[&'a str; 3]>));

fn split_version(instance: &v1::Instance) -> Option<&str> {
    instance.share.map(|_| instance.version.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn instance(id: &str, weight: u32, zone: &str) -> Arc<v1::Instance> {
        Arc::new(v1::Instance {
            key: Some(v1::InstanceKey {
                id: id.into(),
                ..Default::default()
            }),
            address: id.into(),
            weight: Some(weight),
            zone: zone.into(),
            status: v1::instance::Status::Up.into(),
            ..Default::default()
        })
    }

    fn new_pool(options: impl Into<BalancerOptions>, instances: &[Arc<v1::Instance>]) -> Pool {
        let mut pool = Pool::new(options.into(), 0);
        pool.replace(instances);
        pool
    }

    /// Returns the sorted addresses of `count` picks, for which the random numbers are 0, 1, 2 and so on.
    fn picks(pool: &mut Pool, now: Instant, count: u64) -> String {
        let mut pick = |number| pool.pick(now, || number).map(|it| it.destination.address.clone());
        let mut addresses: Vec<String> = (0..count).filter_map(&mut pick).collect();
        addresses.sort();
        addresses.concat()
    }

    #[test]
    fn only_round_robin_ignores_the_weights() {
        let instances = [instance("a", 1, ""), instance("b", 3, ""), instance("c", 0, "")];
        let now = Instant::now();
        assert_eq!(picks(&mut new_pool(Policy::RoundRobin, &instances), now, 4), "aabb");
        assert_eq!(picks(&mut new_pool(Policy::Weighted, &instances), now, 4), "abbb");
        assert_eq!(picks(&mut new_pool(Policy::LeastLoad, &instances), now, 4), "abbb");
        assert_eq!(picks(&mut new_pool(Policy::Weighted, &[]), now, 4), "");
    }

    #[test]
    fn busiest_instance_is_avoided_even_after_its_record_changes() {
        let mut instances = [instance("a", 1, ""), instance("b", 1, ""), instance("c", 1, "")];
        let mut pool = new_pool(Policy::LeastLoad, &instances);
        pool.targets[1].destination.calls_in_flight.store(1, Ordering::Relaxed);
        instances[1] = instance("b", 1, "moved");
        pool.replace(&instances);
        assert_eq!(picks(&mut pool, Instant::now(), 6), "aaaccc");
    }

    #[test]
    fn other_zones_are_used_while_the_own_zone_is_skipped() {
        let instances = [instance("a", 1, "west"), instance("b", 1, "east"), instance("c", 1, "")];
        let options = BalancerOptions {
            zone: Some("east".into()),
            ..BalancerOptions::default()
        };
        let mut pool = new_pool(options, &instances);
        let now = Instant::now();
        assert_eq!(picks(&mut pool, now, 2), "bb");
        pool.skip(Arc::clone(&instances[1]), now);
        assert_eq!(picks(&mut pool, now, 2), "ac");
        assert_eq!(picks(&mut pool, now + SKIP_DURATION, 2), "bb");
    }

    #[test]
    fn skip_lasts_until_the_record_changes() {
        let mut instances = vec![instance("a", 1, ""), instance("b", 1, "")];
        let mut pool = new_pool(Policy::RoundRobin, &instances);
        let now = Instant::now();
        pool.skip(Arc::clone(&instances[0]), now);
        instances.push(instance("c", 1, ""));
        pool.replace(&instances);
        assert_eq!(picks(&mut pool, now, 4), "bbcc");

        let old = std::mem::replace(&mut instances[0], instance("a", 2, ""));
        pool.replace(&instances);
        pool.skip(old, now);
        assert_eq!(picks(&mut pool, now, 3), "abc");
    }

    #[test]
    fn all_instances_are_tried_if_all_are_skipped() {
        let instances = [instance("a", 1, ""), instance("b", 9, "")];
        let mut pool = new_pool(Policy::Weighted, &instances);
        let now = Instant::now();
        for instance in &instances {
            pool.skip(Arc::clone(instance), now);
        }
        assert_eq!(picks(&mut pool, now, 2), "ab");
    }

    #[test]
    fn version_keeps_its_share_in_any_zone_until_all_of_it_is_skipped() {
        let mut instances = [
            instance("a", 1, "east"),
            instance("b", 1, "west"),
            instance("c", 9, "west"),
        ];
        for (instance, (version, share)) in instances.iter_mut().zip([("v1", 75), ("v1", 75), ("v2", 25)]) {
            let instance = Arc::make_mut(instance);
            (instance.version, instance.share) = (version.into(), Some(share));
        }
        let options = BalancerOptions {
            zone: Some("east".into()),
            ..BalancerOptions::default()
        };
        let (mut pool, now) = (new_pool(options, &instances), Instant::now());
        assert_eq!(picks(&mut pool, now, 100), "a".repeat(75) + &"c".repeat(25));
        pool.skip(Arc::clone(&instances[0]), now);
        assert_eq!(picks(&mut pool, now, 100), "b".repeat(75) + &"c".repeat(25));
        pool.skip(Arc::clone(&instances[2]), now);
        assert_eq!(picks(&mut pool, now, 100), "b".repeat(100));
    }

    #[test]
    fn failing_instance_is_skipped_for_longer_than_a_refusal() {
        let instances = [instance("a", 1, ""), instance("b", 1, "")];
        let (mut pool, now) = (new_pool(Policy::RoundRobin, &instances), Instant::now());
        let target = pool.targets[0].clone();
        (0..5).for_each(|_| pool.report(&target, true, now));
        pool.skip(Arc::clone(&instances[0]), now);
        assert_eq!(picks(&mut pool, now + SKIP_DURATION, 2), "bb");
        assert_eq!(picks(&mut pool, now + 2 * SKIP_DURATION, 2), "ab");
    }

    #[test]
    fn named_port_selects_the_address() {
        let port = |name: &str, number, address: &str| v1::Port {
            name: name.into(),
            number,
            address: address.into(),
            ..Default::default()
        };
        let mut instances = [instance("a", 1, ""), instance("b", 1, "")];
        Arc::make_mut(&mut instances[0]).ports = vec![port("http", 80, ""), port("grpc", 90, "::1")];
        let options = BalancerOptions {
            port: Some("grpc".into()),
            ..BalancerOptions::default()
        };
        let now = Instant::now();
        assert_eq!(picks(&mut new_pool(options, &instances), now, 2), "[::1]:90[::1]:90");
        assert_eq!(picks(&mut new_pool(Policy::Weighted, &instances), now, 2), "a:80b");
    }
}
