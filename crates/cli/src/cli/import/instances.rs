//! Copies and compares the instances of a source that has services.
//!
//! A copy has no incarnation. Any registration by the program itself therefore replaces it, and fences the import.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::join_all;
use prost::Message as _;
use roster_api::{error::Reason, input::address::normalize_host, time::duration_to_proto};
use roster_client::{Client, Error};

use super::{
    copier::Copier,
    journal::Kind,
    report::Report,
    source::Snapshot,
    target::{is_rejection, rejection_reason},
    verdict::{Current, Entry, Verdict, Version, decide, digest},
};
use crate::{
    cli::{etcd::etcd_lease_id, failure::Failure},
    wire::{
        instance::{spec_from_proto, spec_to_proto},
        v1::{self, register_request::Hold, selector::Scope},
    },
};

/// Stands for the namespace if the source chooses it for each instance.
pub(super) const ALL_NAMESPACES: &str = "*";
const CONCURRENT_WRITES: usize = 32;

/// An instance on both sides.
#[derive(Default)]
struct Pair {
    source: Option<v1::Instance>,
    current: Option<v1::Instance>,
    is_permanent: bool,
    /// True if a program has registered `current`.
    has_owner: bool,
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

    async fn pairs(&self, snapshot: &Snapshot, namespace: &str) -> Result<BTreeMap<Vec<u8>, Pair>, Failure> {
        let all_namespaces = namespace == ALL_NAMESPACES;
        let selector = v1::Selector {
            namespace: if all_namespaces { "" } else { namespace }.into(),
            all_namespaces,
            scope: Some(Scope::AllServices(true)),
            ..Default::default()
        };
        let request = v1::ListRequest {
            selector: Some(selector),
            ..Default::default()
        };
        let prefix = format!("{namespace}/");
        let known = self
            .journal
            .entries(Kind::Instance)
            .filter(|(name, _)| all_namespaces || name.starts_with(prefix.as_bytes()));
        let mut pairs = BTreeMap::from_iter(known.map(|(name, _)| (name.clone(), Pair::default())));
        for instance in self.target.client.list_all(request).await?.instances {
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
        Ok(pairs)
    }

    fn decide_instance(&mut self, name: &[u8], pair: &Pair) -> Verdict {
        // A copy that is missing has probably expired between two runs, so it is made again.
        if pair.has_owner || pair.current.is_none() {
            self.journal.set(Kind::Instance, name, None);
        }
        if pair.has_owner && pair.source.is_some() {
            return Verdict::Moved;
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
        let request = v1::RegisterRequest {
            instance: self.source.clone(),
            hold: Some(hold),
            expected_mod_revision,
            ..Default::default()
        };
        Ok(client.register(request).await?.instance)
    }
}

fn has_owner(current: &v1::Instance, snapshot: &Snapshot) -> bool {
    match snapshot.copy_annotation {
        _ if current.incarnation != 0 => true,
        Some(annotation) => !current.annotations.contains_key(annotation),
        // A registration through Consul's catalog keeps the incarnation, but removes the lease.
        None => current.lease_id == 0,
    }
}

fn name_of(instance: &v1::Instance) -> Vec<u8> {
    let v1::InstanceKey { namespace, service, id } = instance.key.clone().unwrap_or_default();
    format!("{namespace}/{service}/{id}").into()
}

/// Hashes the fields that an owner sets, in the form in which Roster stores them.
fn version(instance: &v1::Instance) -> Version {
    let stored = spec_from_proto(instance.clone()).map(|spec| spec_to_proto(&spec));
    Version {
        digest: digest(&[&stored.as_ref().unwrap_or(instance).encode_to_vec()]),
        ..Version::default()
    }
}
