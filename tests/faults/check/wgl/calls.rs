//! Converts recorded calls into operations for the linearizability search.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use roster_core::registry::Outcome;

use super::state::{Operation, RecordVersion, State};
use crate::{
    check::CheckInput,
    history::{Call, CallResult, Key, Record, Reply, Request, RunNanos, Selector},
    replay::{EventKind, ExpectedRecord, Position, RecordChange, service_of},
};

/// A call or lease expiry, with bounds on when it took effect.
#[derive(Clone, Debug)]
pub(in super::super) struct TimedOperation {
    pub(super) sent: RunNanos,
    /// The time by which the operation had taken effect, or `RunNanos::MAX` if unknown.
    pub(super) ended: RunNanos,
    /// The log position. Only used as a hint for which operation to try first.
    pub(super) position_hint: Position,
    /// The index into `History::calls`.
    pub(super) call: Option<usize>,
    pub(super) operation: Operation,
}

/// Maps instance keys and write tags (marks) to small integers. Keys of the same service get consecutive indexes.
pub(super) struct Interner {
    names: Vec<Key>,
    key_indexes: BTreeMap<Key, u32>,
    marks: BTreeMap<String, u32>,
}

impl Interner {
    fn new(names: BTreeSet<&str>) -> Self {
        let mut names: Vec<Key> = names.into_iter().map(str::to_owned).collect();
        names.sort_by(|left, right| (service_of(left), left).cmp(&(service_of(right), right)));
        let key_indexes = names
            .iter()
            .zip(0..)
            .map(|(name, index)| (name.clone(), index))
            .collect();
        Self {
            names,
            key_indexes,
            marks: BTreeMap::new(),
        }
    }

    pub(super) fn name(&self, key: u32) -> &str {
        self.names.get(key as usize).map_or("?", String::as_str)
    }

    fn key_index(&self, key: &str) -> u32 {
        self.key_indexes.get(key).copied().unwrap_or(u32::MAX)
    }

    fn intern_mark(&mut self, mark: &str) -> u32 {
        let next = u32::try_from(self.marks.len()).unwrap_or(u32::MAX);
        *self.marks.entry(mark.to_owned()).or_insert(next)
    }

    fn intern_record(&mut self, record: &Record) -> (u32, RecordVersion) {
        (
            self.key_index(&record.key),
            (record.incarnation, self.intern_mark(&record.mark)),
        )
    }

    /// Returns the keys that a selector covers, as ranges of indexes into `names`.
    fn ranges(&self, selector: &Selector) -> Vec<(u32, u32)> {
        let service = |key: &Key| service_of(key).to_owned();
        let range = |within: &dyn Fn(&str) -> bool| -> Range<usize> {
            let first = self.names.iter().position(|key| within(&service(key)));
            let first = first.unwrap_or(self.names.len());
            let count = self.names[first..]
                .iter()
                .take_while(|key| within(&service(key)))
                .count();
            first..first + count
        };
        let ranges: Vec<Range<usize>> = if selector.services.is_empty() {
            let from = format!("default/{}", selector.prefix.as_deref().unwrap_or_default());
            vec![range(&|service| service.starts_with(&from))]
        } else {
            let names: BTreeSet<&String> = selector.services.iter().collect();
            names
                .into_iter()
                .map(|name| range(&|service| service == format!("default/{name}")))
                .collect()
        };
        let to_u32 = |at: usize| u32::try_from(at).unwrap_or(u32::MAX);
        ranges
            .into_iter()
            .map(|range| (to_u32(range.start), to_u32(range.end)))
            .collect()
    }

    /// Returns the state at a log position.
    pub(super) fn state_at(&self, input: &CheckInput<'_>, position: Position) -> State {
        let revision = input.replay.revision_at(position);
        let live_records = self
            .names
            .iter()
            .filter_map(|key| input.replay.records.at(key, revision));
        State::from_records(live_records.filter_map(|stored| {
            let record = &stored.record;
            Some((
                self.key_index(&record.key),
                (record.incarnation, *self.marks.get(&record.mark)?),
            ))
        }))
    }
}

/// Returns all operations to linearize, in no particular order.
pub(super) fn operations(input: &CheckInput<'_>) -> (Interner, Vec<TimedOperation>) {
    let mut names: BTreeSet<&str> = BTreeSet::new();
    for call in &input.history.calls {
        collect_keys(call, &mut names);
    }
    let changes = input.replay.events.iter().flat_map(|event| &event.changes);
    names.extend(changes.map(|change| change.key.as_str()));
    let mut keys = Interner::new(names);
    let mut ranges = BTreeMap::new();
    let mut operations = Vec::new();
    let mut completed_ids: BTreeSet<&str> = BTreeSet::new();
    for (call_index, call) in input.history.calls.iter().enumerate() {
        let Some(position_hint) = input.order.position[call_index] else {
            continue;
        };
        // Attempts that share a request id form a single operation, which ends with the first response.
        if call.request_id.as_ref().is_some_and(|id| !completed_ids.insert(id)) {
            continue;
        }
        let operation = match &call.request {
            // The response doesn't list the removed instances, so take them from the log.
            Request::Revoke { .. } => end_lease_operation(&mut keys, &input.replay.event(position_hint).changes),
            _ => call_to_operation(&mut keys, call, &mut ranges),
        };
        operations.extend(operation.map(|operation| TimedOperation {
            sent: input.history.calls[input.matches.first_attempts[call_index]].sent,
            ended: call.ended,
            position_hint,
            call: Some(call_index),
            operation,
        }));
    }
    add_ambiguous_writes(input, &mut keys, &mut operations);
    for (at, event) in input.replay.events.iter().enumerate() {
        if let EventKind::Expired(_) = event.kind
            && let Some(operation) = end_lease_operation(&mut keys, &event.changes)
        {
            operations.push(TimedOperation {
                sent: 0,
                ended: RunNanos::MAX,
                position_hint: at + 1,
                call: None,
                operation,
            });
        }
    }
    (keys, operations)
}

fn collect_keys<'a>(call: &'a Call, names: &mut BTreeSet<&'a str>) {
    match &call.request {
        Request::Register { key, .. }
        | Request::Update { key, .. }
        | Request::Deregister { key, .. }
        | Request::Get { key, .. } => drop(names.insert(key)),
        Request::BatchRegister { keys, .. } => names.extend(keys.iter().map(String::as_str)),
        _ => {}
    }
    if let CallResult::Done {
        reply: Reply::Read { records, .. },
        ..
    } = &call.answer
    {
        names.extend(records.iter().map(|record| record.key.as_str()));
    }
}

fn end_lease_operation(keys: &mut Interner, changes: &[RecordChange]) -> Option<Operation> {
    let before = changes.iter().filter_map(|change| change.before.as_ref());
    let records: Vec<_> = before
        .map(|stored: &std::sync::Arc<ExpectedRecord>| keys.intern_record(&stored.record))
        .collect();
    (!records.is_empty()).then_some(Operation::EndLease(records))
}

/// Adds the writes that got no response but were committed. They may be linearized at any time after they were sent.
fn add_ambiguous_writes(input: &CheckInput<'_>, keys: &mut Interner, operations: &mut Vec<TimedOperation>) {
    for group in input.matches.groups.values() {
        // A truncated history may be missing the attempts. In that case, assume the earliest possible send time.
        let sent = group
            .attempts
            .iter()
            .map(|attempt| attempt.call.sent)
            .min()
            .unwrap_or(0);
        let matched: Vec<Position> = group
            .attempts
            .iter()
            .filter_map(|it| input.order.position[it.call_index])
            .collect();
        for position in group.commands.iter().filter(|position| !matched.contains(position)) {
            let event = input.replay.event(*position);
            let EventKind::Command {
                request,
                reply,
                duplicate_of: None,
                ..
            } = &event.kind
            else {
                continue;
            };
            let operation = match &reply.result {
                Err(_) => None,
                Ok(Outcome::Revoked { .. }) => end_lease_operation(keys, &event.changes),
                Ok(Outcome::Deregistered { existed: false }) => None,
                Ok(_) => write_operation(keys, request),
            };
            operations.extend(operation.map(|operation| TimedOperation {
                sent,
                ended: RunNanos::MAX,
                position_hint: *position,
                call: group.attempts.first().map(|attempt| attempt.call_index),
                operation,
            }));
        }
    }
}

/// Returns the effect of a successful write.
fn write_operation(keys: &mut Interner, request: &Request) -> Option<Operation> {
    match request {
        Request::Register {
            key, incarnation, mark, ..
        } => Some(Operation::Put(vec![(
            keys.key_index(key),
            (*incarnation, keys.intern_mark(mark)),
        )])),
        Request::BatchRegister {
            keys: names,
            incarnation,
            mark,
            ..
        } => {
            let version = (*incarnation, keys.intern_mark(mark));
            Some(Operation::Put(
                names.iter().map(|key| (keys.key_index(key), version)).collect(),
            ))
        }
        Request::Update {
            key, incarnation, mark, ..
        } => Some(Operation::Update {
            key: keys.key_index(key),
            incarnation: *incarnation,
            mark: keys.intern_mark(mark),
        }),
        Request::Deregister { key, incarnation, .. } => Some(Operation::Remove {
            key: keys.key_index(key),
            incarnation: *incarnation,
        }),
        _ => None,
    }
}

type KeyRangeCache = BTreeMap<String, Vec<(u32, u32)>>;

/// Converts a completed call into an operation. Returns `None` for calls that the search ignores.
fn call_to_operation(keys: &mut Interner, call: &Call, ranges: &mut KeyRangeCache) -> Option<Operation> {
    match (&call.request, &call.answer) {
        (request, _) if request.is_stale_read() => None,
        (Request::Get { key, .. }, answer) => read_operation(keys, key, answer),
        (
            Request::List { selector, .. },
            CallResult::Done {
                reply: Reply::Read { records, .. },
                ..
            },
        ) => {
            let name = format!("{selector:?}");
            let ranges = ranges.entry(name).or_insert_with(|| keys.ranges(selector)).clone();
            Some(Operation::Read {
                ranges,
                records: records.iter().map(|record| keys.intern_record(record)).collect(),
                // The search doesn't model status or tags, so it can't verify that a filtered list is complete.
                exhaustive: !selector.serving && selector.tag.is_none(),
            })
        }
        (
            Request::Deregister { key, .. },
            CallResult::Done {
                reply: Reply::Removed { existed: false },
                ..
            },
        ) => Some(Operation::Absent(keys.key_index(key))),
        (request, CallResult::Done { .. }) => write_operation(keys, request),
        (Request::Update { key, .. }, CallResult::Rejected { reason, .. }) if reason == "INSTANCE_NOT_FOUND" => {
            Some(Operation::Absent(keys.key_index(key)))
        }
        (
            Request::Register { key, incarnation, .. }
            | Request::Update { key, incarnation, .. }
            | Request::Deregister { key, incarnation, .. },
            CallResult::Rejected { reason, .. },
        ) if reason == "FENCED" => Some(Operation::Fenced {
            key: keys.key_index(key),
            incarnation: *incarnation,
        }),
        _ => None,
    }
}

fn read_operation(keys: &mut Interner, key: &Key, answer: &CallResult) -> Option<Operation> {
    match answer {
        CallResult::Done {
            reply: Reply::Read { records, .. },
            ..
        } => {
            let index = keys.key_index(key);
            Some(Operation::Read {
                ranges: vec![(index, index.saturating_add(1))],
                records: records.iter().map(|record| keys.intern_record(record)).collect(),
                exhaustive: true,
            })
        }
        CallResult::Rejected { reason, .. } | CallResult::Failed { reason } if reason == "INSTANCE_NOT_FOUND" => {
            Some(Operation::Absent(keys.key_index(key)))
        }
        _ => None,
    }
}

/// Splits an operation into one operation per key. Returns nothing for lists that are filtered or span several keys.
pub(super) fn split_by_key(call: &TimedOperation) -> Vec<(u32, TimedOperation)> {
    let part = |key: u32, operation: Operation| {
        (
            key,
            TimedOperation {
                operation,
                ..call.clone()
            },
        )
    };
    match &call.operation {
        Operation::Put(records) => records.iter().map(|it| part(it.0, Operation::Put(vec![*it]))).collect(),
        Operation::EndLease(records) => records
            .iter()
            .map(|it| part(it.0, Operation::EndLease(vec![*it])))
            .collect(),
        Operation::Update { key, .. }
        | Operation::Remove { key, .. }
        | Operation::Absent(key)
        | Operation::Fenced { key, .. } => {
            vec![part(*key, call.operation.clone())]
        }
        Operation::Read { ranges, exhaustive, .. } => match ranges.as_slice() {
            [(from, to)] if *exhaustive && from.checked_add(1) == Some(*to) => {
                vec![part(*from, call.operation.clone())]
            }
            _ => Vec::new(),
        },
    }
}
