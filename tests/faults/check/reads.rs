//! Checks the contents of reads.
//!
//! - I4a: a linearizable read at revision r returns the state at revision r: every record that was requested, and
//!   nothing else.
//! - I6: a stale read also returns the exact state at its revision, and is no older than its reported age or the
//!   caller's `max_age`. A response with unconfirmed renewals is marked as stale.
//!
//! A wrong record may violate a more specific invariant: a deregistered incarnation has reappeared (N1), an older
//! incarnation has reappeared (N3), the record has outlived its lease (L4), or its lease never existed (L5).

use std::collections::BTreeMap;

use super::{CheckInput, Findings, options::ns, overviews};
use crate::{
    description::Description,
    history::{
        Call, CallResult, Key, Overview, Record, RenewOutcome, RenewResult, Reply, Request, Selector, Step, StepKind,
        WatchStream,
    },
    replay::{ExpectedRecord, LeaseEnd, LogReplay, is_same_record, matches},
};

/// The reply to a read that found nothing.
static EMPTY_REPLY: Reply = Reply::Read {
    stale: false,
    age_ns: None,
    records: Vec::new(),
    rows: Vec::new(),
    partial: false,
};

/// A response to compare with the state at its revision: a list of instances, leases, services or namespaces, or a
/// watch snapshot.
#[derive(Clone, Copy)]
enum ReadCheck<'a> {
    List(&'a Call, &'a Selector, &'a [Record]),
    Overview(&'a Call, Overview, &'a Reply),
    Snapshot(&'a WatchStream, &'a Step),
}

pub(super) type LiveRecords<'a> = BTreeMap<&'a str, &'a ExpectedRecord>;

pub(super) fn check(input: &CheckInput<'_>, findings: &mut Findings<'_>) {
    let mut checks: Vec<(i64, ReadCheck<'_>)> = Vec::new();
    for call in &input.history.calls {
        match &call.request {
            Request::Get { key, .. } => check_get(input, call, key, findings),
            Request::List { selector, .. } => {
                if let CallResult::Done {
                    revision,
                    reply: Reply::Read { records, .. },
                    ..
                } = &call.answer
                {
                    checks.push((*revision, ReadCheck::List(call, selector, records)));
                }
            }
            Request::Overview { kind, .. } => match &call.answer {
                CallResult::Done { revision, reply, .. } => {
                    checks.push((*revision, ReadCheck::Overview(call, *kind, reply)));
                }
                CallResult::Rejected { revision, .. } if *revision > 0 => {
                    checks.push((*revision, ReadCheck::Overview(call, *kind, &EMPTY_REPLY)));
                }
                _ => {}
            },
            Request::Renew { .. } => {
                check_unconfirmed_renewals(call, findings);
                continue;
            }
            _ => continue,
        }
        check_freshness(input, call, findings);
    }
    for stream in &input.history.watches {
        let snapshots = stream.steps.iter().filter(|step| step.kind == StepKind::Snapshot);
        checks.extend(snapshots.map(|step| (step.revision, ReadCheck::Snapshot(stream, step))));
    }
    check_in_revision_order(input, checks, findings);
}

/// Compares each read with the state at its revision, in a single pass over the log.
fn check_in_revision_order(input: &CheckInput<'_>, mut checks: Vec<(i64, ReadCheck<'_>)>, findings: &mut Findings<'_>) {
    checks.sort_by_key(|(revision, _)| *revision);
    let mut live_records: LiveRecords<'_> = BTreeMap::new();
    let mut events = input.replay.events.iter().peekable();
    for (revision, check) in checks {
        while let Some(event) = events.next_if(|event| event.revision <= revision) {
            for change in &event.changes {
                match &change.after {
                    Some(stored) => live_records.insert(&change.key, stored),
                    None => live_records.remove(change.key.as_str()),
                };
            }
        }
        // Skip revisions beyond the end of the log. The `order` module reports them as data loss.
        if revision <= input.replay.last_revision() {
            check_read(input, revision, check, &live_records, findings);
        }
    }
}

fn check_read(
    input: &CheckInput<'_>,
    revision: i64,
    check: ReadCheck<'_>,
    live_records: &LiveRecords<'_>,
    findings: &mut Findings<'_>,
) {
    match check {
        ReadCheck::List(call, selector, records) => {
            findings.count_checked(invariant_for_read(call), 1);
            let mismatch = find_record_mismatch(selector, records.iter(), live_records);
            if let Some(mismatch) = mismatch.or_else(|| find_out_of_order(records)) {
                let checker = mismatch.record.map_or(invariant_for_read(call), |record| {
                    violated_invariant(input.replay, record, revision, call)
                });
                let description =
                    Description::new(format!("wrong list at revision {revision}: {}", mismatch.message)).call(call);
                findings.add_violation(checker, add_last_change(input, &mismatch.key, revision, description));
            }
        }
        ReadCheck::Overview(call, kind, response) => {
            findings.count_checked(invariant_for_read(call), 1);
            if let Some(mismatch) = overviews::find_mismatch(input.replay, revision, kind, response, live_records) {
                let description =
                    Description::new(format!("wrong overview at revision {revision}: {mismatch}")).call(call);
                let position = input.replay.event_for_revision(revision).map(|(position, _)| position);
                let description = position.into_iter().fold(description, |description, position| {
                    description.event(input.replay, position)
                });
                findings.add_violation(invariant_for_read(call), description);
            }
        }
        ReadCheck::Snapshot(stream, step) => {
            findings.count_checked("W8", 1);
            let records = step.changes.iter().filter_map(|change| change.put.as_ref());
            if let Some(mismatch) = find_record_mismatch(&stream.selector, records, live_records) {
                let checker = mismatch.record.map_or("W8", |record| {
                    super::watch::violated_invariant(input, &stream.selector, record)
                });
                let description =
                    Description::new(format!("wrong snapshot at revision {revision}: {}", mismatch.message));
                let description = add_last_change(input, &mismatch.key, revision, description.step(stream, step));
                findings.add_violation(checker, description);
            }
        }
    }
}

/// The first difference between a response and the state.
struct Mismatch<'a> {
    key: Key,
    /// The offending record in the response, or `None` if a record is missing or out of order.
    record: Option<&'a Record>,
    message: String,
}

fn find_record_mismatch<'a>(
    selector: &Selector,
    records: impl Iterator<Item = &'a Record>,
    live_records: &LiveRecords<'_>,
) -> Option<Mismatch<'a>> {
    let mut seen: BTreeMap<&str, &Record> = BTreeMap::new();
    for record in records {
        let mismatch = |message: String| Mismatch {
            key: record.key.clone(),
            record: Some(record),
            message,
        };
        if seen.insert(&record.key, record).is_some() {
            return Some(mismatch(format!("duplicate record {}", record.key)));
        }
        match live_records.get(record.key.as_str()) {
            None => return Some(mismatch(format!("{} did not exist", record.key))),
            Some(stored) if !is_same_record(record, stored) => {
                return Some(mismatch(format!("{} should be {:?}", record.key, stored.record)));
            }
            Some(stored) if !matches(selector, stored) => {
                return Some(mismatch(format!("the selector does not match {}", record.key)));
            }
            Some(_) => {}
        }
    }
    let missing = matching_records(selector, live_records).find(|(key, _)| !seen.contains_key(*key))?;
    Some(Mismatch {
        key: missing.0.to_owned(),
        record: None,
        message: format!("{} is missing: {:?}", missing.0, missing.1.record),
    })
}

/// Returns the records that a selector matches.
fn matching_records<'s>(
    selector: &Selector,
    live_records: &'s LiveRecords<'_>,
) -> Box<dyn Iterator<Item = (&'s str, &'s ExpectedRecord)> + 's> {
    let prefixes: Vec<String> = if selector.services.is_empty() {
        vec![format!("default/{}", selector.prefix.as_deref().unwrap_or_default())]
    } else {
        selector
            .services
            .iter()
            .map(|name| format!("default/{name}/"))
            .collect()
    };
    let selector = selector.clone();
    Box::new(prefixes.into_iter().flat_map(move |start| {
        let selector = selector.clone();
        live_records
            .range::<str, _>((
                std::ops::Bound::Included(start.clone().as_str()),
                std::ops::Bound::Unbounded,
            ))
            .take_while(move |(key, _)| key.starts_with(&start))
            .filter(move |(_, stored)| matches(&selector, stored))
            .map(|(key, stored)| (*key, *stored))
    }))
}

/// Finds the first record that is out of key order.
fn find_out_of_order(records: &[Record]) -> Option<Mismatch<'_>> {
    let parts = |record: &Record| -> Vec<String> { record.key.splitn(3, '/').map(str::to_owned).collect() };
    let pair = records.windows(2).find(|pair| parts(&pair[0]) >= parts(&pair[1]))?;
    Some(Mismatch {
        key: pair[1].key.clone(),
        record: None,
        message: format!("wrong order: {} is listed after {}", pair[1].key, pair[0].key),
    })
}

fn check_get(input: &CheckInput<'_>, call: &Call, key: &Key, findings: &mut Findings<'_>) {
    let (revision, seen) = match &call.answer {
        CallResult::Done {
            revision,
            reply: Reply::Read { records, .. },
            ..
        } => (*revision, records.first()),
        CallResult::Rejected { revision, .. } if *revision > 0 => (*revision, None),
        _ => return,
    };
    if revision > input.replay.last_revision() {
        return;
    }
    findings.count_checked(invariant_for_read(call), 1);
    let (checker, message) = match (seen, input.replay.records.at(key, revision)) {
        (None, None) => return,
        (Some(record), Some(stored)) if is_same_record(record, stored) => return,
        (Some(record), Some(stored)) => (
            violated_invariant(input.replay, record, revision, call),
            format!("expected {:?}", stored.record),
        ),
        (Some(record), None) => (
            violated_invariant(input.replay, record, revision, call),
            "the record did not exist".to_owned(),
        ),
        (None, Some(stored)) => (invariant_for_read(call), format!("expected {:?}", stored.record)),
    };
    let description = Description::new(format!("wrong read of {key} at revision {revision}: {message}")).call(call);
    findings.add_violation(checker, add_last_change(input, key, revision, description));
}

fn invariant_for_read(call: &Call) -> &'static str {
    if call.request.is_stale_read() { "I6" } else { "I4a" }
}

/// Extends `description` with the event that last changed `key` at or before `revision`.
fn add_last_change(input: &CheckInput<'_>, key: &str, revision: i64, description: Description) -> Description {
    let version = input.replay.records.version_at(key, revision);
    match version.and_then(|version| input.replay.event_for_revision(version.revision)) {
        Some((position, _)) => description.event(input.replay, position),
        None => description.line(format!("log: {key} did not exist up to revision {revision}")),
    }
}

/// Returns the most specific invariant that an incorrect record in a response violates.
fn violated_invariant(replay: &LogReplay, record: &Record, revision: i64, call: &Call) -> &'static str {
    let versions = replay.records.versions(&record.key);
    let until = versions.partition_point(|version| version.revision <= revision);
    let past_records = versions[..until].iter().filter_map(|version| version.stored.as_ref());
    let newest = past_records.map(|stored| stored.record.incarnation).max().unwrap_or(0);
    let removal = versions[..until].last().filter(|version| version.stored.is_none());
    let ended = replay.leases.get(record.lease).and_then(|lease| lease.end);
    if record.incarnation > 0 && newest > record.incarnation {
        "N3"
    } else if let Some(removal) = removal
        && removal.reason == Some(roster_core::registry::RemoveReason::Deregistered)
        && record.mod_revision > removal.revision
    {
        "N1"
    } else if ended
        .is_some_and(|(position, reason)| reason != LeaseEnd::Released && replay.event(position).revision <= revision)
    {
        "L4"
    } else if record.lease != 0 && replay.leases.get(record.lease).is_none() {
        "L5"
    } else {
        invariant_for_read(call)
    }
}

/// Reports a response that claims to be linearizable even though some of its renewals weren't confirmed by a quorum.
fn check_unconfirmed_renewals(call: &Call, findings: &mut Findings<'_>) {
    let CallResult::Done {
        reply: Reply::Renewed(results),
        ..
    } = &call.answer
    else {
        return;
    };
    let unconfirmed = |result: &&RenewResult| result.outcome == RenewOutcome::Unconfirmed;
    if let Some(result) = results.iter().find(unconfirmed) {
        findings.count_checked("I6", usize::from(result.stale.is_some()));
        if result.stale == Some(false) {
            let description = Description::new("a response with unconfirmed renewals is not marked as stale");
            findings.add_violation("I6", description.call(call));
        }
    }
}

/// Checks a response against its reported age and the caller's freshness requirements.
fn check_freshness(input: &CheckInput<'_>, call: &Call, findings: &mut Findings<'_>) {
    let CallResult::Done {
        revision,
        reply: Reply::Read { stale, age_ns, .. },
        ..
    } = &call.answer
    else {
        return;
    };
    let (allows_stale, max_age, min_revision) = match &call.request {
        Request::Get {
            stale,
            max_age_ns,
            min_revision,
            ..
        }
        | Request::List {
            stale,
            max_age_ns,
            min_revision,
            ..
        }
        | Request::Overview {
            stale,
            max_age_ns,
            min_revision,
            ..
        } => (*stale, *max_age_ns, *min_revision),
        _ => return,
    };
    findings.count_checked("I6", 1);
    let mut report = |message: String| findings.add_violation("I6", Description::new(message).call(call));
    if *stale && !allows_stale {
        report("a linearizable read received a stale response".into());
    }
    if *revision < min_revision {
        report(format!("a read required revision {min_revision}, but got {revision}"));
    }
    if !allows_stale {
        return;
    }
    if let Some(max_age) = max_age
        && age_ns.is_none_or(|age| age > max_age + ns(input.options.early_expiry_slack))
    {
        report(format!(
            "a read with a max_age of {max_age} ns got a response whose age is {age_ns:?}"
        ));
    }
    if let Some(age) = age_ns {
        check_age(input, call, *revision, *age, findings);
    }
}

/// Checks that a stale response includes every change that a client observed more than `age` before the call was sent.
fn check_age(input: &CheckInput<'_>, call: &Call, revision: i64, age: u64, findings: &mut Findings<'_>) {
    #[allow(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        clippy::cast_precision_loss,
        reason = "an age far below 2^52 ns"
    )]
    let age = (age as f64 * (1.0 + input.options.drift)) as u64 + 1_000_000 + max_clock_lag(input, call, age);
    let Some(cutoff) = call.sent.checked_sub(age) else {
        return;
    };
    if let Some((observed, _)) = input.order.observed_before(cutoff)
        && observed > input.replay.last_position_at(revision)
    {
        let description = Description::new(format!(
            "a stale read claims to be at most {age} ns old, but is missing revision {}, which is older than that",
            input.replay.revision_at(observed)
        ));
        findings.add_violation("I6", description.call(call).event(input.replay, observed));
    }
}

/// Returns an upper bound on how far the node's clock has fallen behind: the total duration of the faults that slowed
/// or stopped it. Forward jumps are ignored, because they only make the node overestimate a response's age, which is
/// safe.
fn max_clock_lag(input: &CheckInput<'_>, call: &Call, age: u64) -> u64 {
    let from = call.sent.saturating_sub(age + ns(input.options.stabilization_time));
    let includes_node = |nodes: &[String]| call.node.as_ref().is_none_or(|node| nodes.contains(node));
    let slows = |kind: &str| kind.starts_with("clock") && kind != "clock_leap" && kind != "clock_jump";
    let faults = input
        .timeline
        .faults
        .iter()
        .filter(|(_, _, fault)| slows(&fault.kind) && includes_node(&fault.nodes));
    let mut earlier: Vec<_> = faults.filter(|(begin, _, _)| *begin <= call.ended).collect();
    earlier.sort_by_key(|(_, end, _)| *end);
    // A node with a slow clock underestimates a response's age, so each fault moves the start of the staleness window
    // further back. The extended window may then overlap an earlier fault, so process the faults from newest to oldest.
    let add = |lag: u64, (begin, end, _): &&(u64, u64, _)| {
        if end.saturating_add(lag) >= from {
            lag + (end - begin)
        } else {
            lag
        }
    };
    earlier.iter().rev().fold(0, add)
}
