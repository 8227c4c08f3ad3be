//! `--copy-back`: registers Roster's own instances at the source, for the callers that haven't moved
//! (docs/design/other-registries.md).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::future::join_all;
use tokio::time::Instant;

use super::{
    copier::Copier,
    instances::{is_copy, is_node},
    journal::Kind,
    source::{
        Snapshot,
        copy_host::{CONCURRENT_WRITES, ImportId},
    },
    target::all_services,
};
use crate::{
    cli::failure::Failure,
    model::{Instance, Revision},
    mount::{Adapter, etcd::lease_to_etcd, is_visible},
    wire::instance::instance_from_proto,
};

/// Eureka stops expiring any instance if too few heartbeats arrive at this interval.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const FAILURES_PRINTED_MAX: usize = 20;
const OMISSIONS_PRINTED_MAX: usize = 1_000;

/// The state of a name at the source.
#[derive(Clone, Copy, PartialEq)]
enum Remote {
    /// The copy of the record with this `mod_revision`.
    Copy(Revision),
    /// Somebody else's entry.
    Taken,
    Unknown,
    /// Unknown, because the last write has failed.
    Failed,
}

/// The `mod_revision` and the content for each name.
type Wanted = BTreeMap<String, (Revision, String)>;

pub(super) struct CopyBack {
    id: ImportId,
    namespace: String,
    remote: BTreeMap<String, Remote>,
    renewed_at: Option<Instant>,
    /// Set if a write has failed.
    retry_at: Option<Instant>,
    /// The warnings that have been printed.
    omissions: BTreeSet<String>,
}

impl CopyBack {
    pub(super) fn new(id: ImportId, namespace: &str) -> Self {
        Self {
            id,
            namespace: namespace.into(),
            remote: BTreeMap::new(),
            renewed_at: None,
            retry_at: None,
            omissions: BTreeSet::new(),
        }
    }

    pub(super) fn observe(&mut self, snapshot: &Snapshot) {
        for (name, remote) in &mut self.remote {
            // Eureka's responses lag, so a copy that is missing may still exist.
            if *remote != Remote::Failed && snapshot.copies.get(name) != Some(&self.id) {
                *remote = Remote::Unknown;
            }
        }
        for (name, _) in snapshot.copies.iter().filter(|(_, id)| **id == self.id) {
            self.remote.entry(name.clone()).or_insert(Remote::Unknown);
        }
    }

    /// Notes that a key has changed at the source.
    pub(super) fn observe_change(&mut self, key: &[u8]) {
        if let Some(remote) = self.remote.get_mut(&*String::from_utf8_lossy(key)) {
            *remote = Remote::Unknown;
        }
    }

    pub(super) fn needs_retry(&self) -> bool {
        self.retry_at.is_some_and(|at| at <= Instant::now())
    }

    pub(super) fn copy_count(&self) -> usize {
        self.remote.values().filter(|it| matches!(it, Remote::Copy(_))).count()
    }

    pub(super) fn failure_count(&self) -> usize {
        self.remote.values().filter(|it| **it == Remote::Failed).count()
    }

    pub(super) async fn renew(&mut self, copier: &Copier<'_>) -> Result<(), Failure> {
        if self.renewed_at.is_none_or(|at| at.elapsed() >= RENEWAL_INTERVAL) || self.needs_retry() {
            let copies = self.remote.iter().filter(|(_, it)| matches!(it, Remote::Copy(_)));
            let started_at = Instant::now();
            copier
                .source
                .renew_copies(self.id, copies.map(|(name, _)| name.clone()).collect())
                .await
                .map_err(|failure| copier.source.connections().excuse(failure))?;
            self.renewed_at = Some(started_at);
        }
        Ok(())
    }

    /// Makes the copies equal to Roster's instances. One that the source rejects doesn't hold up the others.
    pub(super) async fn update(&mut self, copier: &mut Copier<'_>) -> Result<(), Failure> {
        self.renew(copier).await?;
        let wanted = self.wanted(copier).await?;
        let is_outdated = |(name, (revision, _)): &(&String, &(Revision, String))| {
            self.remote
                .get(*name)
                .is_none_or(|it| ![Remote::Copy(*revision), Remote::Taken].contains(it))
        };
        let puts = Vec::from_iter(wanted.iter().filter(is_outdated).map(|(name, _)| name.clone()));
        let removals = Vec::from_iter(self.remote.keys().filter(|name| !wanted.contains_key(*name)).cloned());
        // Add first, so that a service whose instances are replaced is never empty.
        let put = self.write(copier, puts, &wanted).await;
        let removed = self.write(copier, removals, &wanted).await;
        self.retry_at = put.and(removed).is_err().then(|| Instant::now() + RETRY_INTERVAL);
        Ok(())
    }

    pub(super) async fn remove_all(&mut self, copier: &mut Copier<'_>) -> Result<(), Failure> {
        let names = self.remote.keys().cloned().collect();
        let result = match self.write(copier, names, &Wanted::new()).await {
            Ok(()) => copier.source.clean_up(self.id).await,
            failure => failure,
        };
        result.map_err(|failure| copier.source.connections().excuse(failure))
    }

    async fn wanted(&mut self, copier: &mut Copier<'_>) -> Result<Wanted, Failure> {
        let listed = copier
            .target
            .instances(all_services(&self.namespace))
            .await?
            .into_iter();
        let own = listed
            .filter(|it| !is_copy(it) && !is_node(it))
            .filter_map(|it| instance_from_proto(it).ok());
        let mut own = Vec::from_iter(own.filter(|it| is_visible(it) && !is_copied_key(copier, it)));
        // As in a mount, the latest of several instances with one name wins.
        own.sort_by_key(|it| it.mod_revision);
        let mut wanted = Wanted::new();
        own.retain(|it| it.is_serving() || copier.source.has_history());
        for instance in &own {
            for (name, content) in copier.source.render(self.id, instance, &copier.target.mounts) {
                if self.remote.get(&name) != Some(&Remote::Copy(instance.mod_revision)) {
                    self.warn_of_omissions(copier, instance);
                }
                wanted.insert(name, (instance.mod_revision, content));
            }
        }
        Ok(wanted)
    }

    fn warn_of_omissions(&mut self, copier: &mut Copier<'_>, instance: &Instance) {
        let Some(omitted) = copier.source.omissions(instance) else {
            return;
        };
        let warning = format!("warning: copying {} back without {omitted}", instance.key().service);
        if self.omissions.len() < OMISSIONS_PRINTED_MAX && self.omissions.insert(warning.clone()) {
            copier.progress.print(warning);
        }
    }

    /// Writes the names that are wanted, and removes the others. Returns the last failure.
    async fn write(&mut self, copier: &mut Copier<'_>, mut names: Vec<String>, wanted: &Wanted) -> Result<(), Failure> {
        names.sort_by_key(|name| self.remote.get(name) == Some(&Remote::Failed));
        let (id, source, mut outcome) = (self.id, &*copier.source, Ok(()));
        let write = async |name: &String| match wanted.get(name) {
            Some((revision, content)) if source.put_copy(id, name, content).await? => Ok(Some(Remote::Copy(*revision))),
            Some(_) => Ok(Some(Remote::Taken)),
            None => source.remove_copy(id, name).await.map(|()| None),
        };
        for batch in names.chunks(CONCURRENT_WRITES) {
            // The import may be interrupted while the writes are under way.
            let before = Vec::from_iter(
                batch
                    .iter()
                    .map(|name| self.remote.insert(name.clone(), Remote::Failed)),
            );
            let results = join_all(batch.iter().map(&write)).await;
            let is_down = results.iter().all(|it| matches!(it, Err(Failure::Unavailable(_))));
            for ((name, before), result) in batch.iter().zip(before).zip(results) {
                match result {
                    Ok(Some(remote)) => drop(self.remote.insert(name.clone(), remote)),
                    Ok(None) => drop(self.remote.remove(name)),
                    Err(failure) => {
                        if before != Some(Remote::Failed) && self.failure_count() <= FAILURES_PRINTED_MAX {
                            copier.progress.print(format!("not copied back: {name:?}: {failure}"));
                        }
                        outcome = Err(failure);
                    }
                }
            }
            if is_down {
                break;
            }
        }
        outcome
    }
}

/// Returns true if the instance is the import's copy of a key in a mount.
fn is_copied_key(copier: &Copier<'_>, instance: &Instance) -> bool {
    let lease = instance.lease_id().map_or(0, lease_to_etcd);
    let mut keys = copier
        .target
        .mounts
        .configured(Adapter::Etcd)
        .filter_map(|mount| mount.path_of(&instance.spec));
    keys.any(|key| {
        copier
            .journal
            .entry(Kind::Key, key.as_bytes())
            .is_some_and(|entry| entry.may_have_lease(lease))
    })
}
