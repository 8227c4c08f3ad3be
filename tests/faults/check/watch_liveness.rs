//! Checks watch liveness (W11). In a cluster without faults, a watch must deliver changes promptly. On a node that is
//! cut off from the majority, a watch must end once its view is older than its `max_age`.
//!
//! Watchers that deliberately pause reading are exempt from the latency checks.

use super::{CheckInput, Findings, options::ns, quorum};
use crate::{
    description::{Description, format_time},
    history::{ClientImpact, RunNanos, Step, WatchStream},
};

/// The end reason recorded when a client times out waiting for the next message.
const TIMEOUT_REASON: &str = "DEADLINE";

pub(super) fn check(input: &CheckInput<'_>, findings: &mut Findings<'_>) {
    for stream in &input.history.watches {
        check_lag(input, stream, findings);
        check_not_stalled(input, stream, findings);
        check_partitioned(input, stream, findings);
    }
}

/// Checks that the watch doesn't fall behind. Once any client has seen a revision, the watch must reach that revision
/// within `max_watch_delay`. Slow readers and periods with faults are exempt.
fn check_lag(input: &CheckInput<'_>, stream: &WatchStream, findings: &mut Findings<'_>) {
    if stream.slow {
        return;
    }
    let limit = ns(input.options.max_watch_delay);
    let settle_time = ns(input.options.stabilization_time);
    for pair in stream.steps.windows(2) {
        let (previous, next) = (&pair[0], &pair[1]);
        let Some(cutoff) = next.at.checked_sub(limit).filter(|cutoff| stream.opened < *cutoff) else {
            continue;
        };
        let Some((observed, _)) = input.order.observed_before(cutoff) else {
            continue;
        };
        if !input
            .timeline
            .is_fault_free(cutoff.saturating_sub(settle_time), next.at)
        {
            continue;
        }
        findings.count_checked("W11", 1);
        if observed > input.replay.last_position_at(previous.revision) {
            let description = Description::new(format!(
                "a watch stayed at revision {} until {}, but revision {} had been observed before {} and no fault \
                 was active",
                previous.revision,
                format_time(next.at),
                input.replay.revision_at(observed),
                format_time(cutoff)
            ));
            findings.add_violation(
                "W11",
                description
                    .step(stream, previous)
                    .step(stream, next)
                    .event(input.replay, observed),
            );
            return;
        }
    }
}

/// Checks that a watch keeps receiving messages while there are no faults.
fn check_not_stalled(input: &CheckInput<'_>, stream: &WatchStream, findings: &mut Findings<'_>) {
    let Some(ended) = stream.ended.as_ref().filter(|ended| ended.reason == TIMEOUT_REASON) else {
        return;
    };
    let last = stream.steps.last().map_or(stream.opened, |step| step.at);
    let settle_time = ns(input.options.stabilization_time);
    if input.timeline.is_fault_free(last.saturating_sub(settle_time), ended.at) {
        let description = Description::new(format!(
            "a watch received nothing from {} until its client timed out at {}, although no fault was active",
            format_time(last),
            format_time(ended.at)
        ));
        findings.add_violation("W11", describe_last_update(stream, description));
    }
}

/// Checks that a watch ends on a node that is cut off from the majority.
fn check_partitioned(input: &CheckInput<'_>, stream: &WatchStream, findings: &mut Findings<'_>) {
    let max_age = stream.max_age_ns.unwrap_or(ns(input.options.watch_max_age));
    let Some(node) = stream.node.as_ref().filter(|_| max_age > 0) else {
        return;
    };
    if stream.slow {
        return;
    }
    let time_limit = max_age + ns(input.options.fault_margin) + ns(input.options.max_watch_end_delay);
    check_max_age(input, stream, max_age, findings);
    let ended: RunNanos = stream.ended.as_ref().map_or(input.timeline.end, |ended| ended.at);
    let partition = input.timeline.faults.iter().find(|(from, until, fault)| {
        let nodes = fault.nodes.iter().map(String::as_str).collect();
        let is_minority = quorum::is_minority(input.history, &nodes, *from, from + time_limit);
        let reaches_clients = fault.client_impact != ClientImpact::Isolated;
        let only_partitions = input
            .timeline
            .faults_within(*from, from + time_limit)
            .all(|other| other.kind == "partition");
        fault.kind == "partition"
            && is_minority
            && reaches_clients
            && fault.nodes.contains(node)
            && stream.opened < *from
            && *until > from + time_limit
            && ended > *from
            && only_partitions
    });
    let Some((from, _, fault)) = partition else { return };
    findings.count_checked("W11", 1);
    if ended > from + time_limit {
        let description = Description::new(format!(
            "{node} was cut off from the majority at {}, but a watch with a max_age of {} had not ended by {}",
            format_time(*from),
            format_time(max_age),
            format_time(from + time_limit)
        ));
        findings.add_violation("W11", describe_last_update(stream, description.fault(fault)));
    }
}

/// Checks that a stream ends soon after its view becomes older than `max_age`. The age is taken from the updates that
/// the watcher received. A single update with an age above `max_age` is tolerated, because a clock jump or a process
/// pause can increase the age abruptly.
fn check_max_age(input: &CheckInput<'_>, stream: &WatchStream, max_age: u64, findings: &mut Findings<'_>) {
    let mut first: Option<&Step> = None;
    for step in &stream.steps {
        findings.count_checked("W11", usize::from(step.age_ns.is_some()));
        if step.age_ns.is_none_or(|age| age <= max_age) {
            first = None;
            continue;
        }
        let since = first.get_or_insert(step).at;
        if step.at > since + ns(input.options.max_watch_end_delay) {
            let description = Description::new(format!(
                "a watch stayed open although its view was older than its max_age ({}) from {} to {}",
                format_time(max_age),
                format_time(since),
                format_time(step.at)
            ));
            let description = first
                .into_iter()
                .fold(description, |description, step| description.step(stream, step));
            return findings.add_violation("W11", description.step(stream, step));
        }
    }
}

fn describe_last_update(stream: &WatchStream, description: Description) -> Description {
    match stream.steps.last() {
        Some(step) => description.step(stream, step),
        None => description.line(format!("watch {} received nothing", stream.id)),
    }
}
