//! Checks that the order of the log is consistent with the real-time order of calls.
//!
//! - I3: a write is ordered after every write that was acknowledged before it was sent.
//! - I4b: a linearizable read reflects everything that clients had observed when it was sent.
//! - I4c, I6, W9: no linearizable read (I4c), stale read (I6) or watch (W9) observes a write before it is sent.
//! - L3: the result of each confirmed renewal matches the log.
//! - R1: renewals are ordered consistently with other calls.
//! - K3: no call or watch on keys observes a write before it is sent. The `keys` module checks the rest of K3.
//!
//! A single chronological sweep assigns each response a position in the log. That position must not precede the call's
//! *floor*, which is the highest position that any client had observed when the call was sent.
//!
//! The log is the linearization order. The `writes` module checks that each response to a write matches a sequential
//! execution of the log (I2), and this module checks that the order respects real time. Some responses fit several
//! positions, such as a read between two writes or a renewal that was sent twice. The sweep picks the earliest valid
//! position. That choice constrains later calls the least, so if any valid assignment exists, the sweep finds one.

use std::collections::HashMap;

use super::Findings;
use crate::{
    description::Description,
    history::{
        Call, CallResult, History, RenewOutcome, RenewResult, Reply, Request, RunNanos, Step, WatchStream,
        keys::KeyCallResult,
    },
    replay::{Attempt, EventKind, LogReplay, Matches, Position, WriteGroup},
};

/// The call or watch update through which a client observed a log position, identified by its indexes in the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Observer {
    Write(usize),
    Read(usize),
    StaleRead(usize),
    Renewal(usize),
    Watch(usize, usize),
    KeyCall(usize),
    KeyWatch(usize, usize),
}

impl Observer {
    /// Adds the observation to the description of a violation.
    pub(super) fn describe(self, history: &History, description: Description) -> Description {
        match self {
            Self::Write(call) | Self::Read(call) | Self::StaleRead(call) | Self::Renewal(call) => {
                description.call(&history.calls[call])
            }
            Self::Watch(stream, step) => {
                let stream: &WatchStream = &history.watches[stream];
                description.step(stream, &stream.steps[step])
            }
            Self::KeyCall(call) => description.key_call(&history.key_calls[call]),
            Self::KeyWatch(watch, response) => {
                let watch = &history.key_watches[watch];
                let response = &watch.responses[response];
                description.line(format!("a watch of keys on {} receives {response:?}", watch.node))
            }
        }
    }
}

/// The log position of each response, and the times at which clients observed each position.
#[derive(Debug, Default)]
pub(super) struct Order {
    /// For each call, the log position assigned to its response.
    pub(super) position: Vec<Option<Position>>,
    /// For each call, the number of `observations` made before the call was sent. The last of those observations gives
    /// a lower bound on the log position of the response.
    observation_counts: Vec<usize>,
    /// One entry for each time a client saw a new highest log position. Sorted by both time and position.
    observations: Vec<(RunNanos, Position, Observer)>,
    /// For each log position, the first time a client saw the log reach or pass it.
    first_seen: Vec<RunNanos>,
    /// Indexed by revision. Of the linearizable calls served at or below that revision, holds the one that was sent
    /// last, as (send time, index in `history.calls`).
    last_sent: Vec<(RunNanos, Option<usize>)>,
}

/// The sentinel time for a log position that no client observed.
pub(super) const NEVER: RunNanos = RunNanos::MAX;

impl Order {
    /// Returns the highest log position that any client had observed before `at`, and the call or watch step that
    /// observed it.
    pub(super) fn observed_before(&self, at: RunNanos) -> Option<(Position, Observer)> {
        let count = self.observations.partition_point(|(when, _, _)| *when < at);
        count
            .checked_sub(1)
            .map(|last| (self.observations[last].1, self.observations[last].2))
    }

    /// Returns the first time a client saw the log reach or pass `position`, or [`NEVER`].
    pub(super) fn first_seen(&self, position: Position) -> RunNanos {
        self.first_seen.get(position).copied().unwrap_or(NEVER)
    }

    /// Finds the linearizable calls served at a revision lower than `revision`, and returns the one that was sent last,
    /// as (send time, index in `history.calls`).
    pub(super) fn last_call_served_before_revision(&self, revision: i64) -> Option<(RunNanos, usize)> {
        let below = usize::try_from(revision).ok()?.checked_sub(1)?;
        let (at, call) = self.last_sent[below.min(self.last_sent.len() - 1)];
        call.map(|call| (at, call))
    }

    /// Returns the highest log position that any client had observed when the call was sent, and its observer.
    fn floor_for_call(&self, call_index: usize) -> Option<(Position, Observer)> {
        let at = self.observation_counts[call_index].checked_sub(1)?;
        Some((self.observations[at].1, self.observations[at].2))
    }
}

struct OrderChecker<'a, 'f, 'h> {
    history: &'a History,
    replay: &'a LogReplay,
    /// For each call, the commands that may have produced its response.
    matching_commands: HashMap<usize, &'a [Position]>,
    /// See [`Matches::first_attempts`].
    first_attempts: &'a [usize],
    order: Order,
    findings: &'f mut Findings<'h>,
}

/// Processes the history in chronological order, and reports every response that contradicts the real-time order.
pub(super) fn check(
    history: &History,
    replay: &LogReplay,
    matches: &Matches<'_>,
    findings: &mut Findings<'_>,
) -> Order {
    let calls = history.calls.len();
    let mut sweep = OrderChecker {
        history,
        replay,
        matching_commands: commands_by_call(matches),
        first_attempts: &matches.first_attempts,
        order: Order {
            position: vec![None; calls],
            observation_counts: vec![0; calls],
            ..Order::default()
        },
        findings,
    };
    sweep.run();
    sweep.check_unmatched_commands(matches);
    sweep.compute_observation_times();
    sweep.order
}

fn commands_by_call<'a>(matches: &'a Matches<'_>) -> HashMap<usize, &'a [Position]> {
    let attempts = matches.groups.values().flat_map(|group| &group.attempts);
    attempts
        .map(|attempt| (attempt.call_index, attempt.matching_commands.as_slice()))
        .collect()
}

/// An event in the sweep. `Sent` sorts first, so a call that starts exactly when another ends is treated as concurrent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SweepEvent {
    Sent(usize),
    Ended(usize),
    Step(usize, usize),
    /// An etcd API response and its revision.
    KeyResponse(Observer, i64),
}

/// Returns a timestamped event for each successful key-value call and each key watch response.
fn key_responses(history: &History) -> Vec<(RunNanos, SweepEvent)> {
    let mut events = Vec::new();
    for (index, call) in history.key_calls.iter().enumerate() {
        if let KeyCallResult::Done { revision, .. } = call.answer {
            events.push((call.ended, SweepEvent::KeyResponse(Observer::KeyCall(index), revision)));
        }
    }
    for (watch, stream) in history.key_watches.iter().enumerate() {
        for (index, response) in stream.responses.iter().enumerate() {
            let observer = Observer::KeyWatch(watch, index);
            events.push((response.at, SweepEvent::KeyResponse(observer, response.revision)));
        }
    }
    events
}

impl OrderChecker<'_, '_, '_> {
    fn run(&mut self) {
        let mut events: Vec<(RunNanos, SweepEvent)> = Vec::new();
        for (at, call) in self.history.calls.iter().enumerate() {
            events.push((call.sent, SweepEvent::Sent(at)));
            events.push((call.ended, SweepEvent::Ended(at)));
        }
        for (index, stream) in self.history.watches.iter().enumerate() {
            let steps = stream.steps.iter().enumerate();
            events.extend(steps.map(|(step, watch_step)| (watch_step.at, SweepEvent::Step(index, step))));
        }
        events.extend(key_responses(self.history));
        events.sort_unstable();
        for (at, event) in events {
            match event {
                SweepEvent::Sent(call) => self.order.observation_counts[call] = self.order.observations.len(),
                SweepEvent::Ended(call) => self.check_response(at, call),
                SweepEvent::Step(stream, step) => self.check_watch_step(at, stream, step),
                SweepEvent::KeyResponse(observer, revision) => {
                    let history = self.history;
                    if let Some(position) = self.locate_revision(revision, |it| observer.describe(history, it)) {
                        self.observe(at, position, observer);
                    }
                }
            }
        }
    }

    fn check_response(&mut self, at: RunNanos, index: usize) {
        let call = &self.history.calls[index];
        match (&call.request, &call.answer) {
            (request, _) if request.is_read() => self.check_read(at, index, call, request.is_stale_read()),
            (
                Request::Renew { .. },
                CallResult::Done {
                    revision,
                    reply: Reply::Renewed(results),
                    ..
                },
            ) => {
                self.check_renewal(at, index, *revision, results);
            }
            (_, CallResult::Done { .. } | CallResult::Rejected { .. }) => self.check_write(at, index),
            _ => {}
        }
    }

    /// Records that a client has observed a log position.
    fn observe(&mut self, at: RunNanos, position: Position, observer: Observer) {
        if self
            .order
            .observations
            .last()
            .is_none_or(|(_, before, _)| *before < position)
        {
            self.order.observations.push((at, position, observer));
        }
    }

    fn check_write(&mut self, at: RunNanos, index: usize) {
        // A deduplicated retry returns the outcome of an earlier attempt, so it only needs to be ordered after
        // everything that clients had observed when the first attempt was sent.
        let floor = self.order.floor_for_call(self.first_attempts[index]);
        let candidates = self.matching_commands.get(&index).copied().unwrap_or_default();
        // If no command matches the response, the `writes` module reports it.
        let Some(last) = candidates.last() else { return };
        self.findings.count_checked("I3", 1);
        let first_valid = candidates
            .iter()
            .find(|position| floor.is_none_or(|(floor, _)| **position > floor));
        if first_valid.is_none() {
            self.report_out_of_order(index, *last, floor);
        }
        let position = *first_valid.unwrap_or(last);
        self.order.position[index] = Some(position);
        self.observe(at, position, Observer::Write(index));
    }

    /// Reports a write that clients appear to have observed before it was sent. The kind of observation determines
    /// which invariant is reported.
    fn report_out_of_order(&mut self, index: usize, position: Position, floor: Option<(Position, Observer)>) {
        let Some((floor, observer)) = floor else { return };
        let checker = match observer {
            Observer::Write(_) => "I3",
            Observer::Read(_) => "I4c",
            Observer::StaleRead(_) => "I6",
            Observer::Renewal(_) => "R1",
            Observer::Watch(..) => "W9",
            Observer::KeyCall(_) | Observer::KeyWatch(..) => "K3",
        };
        let headline = match observer {
            Observer::Write(_) => "a write was sent after another write was acknowledged, but precedes it in the log",
            Observer::Read(_) | Observer::StaleRead(_) => {
                "a read returned the effect of a write before the write was sent"
            }
            Observer::KeyCall(_) | Observer::KeyWatch(..) => {
                "a response on keys had the revision of a write before the write was sent"
            }
            Observer::Renewal(_) => "a renewal returned the revision of a write before the write was sent",
            Observer::Watch(..) => "a watch delivered the effect of a write before the write was sent",
        };
        let description = Description::new(headline)
            .call(&self.history.calls[index])
            .event(self.replay, position)
            .event(self.replay, floor);
        let description = observer.describe(self.history, description);
        self.findings.add_violation(checker, description);
    }

    fn check_read(&mut self, at: RunNanos, index: usize, call: &Call, stale: bool) {
        let revision = match &call.answer {
            CallResult::Done { revision, .. } => Some(*revision),
            CallResult::Rejected { revision, .. } if *revision > 0 => Some(*revision),
            CallResult::Rejected { reason, .. } | CallResult::Failed { reason } if reason == "INSTANCE_NOT_FOUND" => {
                None
            }
            _ => return,
        };
        match revision {
            Some(revision) if stale => {
                if let Some(position) = self.locate_revision(revision, |description| description.call(call)) {
                    self.order.position[index] = Some(position);
                    self.observe(at, position, Observer::StaleRead(index));
                }
            }
            Some(revision) => self.check_linearizable_read(at, index, call, revision),
            None if stale => {}
            None => self.check_not_found(at, index, call),
        }
    }

    /// Returns the first log position at `revision`. Reports data loss (D1) if the log never reached that revision.
    fn locate_revision(
        &mut self,
        revision: i64,
        describe: impl FnOnce(Description) -> Description,
    ) -> Option<Position> {
        let position = self.replay.first_position_at(revision);
        if position.is_none() {
            let description = Description::new(format!(
                "data loss: a client received revision {revision}, but the log ends at revision {}",
                self.replay.last_revision()
            ));
            self.findings.add_violation("D1", describe(description));
        }
        position
    }

    fn check_linearizable_read(&mut self, at: RunNanos, index: usize, call: &Call, revision: i64) {
        self.findings.count_checked("I4b", 1);
        self.findings.count_checked("I4c", 1);
        let Some(first) = self.locate_revision(revision, |description| description.call(call)) else {
            return;
        };
        let floor = self.order.floor_for_call(index);
        let position = floor.map_or(first, |(floor, _)| floor.max(first));
        if let Some((floor, observer)) = floor
            && floor > self.replay.last_position_at(revision)
        {
            let description = Description::new(format!(
                "a linearizable read returned revision {revision}, but revision {} had been observed before it was \
                 sent",
                self.replay.revision_at(floor)
            ));
            let description = observer.describe(self.history, description.call(call).event(self.replay, floor));
            self.findings.add_violation("I4b", description);
        }
        self.order.position[index] = Some(position);
        self.observe(at, position, Observer::Read(index));
    }

    /// Checks a linearizable Get that returned "not found" without a revision. The record must have been absent at some
    /// point after the Get was sent.
    fn check_not_found(&mut self, at: RunNanos, index: usize, call: &Call) {
        let Request::Get { key, .. } = &call.request else {
            return;
        };
        self.findings.count_checked("I4a", 1);
        let floor = self.order.floor_for_call(index).map_or(0, |(floor, _)| floor);
        let revision = self.replay.revision_at(floor);
        if self.replay.records.at(key, revision).is_none() {
            return;
        }
        let versions = self.replay.records.versions(key);
        let removal = versions
            .iter()
            .find(|version| version.revision > revision && version.stored.is_none());
        match removal.and_then(|version| self.replay.first_position_at(version.revision)) {
            Some(position) => {
                self.order.position[index] = Some(position);
                self.observe(at, position, Observer::Read(index));
            }
            None => {
                let description = Description::new(format!(
                    "{key} was not found, but it has existed since revision {revision}, which a client had observed \
                     before the call was sent"
                ));
                self.findings
                    .add_violation("I4a", description.call(call).event(self.replay, floor));
            }
        }
    }

    /// Checks a renewal response with a definite outcome (renewed or not found). The log must contain the renewal, in
    /// an entry whose final revision equals `revision`. That entry must come after everything that clients had observed
    /// when the request was sent.
    fn check_renewal(&mut self, at: RunNanos, index: usize, revision: i64, results: &[RenewResult]) {
        let confirmed = |result: &&RenewResult| result.outcome != RenewOutcome::Unconfirmed && result.lease > 0;
        let confirmed: Vec<&RenewResult> = results.iter().filter(confirmed).collect();
        if confirmed.is_empty() {
            return;
        }
        self.findings.count_checked("L3", confirmed.len());
        self.findings.count_checked("R1", 1);
        let floor = self.order.floor_for_call(index);
        let positions = self.matching_renewals(revision, &confirmed);
        let Some(last) = positions.last().copied() else {
            let description = Description::new(format!(
                "a renewal completed at revision {revision}, but the log has no matching renewal: it was not \
                 committed, or its lease had ended"
            ));
            let description = confirmed.iter().take(3).fold(description, |description, result| {
                description.line(self.describe_lease(result.lease))
            });
            return self
                .findings
                .add_violation("L3", description.call(&self.history.calls[index]));
        };
        let first_valid = positions
            .iter()
            .find(|position| floor.is_none_or(|(floor, _)| **position > floor));
        if let (None, Some((floor, observer))) = (first_valid, floor) {
            let description =
                Description::new("a renewal was applied at a log position that had been observed before it was sent");
            let description = description
                .call(&self.history.calls[index])
                .event(self.replay, last)
                .event(self.replay, floor);
            let description = observer.describe(self.history, description);
            self.findings.add_violation("R1", description);
        }
        let position = first_valid.copied().unwrap_or(last);
        self.order.position[index] = Some(position);
        let through = self
            .replay
            .first_position_at(revision)
            .unwrap_or(position)
            .max(position);
        self.observe(at, through, Observer::Renewal(index));
    }

    /// Returns the positions of the log entries that could have produced a Renew response: the registry is at
    /// `revision` after the entry, and the entry's renewals match all of `results`.
    fn matching_renewals(&self, revision: i64, results: &[&RenewResult]) -> Vec<Position> {
        let leases = &self.replay.leases;
        let id = results[0].lease;
        let before = |position: Position| self.replay.event(position).entry_revision < revision;
        let failed_renewals = leases.failed_renewals(id);
        let failed_renewals = &failed_renewals[failed_renewals.partition_point(|position| before(*position))..];
        let is_at_revision = |position: &Position| self.replay.event(*position).entry_revision == revision;
        let renewals = leases.all_with_id(id).flat_map(|lease| {
            let start = lease.renewals.partition_point(|(position, _)| before(*position));
            let positions = lease.renewals[start..].iter().map(|(position, _)| *position);
            positions.take_while(is_at_revision)
        });
        let positions = renewals.chain(failed_renewals.iter().copied().take_while(is_at_revision));
        let mut positions: Vec<Position> = positions
            .filter(|position| self.contains_renewals(*position, revision, results))
            .collect();
        // A client can grant the same lease id again, so failed and successful renewals of that id may be interleaved
        // within one revision.
        positions.sort_unstable();
        positions
    }

    fn contains_renewals(&self, position: Position, revision: i64, results: &[&RenewResult]) -> bool {
        let event = self.replay.event(position);
        let EventKind::Renewals(renewals) = &event.kind else {
            return false;
        };
        event.entry_revision == revision
            && results.iter().all(|result| {
                let at = renewals.binary_search_by_key(&result.lease, |(lease, _)| *lease);
                at.is_ok_and(|at| outcome_matches(result, renewals[at].1))
            })
    }

    fn describe_lease(&self, lease: i64) -> String {
        let Some(known) = self.replay.leases.get(lease) else {
            return format!("lease {lease} never existed");
        };
        let end = known.end.map_or("it has not ended".to_owned(), |(position, reason)| {
            format!("{reason:?} at revision {}", self.replay.event(position).revision)
        });
        format!("lease {lease} was renewed {} times; {end}", known.renewals.len())
    }

    fn check_watch_step(&mut self, at: RunNanos, index: usize, step: usize) {
        let stream = &self.history.watches[index];
        let watch_step: &Step = &stream.steps[step];
        self.findings.count_checked("W9", 1);
        if let Some(position) =
            self.locate_revision(watch_step.revision, |description| description.step(stream, watch_step))
        {
            self.observe(at, position, Observer::Watch(index, step));
        }
    }

    /// Checks the commands for which no client received a response. Such commands come from attempts with an unknown
    /// outcome, and are paired with those attempts in order. Each attempt must have been sent before any client
    /// observed its command.
    fn check_unmatched_commands(&mut self, matches: &Matches<'_>) {
        for group in matches.groups.values() {
            let matched: Vec<Position> = group
                .attempts
                .iter()
                .filter_map(|it| self.order.position[it.call_index])
                .collect();
            let rest = group.commands.iter().filter(|position| !matched.contains(position));
            let unknown: Vec<&Attempt<'_>> = ambiguous_attempts(group);
            let mut attempts = unknown.iter();
            let mut sender = attempts.next();
            for position in rest {
                let Some(attempt) = sender else { break };
                self.findings.count_checked("I3", 1);
                let floor = self.order.floor_for_call(attempt.call_index);
                if floor.is_some_and(|(floor, _)| floor >= *position) {
                    self.report_out_of_order(attempt.call_index, *position, floor);
                }
                if !group.may_have_unrecorded_retries() {
                    sender = attempts.next();
                }
            }
        }
    }

    /// Fills in `Order::first_seen` and `Order::last_sent`.
    fn compute_observation_times(&mut self) {
        let order = &mut self.order;
        order.first_seen = vec![NEVER; self.replay.end() + 1];
        for (at, position, _) in &order.observations {
            order.first_seen[*position] = order.first_seen[*position].min(*at);
        }
        for position in (0..self.replay.end()).rev() {
            order.first_seen[position] = order.first_seen[position].min(order.first_seen[position + 1]);
        }
        let revisions = usize::try_from(self.replay.last_revision()).unwrap_or(0) + 1;
        order.last_sent = vec![(0, None); revisions];
        for (index, call) in self.history.calls.iter().enumerate() {
            let sent = self.history.calls[self.first_attempts[index]].sent;
            if let Some(revision) = linearizable_revision(call)
                && let Ok(at) = usize::try_from(revision)
                && let Some(last) = order.last_sent.get_mut(at)
                && sent >= last.0
            {
                *last = (sent, Some(index));
            }
        }
        for at in 1..revisions {
            if order.last_sent[at].0 < order.last_sent[at - 1].0 {
                order.last_sent[at] = order.last_sent[at - 1];
            }
        }
    }
}

/// Returns, in send order, the attempts that may have been committed without the client seeing a response.
fn ambiguous_attempts<'g, 'h>(group: &'g WriteGroup<'h>) -> Vec<&'g Attempt<'h>> {
    let unknown = |attempt: &&Attempt<'_>| matches!(attempt.call.answer, CallResult::Unknown { .. });
    let unknown: Vec<_> = group.attempts.iter().filter(unknown).collect();
    if unknown.is_empty() && group.may_have_unrecorded_retries() {
        return group.attempts.iter().collect();
    }
    unknown
}

fn outcome_matches(reported: &RenewResult, renewal: roster_core::registry::RenewalOutcome) -> bool {
    use roster_core::registry::RenewalOutcome;
    match (reported.outcome, renewal) {
        (RenewOutcome::Renewed, RenewalOutcome::Renewed { instances, .. }) => reported.instances == instances,
        (RenewOutcome::NotFound, RenewalOutcome::NotFound) => true,
        _ => false,
    }
}

/// Returns the revision at which a linearizable call was served. Returns `None` for `REVISION_MISMATCH`, which carries
/// the record's revision rather than the registry's.
pub(super) fn linearizable_revision(call: &Call) -> Option<i64> {
    match (&call.request, &call.answer) {
        (request, _) if request.is_stale_read() => None,
        (
            Request::Renew { .. },
            CallResult::Done {
                revision,
                reply: Reply::Renewed(results),
                ..
            },
        ) => {
            // Ignore lease 0: it can never exist, so a node can respond without consulting a quorum.
            let has_valid_id = |result: &&RenewResult| result.lease > 0;
            let mut results = results.iter().filter(has_valid_id);
            let confirmed = results.any(|result| result.outcome != RenewOutcome::Unconfirmed);
            confirmed.then_some(*revision)
        }
        (_, CallResult::Done { revision, .. }) => Some(*revision),
        (_, CallResult::Rejected { revision, reason }) if *revision > 0 && reason != "REVISION_MISMATCH" => {
            Some(*revision)
        }
        _ => None,
    }
}
