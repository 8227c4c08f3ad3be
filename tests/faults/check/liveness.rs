//! W11: in a cluster without faults, a watch is never far behind. On a node that is cut off from the majority, a watch
//! ends once its age exceeds its `max_age`.
//!
//! Watchers that deliberately pause reading are exempt from the latency checks.

use super::{Case, Findings, options::ns};
use crate::{
    description::{Description, time},
    history::{ClientImpact, RunNanos, Step, WatchStream},
};

/// The end reason recorded when a client times out waiting for the next message.
const SILENT: &str = "DEADLINE";

pub(super) fn check(case: &Case<'_>, findings: &mut Findings<'_>) {
    for stream in &case.history.watches {
        delays(case, stream, findings);
        silence(case, stream, findings);
        cut_off(case, stream, findings);
    }
}

/// Checks that the watch never lags more than `watch_delay_max` behind what any client has observed.
fn delays(case: &Case<'_>, stream: &WatchStream, findings: &mut Findings<'_>) {
    if stream.slow {
        return;
    }
    let limit = ns(case.options.watch_delay_max);
    let calm = ns(case.options.calm_after);
    for pair in stream.steps.windows(2) {
        let (one, next) = (&pair[0], &pair[1]);
        let Some(then) = next.at.checked_sub(limit).filter(|then| stream.opened < *then) else {
            continue;
        };
        let Some((shown, _)) = case.order.observed_before(then) else {
            continue;
        };
        if !case.timeline.is_calm(then.saturating_sub(calm), next.at) {
            continue;
        }
        findings.count_checked("W11", 1);
        if shown > case.witness.last_at(one.revision) {
            let description = Description::new(format!(
                "a watch stayed at revision {} until {}, but revision {} had been observed before {} (no faults)",
                one.revision,
                time(next.at),
                case.witness.revision_at(shown),
                time(then)
            ));
            findings.add_violation(
                "W11",
                description
                    .step(stream, one)
                    .step(stream, next)
                    .event(case.witness, shown),
            );
            return;
        }
    }
}

/// Checks that a watch keeps receiving messages while there are no faults.
fn silence(case: &Case<'_>, stream: &WatchStream, findings: &mut Findings<'_>) {
    let Some(ended) = stream.ended.as_ref().filter(|ended| ended.reason == SILENT) else {
        return;
    };
    let last = stream.steps.last().map_or(stream.opened, |step| step.at);
    let calm = ns(case.options.calm_after);
    if case.timeline.is_calm(last.saturating_sub(calm), ended.at) {
        let description = Description::new(format!(
            "a watch received nothing from {} until its client gave up at {} (no faults)",
            time(last),
            time(ended.at)
        ));
        findings.add_violation("W11", add_last_step(stream, description));
    }
}

/// Checks that a watch ends on a node that is cut off from the majority.
fn cut_off(case: &Case<'_>, stream: &WatchStream, findings: &mut Findings<'_>) {
    let max_age = stream.max_age_ns.unwrap_or(ns(case.options.watch_max_age));
    let Some(node) = stream.node.as_ref().filter(|_| max_age > 0) else {
        return;
    };
    if stream.slow {
        return;
    }
    let time_limit = max_age + ns(case.options.fault_margin) + ns(case.options.watch_end_max);
    too_old(case, stream, max_age, findings);
    let ended: RunNanos = stream.ended.as_ref().map_or(case.timeline.end, |ended| ended.at);
    let cut = case.timeline.faults.iter().find(|(from, until, fault)| {
        let small = 2 * fault.nodes.len() < case.history.run.nodes as usize;
        let reaches_clients = fault.client_impact != ClientImpact::Isolated;
        let alone = case
            .timeline
            .faults_within(*from, from + time_limit)
            .all(|other| other.kind == "partition");
        fault.kind == "partition"
            && small
            && reaches_clients
            && fault.nodes.contains(node)
            && stream.opened < *from
            && *until > from + time_limit
            && ended > *from
            && alone
    });
    let Some((from, _, fault)) = cut else { return };
    findings.count_checked("W11", 1);
    if ended > from + time_limit {
        let description = Description::new(format!(
            "{node} was cut off from the majority at {}, but a watch with a max_age of {} had not ended by {}",
            time(*from),
            time(max_age),
            time(from + time_limit)
        ));
        findings.add_violation("W11", add_last_step(stream, description.fault(fault)));
    }
}

/// Checks that a stream ends soon after its view becomes older than `max_age`. A single watch step over the limit is
/// tolerated, because a clock jump or a process pause can increase the age abruptly.
fn too_old(case: &Case<'_>, stream: &WatchStream, max_age: u64, findings: &mut Findings<'_>) {
    let mut first: Option<&Step> = None;
    for step in &stream.steps {
        findings.count_checked("W11", usize::from(step.age_ns.is_some()));
        if step.age_ns.is_none_or(|age| age <= max_age) {
            first = None;
            continue;
        }
        let since = first.get_or_insert(step).at;
        if step.at > since + ns(case.options.watch_end_max) {
            let description = Description::new(format!(
                "a watch with a max_age of {} kept receiving steps that exceeded it from {} to {}",
                time(max_age),
                time(since),
                time(step.at)
            ));
            let description = first
                .into_iter()
                .fold(description, |description, step| description.step(stream, step));
            return findings.add_violation("W11", description.step(stream, step));
        }
    }
}

fn add_last_step(stream: &WatchStream, description: Description) -> Description {
    match stream.steps.last() {
        Some(step) => description.step(stream, step),
        None => description.line(format!("watch {} received nothing", stream.id)),
    }
}
