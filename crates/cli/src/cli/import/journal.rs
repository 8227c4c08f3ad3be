//! The file in which an import records its own writes, so that a later run can tell them from those of others.
//!
//! The file has one line of text that names the import, and then length-delimited records. A write is recorded before
//! it is sent, and again when it is applied. Appends aren't synced: a record that a power cut loses makes an own write
//! look like somebody else's, which the import reports and leaves alone.

use std::{
    collections::BTreeMap,
    env,
    fs::{self, File, TryLockError},
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    path::{self, Path, PathBuf},
};

use prost::{Enumeration, Message};
use tempfile::NamedTempFile;

use super::verdict::{Current, Entry, Version, digest};
use crate::cli::failure::Failure;

const MAGIC: &str = "roster import journal 1: ";
const HEADER_MAX_BYTES: u64 = 1 << 20;
/// The file is rewritten when it has doubled, and grown by this much more.
const GROWTH_BYTES: usize = 4 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Enumeration)]
pub(super) enum Kind {
    Key = 0,
    Instance = 1,
    Lease = 2,
    /// The source's entry of an instance whose program has moved to Roster.
    LeftBehind = 3,
}

/// Sets the position or the deadlines, or else sets or removes an entry.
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
}

#[derive(Default)]
pub(super) struct Journal {
    path: PathBuf,
    header: String,
    /// `None` in a dry run.
    file: Option<File>,
    lock: Option<File>,
    unwritten: Vec<u8>,
    bytes_until_rewrite: usize,
    entries: BTreeMap<Kind, BTreeMap<Vec<u8>, Entry>>,
    position: i64,
    deadlines: BTreeMap<i64, u64>,
}

/// Returns the path of the journal for an import. It depends on the URLs, because names of clusters aren't unique.
pub(super) fn default_path(subject: &str, urls: &str) -> Result<PathBuf, Failure> {
    let configured = env::var_os("XDG_STATE_HOME")
        .map(PathBuf::from)
        .filter(|it| it.is_absolute());
    let directory = configured.or_else(|| Some(env::home_dir()?.join(".local/state")));
    let directory = directory.ok_or_else(|| Failure::Usage("there is no home directory: pass --journal".into()))?;
    Ok(directory.join(format!(
        "roster/import-{:016x}",
        digest(&[subject.as_bytes(), urls.as_bytes()])
    )))
}

impl Journal {
    /// Opens or creates the journal of the import that `subject` describes.
    pub(super) fn open(path: PathBuf, subject: &str, is_read_only: bool) -> Result<Self, Failure> {
        let mut journal = Self {
            path,
            header: format!("{MAGIC}{subject}\n"),
            ..Self::default()
        };
        let result = if is_read_only {
            journal.load()
        } else {
            journal.lock_and_load()
        };
        result.map_err(|error| journal.failure(&error))?;
        Ok(journal)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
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
        if self.entry(kind, name) != entry.as_ref() {
            self.append(entry_record(kind, name, entry));
        }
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
        let entries = self.entries.entry(record.kind()).or_default();
        match record.entry {
            Some(entry) => entries.insert(record.name, entry),
            None => entries.remove(&record.name),
        };
        self.position = record.position.unwrap_or(self.position);
        if !record.deadlines.is_empty() {
            self.deadlines = record.deadlines;
        }
    }

    fn lock_and_load(&mut self) -> io::Result<()> {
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
        self.load()?;
        self.rewrite()
    }

    fn load(&mut self) -> io::Result<()> {
        let mut file = match File::open(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            result => BufReader::new(result?),
        };
        let mut header = Vec::new();
        file.by_ref().take(HEADER_MAX_BYTES).read_until(b'\n', &mut header)?;
        if !header.is_empty() && header != self.header.as_bytes() {
            return Err(io::Error::other(
                match String::from_utf8_lossy(&header).strip_prefix(MAGIC) {
                    Some(subject) => format!("it belongs to the import of {}", subject.trim_end()),
                    None => "it is another kind of file".into(),
                },
            ));
        }
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        let mut rest = bytes.as_slice();
        // The last record is incomplete if the process was killed while writing it.
        while let Ok(record) = Record::decode_length_delimited(&mut rest) {
            self.apply(record);
        }
        Ok(())
    }

    /// Replaces the file with one that has only the current records.
    fn rewrite(&mut self) -> io::Result<()> {
        let mut bytes = self.header.clone().into_bytes();
        for (kind, entries) in &self.entries {
            for (name, entry) in entries {
                entry_record(*kind, name, Some(entry.clone())).encode_length_delimited(&mut bytes)?;
            }
        }
        let last = Record {
            position: Some(self.position),
            deadlines: self.deadlines.clone(),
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
