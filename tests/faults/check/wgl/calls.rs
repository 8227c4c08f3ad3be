//! Converts recorded calls into operations for the linearizability search.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use roster::registry::Outcome;

use super::state::{RecordVersion, SearchStep, State};
use crate::{
    check::Case,
    history::{Answer, Call, Key, Record, Reply, Request, RunNanos, Selector},
    replay::{EventKind, ExpectedRecord, Position, RecordChange, service_of},
};

/// A call or lease expiry, with bounds on when it took effect.
#[derive(Clone, Debug)]
pub(in super::super) struct TimedStep {
    pub(super) sent: RunNanos,
    /// `RunNanos::MAX` if unknown.
    pub(super) ended: RunNanos,
    /// The log position. Only used as a hint for which operation to try first.
    pub(super) hint: Position,
    /// The index into `History::calls`.
    pub(super) call: Option<usize>,
    pub(super) step: SearchStep,
}

/// Interns keys and marks as numbers. Keys of the same service get consecutive numbers.
pub(super) struct Keys {
    names: Vec<Key>,
    numbers: BTreeMap<Key, u32>,
    marks: BTreeMap<String, u32>,
}

impl Keys {
    fn of(names: BTreeSet<&str>) -> Self {
        let mut names: Vec<Key> = names.into_iter().map(str::to_owned).collect();
        names.sort_by(|one, other| (service_of(one), one).cmp(&(service_of(other), other)));
        let numbers = names
            .iter()
            .zip(0..)
            .map(|(name, number)| (name.clone(), number))
            .collect();
        Self {
            names,
            numbers,
            marks: BTreeMap::new(),
        }
    }

    pub(super) fn name(&self, key: u32) -> &str {
        self.names.get(key as usize).map_or("?", String::as_str)
    }

    fn number(&self, key: &str) -> u32 {
        self.numbers.get(key).copied().unwrap_or(u32::MAX)
    }

    fn mark(&mut self, mark: &str) -> u32 {
        let next = u32::try_from(self.marks.len()).unwrap_or(u32::MAX);
        *self.marks.entry(mark.to_owned()).or_insert(next)
    }

    fn record(&mut self, record: &Record) -> (u32, RecordVersion) {
        (self.number(&record.key), (record.incarnation, self.mark(&record.mark)))
    }

    /// Returns the ranges of key numbers that a selector covers.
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
        let number = |at: usize| u32::try_from(at).unwrap_or(u32::MAX);
        ranges
            .into_iter()
            .map(|range| (number(range.start), number(range.end)))
            .collect()
    }

    /// Returns the state at a log position.
    pub(super) fn state_at(&self, case: &Case<'_>, place: Position) -> State {
        let revision = case.witness.revision_at(place);
        let standing = self
            .names
            .iter()
            .filter_map(|key| case.witness.records.at(key, revision));
        State::of(standing.filter_map(|shown| {
            let record = &shown.record;
            Some((
                self.number(&record.key),
                (record.incarnation, *self.marks.get(&record.mark)?),
            ))
        }))
    }
}

/// Returns all operations to linearize, in no particular order.
pub(super) fn all(case: &Case<'_>) -> (Keys, Vec<TimedStep>) {
    let mut names: BTreeSet<&str> = BTreeSet::new();
    for call in &case.history.calls {
        named(call, &mut names);
    }
    let changes = case.witness.events.iter().flat_map(|event| &event.changes);
    names.extend(changes.map(|change| change.key.as_str()));
    let mut keys = Keys::of(names);
    let mut ranges = BTreeMap::new();
    let mut all = Vec::new();
    let mut answered: BTreeSet<&str> = BTreeSet::new();
    for (number, call) in case.history.calls.iter().enumerate() {
        let Some(hint) = case.order.place[number] else { continue };
        // Attempts that share a request id form a single operation, which ends with the first response.
        if call.request_id.as_ref().is_some_and(|id| !answered.insert(id)) {
            continue;
        }
        let step = match &call.request {
            // The response doesn't list the removed instances, so take them from the log.
            Request::Revoke { .. } => gone(&mut keys, &case.witness.event(hint).changes),
            _ => step(&mut keys, call, &mut ranges),
        };
        all.extend(step.map(|step| TimedStep {
            sent: case.history.calls[case.matches.first_attempts[number]].sent,
            ended: call.ended,
            hint,
            call: Some(number),
            step,
        }));
    }
    unknown(case, &mut keys, &mut all);
    for (at, event) in case.witness.events.iter().enumerate() {
        if let EventKind::Expired(_) = event.what
            && let Some(step) = gone(&mut keys, &event.changes)
        {
            all.push(TimedStep {
                sent: 0,
                ended: RunNanos::MAX,
                hint: at + 1,
                call: None,
                step,
            });
        }
    }
    (keys, all)
}

fn named<'a>(call: &'a Call, names: &mut BTreeSet<&'a str>) {
    match &call.request {
        Request::Register { key, .. }
        | Request::Update { key, .. }
        | Request::Deregister { key, .. }
        | Request::Get { key, .. } => drop(names.insert(key)),
        Request::BatchRegister { keys, .. } => names.extend(keys.iter().map(String::as_str)),
        _ => {}
    }
    if let Answer::Done {
        reply: Reply::Read { records, .. },
        ..
    } = &call.answer
    {
        names.extend(records.iter().map(|record| record.key.as_str()));
    }
}

fn gone(keys: &mut Keys, changes: &[RecordChange]) -> Option<SearchStep> {
    let before = changes.iter().filter_map(|change| change.before.as_ref());
    let records: Vec<_> = before
        .map(|shown: &std::sync::Arc<ExpectedRecord>| keys.record(&shown.record))
        .collect();
    (!records.is_empty()).then_some(SearchStep::Gone(records))
}

/// Adds the writes that got no response but were committed. They may be linearized at any time after they were sent.
fn unknown(case: &Case<'_>, keys: &mut Keys, all: &mut Vec<TimedStep>) {
    for group in case.matches.groups.values() {
        // A truncated history may be missing the attempts. In that case, assume the earliest possible send time.
        let sent = group
            .attempts
            .iter()
            .map(|attempt| attempt.call.sent)
            .min()
            .unwrap_or(0);
        let taken: Vec<Position> = group.attempts.iter().filter_map(|it| case.order.place[it.at]).collect();
        for place in group.commands.iter().filter(|place| !taken.contains(place)) {
            let event = case.witness.event(*place);
            let EventKind::Command {
                request,
                reply,
                repeats: None,
                ..
            } = &event.what
            else {
                continue;
            };
            let step = match &reply.result {
                Err(_) => None,
                Ok(Outcome::Revoked { .. }) => gone(keys, &event.changes),
                Ok(Outcome::Deregistered { existed: false }) => None,
                Ok(_) => write(keys, request),
            };
            all.extend(step.map(|step| TimedStep {
                sent,
                ended: RunNanos::MAX,
                hint: *place,
                call: group.attempts.first().map(|attempt| attempt.at),
                step,
            }));
        }
    }
}

/// Returns the effect of a successful write.
fn write(keys: &mut Keys, request: &Request) -> Option<SearchStep> {
    match request {
        Request::Register {
            key, incarnation, mark, ..
        } => Some(SearchStep::Put(vec![(
            keys.number(key),
            (*incarnation, keys.mark(mark)),
        )])),
        Request::BatchRegister {
            keys: names,
            incarnation,
            mark,
            ..
        } => {
            let life = (*incarnation, keys.mark(mark));
            Some(SearchStep::Put(
                names.iter().map(|key| (keys.number(key), life)).collect(),
            ))
        }
        Request::Update {
            key, incarnation, mark, ..
        } => Some(SearchStep::Mark {
            key: keys.number(key),
            asker: *incarnation,
            mark: keys.mark(mark),
        }),
        Request::Deregister { key, incarnation, .. } => Some(SearchStep::Remove {
            key: keys.number(key),
            asker: *incarnation,
        }),
        _ => None,
    }
}

type Ranges = BTreeMap<String, Vec<(u32, u32)>>;

/// Converts a completed call into an operation. Returns `None` for calls that the search ignores.
fn step(keys: &mut Keys, call: &Call, ranges: &mut Ranges) -> Option<SearchStep> {
    match (&call.request, &call.answer) {
        (request, _) if request.is_stale_read() => None,
        (Request::Get { key, .. }, answer) => get(keys, key, answer),
        (
            Request::List { selector, .. },
            Answer::Done {
                reply: Reply::Read { records, .. },
                ..
            },
        ) => {
            let name = format!("{selector:?}");
            let ranges = ranges.entry(name).or_insert_with(|| keys.ranges(selector)).clone();
            Some(SearchStep::Shows {
                ranges,
                records: records.iter().map(|record| keys.record(record)).collect(),
                // The search doesn't model status or tags, so it can't verify that a filtered list is complete.
                exactly: !selector.serving && selector.tag.is_none(),
            })
        }
        (
            Request::Deregister { key, .. },
            Answer::Done {
                reply: Reply::Gone { existed: false },
                ..
            },
        ) => Some(SearchStep::Absent(keys.number(key))),
        (request, Answer::Done { .. }) => write(keys, request),
        (Request::Update { key, .. }, Answer::Rejected { reason, .. }) if reason == "INSTANCE_NOT_FOUND" => {
            Some(SearchStep::Absent(keys.number(key)))
        }
        (
            Request::Register { key, incarnation, .. }
            | Request::Update { key, incarnation, .. }
            | Request::Deregister { key, incarnation, .. },
            Answer::Rejected { reason, .. },
        ) if reason == "FENCED" => Some(SearchStep::Fenced {
            key: keys.number(key),
            asker: *incarnation,
        }),
        _ => None,
    }
}

fn get(keys: &mut Keys, key: &Key, answer: &Answer) -> Option<SearchStep> {
    match answer {
        Answer::Done {
            reply: Reply::Read { records, .. },
            ..
        } => {
            let number = keys.number(key);
            Some(SearchStep::Shows {
                ranges: vec![(number, number.saturating_add(1))],
                records: records.iter().map(|record| keys.record(record)).collect(),
                exactly: true,
            })
        }
        Answer::Rejected { reason, .. } | Answer::Failed { reason } if reason == "INSTANCE_NOT_FOUND" => {
            Some(SearchStep::Absent(keys.number(key)))
        }
        _ => None,
    }
}

/// Splits an operation into one operation per key. Multi-key and filtered lists are dropped.
pub(super) fn split(call: &TimedStep) -> Vec<(u32, TimedStep)> {
    let part = |key: u32, step: SearchStep| (key, TimedStep { step, ..call.clone() });
    match &call.step {
        SearchStep::Put(records) => records
            .iter()
            .map(|it| part(it.0, SearchStep::Put(vec![*it])))
            .collect(),
        SearchStep::Gone(records) => records
            .iter()
            .map(|it| part(it.0, SearchStep::Gone(vec![*it])))
            .collect(),
        SearchStep::Mark { key, .. }
        | SearchStep::Remove { key, .. }
        | SearchStep::Absent(key)
        | SearchStep::Fenced { key, .. } => {
            vec![part(*key, call.step.clone())]
        }
        SearchStep::Shows { ranges, exactly, .. } => match ranges.as_slice() {
            [(from, to)] if *exactly && from.checked_add(1) == Some(*to) => vec![part(*from, call.step.clone())],
            _ => Vec::new(),
        },
    }
}
