//! The search's simplified model of the registry, which tracks only each record's incarnation and last writer.

use std::hash::{DefaultHasher, Hash, Hasher};

use imbl::OrdMap;

/// A record's incarnation and interned mark.
pub(super) type RecordVersion = (i64, u32);

/// The records, by interned key. Cheap to clone, and identified by an incrementally updated hash.
#[derive(Clone, Debug, Default)]
pub(super) struct State {
    records: OrdMap<u32, RecordVersion>,
    hash: u128,
}

/// An operation on the model: either a write, or an observation that the state must match.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SearchStep {
    /// Register: upserts the records. None of them may already exist with a newer incarnation.
    Put(Vec<(u32, RecordVersion)>),
    /// Update: sets the mark of an existing record, whose incarnation must not exceed `incarnation` (0 = any).
    Mark { key: u32, asker: i64, mark: u32 },
    /// Deregister: removes an existing record, whose incarnation must not exceed `incarnation` (0 = any).
    Remove { key: u32, asker: i64 },
    /// Lease expiry or revocation: removes the given records, which must exist.
    Gone(Vec<(u32, RecordVersion)>),
    /// A call that found no record for this key.
    Absent(u32),
    /// A `FENCED` rejection: the record must either be absent or be newer than `incarnation`.
    Fenced { key: u32, asker: i64 },
    /// A read: `records` must exist. If `exactly` is set, the key ranges must contain no other records.
    Shows {
        ranges: Vec<(u32, u32)>,
        records: Vec<(u32, RecordVersion)>,
        exactly: bool,
    },
}

impl SearchStep {
    /// Returns true if the operation is read-only.
    pub(super) fn is_read(&self) -> bool {
        matches!(self, Self::Absent(_) | Self::Fenced { .. } | Self::Shows { .. })
    }
}

impl State {
    pub(super) fn hash(&self) -> u128 {
        self.hash
    }

    /// Creates a state with these records.
    pub(super) fn of(records: impl IntoIterator<Item = (u32, RecordVersion)>) -> Self {
        let mut state = Self::default();
        for (key, life) in records {
            state.put(key, life);
        }
        state
    }

    fn put(&mut self, key: u32, life: RecordVersion) {
        self.remove(key);
        self.hash ^= wide_hash(&(key, life));
        self.records.insert(key, life);
    }

    fn remove(&mut self, key: u32) {
        if let Some(life) = self.records.remove(&key) {
            self.hash ^= wide_hash(&(key, life));
        }
    }

    fn stands(&self, key: u32, caller: i64) -> Option<RecordVersion> {
        let life = *self.records.get(&key)?;
        (caller == 0 || life.0 <= caller).then_some(life)
    }

    /// Returns the state after an operation, or `None` if the operation is illegal in this state.
    pub(super) fn after(&self, step: &SearchStep) -> Option<Self> {
        let mut next = self.clone();
        match step {
            SearchStep::Put(records) => {
                for (key, life) in records {
                    if self.records.get(key).is_some_and(|stands| stands.0 > life.0) {
                        return None;
                    }
                    next.put(*key, *life);
                }
            }
            SearchStep::Mark {
                key,
                asker: caller,
                mark,
            } => {
                let life = self.stands(*key, *caller)?;
                next.put(*key, (life.0, *mark));
            }
            SearchStep::Remove { key, asker: caller } => {
                self.stands(*key, *caller)?;
                next.remove(*key);
            }
            SearchStep::Gone(records) => {
                for (key, life) in records {
                    if self.records.get(key) != Some(life) {
                        return None;
                    }
                    next.remove(*key);
                }
            }
            SearchStep::Absent(key) => {
                if self.records.contains_key(key) {
                    return None;
                }
            }
            SearchStep::Fenced { key, asker: caller } => {
                if self.records.get(key).is_some_and(|stands| stands.0 <= *caller) {
                    return None;
                }
            }
            SearchStep::Shows {
                ranges,
                records,
                exactly,
            } => {
                if !self.shows(ranges, records, *exactly) {
                    return None;
                }
            }
        }
        Some(next)
    }

    fn shows(&self, ranges: &[(u32, u32)], records: &[(u32, RecordVersion)], exactly: bool) -> bool {
        if records.iter().any(|(key, life)| self.records.get(key) != Some(life)) {
            return false;
        }
        let there = ranges.iter().map(|(from, to)| self.records.range(*from..*to).count());
        !exactly || there.sum::<usize>() == records.len()
    }
}

/// Returns a 128-bit hash, which makes collisions negligible.
pub(super) fn wide_hash(thing: &impl Hash) -> u128 {
    let half = |salt: u64| {
        let mut hasher = DefaultHasher::new();
        salt.hash(&mut hasher);
        thing.hash(&mut hasher);
        u128::from(hasher.finish())
    };
    half(1) << 64 | half(2)
}
