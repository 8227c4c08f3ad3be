//! The file in which an import records its own writes, so that a later run can tell them from those of others.
//!
//! The file has one line of text that names the import, and then length-delimited records. A write is recorded before
//! it is sent, and again when it is applied. Appends aren't synced: a record that a power cut loses makes an own write
//! look like somebody else's, which the import reports and leaves alone.

mod location;
#[cfg(test)]
mod tests;

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    fs::{self, File, TryLockError},
    io::{self, BufReader, Read as _, Write as _},
    mem,
    path::{self, Path, PathBuf},
    time::UNIX_EPOCH,
};

use prost::{Enumeration, Message};
use tempfile::NamedTempFile;

pub(super) use self::location::Location;
use super::{
    subject::Subject,
    verdict::{Current, Entry, Version},
};
use crate::cli::failure::Failure;

/// The number of removals that a rewrite keeps.
const REMOVALS_MAX: usize = 100_000;
/// The file is rewritten when it has doubled, and grown by this much more.
const GROWTH_BYTES: usize = 4 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Enumeration)]
pub(super) enum Kind {
    Key = 0,
    Instance = 1,
    Lease = 2,
    /// The source's entry of an instance whose program has moved to Roster.
    LeftBehind = 3,
    /// The revision of the import's last write to a key before the latest restore.
    BeforeRestore = 4,
}

/// The trace of a copy that is gone. A restore of Roster may bring it back.
#[derive(Clone, Copy, Message)]
struct Removal {
    /// The last [`Entry::revision`].
    #[prost(int64, tag = "1")]
    revision: i64,
    #[prost(uint64, tag = "2")]
    at_unix_ms: u64,
    #[prost(bool, tag = "3")]
    has_lease: bool,
}

impl Removal {
    /// Returns `None` if nothing was copied, and for a key that its lease has taken along. Its owner may have moved.
    fn of(entry: &Entry) -> Option<Self> {
        let has_lease = entry.copied?.lease != 0;
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        (!has_lease || entry.is_being_deleted()).then(|| Self {
            revision: entry.revision,
            at_unix_ms: now.as_millis().try_into().unwrap_or(u64::MAX),
            has_lease,
        })
    }
}

/// Sets the position, the deadlines or what is known of restores, or else sets or removes an entry.
#[derive(Message)]
struct Record {
    #[prost(enumeration = "Kind", tag = "1")]
    kind: i32,
    #[prost(bytes = "vec", tag = "2")]
    name: Vec<u8>,
    #[prost(message, optional, tag = "3")]
    entry: Option<Entry>,
    #[prost(int64, optional, tag = "4")]
    position: Option<i64>,
    #[prost(btree_map = "int64, uint64", tag = "5")]
    deadlines: BTreeMap<i64, u64>,
    #[prost(message, optional, tag = "6")]
    removal: Option<Removal>,
    #[prost(fixed64, repeated, tag = "7")]
    earlier_clusters: Vec<u64>,
    #[prost(bool, optional, tag = "8")]
    is_restored: Option<bool>,
    #[prost(int64, optional, tag = "9")]
    restored_at: Option<i64>,
    /// Unlike `deadlines`, these are added to the known ones.
    #[prost(btree_map = "int64, uint64", tag = "10")]
    new_deadlines: BTreeMap<i64, u64>,
}

#[derive(Default)]
pub(super) struct Journal {
    path: PathBuf,
    subject: Subject,
    /// `None` in a dry run.
    file: Option<File>,
    lock: Option<File>,
    unwritten: Vec<u8>,
    bytes_until_rewrite: usize,
    entries: BTreeMap<Kind, BTreeMap<Vec<u8>, Entry>>,
    removals: BTreeMap<(Kind, Vec<u8>), Removal>,
    position: i64,
    deadlines: BTreeMap<i64, u64>,
    /// The ids that Roster's cluster had before its restores.
    earlier_clusters: Vec<u64>,
    is_restored: bool,
    restored_at: i64,
}

impl Journal {
    /// Opens or creates the journal of the import that `subject` describes.
    pub(super) fn open(location: Location, subject: Subject, is_read_only: bool) -> Result<Self, Failure> {
        let mut journal = Self {
            path: location.path,
            subject,
            ..Self::default()
        };
        let predecessor = location.predecessor.as_deref();
        let result = if is_read_only {
            journal.load(predecessor)
        } else {
            journal.lock_and_load(predecessor)
        };
        result.map_err(|error| journal.failure(&error))?;
        Ok(journal)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn earlier_clusters(&self) -> &[u64] {
        &self.earlier_clusters
    }

    /// Returns true while the entries describe the cluster from before a restore.
    pub(super) fn is_restored(&self) -> bool {
        self.is_restored
    }

    /// Returns the revision of the cluster when the import noticed its latest restore, or 0.
    pub(super) fn restored_at(&self) -> i64 {
        self.restored_at
    }

    pub(super) fn finish_restore(&mut self, revision: i64) -> Result<(), Failure> {
        self.append(Record {
            restored_at: Some(revision),
            is_restored: Some(false),
            ..Record::default()
        });
        self.flush()
    }

    /// Returns the names of the copies that are gone, each with its last revision.
    pub(super) fn removals(&self, kind: Kind) -> impl Iterator<Item = (&Vec<u8>, i64)> {
        let of_kind = self.removals.iter().filter(move |((own, _), _)| *own == kind);
        of_kind.map(|((_, name), removal)| (name, removal.revision))
    }

    /// Forgets all writes, as if the file had been lost.
    pub(super) fn clear(&mut self) -> Result<(), Failure> {
        (self.entries, self.removals, self.position) = Default::default();
        self.unwritten.clear();
        let result = if self.file.is_some() { self.rewrite() } else { Ok(()) };
        result.map_err(|error| self.failure(&error))
    }

    /// Returns the revision of the source up to which all changes were copied, or 0.
    pub(super) fn position(&self) -> i64 {
        self.position
    }

    pub(super) fn save_position(&mut self, revision: i64) -> Result<(), Failure> {
        if revision != self.position {
            self.append(Record {
                position: Some(revision),
                ..Record::default()
            });
        }
        self.flush()
    }

    /// Returns, for the source's leases, the Unix time in seconds before which they can't expire.
    pub(super) fn deadlines(&self) -> &BTreeMap<i64, u64> {
        &self.deadlines
    }

    pub(super) fn set_deadlines(&mut self, deadlines: BTreeMap<i64, u64>) {
        if !deadlines.is_empty() {
            self.append(Record {
                deadlines,
                ..Record::default()
            });
        }
    }

    pub(super) fn add_deadlines(&mut self, new_deadlines: BTreeMap<i64, u64>) {
        if !new_deadlines.is_empty() {
            self.append(Record {
                new_deadlines,
                ..Record::default()
            });
        }
    }

    pub(super) fn entries(&self, kind: Kind) -> impl Iterator<Item = (&Vec<u8>, &Entry)> {
        self.entries.get(&kind).into_iter().flatten()
    }

    pub(super) fn entry(&self, kind: Kind, name: &[u8]) -> Option<&Entry> {
        self.entries.get(&kind)?.get(name)
    }

    /// Returns an entry, after confirming the pending write that `current` shows.
    pub(super) fn resolve(&mut self, kind: Kind, name: &[u8], current: Option<Current>) -> Option<&Entry> {
        if let Some(current) = current
            && let Some(entry) = self.entry(kind, name)?.resolve(&current)
        {
            self.set(kind, name, Some(entry));
        }
        self.entry(kind, name)
    }

    /// Records a write. The caller must flush the journal before it sends the write.
    pub(super) fn announce(&mut self, kind: Kind, name: &[u8], version: Version) {
        let mut entry = self.entry(kind, name).cloned().unwrap_or_default();
        entry.add_pending(version);
        self.set(kind, name, Some(entry));
    }

    pub(super) fn set(&mut self, kind: Kind, name: &[u8], entry: Option<Entry>) {
        let previous = self.entry(kind, name);
        if previous == entry.as_ref() {
            return;
        }
        let is_removal = entry.is_none() && matches!(kind, Kind::Key | Kind::Instance);
        let removal = previous.filter(|_| is_removal).and_then(Removal::of);
        self.append(Record {
            removal,
            ..entry_record(kind, name, entry)
        });
    }

    pub(super) fn flush(&mut self) -> Result<(), Failure> {
        let result = match &mut self.file {
            None => Ok(()),
            Some(_) if self.unwritten.len() > self.bytes_until_rewrite => self.rewrite(),
            Some(file) => {
                self.bytes_until_rewrite -= self.unwritten.len();
                file.write_all(&self.unwritten)
            }
        };
        self.unwritten.clear();
        result.map_err(|error| self.failure(&error))
    }

    fn append(&mut self, record: Record) {
        self.unwritten.append(&mut record.encode_length_delimited_to_vec());
        self.apply(record);
    }

    fn apply(&mut self, record: Record) {
        let kind = record.kind();
        if let Some(removal) = record.removal {
            self.removals.insert((kind, record.name.clone()), removal);
        } else if !self.removals.is_empty() && record.entry.as_ref().is_some_and(|it| it.copied.is_some()) {
            self.removals.remove(&(kind, record.name.clone()));
        }
        self.earlier_clusters.extend(record.earlier_clusters);
        self.restored_at = record.restored_at.unwrap_or(self.restored_at);
        self.is_restored = record.is_restored.unwrap_or(self.is_restored);
        let entries = self.entries.entry(kind).or_default();
        match record.entry {
            Some(entry) => entries.insert(record.name, entry),
            None => entries.remove(&record.name),
        };
        self.position = record.position.unwrap_or(self.position);
        if !record.deadlines.is_empty() {
            self.deadlines = record.deadlines;
        }
        self.deadlines.extend(record.new_deadlines);
    }

    fn lock_and_load(&mut self, predecessor: Option<&Path>) -> io::Result<()> {
        self.path = fs::canonicalize(&self.path).or_else(|_| path::absolute(&self.path))?;
        // A rewrite would replace a device or a pipe.
        if self.path.exists() && !self.path.is_file() {
            return Err(io::Error::other("it is not a regular file"));
        }
        fs::create_dir_all(self.directory())?;
        let lock = File::options()
            .create(true)
            .append(true)
            .open(self.path.with_added_extension("lock"))?;
        match lock.try_lock() {
            Err(TryLockError::WouldBlock) => return Err(io::Error::other("another import is using it")),
            result => result?,
        }
        self.lock = Some(lock);
        self.load(predecessor)?;
        self.rewrite()
    }

    fn load(&mut self, predecessor: Option<&Path>) -> io::Result<()> {
        let mut file = match File::open(predecessor.unwrap_or(&self.path)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            result => BufReader::new(result?),
        };
        let Some(subject) = location::read_header(&mut file)? else {
            return Ok(());
        };
        if !subject.is_related_to(&self.subject) {
            return Err(io::Error::other(format!("it belongs to the import of {subject}")));
        }
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        let mut rest = bytes.as_slice();
        // The last record is incomplete if the process was killed while writing it.
        while let Ok(record) = Record::decode_length_delimited(&mut rest) {
            self.apply(record);
        }
        if subject != self.subject {
            self.earlier_clusters.push(subject.cluster_id);
            self.is_restored = true;
        }
        if self.is_restored {
            // A lease that the backup lacks would pass for one that its owner has revoked.
            self.entries.remove(&Kind::Lease);
            self.deadlines.clear();
        }
        Ok(())
    }

    /// Replaces the file with one that has only the current records.
    fn rewrite(&mut self) -> io::Result<()> {
        let mut bytes = location::header(&self.subject).into_bytes();
        self.forget_old_removals();
        for ((kind, name), removal) in &self.removals {
            let record = Record {
                removal: Some(*removal),
                ..entry_record(*kind, name, None)
            };
            record.encode_length_delimited(&mut bytes)?;
        }
        for (kind, entries) in &self.entries {
            for (name, entry) in entries {
                entry_record(*kind, name, Some(entry.clone())).encode_length_delimited(&mut bytes)?;
            }
        }
        let last = Record {
            position: Some(self.position),
            deadlines: self.deadlines.clone(),
            earlier_clusters: self.earlier_clusters.clone(),
            is_restored: Some(self.is_restored),
            restored_at: Some(self.restored_at),
            ..Record::default()
        };
        last.encode_length_delimited(&mut bytes)?;
        let mut file = NamedTempFile::new_in(self.directory())?;
        file.write_all(&bytes)?;
        file.as_file().sync_data()?;
        self.file = Some(file.persist(&self.path)?);
        self.bytes_until_rewrite = bytes.len() + GROWTH_BYTES;
        Ok(())
    }

    fn forget_old_removals(&mut self) {
        let mut removals = Vec::from_iter(mem::take(&mut self.removals));
        // A key with a lease matters least, because it would expire.
        removals.sort_by_key(|(_, removal)| (removal.has_lease, Reverse(removal.at_unix_ms)));
        self.removals = removals.into_iter().take(REMOVALS_MAX).collect();
    }

    fn directory(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    fn failure(&self, error: &io::Error) -> Failure {
        Failure::Other(format!("cannot use --journal {}: {error}", self.path.display()))
    }
}

fn entry_record(kind: Kind, name: &[u8], entry: Option<Entry>) -> Record {
    Record {
        kind: kind.into(),
        name: name.into(),
        entry,
        ..Record::default()
    }
}
