//! Decides what happens to one key or instance, from the source's version, Roster's, and the last one that was copied.

use prost::Message;
use sha2::{Digest as _, Sha256};

/// The number of writes with an unknown outcome that an entry remembers.
const PENDING_MAX: usize = 4;

/// Identifies the content of a key or instance at the source.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct Version {
    #[prost(fixed64, tag = "1")]
    pub(super) digest: u64,
    #[prost(int64, tag = "2")]
    pub(super) source_revision: i64,
    #[prost(int64, tag = "3")]
    pub(super) lease: i64,
}

impl Version {
    /// Stands for a pending deletion. No key in Roster has this lease.
    pub(super) const DELETED: Self = Self {
        digest: 0,
        source_revision: 0,
        lease: -1,
    };
}

/// A key or instance in Roster.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Current {
    pub(super) digest: u64,
    /// The `mod_revision` of a key. It is 0 for an instance, whose revision also changes with a drain.
    pub(super) revision: i64,
    pub(super) lease: i64,
    /// True in a mount, where a value doesn't read back as it was written.
    pub(super) is_rendered: bool,
}

impl Current {
    fn may_be(&self, version: &Version) -> bool {
        self.lease == version.lease && (self.is_rendered || self.digest == version.digest)
    }
}

/// The import's own writes to one key or instance.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Entry {
    /// The last write that is known to be applied.
    #[prost(message, optional, tag = "1")]
    pub(super) copied: Option<Version>,
    /// The value of [`Current::revision`] after that write.
    #[prost(int64, tag = "2")]
    pub(super) revision: i64,
    /// The later writes that may have been applied.
    #[prost(message, repeated, tag = "3")]
    pending: Vec<Version>,
    /// True if the key has ended at the source, and its owner keeps it in Roster.
    #[prost(bool, tag = "4")]
    pub(super) has_moved: bool,
}

impl Entry {
    pub(super) fn confirmed(version: Version, revision: i64) -> Self {
        Self {
            copied: Some(version),
            revision,
            pending: Vec::new(),
            has_moved: false,
        }
    }

    pub(super) fn add_pending(&mut self, version: Version) {
        self.pending.retain(|other| *other != version);
        self.pending.insert(0, version);
        self.pending.truncate(PENDING_MAX);
    }

    /// Returns true if the last write was that of `version`, and was applied.
    pub(super) fn is_settled_at(&self, version: Version) -> bool {
        self.copied == Some(version) && self.pending.is_empty()
    }

    pub(super) fn is_being_deleted(&self) -> bool {
        self.pending.first() == Some(&Version::DELETED)
    }

    /// Returns the new entry if `current` is the result of a pending write.
    pub(super) fn resolve(&self, current: &Current) -> Option<Self> {
        let version = self.pending.iter().find(|version| current.may_be(version))?;
        (!self.owns(current)).then(|| Self::confirmed(*version, current.revision))
    }

    /// Returns true if a key with this lease may be the import's copy.
    pub(super) fn may_have_lease(&self, lease: i64) -> bool {
        !self.has_moved
            && self
                .pending
                .iter()
                .chain(&self.copied)
                .any(|version| version.lease == lease)
    }

    pub(super) fn owns(&self, current: &Current) -> bool {
        self.revision == current.revision && self.copied.is_some_and(|version| current.may_be(&version))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    /// Neither side has it.
    Absent,
    Equal,
    Create,
    Update,
    Delete,
    /// The sides differ, and somebody else has written Roster's version.
    Conflict,
    /// Roster doesn't accept it.
    Rejected,
    /// It has changed or been deleted in Roster since it was copied, but not at the source.
    Newer,
    /// Its owner has registered it with Roster, or may be renewing its lease there.
    Moved,
    /// Only Roster has it, and the import hasn't written it.
    Extra,
}

impl Verdict {
    pub(super) fn is_write(self) -> bool {
        matches!(self, Self::Create | Self::Update | Self::Delete)
    }
}

pub(super) fn decide(
    source: Option<Version>,
    current: Option<Current>,
    entry: Option<&Entry>,
    overwrite: bool,
) -> Verdict {
    let copied = entry.and_then(|entry| entry.copied);
    let is_own = entry.zip(current).is_some_and(|(entry, current)| entry.owns(&current));
    let is_copied = source == copied;
    // A copy that has no lease and no pending deletion can't disappear by itself.
    let is_lasting = entry
        .zip(copied)
        .is_some_and(|(entry, copied)| copied.lease == 0 && entry.is_settled_at(copied));
    match (source, current) {
        (None, None) => Verdict::Absent,
        (None, Some(_)) if copied.is_none() => Verdict::Extra,
        (None, Some(_)) if is_own || overwrite => Verdict::Delete,
        (Some(_), None) if !(is_copied || is_lasting) || overwrite => Verdict::Create,
        (Some(_), Some(_)) if is_own && is_copied => Verdict::Equal,
        (Some(_), Some(_)) if is_own || overwrite => Verdict::Update,
        (Some(source), Some(current)) if (source.digest, source.lease) == (current.digest, current.lease) => {
            Verdict::Equal
        }
        _ if is_copied => Verdict::Newer,
        _ => Verdict::Conflict,
    }
}

/// Returns a hash of the concatenated parts, which is the same in every release.
pub(super) fn digest(parts: &[&[u8]]) -> u64 {
    let hash = parts.iter().fold(Sha256::new(), Sha256::chain_update).finalize();
    u64::from_be_bytes(*hash.first_chunk().expect("the hash has 32 bytes"))
}

#[cfg(test)]
mod tests {
    use super::{Verdict::*, *};

    fn version(digest: u64) -> Version {
        Version {
            digest,
            ..Version::default()
        }
    }

    fn current((digest, revision): (u64, i64)) -> Current {
        Current {
            digest,
            revision,
            ..Current::default()
        }
    }

    #[test]
    fn only_own_writes_are_replaced_by_default() {
        let entry = Entry::confirmed(version(1), 10);
        for (source, roster, entry, expected) in [
            (Some(1), None, None, [Create, Create]),
            (Some(1), Some((1, 5)), None, [Equal, Update]),
            (Some(1), Some((2, 5)), None, [Conflict, Update]),
            (None, Some((2, 5)), None, [Extra, Extra]),
            (Some(1), Some((1, 10)), Some(&entry), [Equal, Equal]),
            (Some(2), Some((1, 10)), Some(&entry), [Update, Update]),
            (None, Some((1, 10)), Some(&entry), [Delete, Delete]),
            (None, Some((1, 11)), Some(&entry), [Conflict, Delete]),
            (Some(2), Some((3, 11)), Some(&entry), [Conflict, Update]),
            (Some(1), Some((3, 11)), Some(&entry), [Newer, Update]),
            (Some(1), None, Some(&entry), [Newer, Create]),
            (Some(2), None, Some(&entry), [Conflict, Create]),
        ] {
            let verdict = |overwrite| decide(source.map(version), roster.map(current), entry, overwrite);
            assert_eq!([false, true].map(verdict), expected, "{source:?} {roster:?} {entry:?}");
        }
    }

    #[test]
    fn pending_write_is_recognized_by_its_content() {
        let mut entry = Entry::confirmed(version(1), 10);
        entry.add_pending(version(2));
        entry.add_pending(version(3));
        assert_eq!(entry.resolve(&current((2, 11))), Some(Entry::confirmed(version(2), 11)));
        assert_eq!(entry.resolve(&current((1, 10))), None);
        assert_eq!(entry.resolve(&current((4, 11))), None);
    }
}
