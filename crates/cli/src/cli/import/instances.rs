//! Copies and compares the instances of a source that has services.
//!
//! A copy has no incarnation. Any registration by the program itself therefore replaces it, and fences the import.
//! Only the copy of a program that has returned to the source needs one, to get past that fence.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::join_all;
use prost::Message as _;
use roster_api::{error::Reason, input::address::normalize_host, time::duration_to_proto};
use roster_client::{Client, Error};

use super::{
    copier::Copier,
    journal::Kind,
    owners::is_abandoned,
    report::Report,
    source::{Snapshot, zookeeper},
    swapped_hosts::host_of,
    target::{ALL_NAMESPACES, all_services, is_rejection, rejection_reason},
    verdict::{Current, Entry, Verdict, Version, decide, digest},
};
use crate::{
    agent::NODES_SERVICE,
    cli::{etcd::etcd_lease_id, failure::Failure},
    model::annotations::{EXPIRED, IMPORTED, LINGER},
    wire::{
        instance::{spec_from_proto, spec_to_proto},
        v1::{self, register_request::Hold},
    },
};

const CONCURRENT_WRITES: usize = 32;

/// An instance on both sides.
#[derive(Default)]
struct Pair {
    source: Option<v1::Instance>,
    current: Option<v1::Instance>,
    is_permanent: bool,
    /// True if a program has registered `current`.
    has_owner: bool,
    /// True if the program may have left Roster, and registered at the source again.
    may_have_returned: bool,
    /// True if its host has a Consul agent again, and its Roster agent has stopped.
    is_abandoned: bool,
}

impl Copier<'_> {
    pub(super) async fn copy_instances(
        &mut self,
        snapshot: &Snapshot,
        namespace: &str,
        ttl: Duration,
    ) -> Result<(), Failure> {
        for (name, reason) in &snapshot.invalid_instances {
            self.skip(Kind::Instance, name.as_bytes(), Verdict::Rejected, reason);
        }
        let mut writes = Vec::new();
        for (name, pair) in self.pairs(snapshot, namespace).await? {
            let verdict = self.decide_instance(&name, &pair);
            let is_copy = self.journal.entry(Kind::Instance, &name).is_some();
            match (verdict, &pair.current) {
                _ if verdict.is_write() => writes.push((name, pair)),
                (Verdict::Equal, Some(copy))
                    if is_copy && copy.ttl != (!pair.is_permanent).then(|| duration_to_proto(ttl)) =>
                {
                    writes.push((name, pair));
                }
                // An operator's edit doesn't end the copy's life.
                (Verdict::Equal | Verdict::Newer | Verdict::Conflict, Some(copy)) if is_copy && copy.lease_id != 0 => {
                    self.leases.hold_for_instance(etcd_lease_id(copy.lease_id), ttl);
                }
                _ => {}
            }
        }
        self.journal.flush()?;
        let mut done = 0;
        for batch in writes.chunks(CONCURRENT_WRITES) {
            self.write_instances(batch, ttl).await?;
            done += batch.len();
            self.progress
                .update(format!("copied {done} of {} instances", writes.len()));
        }
        Ok(())
    }

    pub(super) async fn compare_instances(
        &mut self,
        snapshot: &Snapshot,
        namespace: &str,
        report: &mut Report,
    ) -> Result<(), Failure> {
        for (name, reason) in &snapshot.invalid_instances {
            report.add(Kind::Instance, name.as_bytes(), Verdict::Rejected, reason);
        }
        for (name, pair) in self.pairs(snapshot, namespace).await? {
            let verdict = self.decide_instance(&name, &pair);
            self.add_to(report, Kind::Instance, &name, verdict);
        }
        Ok(())
    }

    async fn pairs(&mut self, snapshot: &Snapshot, namespace: &str) -> Result<BTreeMap<Vec<u8>, Pair>, Failure> {
        let all_namespaces = namespace == ALL_NAMESPACES;
        let in_roster = self.target.instances(all_services(namespace)).await?;
        self.swapped_hosts.find_agents(&in_roster);
        let prefix = format!("{namespace}/");
        let known = self
            .journal
            .entries(Kind::Instance)
            .chain(self.journal.entries(Kind::LeftBehind))
            .filter(|(name, _)| all_namespaces || name.starts_with(prefix.as_bytes()));
        let known = known.map(|(name, _)| name).chain(self.swapped_hosts.names());
        let mut pairs = BTreeMap::from_iter(known.map(|name| (name.clone(), Pair::default())));
        for instance in in_roster.into_iter().filter(|it| !is_node(it)) {
            let pair = pairs.entry(name_of(&instance)).or_default();
            pair.has_owner = has_owner(&instance, snapshot);
            pair.current = Some(instance);
        }
        let leased = snapshot.instances.iter().map(|it| (it, false));
        for (instance, is_permanent) in leased.chain(snapshot.permanent_instances.iter().map(|it| (it, true))) {
            let pair = pairs.entry(name_of(instance)).or_default();
            pair.is_permanent = is_permanent;
            pair.source = Some(v1::Instance {
                address: normalize_host(&instance.address).into(),
                incarnation: 0,
                ..instance.clone()
            });
        }
        self.awaits_return = false;
        for (name, pair) in &mut pairs {
            self.track_move(name, pair, snapshot);
            let has_consul =
                || pair.source.is_some() && host_of(name).is_some_and(|it| snapshot.live_hosts.contains(it));
            let may_be_abandoned = |it: &&v1::Instance| {
                pair.may_have_returned || (self.copies_back && it.annotations.contains_key(EXPIRED) && has_consul())
            };
            if let Some(current) = pair.current.as_ref().filter(may_be_abandoned) {
                self.awaits_return |= current.annotations.contains_key(LINGER);
                pair.is_abandoned = is_abandoned(&self.target.client, current).await?;
            }
        }
        Ok(pairs)
    }

    fn track_move(&mut self, name: &[u8], pair: &mut Pair, snapshot: &Snapshot) {
        let serving = pair
            .source
            .as_ref()
            .filter(|it| it.status() != v1::instance::Status::Down);
        let entry = || serving.map(|it| Entry::confirmed(version(it), 0));
        if pair.has_owner && self.journal.entry(Kind::Instance, name).is_some() {
            self.journal.set(Kind::LeftBehind, name, entry());
        } else if self
            .journal
            .entry(Kind::LeftBehind, name)
            .is_some_and(|left| Some(left) != entry().as_ref())
        {
            self.journal.set(Kind::LeftBehind, name, None);
        }
        let is_left_behind = self.journal.entry(Kind::LeftBehind, name).is_some();
        pair.may_have_returned = self.copies_back && serving.is_some() && !is_left_behind;
        let hosts = &mut self.swapped_hosts;
        if pair.has_owner {
            hosts.forget(name);
        } else if let Some(kept) =
            hosts.substitute(name, pair.source.as_ref(), pair.current.is_some(), &snapshot.live_hosts)
        {
            (pair.source, pair.is_permanent) = (Some(kept), false);
        }
    }

    fn decide_instance(&mut self, name: &[u8], pair: &Pair) -> Verdict {
        // A copy that is missing has probably expired between two runs, so it is made again.
        if pair.has_owner || pair.current.is_none() {
            self.journal.set(Kind::Instance, name, None);
        }
        if pair.has_owner && pair.source.is_some() {
            return if pair.is_abandoned {
                Verdict::Update
            } else {
                Verdict::Moved
            };
        }
        let current = pair.current.as_ref().map(|it| Current {
            digest: version(it).digest,
            ..Current::default()
        });
        let entry = self.journal.resolve(Kind::Instance, name, current);
        decide(pair.source.as_ref().map(version), current, entry, self.overwrite)
    }

    async fn write_instances(&mut self, batch: &[(Vec<u8>, Pair)], ttl: Duration) -> Result<(), Failure> {
        for (name, pair) in batch {
            if let Some(instance) = &pair.source {
                self.journal.announce(Kind::Instance, name, version(instance));
            }
        }
        self.journal.flush()?;
        let results = join_all(batch.iter().map(|(_, pair)| pair.write(&self.target.client, ttl))).await;
        for ((name, pair), result) in batch.iter().zip(results) {
            match result {
                Ok(copy) => {
                    let entry = pair.source.as_ref().map(|it| Entry::confirmed(version(it), 0));
                    self.journal.set(Kind::Instance, name, entry);
                    self.count_write(Kind::Instance, name);
                    if let Some(copy) = copy.filter(|it| it.lease_id != 0) {
                        self.leases.hold_for_instance(etcd_lease_id(copy.lease_id), ttl);
                    }
                }
                Err(error) if error.reason() == Some(Reason::Fenced) => {
                    self.skip(
                        Kind::Instance,
                        name,
                        Verdict::Newer,
                        "its program has been registered with Roster",
                    );
                }
                Err(error) if error.reason() == Some(Reason::RevisionMismatch) => {
                    return Err(Failure::Unavailable(error.to_string()));
                }
                Err(error) if is_rejection(&error) => {
                    self.skip(Kind::Instance, name, Verdict::Rejected, &rejection_reason(&error));
                }
                Err(error) => return Err(error.into()),
            }
        }
        self.journal.flush()
    }
}

impl Pair {
    /// Makes Roster's side equal to the source's, and returns the new record.
    async fn write(&self, client: &Client, ttl: Duration) -> Result<Option<v1::Instance>, Error> {
        let expected_mod_revision = Some(self.current.as_ref().map_or(0, |it| it.mod_revision));
        if self.source.is_none() {
            let request = v1::DeregisterRequest {
                key: self.current.as_ref().and_then(|it| it.key.clone()),
                expected_mod_revision,
                ..Default::default()
            };
            return client.deregister(request).await.map(|_| None);
        }
        let hold = if self.is_permanent {
            Hold::Permanent(true)
        } else {
            Hold::OwnLease(v1::OwnLease {
                ttl: Some(duration_to_proto(ttl)),
            })
        };
        let mut request = v1::RegisterRequest {
            instance: self.source.clone(),
            hold: Some(hold),
            expected_mod_revision,
            ..Default::default()
        };
        let result = client.register(request.clone()).await;
        let may_pass_fence = self.may_have_returned || self.is_abandoned || (self.current.is_some() && !self.has_owner);
        let fence = result
            .as_ref()
            .err()
            .and_then(|error| error.detail()?.fencing_incarnation());
        let Some(fence) = fence.filter(|_| may_pass_fence) else {
            return Ok(result?.instance);
        };
        let copy = request.instance.get_or_insert_default();
        copy.incarnation = self
            .current
            .as_ref()
            .map_or(fence.saturating_add(1), |it| it.incarnation);
        copy.annotations.insert(IMPORTED.into(), String::new());
        Ok(client.register(request).await?.instance)
    }
}

pub(super) fn is_node(instance: &v1::Instance) -> bool {
    instance.key.as_ref().is_some_and(|key| key.service == NODES_SERVICE)
}

/// Returns true if an import has written the record, whether or not the journal knows it.
pub(super) fn is_copy(instance: &v1::Instance) -> bool {
    let has = |name| instance.annotations.contains_key(name);
    has(IMPORTED)
        || has(zookeeper::IMPORTED)
        || (instance.incarnation == 0 && instance.lease_id != 0 && (has("consul") || has("eureka")))
}

fn has_owner(current: &v1::Instance, snapshot: &Snapshot) -> bool {
    match snapshot.copy_annotation {
        _ if current.annotations.contains_key(IMPORTED) => false,
        _ if current.incarnation != 0 => true,
        Some(annotation) => !current.annotations.contains_key(annotation),
        // A registration through Consul's catalog keeps the incarnation, but removes the lease.
        None => current.lease_id == 0,
    }
}

pub(super) fn name_of(instance: &v1::Instance) -> Vec<u8> {
    let v1::InstanceKey { namespace, service, id } = instance.key.clone().unwrap_or_default();
    format!("{namespace}/{service}/{id}").into()
}

/// Hashes the fields that an owner sets, in the form in which Roster stores them.
pub(super) fn version(instance: &v1::Instance) -> Version {
    let stored = spec_from_proto(instance.clone()).map(|spec| spec_to_proto(&spec));
    let mut stored = stored.unwrap_or_else(|_| instance.clone());
    if stored.annotations.remove(IMPORTED).is_some() {
        stored.incarnation = 0;
    }
    Version {
        digest: digest(&[&stored.encode_to_vec()]),
        ..Version::default()
    }
}
