//! The leader's proposer, which batches waiting calls into log entries.
//!
//! Each entry takes the waiting renewals first, then the commands. The proposer takes the stamp from the lease clock
//! *after* it has collected the last of them, and proposes the entry for the current term only.
//!
//! While an entry is in flight, new calls wait for its end and share the next one. If many commands are waiting or the
//! entry is slow, the next one starts earlier. When no entry is in flight, commands wait briefly for the callers that
//! were just answered, because most of them soon call again. A few renewals without commands wait a little longer.
//!
//! The proposer never proposes a call after the caller's deadline, and proposes only if it has heard from a quorum
//! within the election timeout. Until then, calls keep waiting. At their deadline, they fail as not applied.

use std::{
    collections::VecDeque,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{
    Clock,
    proposer_queue::{Failure, ProposerHandle, Queues, RENEWALS_MAX, Renewals, WRITES_MAX, WaitingWrite, fill_a_batch},
};
use crate::{
    lease_clock::{BareStampSchedule, LeaseClock},
    model::{LeaseId, NodeId, Term},
    raft::{Committed, Leadership, ProposeError, Raft},
    registry::{Command, RenewalOutcome, Request},
    wire::{log::Proposal, request::Write},
};

/// The maximum number of entries in flight. With more, each entry would only be smaller, and an entry's cost hardly
/// depends on its size.
const IN_FLIGHT_MAX: usize = 2;
/// The number of waiting commands that start another entry while one is in flight.
const BUSY_BATCH_SIZE: usize = 256;
/// The maximum time that a command waits for the entry in flight before another entry starts.
const BUSY_BATCHING_WINDOW: Duration = Duration::from_millis(2);
/// The maximum number of commands in an entry.
const ENTRY_MAX_COMMANDS: usize = 4_096;
/// The maximum encoded size of an entry's commands. A single command may exceed it.
const ENTRY_MAX_BYTES: usize = 5 << 19;
/// The maximum number of renewals in an entry. A single call may exceed it.
const ENTRY_MAX_RENEWALS: usize = 100_000;
/// The batching window for commands while no entry is in flight. Callers that were just answered often call again
/// within this time.
const IDLE_BATCHING_WINDOW: Duration = Duration::from_millis(2);
/// The batching window for renewals if no commands are waiting.
const RENEWAL_BATCHING_WINDOW: Duration = Duration::from_millis(20);
/// The interval at which waiting calls check for a quorum, and the minimum delay between a failed proposal and a bare
/// stamp.
const QUORUM_RETRY: Duration = Duration::from_millis(10);

/// One term of this node's leadership.
struct Lead {
    term: Term,
    clock: LeaseClock,
    bare: BareStampSchedule,
}

/// The callers that wait for an entry in flight.
struct Waiters {
    writes: Vec<WaitingWrite>,
    renewals: Vec<Renewals>,
    ids: Vec<LeaseId>,
}

/// The proposer's task.
pub(super) struct Proposer {
    raft: Raft,
    clock: Arc<dyn Clock>,
    quorum_timeout: Duration,
    leadership: watch::Receiver<Leadership>,
    queues: Queues,
    lead: Option<Lead>,
    writes: VecDeque<WaitingWrite>,
    renewals: VecDeque<Renewals>,
    in_flight: FuturesUnordered<BoxFuture<'static, (Waiters, Result<Committed, ProposeError>)>>,
    /// The time of the last failed proposal.
    last_failure: Option<Instant>,
    /// The number of callers when the last entry was answered: those of the entry's commands, and those that were
    /// already waiting for the next one. Most of them soon call again. One entry for all of them costs the same as one
    /// for some of them, so the next entry waits briefly for that many.
    callers: usize,
    /// The time at which the last entry was answered.
    last_answered: Instant,
}

impl Proposer {
    /// Returns a proposer and a handle to it. The leader proposes only while the last quorum acknowledgement is at most
    /// `quorum_timeout` old.
    pub(super) fn new(raft: Raft, clock: Arc<dyn Clock>, quorum_timeout: Duration) -> (Self, ProposerHandle) {
        let (handle, queues) = ProposerHandle::new();
        let proposer = Self {
            leadership: raft.leadership(),
            raft,
            clock,
            quorum_timeout,
            queues,
            lead: None,
            writes: VecDeque::new(),
            renewals: VecDeque::new(),
            in_flight: FuturesUnordered::new(),
            last_failure: None,
            callers: 0,
            last_answered: Instant::now(),
        };
        (proposer, handle)
    }

    /// Runs until `stop` is cancelled. Then it rejects the waiting calls, and answers those in flight unless the task
    /// is dropped first.
    pub(super) async fn run(mut self, stop: CancellationToken) {
        self.follow_leadership();
        let mut wake = Instant::now() + LeaseClock::STEP_INTERVAL;
        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                changed = self.leadership.changed() => {
                    if changed.is_err() { break; }
                    self.follow_leadership();
                }
                Some(write) = self.queues.new_writes.recv(), if self.writes.len() < WRITES_MAX => self.writes.push_back(write),
                Some(renewals) = self.queues.new_renewals.recv(), if self.renewals.len() < RENEWALS_MAX => {
                    self.renewals.push_back(renewals);
                }
                Some((waiters, result)) = self.in_flight.next(), if !self.in_flight.is_empty() => {
                    if result.is_err() {
                        self.last_failure = Some(Instant::now());
                    }
                    self.callers = waiters.writes.len() + self.writes.len();
                    answer(waiters, result);
                    self.last_answered = Instant::now();
                }
                () = tokio::time::sleep_until(wake) => {}
            }
            self.receive_calls();
            wake = self.propose_due_entries();
            self.queues.turns.fetch_add(1, Ordering::Relaxed);
        }
        self.queues.new_writes.close();
        self.queues.new_renewals.close();
        self.receive_calls();
        self.fail_waiting(Failure::ShuttingDown);
        while let Some((waiters, result)) = self.in_flight.next().await {
            answer(waiters, result);
        }
    }

    fn receive_calls(&mut self) {
        while self.writes.len() < WRITES_MAX
            && let Ok(write) = self.queues.new_writes.try_recv()
        {
            self.writes.push_back(write);
        }
        while self.renewals.len() < RENEWALS_MAX
            && let Ok(renewals) = self.queues.new_renewals.try_recv()
        {
            self.renewals.push_back(renewals);
        }
    }

    fn follow_leadership(&mut self) {
        let leadership = self.leadership.borrow_and_update().clone();
        let Some(lead) = leadership.lead else {
            self.lead = None;
            self.queues.clock_running.store(false, Ordering::Relaxed);
            return;
        };
        if self.lead.as_ref().is_none_or(|current| current.term != lead.term) {
            // Injected bug: a new leader's lease clock is ahead of lease time.
            let base = inject_bug!(
                "clock-ahead-at-election",
                lead.base.after(Duration::from_secs(5)),
                lead.base
            );
            let now = self.clock.now();
            // Injected bug: each new leader extends all leases.
            inject_bug!("ttls-begin-anew-at-election", let now = now + Duration::from_secs(5));
            let clock = LeaseClock::begin(base, now);
            self.lead = Some(Lead {
                term: lead.term,
                clock,
                bare: BareStampSchedule::new(),
            });
        }
    }

    fn fail_waiting(&mut self, failure: Failure) {
        for write in self.writes.drain(..) {
            let _caller_left = write.reply.send(Err(failure));
        }
        for renewals in self.renewals.drain(..) {
            let _caller_left = renewals.reply.send(Err(failure));
        }
    }

    /// Proposes all entries that are due, and returns when to check again.
    fn propose_due_entries(&mut self) -> Instant {
        let now = Instant::now();
        let leader = self.leadership.borrow().leader;
        let Some(term) = self.lead.as_ref().map(|lead| lead.term) else {
            self.fail_waiting(Failure::NotLeader(leader));
            return now + LeaseClock::STEP_INTERVAL;
        };
        let quorum_heard = self
            .raft
            .last_quorum_ack()
            .is_some_and(|ack| ack.elapsed() <= self.quorum_timeout);
        self.fail_overdue(term, leader, quorum_heard);
        self.step_clock();
        if !quorum_heard {
            let waiting = !self.writes.is_empty() || !self.renewals.is_empty();
            return now
                + if waiting {
                    QUORUM_RETRY
                } else {
                    LeaseClock::STEP_INTERVAL
                };
        }
        while self.in_flight.len() < IN_FLIGHT_MAX && (self.batch_is_ready(now) || self.bare_stamp_is_due()) {
            self.propose_entry();
        }
        self.next_wake(now)
    }

    fn fail_overdue(&mut self, term: Term, leader: Option<NodeId>, quorum_heard: bool) {
        let now = self.clock.now();
        let failure = |wanted: Option<Term>, propose_by: Duration| {
            if wanted.is_some_and(|wanted| wanted != term) {
                Some(Failure::NotLeader(leader))
            } else if propose_by <= now {
                Some(Failure::NoQuorum)
            } else {
                None
            }
        };
        let full = quorum_heard && !self.writes.is_empty() && !self.raft.quorum_has_space();
        fail_some(
            &mut self.writes,
            |write| {
                failure(write.term, write.propose_by)
                    .or_else(|| (full && write.request.command.adds_data()).then_some(Failure::DiskFull))
            },
            |write, failure| drop(write.reply.send(Err(failure))),
        );
        self.renewals.retain(|renewals| !renewals.reply.is_closed());
        fail_some(
            &mut self.renewals,
            |renewals| failure(renewals.term, renewals.propose_by),
            |renewals, failure| drop(renewals.reply.send(Err(failure))),
        );
    }

    /// Returns whether an entry is due for the waiting calls. `command_batch_target` decides for commands. Renewals
    /// without commands wait until their batching window ends, or until there are many of them and no entry is in
    /// flight.
    fn batch_is_ready(&self, now: Instant) -> bool {
        let lists = || self.renewals.iter().map(|renewals| renewals.ids.as_slice());
        self.writes.front().is_some_and(|first| {
            let (enough, until) = self.command_batch_target(first);
            self.writes.len() >= enough || until <= now
        }) || self
            .renewals
            .front()
            .is_some_and(|first| first.since + RENEWAL_BATCHING_WINDOW <= now)
            || (self.in_flight.is_empty() && fill_a_batch(lists()))
    }

    /// Returns the number of waiting commands that make an entry due, and the time until which `first` waits for that
    /// many. While no entry is in flight, a single caller doesn't wait.
    ///
    /// Commands that waited for the end of an entry also wait for the callers of that entry. Otherwise, two halves of
    /// the callers could alternate forever, each half with its own entries.
    fn command_batch_target(&self, first: &WaitingWrite) -> (usize, Instant) {
        if self.in_flight.is_empty() {
            let others_return = first.since.max(self.last_answered) + IDLE_BATCHING_WINDOW;
            (self.callers.min(BUSY_BATCH_SIZE), others_return)
        } else {
            (BUSY_BATCH_SIZE, first.since + BUSY_BATCHING_WINDOW)
        }
    }

    /// Returns the monotonic time, and the time of the last quorum acknowledgement on the same scale. `now` is read
    /// first, so the acknowledgement may seem older than it is, but never more recent.
    fn times(&self) -> (Duration, Duration) {
        let now = self.clock.now();
        let ack = self
            .raft
            .last_quorum_ack()
            .map_or(Duration::ZERO, |ack| now.saturating_sub(ack.elapsed()));
        (now, ack)
    }

    fn step_clock(&mut self) {
        let (now, ack) = self.times();
        if let Some(lead) = &mut self.lead {
            lead.clock.step(now, ack);
            self.queues
                .clock_running
                .store(lead.clock.is_running(now, ack), Ordering::Relaxed);
        }
    }

    /// Returns whether an entry is due although no calls are waiting. Raft may reject entries immediately while it
    /// still reports that this node leads. If a lease is due at that time, the proposer must pause between its
    /// attempts.
    fn bare_stamp_is_due(&self) -> bool {
        if self.last_failure.is_some_and(|at| at.elapsed() < QUORUM_RETRY) {
            return false;
        }
        let now = self.clock.now();
        self.lead.as_ref().is_some_and(|lead| {
            lead.bare.is_due(
                now,
                lead.clock.reading(),
                self.raft.next_deadline(),
                !self.in_flight.is_empty(),
            )
        })
    }

    /// Collects the calls for one entry, stamps the entry and proposes it.
    fn propose_entry(&mut self) {
        let (mut ids, mut renewals) = (Vec::new(), Vec::new());
        while let Some(next) = self
            .renewals
            .pop_front_if(|next| ids.is_empty() || ids.len() + next.ids.len() <= ENTRY_MAX_RENEWALS)
        {
            ids.extend_from_slice(&next.ids);
            renewals.push(next);
        }
        ids.sort_unstable();
        ids.dedup();

        let (mut requests, mut encoded, mut writes, mut bytes) = (Vec::new(), Vec::new(), Vec::new(), 0);
        while requests.len() < ENTRY_MAX_COMMANDS
            && let Some(mut next) = self
                .writes
                .pop_front_if(|next| bytes == 0 || bytes + next.encoded.len() <= ENTRY_MAX_BYTES)
        {
            bytes += next.encoded.len();
            encoded.push(std::mem::take(&mut next.encoded));
            let nothing = Request::from(Command::RevokeLease { lease_id: LeaseId(0) });
            requests.push(std::mem::replace(&mut next.request, nothing));
            writes.push(next);
        }

        let (now, ack) = self.times();
        let Some(lead) = &mut self.lead else { return };
        let stamp = lead.clock.step(now, ack);
        lead.bare.stamped(now, stamp);
        let both = requests
            .into_iter()
            .zip(encoded)
            .map(|(request, encoded)| Write { request, encoded });
        let proposal = self.raft.propose(
            lead.term,
            Proposal::new(stamp, self.clock.wall_ms(), ids.clone(), both.collect()),
        );
        let waiters = Waiters { writes, renewals, ids };
        self.in_flight.push(Box::pin(async move { (waiters, proposal.await) }));
    }

    fn next_wake(&self, now: Instant) -> Instant {
        let step = now + LeaseClock::STEP_INTERVAL;
        let renewals_due = self
            .renewals
            .front()
            .map_or(step, |renewals| renewals.since + RENEWAL_BATCHING_WINDOW);
        let deadline = self.until_next_deadline().map_or(step, |span| now + span);
        let overdue = self
            .writes
            .front()
            .map_or(step, |write| now + write.propose_by.saturating_sub(self.clock.now()));
        let commands = self
            .writes
            .front()
            .map_or(step, |first| self.command_batch_target(first).1);
        // With the maximum number of entries in flight, the next completion wakes the loop. Waking earlier would waste
        // time.
        let soonest = if self.in_flight.len() < IN_FLIGHT_MAX {
            renewals_due.min(deadline).min(commands)
        } else {
            step
        };
        soonest.min(step).min(overdue).max(now + Duration::from_millis(1))
    }

    fn until_next_deadline(&self) -> Option<Duration> {
        let reading = self.lead.as_ref()?.clock.reading();
        let deadline = self.raft.next_deadline()?;
        self.in_flight.is_empty().then(|| deadline.since(reading))
    }
}

fn fail_some<T>(queue: &mut VecDeque<T>, failure: impl Fn(&T) -> Option<Failure>, refuse: impl Fn(T, Failure)) {
    if !queue.iter().any(|item| failure(item).is_some()) {
        return;
    }
    for item in std::mem::take(queue) {
        match failure(&item) {
            Some(failure) => refuse(item, failure),
            None => queue.push_back(item),
        }
    }
}

/// Sends the results of an entry to its callers. Callers that no longer wait are ignored.
fn answer(waiters: Waiters, result: Result<Committed, ProposeError>) {
    let committed = match result {
        Ok(committed) => committed,
        Err(error) => return answer_failure(waiters, error),
    };
    let Committed { index, applied } = committed;
    for renewals in waiters.renewals {
        let result_of = |id: &LeaseId| {
            let at = waiters.ids.binary_search(id).ok();
            at.and_then(|at| applied.renewals.get(at))
                .copied()
                .unwrap_or(RenewalOutcome::NotFound)
        };
        let results = renewals.ids.iter().map(result_of).collect();
        let _caller_left = renewals.reply.send(Ok((results, applied.revision)));
    }
    for (write, reply) in waiters.writes.into_iter().zip(&applied.replies) {
        let _caller_left = write.reply.send(Ok((index, reply.clone())));
    }
}

fn answer_failure(waiters: Waiters, error: ProposeError) {
    let failure = match error {
        ProposeError::NotLeader { leader } => Failure::NotLeader(leader),
        ProposeError::NoQuorum => Failure::NoQuorum,
        ProposeError::Unknown => Failure::Unknown,
        ProposeError::ShuttingDown => Failure::ShuttingDown,
    };
    for write in waiters.writes {
        let _caller_left = write.reply.send(Err(failure));
    }
    for renewals in waiters.renewals {
        let _caller_left = renewals.reply.send(Err(failure));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failing_some_calls_keeps_order() {
        let mut queue: VecDeque<u32> = (0..6).collect();
        let refused = std::cell::RefCell::new(Vec::new());
        fail_some(
            &mut queue,
            |item| (item % 2 == 0).then_some(Failure::NoQuorum),
            |item, _| refused.borrow_mut().push(item),
        );
        assert_eq!((queue, refused.into_inner()), ([1, 3, 5].into(), vec![0, 2, 4]));
    }
}
