//! A reference model of the key-value store. It implements the documented rules independently of the registry and keeps
//! every past state. It doesn't model the size limits, because test clients stay far below them.

use std::cmp::Ordering;

use imbl::OrdMap;

use crate::history::keys::{
    Compare, CompareTarget, KeyChange, KeyRange, KeyRejection, KeyValue, Operation, OperationResult, Relation, Txn,
    TxnReply,
};

/// All keys at one revision.
type Keyspace = OrdMap<String, KeyValue>;

/// The history of all keys.
#[derive(Debug, Default)]
pub struct Keys {
    /// The state after each revision that changed a key, oldest first.
    states: Vec<(i64, Keyspace)>,
    /// All changes, sorted by revision and key.
    changes: Vec<KeyChange>,
}

impl Keys {
    /// Returns the changes from revision `from` through revision `through`, sorted by revision and key.
    #[must_use]
    pub fn changes(&self, from: i64, through: i64) -> &[KeyChange] {
        let later = &self.changes[self.changes.partition_point(|change| change.revision < from)..];
        &later[..later.partition_point(|change| change.revision <= through)]
    }

    /// Evaluates a transaction against the state at `revision` without applying it, and returns the reply.
    #[must_use]
    pub fn reply_at(&self, txn: &Txn, revision: i64, with_previous: bool) -> TxnReply {
        self.run(txn, revision, with_previous).0
    }

    /// Applies a transaction to the state at `revision`, which must be the latest revision. `check_lease` returns an
    /// error if a put can't use the given lease. Returns true if all comparisons succeeded.
    pub(super) fn apply(
        &mut self,
        txn: &Txn,
        revision: i64,
        check_lease: impl Fn(i64) -> Result<(), KeyRejection>,
    ) -> Result<bool, KeyRejection> {
        let before = self.state_at(revision);
        for operation in select_branch(txn, &before).1 {
            if let Operation::Put { key, value, lease } = operation {
                if (value.is_none() || lease.is_none()) && !before.contains_key(key) {
                    return Err(KeyRejection::KeyNotFound);
                }
                lease.filter(|lease| *lease != 0).map_or(Ok(()), &check_lease)?;
            }
        }
        let (reply, after) = self.run(txn, revision, false);
        self.push_state(revision + 1, after);
        Ok(reply.succeeded)
    }

    /// Returns the number of keys attached to a lease in the latest state.
    pub(super) fn count_for_lease(&self, lease: i64) -> usize {
        let state = self.state_at(i64::MAX);
        state.values().filter(|pair| pair.lease == lease).count()
    }

    /// Deletes the keys attached to a lease that expires or is revoked at `revision`.
    pub(super) fn end_lease(&mut self, lease: i64, revision: i64) {
        let state = self.state_at(revision).into_iter();
        self.push_state(revision, state.filter(|(_, pair)| pair.lease != lease).collect());
    }

    fn state_at(&self, revision: i64) -> Keyspace {
        let count = self.states.partition_point(|(since, _)| *since <= revision);
        let last = self.states[..count].last();
        last.map(|(_, state)| state.clone()).unwrap_or_default()
    }

    /// Records a new state, unless it equals the latest one.
    fn push_state(&mut self, revision: i64, after: Keyspace) {
        let before = self.state_at(revision);
        let mut keys: Vec<&String> = before.keys().chain(after.keys()).collect();
        keys.retain(|key| before.get(*key) != after.get(*key));
        keys.sort_unstable();
        keys.dedup();
        if keys.is_empty() {
            return;
        }
        self.changes.extend(keys.into_iter().map(|key| KeyChange {
            revision,
            key: key.clone(),
            before: before.get(key).cloned(),
            after: after.get(key).cloned(),
        }));
        self.states.push((revision, after));
    }

    /// Runs a transaction on the state at `revision`. Returns its reply and the resulting state.
    fn run(&self, txn: &Txn, revision: i64, with_previous: bool) -> (TxnReply, Keyspace) {
        let mut state = self.state_at(revision);
        let (succeeded, operations) = select_branch(txn, &state);
        let mut results = Vec::new();
        for operation in operations {
            let pairs = match operation {
                Operation::Get { range, revision: 0 } => select(&state, range),
                Operation::Get { range, revision } => select(&self.state_at(*revision), range),
                Operation::Put { key, value, lease } => {
                    Vec::from_iter(put(&mut state, key, value.clone(), *lease, revision + 1))
                }
                Operation::Delete(range) => {
                    let selected = select(&state, range).into_iter();
                    selected.filter_map(|pair| state.remove(&pair.key)).collect()
                }
            };
            let is_put = matches!(operation, Operation::Put { .. });
            let has_pairs = with_previous || matches!(operation, Operation::Get { .. });
            results.push(OperationResult {
                count: if is_put { 0 } else { pairs.len() },
                pairs: if has_pairs { pairs } else { Vec::new() },
            });
        }
        (TxnReply { succeeded, results }, state)
    }
}

/// Evaluates the transaction's comparisons. Returns whether they all succeeded, and the operations of the selected
/// branch.
fn select_branch<'t>(txn: &'t Txn, state: &Keyspace) -> (bool, &'t [Operation]) {
    let succeeded = txn.compares.iter().all(|compare| {
        let pairs = select(state, &compare.range);
        if pairs.is_empty() {
            return evaluate_compare(compare, None);
        }
        pairs.iter().all(|pair| evaluate_compare(compare, Some(pair)))
    });
    (succeeded, if succeeded { &txn.success } else { &txn.failure })
}

/// Evaluates a comparison for one key. If the key doesn't exist, its numeric fields count as 0, and every comparison of
/// its value fails.
fn evaluate_compare(compare: &Compare, pair: Option<&KeyValue>) -> bool {
    let number = |field: fn(&KeyValue) -> i64| pair.map_or(0, field);
    let ordering = match (&compare.target, pair) {
        (CompareTarget::Version(version), _) => number(|pair| pair.version).cmp(version),
        (CompareTarget::CreateRevision(revision), _) => number(|pair| pair.create_revision).cmp(revision),
        (CompareTarget::ModRevision(revision), _) => number(|pair| pair.mod_revision).cmp(revision),
        (CompareTarget::Lease(lease), _) => number(|pair| pair.lease).cmp(lease),
        (CompareTarget::Value(value), Some(pair)) => pair.value.cmp(value),
        (CompareTarget::Value(_), None) => return false,
    };
    match compare.relation {
        Relation::Equal => ordering == Ordering::Equal,
        Relation::NotEqual => ordering != Ordering::Equal,
        Relation::Greater => ordering == Ordering::Greater,
        Relation::Less => ordering == Ordering::Less,
    }
}

fn select(state: &Keyspace, range: &KeyRange) -> Vec<KeyValue> {
    let selected = state.values().filter(|pair| range.contains(&pair.key));
    selected.cloned().collect()
}

/// Writes a key at `revision`, and returns the previous key-value pair, if any.
fn put(state: &mut Keyspace, key: &str, value: Option<String>, lease: Option<i64>, revision: i64) -> Option<KeyValue> {
    let before = state.get(key);
    let pair = KeyValue {
        key: key.to_owned(),
        value: (value.or_else(|| Some(before?.value.clone()))).unwrap_or_default(),
        lease: lease.or(before.map(|pair| pair.lease)).unwrap_or(0),
        create_revision: before.map_or(revision, |pair| pair.create_revision),
        mod_revision: revision,
        version: before.map_or(0, |pair| pair.version) + 1,
    };
    state.insert(key.to_owned(), pair)
}
