//! Copies and compares keys.

use std::collections::{BTreeMap, BTreeSet};

use rand::seq::IteratorRandom as _;

use super::{
    copier::Copier,
    journal::Kind,
    report::Report,
    source::{Change, Snapshot},
    target::{PAGE_KEYS, Slot, Write, is_rejection, rejection_reason},
    verdict::{Current, Entry, Verdict, Version, decide, digest},
};
use crate::{
    cli::failure::Failure,
    model::{
        KeyRange,
        limits::{KEY_MAX_BYTES, TXN_OPERATIONS_MAX, VALUE_MAX_BYTES},
    },
    wire::etcd::KeyAttributes,
};

/// The size of a transaction with several keys. Its comparisons repeat the keys, and it must still fit into a request.
const BATCH_MAX_BYTES: usize = 768 << 10;
/// The number of times that a batch is read again because its keys have changed in Roster.
const ATTEMPTS_MAX: usize = 16;
/// The number of waiting changes that are tried again at a time.
const RETRIES_MAX: usize = 64;
/// The prefixes of Roster's own keys: the mount that shows all instances, and the sessions of agents.
const OWN_PREFIXES: [&[u8]; 2] = [b"/roster/", b"/consul/sessions/"];

impl Copier<'_> {
    /// Copies the keys of a snapshot, and deletes the earlier copies that it lacks.
    pub(super) async fn copy_keys(&mut self, snapshot: &Snapshot) -> Result<(), Failure> {
        self.waiting.clear();
        let deletions = self.deletions(snapshot);
        let outdated = snapshot
            .keys
            .iter()
            .filter(|key| self.overwrite || !self.is_copied(key));
        let changes = Vec::from_iter(deletions.iter().chain(outdated));
        let mut done = 0;
        for batch in batches(&changes) {
            self.copy_batch(batch).await?;
            done += batch.len();
            self.progress.update(format!("copied {done} of {} keys", changes.len()));
        }
        Ok(())
    }

    /// Copies changes in their order.
    pub(super) async fn copy_changes(&mut self, changes: &[Change]) -> Result<(), Failure> {
        let is_new = |change: &&Change| self.copied(change).unwrap_or_default().source_revision < change.revision;
        let changes = Vec::from_iter(changes.iter().filter(is_new));
        for batch in batches(&changes) {
            self.copy_batch(batch).await?;
        }
        Ok(())
    }

    /// Decides again on some of the changes that wait for a lease in Roster to end.
    pub(super) async fn retry_waiting(&mut self) -> Result<(), Failure> {
        let chosen = self.waiting.values().choose_multiple(&mut rand::rng(), RETRIES_MAX);
        let changes = Vec::from_iter(chosen.into_iter().cloned());
        for batch in batches(&Vec::from_iter(&changes)) {
            self.copy_batch(batch).await?;
        }
        Ok(())
    }

    /// Returns true if the snapshot has an older version of a key than has been copied.
    pub(super) fn would_revert(&self, snapshot: &Snapshot) -> bool {
        let is_older = |change: &Change| change.revision < self.copied(change).unwrap_or_default().source_revision;
        snapshot.keys.iter().any(is_older)
    }

    /// Returns true if the snapshot lacks keys or instances that have been copied.
    pub(super) fn would_delete(&self, snapshot: &Snapshot) -> bool {
        let instances = snapshot.instances.len() + snapshot.permanent_instances.len();
        !self.deletions(snapshot).is_empty() || self.journal.entries(Kind::Instance).count() > instances
    }

    pub(super) async fn compare_keys(&mut self, snapshot: &Snapshot, report: &mut Report) -> Result<(), Failure> {
        for (key, reason) in &snapshot.invalid_keys {
            report.add(Kind::Key, key.as_bytes(), Verdict::Rejected, reason);
        }
        let deletions = self.deletions(snapshot);
        let changes = Vec::from_iter(deletions.iter().chain(&snapshot.keys));
        let mut done = 0;
        for batch in batches(&changes) {
            let mut valid = Vec::new();
            for change in batch {
                match self.violation(change) {
                    Some(reason) => report.add(Kind::Key, &change.key, Verdict::Rejected, &reason),
                    None => valid.push(*change),
                }
            }
            for (Write { change, slot }, verdict) in self.plan_keys(&valid).await? {
                let has_expired = match change.lease() {
                    Some(id) if slot.kv.is_none() => self.leases.read_source(id).await?.is_none(),
                    _ => false,
                };
                if !has_expired && verdict != Verdict::Extra {
                    self.add_to(report, Kind::Key, &change.key, verdict);
                }
            }
            done += batch.len();
            self.progress
                .update(format!("compared {done} of {} keys", changes.len()));
        }
        Ok(())
    }

    /// Returns a deletion for each stored key under `prefix` that neither the source nor the import has written.
    pub(super) async fn extra_keys(&self, snapshot: &Snapshot, prefix: &[u8]) -> Result<Vec<Change>, Failure> {
        let mut pages = self.target.list(&KeyRange::with_prefix(prefix));
        let mut unknown = Vec::new();
        while let Some(page) = pages.next(PAGE_KEYS).await? {
            let keys = page.kvs.iter().map(|kv| &kv.key).filter(|key| {
                !snapshot.has_key(key) && !is_rosters_own(key) && self.journal.entry(Kind::Key, key).is_none()
            });
            unknown.extend(keys.map(|key| deletion(key, snapshot)));
        }
        let mut extra = Vec::new();
        for batch in batches(&Vec::from_iter(&unknown)) {
            let slots = batch.iter().zip(self.target.read(batch).await?);
            extra.extend(
                slots
                    .filter(|(_, slot)| !slot.is_mounted)
                    .map(|(change, _)| (*change).clone()),
            );
        }
        Ok(extra)
    }

    /// Deletes keys, whoever has written them. A key that changes meanwhile is left for the comparison to report.
    pub(super) async fn prune(&mut self, deletions: &[Change]) -> Result<(), Failure> {
        for batch in batches(&Vec::from_iter(deletions)) {
            let slots = batch.iter().zip(self.target.read(batch).await?);
            self.write_keys(&Vec::from_iter(slots.map(|(change, slot)| Write { change, slot })))
                .await?;
        }
        Ok(())
    }

    async fn copy_batch(&mut self, batch: &[&Change]) -> Result<(), Failure> {
        self.leases
            .copy(
                batch.iter().filter_map(|change| change.lease()),
                &mut self.journal,
                self.overwrite,
            )
            .await?;
        let mut valid = Vec::new();
        for change in batch {
            match self.violation(change) {
                Some(reason) => self.skip(Kind::Key, &change.key, Verdict::Rejected, &reason),
                None => valid.push(*change),
            }
        }
        for _ in 0..ATTEMPTS_MAX {
            let mut writes = Vec::new();
            for (write, verdict) in self.plan_keys(&valid).await? {
                match verdict {
                    Verdict::Conflict => self.skip(Kind::Key, &write.change.key, verdict, ""),
                    _ if verdict.is_write() => writes.push(write),
                    _ => {}
                }
            }
            if self.write_keys(&writes).await? {
                return self.journal.flush();
            }
        }
        Err(Failure::Unavailable(
            "another client keeps writing the same keys in Roster".into(),
        ))
    }

    /// Reads the keys in Roster, and decides on each.
    async fn plan_keys<'c>(&mut self, changes: &[&'c Change]) -> Result<Vec<(Write<'c>, Verdict)>, Failure> {
        let mut plan = Vec::new();
        let mut expired = BTreeMap::new();
        for (change, slot) in changes.iter().zip(self.target.read(changes).await?) {
            let current = current(&slot);
            // After the loss of the journal, an earlier copy must not pass for Roster's own, and be copied back.
            if self.copies_back
                && slot.is_mounted
                && self.journal.entry(Kind::Key, &change.key).is_none()
                && let Some(copy) = current.filter(|it| Some(it.lease) == change.lease())
            {
                self.journal.set(
                    Kind::Key,
                    &change.key,
                    version(change).map(|it| Entry::confirmed(it, copy.revision)),
                );
            }
            let entry = self.journal.resolve(Kind::Key, &change.key, current);
            let mut verdict = decide(version(change), current, entry, self.overwrite);
            if matches!(verdict, Verdict::Conflict | Verdict::Newer) && self.source.is_bookkeeping(&change.key) {
                verdict = Verdict::Moved;
            }
            let write = Write { change, slot };
            self.waiting.remove(&change.key);
            if self.source.has_history() {
                verdict = self.protect_moved(&write, verdict, &mut expired).await?;
            }
            if matches!(verdict, Verdict::Absent | Verdict::Extra) {
                self.journal.set(Kind::Key, &change.key, None);
            } else if verdict == Verdict::Conflict && change.lease().is_some() {
                self.waiting.insert(change.key.clone(), (*change).clone());
            }
            plan.push((write, verdict));
        }
        Ok(plan)
    }

    /// Makes the writes in their order, and skips those that Roster rejects. Returns false if a key has changed since
    /// it was read, which may be due to an earlier attempt of the same write.
    async fn write_keys(&mut self, writes: &[Write<'_>]) -> Result<bool, Failure> {
        let mut parts = Vec::from_iter(writes.chunk_by(|a, b| !a.slot.is_mounted && !b.slot.is_mounted).rev());
        while let Some(part) = parts.pop() {
            let mut announced = Vec::new();
            for Write { change, .. } in part {
                let version = version(change);
                announced.push((
                    &change.key,
                    version,
                    self.journal.entry(Kind::Key, &change.key).cloned(),
                ));
                self.journal
                    .announce(Kind::Key, &change.key, version.unwrap_or(Version::DELETED));
            }
            self.journal.flush()?;
            match self.target.write(part).await {
                Ok(None) => return Ok(false),
                Ok(Some(revision)) => {
                    for (key, version, _) in announced {
                        self.journal
                            .set(Kind::Key, key, version.map(|it| Entry::confirmed(it, revision)));
                        self.count_write(Kind::Key, key);
                    }
                }
                Err(error) if is_rejection(&error) => {
                    for (key, _, previous) in announced {
                        self.journal.set(Kind::Key, key, previous);
                    }
                    match part.split_at(part.len() / 2) {
                        ([], [only]) => self.skip(
                            Kind::Key,
                            &only.change.key,
                            Verdict::Rejected,
                            &rejection_reason(&error),
                        ),
                        (first, second) => parts.extend([second, first]),
                    }
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(true)
    }

    /// Returns the reason why Roster would reject a change, as far as that is known without trying.
    fn violation(&self, change: &Change) -> Option<String> {
        if change.key.len() > KEY_MAX_BYTES {
            return Some(format!("the key exceeds {KEY_MAX_BYTES} bytes"));
        }
        if change.content.as_ref()?.value.len() > VALUE_MAX_BYTES {
            return Some(format!("the value exceeds {VALUE_MAX_BYTES} bytes"));
        }
        self.leases.rejection(change.lease()?)
    }

    fn deletions(&self, snapshot: &Snapshot) -> Vec<Change> {
        let deleted = self
            .journal
            .entries(Kind::Key)
            .filter(|(key, _)| !snapshot.has_key(key));
        deleted.map(|(key, _)| deletion(key, snapshot)).collect()
    }

    fn copied(&self, change: &Change) -> Option<Version> {
        self.journal.entry(Kind::Key, &change.key)?.copied
    }

    fn is_copied(&self, change: &Change) -> bool {
        let Some(entry) = self.journal.entry(Kind::Key, &change.key) else {
            return false;
        };
        version(change).is_some_and(|version| entry.is_settled_at(version))
    }
}

/// Splits changes into transactions, in which no key occurs twice. A revision is only split if it is too large for one.
fn batches<'a, 'c>(mut changes: &'a [&'c Change]) -> Vec<&'a [&'c Change]> {
    let mut batches = Vec::new();
    while !changes.is_empty() {
        let mut keys = BTreeSet::new();
        let mut bytes = 0;
        let fitting = changes.iter().take(TXN_OPERATIONS_MAX).take_while(|change| {
            bytes += change.size_bytes();
            bytes <= BATCH_MAX_BYTES && keys.insert(&change.key)
        });
        let mut count = fitting.count().max(1);
        if let Some(next) = changes.get(count)
            && let Some(last) = changes[..count].iter().rposition(|it| it.revision != next.revision)
        {
            count = last + 1;
        }
        batches.push(&changes[..count]);
        changes = &changes[count..];
    }
    batches
}

fn is_rosters_own(key: &[u8]) -> bool {
    OWN_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

fn deletion(key: &[u8], snapshot: &Snapshot) -> Change {
    Change {
        key: key.into(),
        revision: snapshot.revision,
        content: None,
    }
}

fn version(change: &Change) -> Option<Version> {
    change.content.as_ref().map(|content| Version {
        digest: value_digest(&content.value, content.attributes.as_ref()),
        source_revision: change.revision,
        lease: content.lease,
    })
}

pub(super) fn current(slot: &Slot) -> Option<Current> {
    slot.kv.as_ref().map(|kv| Current {
        digest: value_digest(&kv.value, kv.attributes.as_ref()),
        revision: kv.mod_revision,
        lease: kv.lease,
        is_rendered: slot.is_mounted,
    })
}

fn value_digest(value: &[u8], attributes: Option<&KeyAttributes>) -> u64 {
    digest(&[&attributes.map_or(0, |it| it.flags).to_be_bytes(), value])
}
