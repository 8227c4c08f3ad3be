//! Protects the keys of programs that have moved from what still happens at the source.
//!
//! The journal only knows who wrote a key last. A program that keeps its lease owns its keys without writing them.

use std::collections::BTreeMap;

use super::{
    copier::Copier,
    journal::Kind,
    target::Write,
    verdict::{Entry, Verdict},
};
use crate::cli::failure::Failure;

impl Copier<'_> {
    /// Corrects a verdict. `expired` caches which of the source's leases may have expired.
    pub(super) async fn protect_moved(
        &mut self,
        write: &Write<'_>,
        verdict: Verdict,
        expired: &mut BTreeMap<i64, bool>,
    ) -> Result<Verdict, Failure> {
        let Write { change, slot } = write;
        if verdict == Verdict::Create && !self.overwrite && self.would_overtake_holder(write).await? {
            return Ok(Verdict::Conflict);
        }
        let mut entry = self.journal.entry(Kind::Key, &change.key).cloned().unwrap_or_default();
        let Some(copied) = entry.copied else { return Ok(verdict) };
        let is_deletion = change.content.is_none();
        if !is_deletion && (self.overwrite || change.lease().unwrap_or(0) == copied.lease || !verdict.is_write()) {
            return Ok(verdict);
        }
        let leases = match &slot.kv {
            None if slot.is_mounted => self.target.leases_at(&change.key).await?,
            kv => Vec::from_iter(kv.as_ref().map(|kv| kv.lease)),
        };
        if leases.is_empty() {
            return Ok(verdict);
        }
        let has_new_lease = !self.overwrite && leases.iter().any(|lease| ![0, copied.lease].contains(lease));
        // Without a lease, an owner only shows by writing its instance.
        if self.copies_back && slot.is_mounted && copied.lease == 0 && verdict == Verdict::Conflict {
            entry.has_moved = true;
            self.journal.set(Kind::Key, &change.key, Some(entry.clone()));
        }
        if entry.has_moved || has_new_lease {
            return Ok(if is_deletion { Verdict::Moved } else { Verdict::Conflict });
        }
        if !self.may_have_expired(copied.lease, expired).await? {
            let is_hidden_copy = verdict == Verdict::Absent && leases == [copied.lease];
            return Ok(if is_hidden_copy { Verdict::Delete } else { verdict });
        }
        let has_moved = self.leases.has_moved(copied.lease).await?;
        entry.has_moved = has_moved;
        self.journal.set(Kind::Key, &change.key, Some(entry));
        if is_deletion && !has_moved {
            self.waiting.insert(change.key.clone(), (*change).clone());
        }
        Ok(match verdict {
            _ if is_deletion => Verdict::Moved,
            // An instance that has restarted at the source must not wait for its old copy to expire.
            _ if slot.is_mounted && !has_moved => verdict,
            _ => Verdict::Conflict,
        })
    }

    async fn may_have_expired(&self, lease: i64, cache: &mut BTreeMap<i64, bool>) -> Result<bool, Failure> {
        if let Some(known) = cache.get(&lease) {
            return Ok(*known);
        }
        let result = lease != 0 && self.leases.may_have_expired(lease).await?;
        cache.insert(lease, result);
        Ok(result)
    }

    /// Returns true for a contender of a lock or an election whose age would put it ahead of the holder in Roster.
    async fn would_overtake_holder(&self, Write { change, slot }: &Write<'_>) -> Result<bool, Failure> {
        let queue = change
            .lease()
            .and_then(|id| change.key.strip_suffix(format!("{id:x}").as_bytes()));
        let Some(queue) = queue.filter(|prefix| prefix.ends_with(b"/") && !slot.is_mounted) else {
            return Ok(false);
        };
        let created = change
            .content
            .as_ref()
            .and_then(|it| it.origin)
            .unwrap_or_default()
            .create_revision;
        Ok(self.target.oldest(queue).await?.is_some_and(|holder| {
            // A session uses the same key each time that it locks.
            let is_copy = |entry: &Entry| entry.revision == holder.mod_revision;
            holder.lease != 0
                && holder.create_revision > created
                && !self.journal.entry(Kind::Key, &holder.key).is_some_and(is_copy)
        }))
    }
}
