//! Counts operations, latencies and errors. Each task has its own tally, so measuring needs no lock. The tallies are
//! merged at the end.

use std::{collections::BTreeMap, time::Duration};

use hdrhistogram::Histogram;

/// The longest latency that is recorded exactly, in microseconds: one hour.
const LATENCY_MAX_US: u64 = 3_600_000_000;
/// The number of significant digits of a recorded latency.
const SIGNIFICANT_DIGITS: u8 = 3;

/// An operation that failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallError {
    /// The reason by which errors are counted: the API's, or else the gRPC code or the kind of connection error.
    pub reason: &'static str,
    /// The message for people.
    pub message: String,
}

impl CallError {
    /// Creates an error from its reason and its message.
    pub fn new(reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            reason,
            message: message.into(),
        }
    }
}

/// The number of failed operations by reason, with the first message of each reason.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Errors(BTreeMap<&'static str, (u64, String)>);

impl Errors {
    /// Adds an error.
    pub fn add(&mut self, trouble: CallError) {
        self.add_many(trouble, 1);
    }

    /// Adds `count` errors of the same reason.
    pub fn add_many(&mut self, trouble: CallError, count: u64) {
        if count > 0 {
            let (known, _) = self.0.entry(trouble.reason).or_insert((0, trouble.message));
            *known += count;
        }
    }

    /// Adds the errors of another task.
    pub fn merge(&mut self, other: Self) {
        for (reason, (count, message)) in other.0 {
            self.add_many(CallError { reason, message }, count);
        }
    }

    /// Returns the total number of errors.
    pub fn total(&self) -> u64 {
        self.0.values().map(|(count, _)| count).sum()
    }

    /// Returns the reason, the count and the first message of each kind of error, ordered by reason.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64, &str)> {
        self.0
            .iter()
            .map(|(reason, (count, message))| (*reason, *count, message.as_str()))
    }
}

/// The measurements of one kind of operation, by one task or by all of them.
#[derive(Clone, Debug)]
pub struct Tally {
    /// The number of operations. A call can contain several.
    pub operations: u64,
    /// The latency of each call, message or delivery, in microseconds.
    pub latency_us: Histogram<u64>,
    /// The failed operations.
    pub errors: Errors,
}

impl Default for Tally {
    fn default() -> Self {
        Self::new()
    }
}

impl Tally {
    /// Creates an empty tally.
    pub fn new() -> Self {
        Self {
            operations: 0,
            latency_us: Histogram::new_with_bounds(1, LATENCY_MAX_US, SIGNIFICANT_DIGITS)
                .expect("the bounds and the precision are valid"),
            errors: Errors::default(),
        }
    }

    /// Records `operations` that took this long together. More than an hour counts as an hour.
    pub fn done(&mut self, operations: u64, took: Duration) {
        self.operations += operations;
        self.latency_us.saturating_record(micros(took));
    }

    /// Records a failed operation.
    pub fn failed(&mut self, trouble: CallError) {
        self.errors.add(trouble);
    }

    /// Adds the measurements of another task.
    pub fn merge(&mut self, other: Self) {
        self.operations += other.operations;
        self.latency_us
            .add(&other.latency_us)
            .expect("all histograms have the same bounds");
        self.errors.merge(other.errors);
    }

    /// Merges the tallies of all tasks.
    pub fn merged(tallies: impl IntoIterator<Item = Self>) -> Self {
        tallies.into_iter().fold(Self::new(), |mut all, one| {
            all.merge(one);
            all
        })
    }
}

/// Converts a duration to whole microseconds.
pub fn micros(span: Duration) -> u64 {
    u64::try_from(span.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_tallies_add_up() {
        let mut one = Tally::new();
        one.done(2, Duration::from_micros(100));
        one.failed(CallError::new("NO_LEADER", "first"));
        let mut other = Tally::new();
        other.done(1, Duration::from_micros(300));
        other.failed(CallError::new("NO_LEADER", "second"));
        other.failed(CallError::new("FENCED", "third"));
        let all = Tally::merged([one, other]);
        assert_eq!(
            (all.operations, all.latency_us.len(), all.latency_us.max()),
            (3, 2, 300)
        );
        assert_eq!(all.errors.total(), 3);
        let errors: Vec<_> = all.errors.iter().collect();
        assert_eq!(errors, [("FENCED", 1, "third"), ("NO_LEADER", 2, "first")]);
    }

    #[test]
    fn latency_is_capped_at_one_hour() {
        let mut tally = Tally::new();
        tally.done(1, Duration::from_secs(100_000));
        let longest = tally.latency_us.max();
        assert!(longest >= LATENCY_MAX_US - LATENCY_MAX_US / 1_000, "{longest}");
    }
}
