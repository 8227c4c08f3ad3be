//! A simplified model of the registry for the linearizability search. It tracks only each record's incarnation and last
//! writer.

use std::hash::{DefaultHasher, Hash, Hasher};

use imbl::OrdMap;

/// A record's incarnation, and a number that identifies the write that last changed the record.
pub(super) type RecordVersion = (i64, u32);

/// The records, by interned key. Cheap to clone, and identified by an incrementally updated hash.
#[derive(Clone, Debug, Default)]
pub(super) struct State {
    records: OrdMap<u32, RecordVersion>,
    hash: u128,
}

/// An operation on the model: either a write, or an observation that the state must match.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    /// Register: upserts the records. None of them may already exist with a newer incarnation.
    Put(Vec<(u32, RecordVersion)>),
    /// Update: stores `mark`, which identifies this write, in an existing record. The record's incarnation must not
    /// exceed `incarnation` (0 = any).
    Update { key: u32, incarnation: i64, mark: u32 },
    /// Deregister: removes an existing record, whose incarnation must not exceed `incarnation` (0 = any).
    Remove { key: u32, incarnation: i64 },
    /// Lease expiry or revocation: removes the given records, which must exist.
    EndLease(Vec<(u32, RecordVersion)>),
    /// A call that found no record for this key.
    Absent(u32),
    /// A `FENCED` rejection: the record must either have a higher incarnation or be absent. It may be absent because a
    /// removed record leaves a tombstone, which also rejects old incarnations.
    Fenced { key: u32, incarnation: i64 },
    /// A read: `records` must exist. If `exhaustive` is set, the key ranges must contain no other records.
    Read {
        ranges: Vec<(u32, u32)>,
        records: Vec<(u32, RecordVersion)>,
        exhaustive: bool,
    },
}

impl Operation {
    /// Returns true if the operation is read-only.
    pub(super) fn is_read(&self) -> bool {
        matches!(self, Self::Absent(_) | Self::Fenced { .. } | Self::Read { .. })
    }
}

impl State {
    pub(super) fn hash(&self) -> u128 {
        self.hash
    }

    /// Creates a state with these records.
    pub(super) fn from_records(records: impl IntoIterator<Item = (u32, RecordVersion)>) -> Self {
        let mut state = Self::default();
        for (key, version) in records {
            state.put(key, version);
        }
        state
    }

    fn put(&mut self, key: u32, version: RecordVersion) {
        self.remove(key);
        self.hash ^= hash_128(&(key, version));
        self.records.insert(key, version);
    }

    fn remove(&mut self, key: u32) {
        if let Some(version) = self.records.remove(&key) {
            self.hash ^= hash_128(&(key, version));
        }
    }

    fn version_unless_fenced(&self, key: u32, incarnation: i64) -> Option<RecordVersion> {
        let version = *self.records.get(&key)?;
        (incarnation == 0 || version.0 <= incarnation).then_some(version)
    }

    /// Returns the state after an operation, or `None` if the operation is illegal in this state.
    pub(super) fn apply(&self, operation: &Operation) -> Option<Self> {
        let mut next = self.clone();
        match operation {
            Operation::Put(records) => {
                for (key, version) in records {
                    if self.records.get(key).is_some_and(|existing| existing.0 > version.0) {
                        return None;
                    }
                    next.put(*key, *version);
                }
            }
            Operation::Update { key, incarnation, mark } => {
                let version = self.version_unless_fenced(*key, *incarnation)?;
                next.put(*key, (version.0, *mark));
            }
            Operation::Remove { key, incarnation } => {
                self.version_unless_fenced(*key, *incarnation)?;
                next.remove(*key);
            }
            Operation::EndLease(records) => {
                for (key, version) in records {
                    if self.records.get(key) != Some(version) {
                        return None;
                    }
                    next.remove(*key);
                }
            }
            Operation::Absent(key) => {
                if self.records.contains_key(key) {
                    return None;
                }
            }
            Operation::Fenced { key, incarnation } => {
                if self.records.get(key).is_some_and(|existing| existing.0 <= *incarnation) {
                    return None;
                }
            }
            Operation::Read {
                ranges,
                records,
                exhaustive,
            } => {
                if !self.matches_read(ranges, records, *exhaustive) {
                    return None;
                }
            }
        }
        Some(next)
    }

    fn matches_read(&self, ranges: &[(u32, u32)], records: &[(u32, RecordVersion)], exhaustive: bool) -> bool {
        if records
            .iter()
            .any(|(key, version)| self.records.get(key) != Some(version))
        {
            return false;
        }
        let counts = ranges.iter().map(|(from, to)| self.records.range(*from..*to).count());
        !exhaustive || counts.sum::<usize>() == records.len()
    }
}

/// Returns a 128-bit hash, which makes collisions negligible.
pub(super) fn hash_128(value: &impl Hash) -> u128 {
    let half = |salt: u64| {
        let mut hasher = DefaultHasher::new();
        salt.hash(&mut hasher);
        value.hash(&mut hasher);
        u128::from(hasher.finish())
    };
    half(1) << 64 | half(2)
}
