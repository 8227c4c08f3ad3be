//! Checks the order of calls in real time (I3, I4b, I4c, I6, L3, R1, W9).
//!
//! A single chronological sweep assigns each response a position in the log. That position must not precede the call's
//! *floor*: the furthest position that any client had observed when the call was sent.
//!
//! The log is the linearization order. I2 checks that each response matches a sequential execution of the log, and this
//! module checks that the order respects real time. Some responses fit several positions, such as a read between two
//! writes or a renewal that was sent twice. The sweep picks the earliest valid position. This constrains later calls
//! the least, so if any valid assignment exists, the sweep finds one.

use std::collections::HashMap;

use super::Findings;
use crate::{
    description::Description,
    history::{Answer, Call, History, RenewOutcome, Renewed, Reply, Request, RunNanos, Step, WatchStream},
    replay::{Attempt, EventKind, Group, LogReplay, Matches, Position},
};

/// The call or watch step that observed a log position, identified by its indexes in the history.
#[derive(Clone, Copy, Debug)]
pub(super) enum ObservedBy {
    Write(usize),
    Read(usize),
    Stale(usize),
    Renewal(usize),
    Watch(usize, usize),
}

/// The result of the sweep.
#[derive(Debug, Default)]
pub(super) struct Order {
    /// For each call, the log position assigned to its response.
    pub(super) place: Vec<Option<Position>>,
    /// For each call, the length of `observations` when the call was sent.
    floor: Vec<usize>,
    /// The observations that advanced the furthest log position seen by any client. Sorted by both time and position.
    shown: Vec<(RunNanos, Position, ObservedBy)>,
    /// For each log position, the first time a client saw the log reach or pass it.
    first_seen: Vec<RunNanos>,
    /// For each revision, the send time and index of the latest linearizable call served at or below that revision.
    last_sent: Vec<(RunNanos, Option<usize>)>,
}

/// The sentinel time for a log position that no client observed.
pub(super) const NEVER: RunNanos = RunNanos::MAX;

impl Order {
    /// Returns the furthest log position that any client had observed before `at`, and who observed it.
    pub(super) fn observed_before(&self, at: RunNanos) -> Option<(Position, ObservedBy)> {
        let count = self.shown.partition_point(|(when, _, _)| *when < at);
        count
            .checked_sub(1)
            .map(|last| (self.shown[last].1, self.shown[last].2))
    }

    /// Returns the first time a client saw the log reach or pass `position`, or [`NEVER`].
    pub(super) fn first_seen(&self, place: Position) -> RunNanos {
        self.first_seen.get(place).copied().unwrap_or(NEVER)
    }

    /// Returns the send time and index of the latest linearizable call served below `revision`.
    pub(super) fn last_sent_below(&self, revision: i64) -> Option<(RunNanos, usize)> {
        let below = usize::try_from(revision).ok()?.checked_sub(1)?;
        let (at, call) = self.last_sent[below.min(self.last_sent.len() - 1)];
        call.map(|call| (at, call))
    }

    fn floor_of(&self, call: usize) -> Option<(Position, ObservedBy)> {
        let at = self.floor[call].checked_sub(1)?;
        Some((self.shown[at].1, self.shown[at].2))
    }
}

struct Sweep<'a, 'f, 'h> {
    history: &'a History,
    witness: &'a LogReplay,
    /// For each call, the commands that may have produced its response.
    answered_by: HashMap<usize, &'a [Position]>,
    /// See [`Matches::first_attempts`].
    first_attempts: &'a [usize],
    order: Order,
    findings: &'f mut Findings<'h>,
}

/// Sweeps through the history, and reports everything that is out of order.
pub(super) fn check(
    history: &History,
    replay: &LogReplay,
    matches: &Matches<'_>,
    findings: &mut Findings<'_>,
) -> Order {
    let calls = history.calls.len();
    let mut sweep = Sweep {
        history,
        witness: replay,
        answered_by: answers(matches),
        first_attempts: &matches.first_attempts,
        order: Order {
            place: vec![None; calls],
            floor: vec![0; calls],
            ..Order::default()
        },
        findings,
    };
    sweep.run();
    sweep.unanswered(matches);
    sweep.compute_observation_times();
    sweep.order
}

fn answers<'a>(matches: &'a Matches<'_>) -> HashMap<usize, &'a [Position]> {
    let attempts = matches.groups.values().flat_map(|group| &group.attempts);
    attempts
        .map(|attempt| (attempt.at, attempt.answered_by.as_slice()))
        .collect()
}

/// An event in the sweep. `Sent` sorts first, so a call that starts exactly when another ends is treated as concurrent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Moment {
    Sent(usize),
    Ended(usize),
    Step(usize, usize),
}

impl Sweep<'_, '_, '_> {
    fn run(&mut self) {
        let mut moments: Vec<(RunNanos, Moment)> = Vec::new();
        for (at, call) in self.history.calls.iter().enumerate() {
            moments.push((call.sent, Moment::Sent(at)));
            moments.push((call.ended, Moment::Ended(at)));
        }
        for (number, stream) in self.history.watches.iter().enumerate() {
            let steps = stream.steps.iter().enumerate();
            moments.extend(steps.map(|(step, taken)| (taken.at, Moment::Step(number, step))));
        }
        moments.sort_unstable();
        for (at, moment) in moments {
            match moment {
                Moment::Sent(call) => self.order.floor[call] = self.order.shown.len(),
                Moment::Ended(call) => self.ended(at, call),
                Moment::Step(stream, step) => self.step(at, stream, step),
            }
        }
    }

    fn ended(&mut self, at: RunNanos, number: usize) {
        let call = &self.history.calls[number];
        match (&call.request, &call.answer) {
            (request, _) if request.is_read() => self.read(at, number, call, request.is_stale_read()),
            (
                Request::Renew { .. },
                Answer::Done {
                    revision,
                    reply: Reply::Renewed(results),
                    ..
                },
            ) => {
                self.renewal(at, number, *revision, results);
            }
            (_, Answer::Done { .. } | Answer::Rejected { .. }) => self.write(at, number),
            _ => {}
        }
    }

    /// Records that a client has observed a log position.
    fn observe(&mut self, at: RunNanos, place: Position, by: ObservedBy) {
        if self.order.shown.last().is_none_or(|(_, before, _)| *before < place) {
            self.order.shown.push((at, place, by));
        }
    }

    fn write(&mut self, at: RunNanos, number: usize) {
        // A deduplicated retry returns an earlier attempt's outcome, so use the first attempt's floor.
        let floor = self.order.floor_of(self.first_attempts[number]);
        let candidates = self.answered_by.get(&number).copied().unwrap_or_default();
        // A response with no matching command is reported by I2 or D1.
        let Some(last) = candidates.last() else { return };
        self.findings.count_checked("I3", 1);
        let late_enough = candidates
            .iter()
            .find(|place| floor.is_none_or(|(floor, _)| **place > floor));
        if late_enough.is_none() {
            self.out_of_order(number, *last, floor);
        }
        let place = *late_enough.unwrap_or(last);
        self.order.place[number] = Some(place);
        self.observe(at, place, ObservedBy::Write(number));
    }

    /// Reports a write that is ordered at or before a log position observed before the write was sent. The violated
    /// invariant depends on the kind of observation.
    fn out_of_order(&mut self, number: usize, place: Position, floor: Option<(Position, ObservedBy)>) {
        let Some((floor, by)) = floor else { return };
        let checker = match by {
            ObservedBy::Write(_) => "I3",
            ObservedBy::Read(_) => "I4c",
            ObservedBy::Stale(_) => "I6",
            ObservedBy::Renewal(_) => "R1",
            ObservedBy::Watch(..) => "W9",
        };
        let headline = match by {
            ObservedBy::Write(_) => {
                "a write was sent after another write was acknowledged, but precedes it in the log"
            }
            ObservedBy::Read(_) | ObservedBy::Stale(_) => {
                "a read returned the effect of a write before the write was sent"
            }
            ObservedBy::Renewal(_) => {
                "a renewal returned the revision of a write before the write was sent"
            }
            ObservedBy::Watch(..) => "a watch delivered the effect of a write before the write was sent",
        };
        let story = Description::new(headline)
            .call(&self.history.calls[number])
            .event(self.witness, place)
            .event(self.witness, floor);
        let story = self.add_observation(story, by);
        self.findings.add_violation(checker, story);
    }

    fn add_observation(&self, story: Description, by: ObservedBy) -> Description {
        match by {
            ObservedBy::Write(call) | ObservedBy::Read(call) | ObservedBy::Stale(call) | ObservedBy::Renewal(call) => {
                story.call(&self.history.calls[call])
            }
            ObservedBy::Watch(stream, step) => {
                let stream: &WatchStream = &self.history.watches[stream];
                story.step(stream, &stream.steps[step])
            }
        }
    }

    fn read(&mut self, at: RunNanos, number: usize, call: &Call, stale: bool) {
        let revision = match &call.answer {
            Answer::Done { revision, .. } => Some(*revision),
            Answer::Rejected { revision, .. } if *revision > 0 => Some(*revision),
            Answer::Rejected { reason, .. } | Answer::Failed { reason } if reason == "INSTANCE_NOT_FOUND" => None,
            _ => return,
        };
        match revision {
            Some(revision) if stale => {
                if let Some(place) = self.known(revision, |story| story.call(call)) {
                    self.order.place[number] = Some(place);
                    self.observe(at, place, ObservedBy::Stale(number));
                }
            }
            Some(revision) => self.linearizable(at, number, call, revision),
            None if stale => {}
            None => self.absent(at, number, call),
        }
    }

    /// Returns the first log position at `revision`. Reports data loss (D1) if the log never reached that revision.
    fn known(&mut self, revision: i64, tell: impl FnOnce(Description) -> Description) -> Option<Position> {
        let place = self.witness.first_at(revision);
        if place.is_none() {
            let story = Description::new(format!(
                "data loss: a client received revision {revision}, but the log ends at revision {}",
                self.witness.last_revision()
            ));
            self.findings.add_violation("D1", tell(story));
        }
        place
    }

    fn linearizable(&mut self, at: RunNanos, number: usize, call: &Call, revision: i64) {
        self.findings.count_checked("I4b", 1);
        self.findings.count_checked("I4c", 1);
        let Some(first) = self.known(revision, |story| story.call(call)) else {
            return;
        };
        let floor = self.order.floor_of(number);
        let place = floor.map_or(first, |(floor, _)| floor.max(first));
        if let Some((floor, by)) = floor
            && floor > self.witness.last_at(revision)
        {
            let story = Description::new(format!(
                "a linearizable read returned revision {revision}, but revision {} had been observed before it was \
                 sent",
                self.witness.revision_at(floor)
            ));
            let story = self.add_observation(story.call(call).event(self.witness, floor), by);
            self.findings.add_violation("I4b", story);
        }
        self.order.place[number] = Some(place);
        self.observe(at, place, ObservedBy::Read(number));
    }

    /// Checks a linearizable Get that found nothing and whose response has no revision. The record must have been
    /// absent at some position since the Get was sent.
    fn absent(&mut self, at: RunNanos, number: usize, call: &Call) {
        let Request::Get { key, .. } = &call.request else {
            return;
        };
        self.findings.count_checked("I4a", 1);
        let floor = self.order.floor_of(number).map_or(0, |(floor, _)| floor);
        let revision = self.witness.revision_at(floor);
        if self.witness.records.at(key, revision).is_none() {
            return;
        }
        let versions = self.witness.records.versions(key);
        let gone = versions
            .iter()
            .find(|version| version.revision > revision && version.shown.is_none());
        match gone.and_then(|version| self.witness.first_at(version.revision)) {
            Some(place) => {
                self.order.place[number] = Some(place);
                self.observe(at, place, ObservedBy::Read(number));
            }
            None => {
                let story = Description::new(format!(
                    "{key} was not found, but has existed since revision {revision}, which was observed before the \
                     call was sent"
                ));
                self.findings
                    .add_violation("I4a", story.call(call).event(self.witness, floor));
            }
        }
    }

    /// Checks a renewal response with a definite outcome (renewed or not found). The renewal must appear in a log entry
    /// that ends at the response's revision, and must come after everything observed before the request was sent.
    fn renewal(&mut self, at: RunNanos, number: usize, revision: i64, results: &[Renewed]) {
        let confirmed = |result: &&Renewed| result.outcome != RenewOutcome::Unconfirmed && result.lease > 0;
        let confirmed: Vec<&Renewed> = results.iter().filter(confirmed).collect();
        if confirmed.is_empty() {
            return;
        }
        self.findings.count_checked("L3", confirmed.len());
        self.findings.count_checked("R1", 1);
        let floor = self.order.floor_of(number);
        let places = self.renewed_at(revision, &confirmed);
        let Some(last) = places.last().copied() else {
            let story = Description::new(format!(
                "a renewal completed at revision {revision}, but the log has no matching renewal: it was not \
                 committed, or its lease had ended"
            ));
            let story = confirmed
                .iter()
                .take(3)
                .fold(story, |story, result| story.line(self.lease_line(result.lease)));
            return self
                .findings
                .add_violation("L3", story.call(&self.history.calls[number]));
        };
        let late_enough = places
            .iter()
            .find(|place| floor.is_none_or(|(floor, _)| **place > floor));
        if let (None, Some((floor, by))) = (late_enough, floor) {
            let story = Description::new("a renewal response predates state observed before the request was sent");
            let story = story
                .call(&self.history.calls[number])
                .event(self.witness, last)
                .event(self.witness, floor);
            let story = self.add_observation(story, by);
            self.findings.add_violation("R1", story);
        }
        let place = late_enough.copied().unwrap_or(last);
        self.order.place[number] = Some(place);
        let through = self.witness.first_at(revision).unwrap_or(place).max(place);
        self.observe(at, through, ObservedBy::Renewal(number));
    }

    /// Returns the positions of all log entries that end at `revision` and contain every renewal in `results` with the
    /// same outcome.
    fn renewed_at(&self, revision: i64, results: &[&Renewed]) -> Vec<Position> {
        let leases = &self.witness.leases;
        let id = results[0].lease;
        let before = |place: Position| self.witness.event(place).record_revision < revision;
        let renewals = leases.get(id).map_or(&[][..], |lease| lease.renewals.as_slice());
        let renewals = &renewals[renewals.partition_point(|(place, _)| before(*place))..];
        let refusals = leases.refusals(id);
        let refusals = &refusals[refusals.partition_point(|place| before(*place))..];
        let there = |place: &Position| self.witness.event(*place).record_revision == revision;
        let renewals = renewals.iter().map(|(place, _)| *place).take_while(there);
        let places = renewals.chain(refusals.iter().copied().take_while(there));
        let mut places: Vec<Position> = places.filter(|place| self.holds(*place, revision, results)).collect();
        // With client-chosen lease ids, a revision can have both failed and successful renewals of the same id, so the
        // two lists may interleave.
        places.sort_unstable();
        places
    }

    fn holds(&self, place: Position, revision: i64, results: &[&Renewed]) -> bool {
        let event = self.witness.event(place);
        let EventKind::Renewals(renewals) = &event.what else {
            return false;
        };
        event.record_revision == revision
            && results.iter().all(|result| {
                let at = renewals.binary_search_by_key(&result.lease, |(lease, _)| *lease);
                at.is_ok_and(|at| is_so(result, renewals[at].1))
            })
    }

    fn lease_line(&self, lease: i64) -> String {
        let Some(known) = self.witness.leases.get(lease) else {
            return format!("lease {lease} never existed");
        };
        let end = known.end.map_or("it has not ended".to_owned(), |(place, why)| {
            format!("{why:?} at revision {}", self.witness.event(place).revision)
        });
        format!("lease {lease} was renewed {} times; {end}", known.renewals.len())
    }

    fn step(&mut self, at: RunNanos, number: usize, step: usize) {
        let stream = &self.history.watches[number];
        let taken: &Step = &stream.steps[step];
        self.findings.count_checked("W9", 1);
        if let Some(place) = self.known(taken.revision, |story| story.step(stream, taken)) {
            self.observe(at, place, ObservedBy::Watch(number, step));
        }
    }

    /// Checks commands with no matching response, which come from attempts with an unknown outcome. Pairs the commands
    /// with those attempts in order. Each attempt must have been sent before any client saw the log reach its command.
    fn unanswered(&mut self, matches: &Matches<'_>) {
        for group in matches.groups.values() {
            let taken: Vec<Position> = group.attempts.iter().filter_map(|it| self.order.place[it.at]).collect();
            let rest = group.commands.iter().filter(|place| !taken.contains(place));
            let unknown: Vec<&Attempt<'_>> = sent_without_answer(group);
            let mut floors = unknown.iter();
            let mut sender = floors.next();
            for place in rest {
                let Some(attempt) = sender else { break };
                self.findings.count_checked("I3", 1);
                let floor = self.order.floor_of(attempt.at);
                if floor.is_some_and(|(floor, _)| floor >= *place) {
                    self.out_of_order(attempt.at, *place, floor);
                }
                if !group.may_hide_retries() {
                    sender = floors.next();
                }
            }
        }
    }

    /// Computes when each log position was first observed, and the last time each revision was known to be current.
    fn compute_observation_times(&mut self) {
        let order = &mut self.order;
        order.first_seen = vec![NEVER; self.witness.end() + 1];
        for (at, place, _) in &order.shown {
            order.first_seen[*place] = order.first_seen[*place].min(*at);
        }
        for place in (0..self.witness.end()).rev() {
            order.first_seen[place] = order.first_seen[place].min(order.first_seen[place + 1]);
        }
        let revisions = usize::try_from(self.witness.last_revision()).unwrap_or(0) + 1;
        order.last_sent = vec![(0, None); revisions];
        for (number, call) in self.history.calls.iter().enumerate() {
            let sent = self.history.calls[self.first_attempts[number]].sent;
            if let Some(revision) = linearizable_revision(call)
                && let Ok(at) = usize::try_from(revision)
                && let Some(last) = order.last_sent.get_mut(at)
                && sent >= last.0
            {
                *last = (sent, Some(number));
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
fn sent_without_answer<'g, 'h>(group: &'g Group<'h>) -> Vec<&'g Attempt<'h>> {
    let unknown = |attempt: &&Attempt<'_>| matches!(attempt.call.answer, Answer::Unknown { .. });
    let unknown: Vec<_> = group.attempts.iter().filter(unknown).collect();
    if unknown.is_empty() && group.may_hide_retries() {
        return group.attempts.iter().collect();
    }
    unknown
}

fn is_so(told: &Renewed, renewal: roster::registry::RenewalOutcome) -> bool {
    use roster::registry::RenewalOutcome;
    match (told.outcome, renewal) {
        (RenewOutcome::Renewed, RenewalOutcome::Renewed { instances, .. }) => told.instances == instances,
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
            Answer::Done {
                revision,
                reply: Reply::Renewed(results),
                ..
            },
        ) => {
            // Ignore lease 0: it can never exist, so a node can respond without consulting a quorum.
            let asked_for = |result: &&Renewed| result.lease > 0;
            let mut results = results.iter().filter(asked_for);
            let confirmed = results.any(|result| result.outcome != RenewOutcome::Unconfirmed);
            confirmed.then_some(*revision)
        }
        (_, Answer::Done { revision, .. }) => Some(*revision),
        (_, Answer::Rejected { revision, reason }) if *revision > 0 && reason != "REVISION_MISMATCH" => Some(*revision),
        _ => None,
    }
}
