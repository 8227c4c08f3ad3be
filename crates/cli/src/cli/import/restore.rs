//! Corrects the journal after Roster has been restored from a backup (ADR 61).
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
    target::all_services,
    verdict::{Entry, Version},
};
use crate::{cli::failure::Failure, model::limits::TXN_OPERATIONS_MAX};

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
            return self.journal.finish_restore();
        }
        self.progress
            .print("Roster has been restored from a backup; looking for the copies that it has lost".into());
        self.review_keys(&written).await?;
        if let Some(namespace) = namespace {
            self.review_instances(namespace).await?;
        }
        self.journal.finish_restore()
    }

    /// Takes each key with the revision of the import's last write to it.
    async fn review_keys(&mut self, written: &[Change]) -> Result<(), Failure> {
        let (mut missing, mut latest_in_backup) = (Vec::new(), 0);
        for batch in Vec::from_iter(written).chunks(TXN_OPERATIONS_MAX) {
            for (write, slot) in batch.iter().zip(self.target.read(batch).await?) {
                let Some(found) = current(&slot) else {
                    missing.push(*write);
                    continue;
                };
                if found.revision > write.revision {
                    continue;
                }
                latest_in_backup = latest_in_backup.max(found.revision);
                if !self
                    .journal
                    .entry(Kind::Key, &write.key)
                    .is_some_and(|it| it.owns(&found))
                {
                    let outdated = Version {
                        digest: found.digest,
                        source_revision: 0,
                        lease: found.lease,
                    };
                    let entry = Entry::confirmed(outdated, found.revision);
                    self.journal.set(Kind::Key, &write.key, Some(entry));
                }
            }
        }
        // The earlier ones were written before the backup, so a program that has moved has deleted them.
        for lost in missing.into_iter().filter(|it| it.revision > latest_in_backup) {
            self.journal.set(Kind::Key, &lost.key, None);
        }
        Ok(())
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
