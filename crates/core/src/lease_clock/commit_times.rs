//! Measures how long commits take, to tell a slow cluster from one that has stopped committing.

use std::{collections::VecDeque, time::Duration};

use super::MonotonicTime;

/// A slow commit raises the allowance for this long.
const WINDOW: Duration = Duration::from_secs(10);
/// The cap on the allowance. With syncs of 1.5 s and round trips of 600 ms, a commit takes at most 3.6 s.
const ALLOWANCE_MAX: Duration = Duration::from_secs(4);
/// The maximum length of each queue.
const SAMPLES_MAX: usize = 1_024;

/// The times from appending an entry on this node until it is known to be committed.
#[derive(Debug, Default)]
pub struct CommitTimes {
    /// The last index and the time of each append that isn't committed yet, oldest first.
    pending: VecDeque<(u64, MonotonicTime)>,
    /// The time and latency of each recent commit that was slower than all later ones, oldest first.
    slowest: VecDeque<(MonotonicTime, Duration)>,
    /// The latencies of the last few commits.
    latest: [Duration; 3],
}

impl CommitTimes {
    pub fn record_append(&mut self, last_index: u64, now: MonotonicTime) {
        if self.pending.len() < SAMPLES_MAX {
            self.pending.push_back((last_index, now));
        }
    }

    pub fn record_commit(&mut self, committed: u64, now: MonotonicTime) {
        let count = self.pending.partition_point(|(index, _)| *index <= committed);
        let Some((_, appended_at)) = self.pending.drain(..count).next() else {
            return;
        };
        let latency = now.saturating_sub(appended_at);
        self.slowest
            .retain(|&(at, other)| other > latency && now <= at + WINDOW);
        self.slowest.truncate(SAMPLES_MAX - 1);
        self.slowest.push_back((now, latency));
        self.latest.rotate_right(1);
        self.latest[0] = latency;
    }

    /// Forgets the uncommitted appends when a term ends. Their wait would measure the election.
    pub fn forget_pending(&mut self) {
        self.pending.clear();
    }

    /// Returns the time that a commit may take before it is overdue: twice the slowest recent one, because an entry may
    /// have to wait for the sync before its own.
    pub fn allowance(&self, now: MonotonicTime) -> Duration {
        let slowest = self.slowest.iter().find(|(at, _)| now <= *at + WINDOW);
        slowest.map_or(Duration::ZERO, |(_, latency)| (*latency * 2).min(ALLOWANCE_MAX))
    }

    /// Returns the latency that each of the last few commits has reached, or zero if commits have stopped. Unlike the
    /// allowance, it isn't raised by a single outage.
    pub fn steady_latency(&self, now: MonotonicTime) -> Duration {
        let is_recent = self.slowest.back().is_some_and(|(at, _)| now <= *at + ALLOWANCE_MAX);
        self.latest.into_iter().min().filter(|_| is_recent).unwrap_or_default()
    }

    /// Returns the time by which the oldest uncommitted append has exceeded the allowance.
    pub fn overdue(&self, now: MonotonicTime) -> Duration {
        let oldest = self.pending.front();
        oldest.map_or(Duration::ZERO, |(_, at)| now.saturating_sub(*at + self.allowance(now)))
    }
}
