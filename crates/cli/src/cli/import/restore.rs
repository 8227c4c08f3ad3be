//! Corrects the journal after Roster has been restored from a backup (docs/design/other-registries.md).
//!
//! The backup may lack the import's later writes. A restore keeps the revisions of keys, and later writes get higher ones
//! than any in the old cluster. So a key below the revision in its entry has lost a write of the import.

use std::collections::BTreeSet;

use super::{
    copier::Copier,
    instances::{is_copy, name_of, version},
    journal::Kind,
    keys::current,
    source::Change,
    target::{PAGE_KEYS, all_services},
    verdict::{Current, Entry, Version},
};
use crate::{
    cli::failure::Failure,
    model::{KeyRange, limits::TXN_OPERATIONS_MAX},
};

/// The revisions of a restored cluster start at least this far above the import's last write.
const SKIP_MIN: i64 = 100_000_000;

impl Copier<'_> {
    /// Makes the journal describe the restored cluster, so that the next copy writes what the backup lacks.
    pub(super) async fn review_restore(&mut self, namespace: Option<&str>) -> Result<(), Failure> {
        if !self.journal.is_restored() {
            return Ok(());
        }
        let copies = self.journal.entries(Kind::Key).filter(|(_, it)| it.copied.is_some());
        let written = copies.map(|(key, entry)| (key, entry.revision));
        let written = written.chain(self.journal.removals(Kind::Key));
        let written = Vec::from_iter(written.map(|(key, revision)| Change {
            key: key.clone(),
            revision,
            content: None,
        }));
        let revision = self.target.revision().await?;
        // The journal is that of a restored copy of this cluster, for example one for testing.
        if written.iter().any(|it| it.revision > revision) {
            self.journal.clear()?;
            return self.journal.finish_restore(revision);
        }
        self.progress
            .print("Roster has been restored from a backup; looking for the copies that it has lost".into());
        self.review_keys(&written).await?;
        if let Some(namespace) = namespace {
            self.review_instances(namespace).await?;
        }
        self.journal.finish_restore(revision)
    }

    /// Takes each key with the revision of the import's last write to it.
    async fn review_keys(&mut self, written: &[Change]) -> Result<(), Failure> {
        let mut missing = Vec::new();
        for batch in Vec::from_iter(written).chunks(TXN_OPERATIONS_MAX) {
            for (write, slot) in batch.iter().zip(self.target.read(batch).await?) {
                let found = current(&slot);
                let last_own = self.last_write_in_history(write, found.map(|it| it.revision));
                let entry = Entry::confirmed(Version::default(), last_own);
                self.journal.set(Kind::BeforeRestore, &write.key, Some(entry));
                match found {
                    None => missing.push(*write),
                    Some(found) if found.revision <= last_own => self.reclaim(&write.key, found),
                    Some(_) => {}
                }
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        let last_write = written.iter().map(|it| it.revision).max().unwrap_or(0);
        let latest_in_backup = self.latest_revision_below(last_write.saturating_add(SKIP_MIN)).await?;
        // The earlier ones were written before the backup, so a program that has moved has deleted them.
        for lost in missing.into_iter().filter(|it| it.revision > latest_in_backup) {
            self.journal.set(Kind::Key, &lost.key, None);
        }
        Ok(())
    }

    /// Returns the revision up to which the import's writes have replaced a key. If the backup is from before an earlier
    /// restore, the writes since that restore belong to another history, and have replaced nothing in this one.
    fn last_write_in_history(&self, write: &Change, found: Option<i64>) -> i64 {
        let restored_at = self.journal.restored_at();
        if found.is_some_and(|found| found <= restored_at) && restored_at < write.revision {
            let earlier = self.journal.entry(Kind::BeforeRestore, &write.key);
            return earlier.map_or(0, |it| it.revision);
        }
        write.revision
    }

    /// Makes a key the import's own, so that the next copy updates or deletes it.
    fn reclaim(&mut self, key: &[u8], found: Current) {
        match self.journal.entry(Kind::Key, key) {
            Some(entry) if entry.owns(&found) => return,
            None if found.lease != 0 => self.leases.note_deletion(found.lease),
            _ => {}
        }
        let outdated = Version {
            digest: found.digest,
            source_revision: 0,
            lease: found.lease,
        };
        self.journal
            .set(Kind::Key, key, Some(Entry::confirmed(outdated, found.revision)));
    }

    async fn latest_revision_below(&self, limit: i64) -> Result<i64, Failure> {
        let (mut pages, mut latest) = (self.target.list(&KeyRange::with_prefix(b"")), 0);
        while let Some(page) = pages.next(PAGE_KEYS).await? {
            let revisions = page.kvs.iter().map(|kv| kv.mod_revision);
            latest = revisions.filter(|it| *it < limit).fold(latest, i64::max);
        }
        Ok(latest)
    }

    async fn review_instances(&mut self, namespace: &str) -> Result<(), Failure> {
        let copied = self.journal.entries(Kind::Instance).map(|(name, _)| name);
        let removed = self.journal.removals(Kind::Instance).map(|(name, _)| name);
        let written = BTreeSet::from_iter(copied.chain(removed).cloned());
        for instance in self.target.instances(all_services(namespace)).await? {
            let name = name_of(&instance);
            if is_copy(&instance) && written.contains(&name) {
                let entry = Entry::confirmed(version(&instance), 0);
                self.journal.set(Kind::Instance, &name, Some(entry));
            }
        }
        Ok(())
    }
}
