//! Turns a draft's changes into writes of keys. A transaction can have several *steps*, each with its own revision and
//! with the writes that it would have as a transaction by itself (docs/design/agent.md).

use std::{collections::BTreeSet, mem};

use bytes::Bytes;
use serde_json::json;

use super::{
    commit::contended_path,
    draft::Draft,
    long_paths::{stored_key, stored_value},
    path,
    stored::{DATA_KEYS, EARLIER_STEP, EVENTS_KEY, PENDING, STATS_KEYS, Stats},
    wire::{Action, Operation},
};
use crate::{
    agent::backend::keys::put_operation,
    wire::etcd::{DeleteRangeRequest, NextRevision, RequestOp, request_op::Request},
};

#[derive(Default)]
pub(super) struct Steps {
    /// The writes of the steps that have ended.
    ended: Vec<Vec<RequestOp>>,
    /// The nodes that the current step has changed.
    edited: BTreeSet<String>,
    /// The index of the current step's first event.
    first_event: usize,
}

impl Steps {
    pub(super) fn note_edit(&mut self, path: &str) {
        self.edited.insert(path.into());
    }

    /// Returns the number of steps that have ended. Each of them changes a key, and so takes a revision.
    pub(super) fn ended(&self) -> usize {
        self.ended.len()
    }
}

impl Draft<'_> {
    /// Gives the changes since the last call a revision of their own.
    pub(super) fn end_step(&mut self) {
        if self.steps.edited.is_empty() {
            return;
        }
        self.steps.ended.push(self.writes_of_step());
        self.steps.first_event = self.events.len();
        for path in mem::take(&mut self.steps.edited) {
            let node = self.nodes.entry(&path);
            let stats = &mut node.stats;
            [
                &mut stats.czxid,
                &mut stats.pzxid,
                &mut node.data_revision,
                &mut node.stats_revision,
            ]
            .into_iter()
            .filter(|revision| **revision == PENDING)
            .for_each(|revision| *revision = EARLIER_STEP);
        }
    }

    /// Returns true if the operation would store the zxid of an earlier step, which is unknown until the commit.
    pub(super) fn needs_earlier_zxid(&self, operation: &Operation) -> bool {
        // A parent that a mount implies is stored first, which changes the closest stored ancestor.
        let mut stored = path::self_and_ancestors(contended_path(Some(operation))).filter_map(|it| self.nodes.get(it));
        let keeps_pzxid = matches!(operation.action, Action::SetData { .. });
        stored
            .next()
            .is_some_and(|node| node.stats.czxid == EARLIER_STEP || (keeps_pzxid && node.stats.pzxid == EARLIER_STEP))
    }

    /// Returns the writes of all steps, and the operations that separate the steps.
    pub(super) fn take_writes(&mut self) -> Vec<RequestOp> {
        self.end_step();
        let mut writes = Vec::new();
        for step in mem::take(&mut self.steps.ended) {
            writes.extend((!writes.is_empty()).then_some(RequestOp {
                request: Some(Request::NextRevision(NextRevision {})),
            }));
            writes.extend(step);
        }
        writes
    }

    fn writes_of_step(&self) -> Vec<RequestOp> {
        let events = &self.events[self.steps.first_event..];
        // If no node has two events, the order of the keys gives all of them.
        let mut with_events = BTreeSet::new();
        let paths = events.iter().map(|(_, path)| path);
        let in_order = Vec::from_iter(paths.filter(|path| with_events.insert(*path)));
        let others = self.steps.edited.iter().filter(|path| !with_events.contains(path));
        let mut writes = Vec::new();
        for path in others.chain(in_order) {
            let Some(node) = self.nodes.get(path) else {
                writes.extend(delete_node(path));
                continue;
            };
            let [data_key, stats_key] = keys_of(path);
            if node.data_revision == PENDING {
                writes.push(put_node_key(&data_key, node.data.clone(), node.lease));
            }
            let stats = Stats {
                children: node.children.len(),
                ..node.stats
            };
            let stats = serde_json::to_vec(&stats).expect("the stats only have numbers and booleans");
            writes.push(put_node_key(&stats_key, stats.into(), node.lease));
        }
        if events.len() > with_events.len() {
            writes.push(put_operation(EVENTS_KEY, json!(events).to_string(), 0));
        }
        writes
    }
}

/// Returns the keys of a node's data and stats, before long ones are shortened.
pub(super) fn keys_of(path: &str) -> [String; 2] {
    [DATA_KEYS, STATS_KEYS].map(|prefix| format!("{prefix}{path}"))
}

fn put_node_key(key: &str, value: Bytes, lease: i64) -> RequestOp {
    put_operation(&stored_key(key), stored_value(key, value), lease)
}

pub(super) fn delete_node(path: &str) -> [RequestOp; 2] {
    keys_of(path).map(|key| RequestOp {
        request: Some(Request::RequestDeleteRange(DeleteRangeRequest {
            key: stored_key(&key).into(),
            ..Default::default()
        })),
    })
}

#[cfg(test)]
pub(super) mod tests {
    use rand::{SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};

    use super::{
        super::{
            draft::tests::{operations, with_draft_of},
            stored::StoredNodes,
        },
        *,
    };
    use crate::wire::etcd::KeyValue;

    /// Runs the operations in one transaction each, and returns the writes of those that succeed.
    pub(in super::super) fn commit_each(nodes: &mut StoredNodes, operations: &[Operation]) -> Vec<Vec<RequestOp>> {
        let mut commit = |operation| {
            let writes = with_draft_of(nodes, |draft| draft.run(operation).ok().map(|_| draft.take_writes()))?;
            let revision = nodes.revision + 1;
            nodes.apply(&Vec::from_iter(writes.iter().map(|write| change(write, revision))));
            Some(writes)
        };
        operations.iter().filter_map(&mut commit).collect()
    }

    fn change(write: &RequestOp, revision: i64) -> KeyValue {
        let (key, value, lease, version) = match write.request.clone() {
            Some(Request::RequestPut(put)) => (put.key, put.value, put.lease, 1),
            Some(Request::RequestDeleteRange(delete)) => (delete.key, Vec::new(), 0, 0),
            other => panic!("{other:?} is no write"),
        };
        KeyValue {
            key,
            value: value.into(),
            lease,
            version,
            create_revision: revision,
            mod_revision: revision,
            ..Default::default()
        }
    }

    fn random_script(rng: &mut StdRng, length: usize) -> Vec<Operation> {
        const COMMANDS: [&str; 7] = ["create", "create", "create -e", "create -s", "set", "delete", "delete"];
        const PATHS: [&str; 6] = ["/a", "/b", "/a/x", "/a/y", "/b/x", "/a/x/z"];
        let mut command = |_| format!("{} {}", COMMANDS.choose(rng).unwrap(), PATHS.choose(rng).unwrap());
        operations(&Vec::from_iter((0..length).map(&mut command)).join(", "))
    }

    #[test]
    fn each_step_has_the_writes_of_a_transaction_by_itself() {
        let mut longest = 0;
        for seed in 0..500 {
            let (mut rng, mut nodes) = (StdRng::seed_from_u64(seed), StoredNodes::default());
            commit_each(&mut nodes, &random_script(&mut rng, 10));
            let script = random_script(&mut rng, 20);
            let (steps, count) = with_draft_of(&nodes, |draft| {
                let mut run = |operation: &&Operation| {
                    let fits = !draft.needs_earlier_zxid(operation);
                    if fits && draft.run(operation).is_ok() {
                        draft.end_step();
                    }
                    fits
                };
                let count = script.iter().take_while(&mut run).count();
                (mem::take(&mut draft.steps.ended), count)
            });
            assert_eq!(steps, commit_each(&mut nodes, &script[..count]), "seed {seed}");
            longest = longest.max(steps.len());
        }
        assert!(longest >= 10, "the longest transaction has {longest} steps");
    }
}
