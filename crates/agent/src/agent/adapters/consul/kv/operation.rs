//! The rules of Consul's KV operations. They run on a draft: a copy of the keys and sessions that they name.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::entry::{Entry, Lock};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Verb {
    #[default]
    Set,
    Cas,
    Lock,
    Unlock,
    Delete,
    DeleteCas,
    DeleteTree,
    Get,
    GetOrEmpty,
    GetTree,
    CheckIndex,
    CheckSession,
    CheckNotExists,
}

impl Verb {
    pub(super) fn is_write(self) -> bool {
        matches!(
            self,
            Self::Set | Self::Cas | Self::Lock | Self::Unlock | Self::Delete | Self::DeleteCas | Self::DeleteTree
        )
    }

    /// Returns true if the verb returns the current value, or compares it with a new one.
    pub(super) fn needs_value(self) -> bool {
        matches!(
            self,
            Self::Set | Self::Cas | Self::Lock | Self::Unlock | Self::Get | Self::GetOrEmpty | Self::GetTree
        )
    }

    pub(super) fn takes_prefix(self) -> bool {
        matches!(self, Self::DeleteTree | Self::GetTree)
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Operation {
    pub(super) verb: Verb,
    pub(super) key: String,
    pub(super) value: Bytes,
    pub(super) flags: u64,
    pub(super) index: u64,
    pub(super) session: String,
}

/// The reason why an operation failed. Clients match on Consul's texts.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(super) enum Failure {
    /// Outside a transaction, this is the result `false`.
    Condition(String),
    Session(String),
}

/// The entries that the operations return, or each failure with the index of its operation.
pub(super) type Results = Result<Vec<(String, Entry)>, Vec<(usize, Failure)>>;

#[derive(Clone, Debug, Default)]
pub(super) struct Draft {
    pub(super) entries: BTreeMap<String, Entry>,
    pub(super) sessions: BTreeMap<String, Lock>,
    /// The keys that are in their lock delay.
    pub(super) delayed: BTreeSet<String>,
    /// The index that changed entries get.
    pub(super) index: i64,
}

impl Draft {
    /// Runs the operations in order. As in Consul, a failure doesn't stop the later ones, and lock delays come first.
    pub(super) fn run(&mut self, operations: &[Operation]) -> Results {
        let (mut results, mut failures) = (Vec::new(), Vec::new());
        for (index, Operation { verb, key, .. }) in operations.iter().enumerate() {
            if *verb == Verb::Lock && self.delayed.contains(key) {
                failures.push((
                    index,
                    Failure::Condition(format!("failed to lock key {key:?} due to lock delay")),
                ));
            }
        }
        if !failures.is_empty() {
            return Err(failures);
        }
        for (index, operation) in operations.iter().enumerate() {
            match self.check(operation) {
                Ok(()) => {
                    self.apply(operation);
                    results.extend(self.results(operation));
                }
                Err(failure) => failures.push((index, failure)),
            }
        }
        if failures.is_empty() {
            Ok(results)
        } else {
            Err(failures)
        }
    }

    fn check(&self, operation: &Operation) -> Result<(), Failure> {
        let Operation {
            verb,
            key,
            index,
            session,
            ..
        } = operation;
        let current = self.entries.get(key);
        let (exists, holder) = (current.is_some(), current.map_or("", Entry::session));
        let modified = current.map_or(0, |entry| entry.modify_index.cast_unsigned());
        Err(Failure::Condition(match verb {
            Verb::Lock | Verb::Unlock if session.is_empty() => return Err(Failure::Session("missing session".into())),
            Verb::Lock if !self.sessions.contains_key(session) => {
                return Err(Failure::Session(format!("invalid session {session:?}")));
            }
            Verb::Lock if !holder.is_empty() && holder != session => {
                format!("failed to lock key {key:?}, lock is already held")
            }
            Verb::Unlock if holder != session => {
                format!("failed to unlock key {key:?}, lock isn't held, or is held by another session")
            }
            Verb::Cas if modified != *index => format!("failed to set key {key:?}, index is stale"),
            Verb::DeleteCas if exists && modified != *index => format!("failed to delete key {key:?}, index is stale"),
            Verb::Get if !exists => format!("key {key:?} doesn't exist"),
            Verb::CheckNotExists if exists => format!("key {key:?} exists"),
            Verb::CheckIndex if !exists => format!("failed to check index, key {key:?} doesn't exist"),
            Verb::CheckIndex if modified != *index => {
                format!("failed index check for key {key:?}, current modify index {modified} != {index}")
            }
            Verb::CheckSession if !exists => format!("failed to check session, key {key:?} doesn't exist"),
            Verb::CheckSession if holder != session => {
                format!("failed session check for key {key:?}, current session {holder:?} != {session:?}")
            }
            _ => return Ok(()),
        }))
    }

    fn apply(&mut self, operation: &Operation) {
        let Entry { lock, lock_index, .. } = self.entries.get(&operation.key).cloned().unwrap_or_default();
        match operation.verb {
            // Consul keeps the lock, but resets its index.
            Verb::Set | Verb::Cas => self.put(operation, lock, 0),
            Verb::Lock => {
                let lock_index = lock_index.wrapping_add(lock.is_none().into());
                self.put(operation, self.sessions.get(&operation.session).cloned(), lock_index);
            }
            Verb::Unlock => self.put(operation, None, lock_index),
            Verb::Delete | Verb::DeleteCas => drop(self.entries.remove(&operation.key)),
            Verb::DeleteTree => self.entries.retain(|key, _| !key.starts_with(&operation.key)),
            Verb::Get
            | Verb::GetOrEmpty
            | Verb::GetTree
            | Verb::CheckIndex
            | Verb::CheckSession
            | Verb::CheckNotExists => {}
        }
    }

    /// Stores an entry. If nothing differs, it keeps its index, and wakes no blocking query.
    fn put(&mut self, operation: &Operation, lock: Option<Lock>, lock_index: u64) {
        let created = Entry {
            create_index: self.index,
            modify_index: self.index,
            ..Entry::default()
        };
        let current = self.entries.entry(operation.key.clone()).or_insert(created);
        let entry = Entry {
            value: operation.value.clone(),
            flags: operation.flags,
            lock_index,
            lease: lock.as_ref().map_or(0, |lock| lock.lease),
            lock,
            ..*current
        };
        if entry != *current {
            *current = Entry {
                modify_index: self.index,
                ..entry
            };
        }
    }

    fn results(&self, Operation { verb, key, .. }: &Operation) -> Vec<(String, Entry)> {
        let mut entry = self.entries.get(key).cloned().unwrap_or_default();
        match verb {
            Verb::Delete | Verb::DeleteCas | Verb::DeleteTree | Verb::CheckNotExists => return Vec::new(),
            Verb::GetTree => {
                let tree = self
                    .entries
                    .range(key.clone()..)
                    .take_while(|(name, _)| name.starts_with(key));
                return tree.map(|(name, entry)| (name.clone(), entry.clone())).collect();
            }
            Verb::Get | Verb::GetOrEmpty => {}
            Verb::Set | Verb::Cas | Verb::Lock | Verb::Unlock | Verb::CheckIndex | Verb::CheckSession => {
                entry.value.clear();
            }
        }
        vec![(key.clone(), entry)]
    }
}

#[cfg(test)]
mod tests {
    use super::{
        Verb::{Cas, CheckIndex, CheckNotExists, CheckSession, DeleteCas, Get, GetOrEmpty, Set, Unlock},
        *,
    };
    use crate::wire::etcd::LockHolder;

    fn operation(verb: Verb, key: &str, index: u64, session: &str) -> Operation {
        Operation {
            verb,
            key: key.into(),
            value: Bytes::from_static(b"value"),
            flags: 0,
            index,
            session: session.into(),
        }
    }

    /// Has the sessions `a` and `b`, and since index 5 the keys `free` and `held`, which `a` holds. The next index is 6.
    fn draft() -> Draft {
        let mut draft = Draft {
            index: 5,
            ..Draft::default()
        };
        for (session, lease) in [("a", 1), ("b", 2)] {
            let holder = LockHolder {
                session: session.into(),
                ..LockHolder::default()
            };
            draft.sessions.insert(session.into(), super::Lock { holder, lease });
        }
        let writes = [operation(Set, "free", 0, ""), operation(Verb::Lock, "held", 0, "a")];
        draft.run(&writes).unwrap();
        Draft { index: 6, ..draft }
    }

    #[test]
    fn conditions_follow_consul() {
        for (verb, key, index, session, succeeds) in [
            (Cas, "new", 0, "", true),
            (Cas, "free", 0, "", false),
            (Cas, "free", 5, "", true),
            (DeleteCas, "new", 9, "", true),
            (DeleteCas, "free", 4, "", false),
            (Verb::Lock, "held", 0, "a", true),
            (Verb::Lock, "held", 0, "b", false),
            (Verb::Lock, "free", 0, "unknown", false),
            (Unlock, "held", 0, "b", false),
            (Unlock, "free", 0, "", false),
            (Get, "new", 0, "", false),
            (GetOrEmpty, "new", 0, "", true),
            (CheckIndex, "new", 0, "", false),
            (CheckSession, "held", 0, "a", true),
            (CheckNotExists, "free", 0, "", false),
        ] {
            let operation = operation(verb, key, index, session);
            assert_eq!(
                draft().run(std::slice::from_ref(&operation)).is_ok(),
                succeeds,
                "{operation:?}"
            );
        }
    }

    #[test]
    fn only_a_change_moves_the_indexes() {
        for (steps, expected) in [
            (&[(Verb::Lock, "a")][..], ("a", 1, 5)),
            (&[(Unlock, "a")], ("", 1, 6)),
            (&[(Unlock, "a"), (Verb::Lock, "b")], ("b", 2, 6)),
            (&[(Set, "")], ("a", 0, 6)),
        ] {
            let mut draft = draft();
            let operations = steps.iter().map(|&(verb, session)| operation(verb, "held", 0, session));
            draft.run(&Vec::from_iter(operations)).unwrap();
            let entry = &draft.entries["held"];
            assert_eq!(
                (entry.session(), entry.lock_index, entry.modify_index),
                expected,
                "{steps:?}"
            );
        }
    }

    #[test]
    fn all_failures_are_reported_unless_a_lock_is_delayed() {
        let operations = [(Get, "new"), (Verb::Lock, "free"), (CheckNotExists, "held")];
        let operations = operations.map(|(verb, key)| operation(verb, key, 0, "b"));
        let failed = |mut draft: Draft| Vec::from_iter(draft.run(&operations).unwrap_err().iter().map(|it| it.0));
        assert_eq!(failed(draft()), [0, 2]);
        let delayed = ["free".to_owned()].into();
        assert_eq!(failed(Draft { delayed, ..draft() }), [1]);
    }
}
