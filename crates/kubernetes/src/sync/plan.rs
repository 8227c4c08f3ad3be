//! Compares the instances that Kubernetes calls for with those in the registry, and decides which writes are safe.
//!
//! A replica whose watch of Kubernetes lags must not undo the writes of one that is up to date. So a record that somebody
//! else has changed is *disputed*, and is left alone. The dispute ends when this replica's own watch arrives at the same
//! record, or when it has completed a list of Kubernetes that began after the change. Every write is conditional on the
//! record's revision.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use roster_api::v1::{self, instance::Status};
use tokio::time::Instant;

use super::{
    Key, traffic,
    translate::{NAMESPACE_KEY, POD_KEY, SERVICE_KEY},
};

/// The time that a write gets to appear in the watch, before it is tried again.
const WRITE_PAUSE: Duration = Duration::from_secs(1);
/// The time for which a ready Pod may be in none of its Service's slices, while Kubernetes rewrites one after another.
const MOVE_TIME: Duration = Duration::from_secs(5);
/// The time until a refused write is tried again, unless its endpoint changes.
const REFUSAL_PAUSE: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Write {
    pub(super) key: Key,
    /// The record to register, or `None` to remove the instance.
    pub(super) record: Option<v1::Instance>,
    /// The revision of the record that this replaces, or 0 if there is none.
    pub(super) mod_revision: i64,
    /// True if the instance is removed because its Pod has left without terminating.
    pub(super) has_vanished: bool,
}

#[derive(Debug)]
pub(super) enum Outcome {
    Applied {
        revision: i64,
    },
    /// The write failed for a reason that passes by itself, such as a concurrent write.
    Retry,
    Refused(String),
}

#[derive(Debug)]
struct Attempt {
    retry_at: Instant,
    applied_revision: Option<i64>,
    refusal: Option<String>,
}

#[derive(Debug)]
struct Dispute {
    since: Instant,
    /// True if the list that is in progress began after the change.
    is_before_list: bool,
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    desired: BTreeMap<Key, v1::Instance>,
    /// The sync's own instances in the registry.
    actual: BTreeMap<Key, v1::Instance>,
    /// The keys for which the two differ.
    differences: BTreeSet<Key>,
    /// Those of the differences whose Pods have left without terminating, and left no ready one.
    vanished: BTreeSet<Key>,
    disputes: BTreeMap<Key, Dispute>,
    attempts: BTreeMap<Key, Attempt>,
    /// The desired instances that Kubernetes no longer lists, by service, and the time at which each is given up.
    missing: BTreeMap<String, BTreeMap<String, Instant>>,
}

impl Plan {
    /// Adds the desired instances that are ready, and have been missing from `instances` for only a moment. A Pod that
    /// stops is terminating first, so it isn't one of them.
    pub(super) fn add_moving(
        &mut self,
        service: &str,
        instances: &mut BTreeMap<String, v1::Instance>,
        may_move: bool,
        now: Instant,
    ) {
        let before = self.missing.remove(service).unwrap_or_default();
        let mut missing = BTreeMap::new();
        for ((_, id), record) in of_service(&self.desired, service) {
            let deadline = before.get(id).copied().or(may_move.then_some(now + MOVE_TIME));
            if let Some(deadline) = deadline.filter(|it| *it > now && record.status() == Status::Up)
                && !instances.contains_key(id)
            {
                instances.insert(id.clone(), record.clone());
                missing.insert(id.clone(), deadline);
            }
        }
        self.missing
            .extend((!missing.is_empty()).then(|| (service.into(), missing)));
    }

    /// Returns the services with a missing instance, each with the time at which it must be translated again.
    pub(super) fn move_deadlines(&self) -> impl Iterator<Item = (&String, Instant)> {
        (self.missing.iter()).filter_map(|(service, ids)| Some((service, *ids.values().min()?)))
    }

    /// Returns the Kubernetes namespaces whose Pods are registered in a service.
    pub(super) fn namespaces_of(&self, service: &str) -> BTreeSet<String> {
        let records = of_service(&self.actual, service);
        records
            .filter_map(|(_, it)| it.metadata.get(NAMESPACE_KEY).cloned())
            .collect()
    }

    /// Replaces the desired instances of a service. `is_synced` takes a namespace and a Service's name.
    pub(super) fn set_desired(
        &mut self,
        service: &str,
        mut instances: BTreeMap<String, v1::Instance>,
        is_synced: impl Fn(&str, &str) -> bool,
    ) {
        let known = of_service(&self.desired, service);
        let ids: BTreeSet<_> = known.map(|(key, _)| &key.1).chain(instances.keys()).cloned().collect();
        // A new selector and a gap in the watch remove running Pods too, but they leave ready ones.
        let has_ready_pod = instances.values().any(|it| it.status() == Status::Up);
        for id in ids {
            let record = instances.remove(&id);
            let key = (service.to_owned(), id);
            if self.desired.get(&key) == record.as_ref() {
                continue;
            }
            let is_running_pod = |it: &v1::Instance| {
                it.status() != Status::Draining
                    && it.metadata.contains_key(POD_KEY)
                    && is_synced(&it.metadata[NAMESPACE_KEY], &it.metadata[SERVICE_KEY])
            };
            if record.is_none() && !has_ready_pod && self.desired.get(&key).is_some_and(is_running_pod) {
                self.vanished.insert(key.clone());
            } else {
                self.vanished.remove(&key);
            }
            store(&mut self.desired, &key, record);
            if self.attempts.get(&key).is_some_and(|it| it.refusal.is_some()) {
                self.attempts.remove(&key);
            }
            if self.compare(&key) {
                self.disputes.remove(&key);
            }
        }
    }

    /// Records a change that the watch of the registry has reported.
    pub(super) fn set_actual(&mut self, key: &Key, record: Option<v1::Instance>, revision: i64, now: Instant) {
        let attempt = self.attempts.remove(key);
        let is_own = attempt.is_some_and(|it| it.applied_revision == Some(revision));
        store(&mut self.actual, key, record);
        if !self.compare(key) && !is_own {
            self.dispute(key.clone(), now);
        }
    }

    /// Replaces all records of the registry. Other replicas may have made and removed any of them meanwhile.
    pub(super) fn reset_actual(&mut self, records: BTreeMap<Key, v1::Instance>, now: Instant) {
        self.actual = records;
        self.attempts.clear();
        self.differences.clear();
        self.vanished.retain(|key| self.actual.contains_key(key));
        let keys: BTreeSet<_> = self.desired.keys().chain(self.actual.keys()).cloned().collect();
        for key in keys {
            if !self.compare(&key) {
                self.dispute(key, now);
            }
        }
    }

    fn dispute(&mut self, key: Key, now: Instant) {
        let new = Dispute {
            since: now,
            is_before_list: false,
        };
        self.disputes.entry(key).or_insert(new).is_before_list = false;
    }

    /// Returns true if the registry has the desired record.
    fn compare(&mut self, key: &Key) -> bool {
        let is_equal = match (self.desired.get(key), self.actual.get(key)) {
            (Some(desired), Some(actual)) => {
                synced_fields(desired) == synced_fields(actual) && traffic::agrees(desired, actual)
            }
            (desired, actual) => desired.is_none() && actual.is_none(),
        };
        if is_equal {
            self.differences.remove(key);
            self.vanished.remove(key);
        } else {
            self.differences.insert(key.clone());
        }
        is_equal
    }

    pub(super) fn on_list_started(&mut self) {
        for dispute in self.disputes.values_mut() {
            dispute.is_before_list = true;
        }
    }

    /// The caller must have set the desired instances from the list.
    pub(super) fn on_list_completed(&mut self) {
        self.disputes.retain(|_, dispute| !dispute.is_before_list);
    }

    pub(super) fn oldest_dispute(&self) -> Option<Instant> {
        self.disputes.values().map(|dispute| dispute.since).min()
    }

    fn undisputed_differences(&self) -> impl Iterator<Item = &Key> {
        self.differences.iter().filter(|key| !self.disputes.contains_key(key))
    }

    /// Returns the writes that are due. Removals come last, so that a replaced Pod's service is never empty.
    pub(super) fn writes(&self, now: Instant) -> impl Iterator<Item = Write> {
        let due = move |is_removal: bool| {
            self.undisputed_differences()
                .filter(move |key| self.desired.contains_key(key) != is_removal)
                .filter(move |key| self.attempts.get(key).is_none_or(|it| it.retry_at <= now))
        };
        due(false).chain(due(true)).map(|key| self.write(key))
    }

    fn write(&self, key: &Key) -> Write {
        let actual = self.actual.get(key);
        let mut record = self.desired.get(key).cloned();
        if let (Some(record), Some(actual)) = (&mut record, actual) {
            traffic::keep_operators(record, actual);
        }
        Write {
            key: key.clone(),
            record,
            mod_revision: actual.map_or(0, |actual| actual.mod_revision),
            has_vanished: self.vanished.contains(key),
        }
    }

    pub(super) fn on_outcome(&mut self, key: Key, outcome: Outcome, now: Instant) {
        let earlier = self.attempts.get(&key).and_then(|it| it.applied_revision);
        let (pause, applied_revision, refusal) = match outcome {
            Outcome::Applied { revision } => (WRITE_PAUSE, Some(revision), None),
            Outcome::Retry => (WRITE_PAUSE, earlier, None),
            Outcome::Refused(reason) => (REFUSAL_PAUSE, earlier, Some(reason)),
        };
        let attempt = Attempt {
            retry_at: now + pause,
            applied_revision,
            refusal,
        };
        self.attempts.insert(key, attempt);
    }

    /// Returns the time at which a paused write is due. Forgets the attempts that no longer matter.
    pub(super) fn next_retry(&mut self, now: Instant) -> Option<Instant> {
        self.attempts
            .retain(|key, attempt| attempt.retry_at > now || self.differences.contains(key));
        let attempts = self.undisputed_differences().filter_map(|key| self.attempts.get(key));
        attempts.map(|attempt| attempt.retry_at).min()
    }

    pub(super) fn refusal(&self, key: &Key) -> Option<&str> {
        self.attempts.get(key)?.refusal.as_deref()
    }

    pub(super) fn refusal_count(&self) -> usize {
        self.attempts.values().filter(|it| it.refusal.is_some()).count()
    }

    pub(super) fn difference_count(&self) -> usize {
        self.differences.len()
    }

    pub(super) fn registered(&self) -> impl ExactSizeIterator<Item = &v1::Instance> {
        self.actual.values()
    }

    pub(super) fn record(&self, key: &Key) -> Option<&v1::Instance> {
        self.actual.get(key)
    }
}

fn of_service<'a>(
    records: &'a BTreeMap<Key, v1::Instance>,
    service: &'a str,
) -> impl Iterator<Item = (&'a Key, &'a v1::Instance)> {
    let following = records.range((service.to_owned(), String::new())..);
    following.take_while(move |(key, _)| key.0 == service)
}

fn store(records: &mut BTreeMap<Key, v1::Instance>, key: &Key, record: Option<v1::Instance>) {
    match record {
        Some(record) => records.insert(key.clone(), record),
        None => records.remove(key),
    };
}

/// Returns the fields that come from Kubernetes. An operator's drain hides the owner's status.
fn synced_fields(record: &v1::Instance) -> (Status, &str, &[v1::Port], &str, &BTreeMap<String, String>) {
    let status = record.drain.map_or(record.status(), |drain| drain.owner_status());
    (status, &record.address, &record.ports, &record.zone, &record.metadata)
}

#[cfg(test)]
mod tests {
    use super::{Status::*, *};

    /// Drives a plan with the single instance web/a.
    struct Replica {
        plan: Plan,
        now: Instant,
    }

    fn key() -> Key {
        ("web".into(), "a".into())
    }

    fn record(status: Status, mod_revision: i64) -> v1::Instance {
        v1::Instance {
            status: status.into(),
            mod_revision,
            ..Default::default()
        }
    }

    #[test]
    fn pod_has_only_failed_if_it_leaves_a_synced_service_without_terminating() {
        for (status, is_synced, has_vanished) in [
            (Up, true, true),
            (Down, true, true),
            (Draining, true, false),
            (Up, false, false),
        ] {
            let mut replica = Replica::in_sync();
            let metadata = [POD_KEY, NAMESPACE_KEY, SERVICE_KEY]
                .map(|name| (name.into(), "x".into()))
                .into();
            let pod = v1::Instance {
                metadata,
                ..record(status, 0)
            };
            replica.plan.set_desired("web", [(key().1, pod)].into(), |_, _| true);
            replica.plan.set_desired("web", BTreeMap::new(), |_, _| is_synced);
            assert_eq!(
                replica.plan.writes(replica.now).next().unwrap().has_vanished,
                has_vanished
            );
        }
    }

    impl Replica {
        /// The instance is UP on both sides, since revision 1.
        fn in_sync() -> Self {
            let (plan, now) = (Plan::default(), Instant::now());
            let mut replica = Self { plan, now };
            replica.sees_in_kubernetes(Some(Up));
            replica.sees_in_roster(Some(Up), 1);
            replica
        }

        fn sees_in_kubernetes(&mut self, status: Option<Status>) {
            let instances = status.map(|status| (key().1, record(status, 0)));
            self.plan
                .set_desired("web", BTreeMap::from_iter(instances), |_, _| true);
        }

        fn sees_in_roster(&mut self, status: Option<Status>, revision: i64) {
            let record = status.map(|status| record(status, revision));
            self.plan.set_actual(&key(), record, revision, self.now);
        }

        fn write(&self) -> Option<(Option<Status>, i64)> {
            let write = self.plan.writes(self.now).next()?;
            Some((write.record.map(|it| it.status()), write.mod_revision))
        }
    }

    #[test]
    fn change_during_a_write_follows_it() {
        let mut replica = Replica::in_sync();
        replica.sees_in_kubernetes(Some(Draining));
        assert_eq!(replica.write(), Some((Some(Draining), 1)));
        replica
            .plan
            .on_outcome(key(), Outcome::Applied { revision: 2 }, replica.now);
        replica.sees_in_kubernetes(None);
        assert_eq!(replica.write(), None);
        replica.sees_in_roster(Some(Draining), 2);
        assert_eq!(replica.write(), Some((None, 2)));
    }

    #[test]
    fn ready_pod_may_be_in_no_slice_for_a_moment() {
        for (status, may_move, elapsed, expected) in [
            (Up, true, 4, 1),
            (Up, true, 5, 0),
            (Up, false, 0, 0),
            (Draining, true, 0, 0),
        ] {
            let mut replica = Replica::in_sync();
            replica.sees_in_kubernetes(Some(status));
            let (plan, mut instances) = (&mut replica.plan, BTreeMap::new());
            plan.add_moving("web", &mut BTreeMap::new(), may_move, replica.now);
            plan.add_moving("web", &mut instances, false, replica.now + Duration::from_secs(elapsed));
            assert_eq!((instances.len(), plan.move_deadlines().count()), (expected, expected));
        }
    }

    #[test]
    fn lagging_replica_writes_nothing() {
        let mut replica = Replica::in_sync();
        let history = [Some(Down), Some(Up), Some(Draining), None];
        for (status, revision) in history.into_iter().zip(2..) {
            replica.sees_in_roster(status, revision);
            assert_eq!(replica.write(), None);
        }
        for status in history {
            replica.sees_in_kubernetes(status);
            assert_eq!(replica.write(), None);
        }
        assert_eq!(replica.plan.oldest_dispute(), None);
    }

    #[test]
    fn only_a_later_list_ends_a_dispute() {
        let mut replica = Replica::in_sync();
        replica.plan.on_list_started();
        replica.sees_in_roster(None, 2);
        replica.plan.on_list_completed();
        assert_eq!(replica.write(), None);
        replica.plan.on_list_started();
        replica.plan.on_list_completed();
        assert_eq!(replica.write(), Some((Some(Up), 0)));
    }

    #[test]
    fn start_removes_nothing_before_a_list() {
        let (mut plan, now) = (Plan::default(), Instant::now());
        plan.reset_actual([(key(), record(Up, 1))].into(), now);
        plan.on_list_started();
        assert_eq!(plan.writes(now).count(), 0);
        plan.on_list_completed();
        assert_eq!(plan.writes(now).count(), 1);
    }

    #[test]
    fn drain_and_weight_of_an_operator_stay() {
        let mut replica = Replica::in_sync();
        let drained = v1::Instance {
            drain: Some(v1::DrainOverride {
                owner_status: Up.into(),
                rule: None,
            }),
            weight: Some(7),
            ..record(Draining, 2)
        };
        replica.plan.set_actual(&key(), Some(drained), 2, replica.now);
        assert_eq!(replica.plan.difference_count(), 0);
        replica.sees_in_kubernetes(Some(Down));
        let write = replica.plan.writes(replica.now).next().unwrap();
        assert_eq!(write.record.unwrap().weight, Some(7));
    }

    #[test]
    fn refused_write_waits_unless_its_endpoint_changes() {
        let mut replica = Replica::in_sync();
        replica.sees_in_kubernetes(Some(Down));
        replica
            .plan
            .on_outcome(key(), Outcome::Refused("no".into()), replica.now);
        assert_eq!(replica.write(), None);
        assert_eq!(replica.plan.next_retry(replica.now), Some(replica.now + REFUSAL_PAUSE));
        replica.sees_in_kubernetes(None);
        assert_eq!((replica.write(), replica.plan.refusal_count()), (Some((None, 1)), 0));
    }
}
