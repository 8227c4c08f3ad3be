//! Collects operation counts, latencies and errors. To avoid locking, each task records its own measurements, which are
//! merged at the end of the run.

use std::{collections::BTreeMap, time::Duration};

use hdrhistogram::Histogram;

/// The histogram's upper bound in microseconds (one hour).
const LATENCY_MAX_US: u64 = 3_600_000_000;
/// The number of significant digits of a recorded latency.
const SIGNIFICANT_DIGITS: u8 = 3;

/// The error from a failed operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallError {
    /// The key for grouping errors: the API's error reason, the gRPC code, or the kind of connection error.
    pub reason: &'static str,
    /// The human-readable message.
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

/// Error counts grouped by reason. The first message for each reason is kept as an example.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ErrorCounts(BTreeMap<&'static str, (u64, String)>);

impl ErrorCounts {
    /// Adds an error.
    pub fn add(&mut self, error: CallError) {
        self.add_many(error, 1);
    }

    /// Adds `count` errors with the same reason.
    pub fn add_many(&mut self, error: CallError, count: u64) {
        if count > 0 {
            let (total, _) = self.0.entry(error.reason).or_insert((0, error.message));
            *total += count;
        }
    }

    /// Merges another task's error counts into `self`.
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

/// Statistics for one kind of operation, from a single task or merged across tasks.
#[derive(Clone, Debug)]
pub struct Measurements {
    /// The number of completed operations. A batched call completes more than one.
    pub operations: u64,
    /// The latency of each call, message or delivery, in microseconds.
    pub latency_us: Histogram<u64>,
    /// The failed operations.
    pub errors: ErrorCounts,
}

impl Default for Measurements {
    fn default() -> Self {
        Self::new()
    }
}

impl Measurements {
    /// Creates an empty set of measurements.
    pub fn new() -> Self {
        Self {
            operations: 0,
            latency_us: Histogram::new_with_bounds(1, LATENCY_MAX_US, SIGNIFICANT_DIGITS)
                .expect("the bounds and the precision are valid"),
            errors: ErrorCounts::default(),
        }
    }

    /// Records one latency sample for a call that completed `operations` operations. The latency is capped at one hour.
    pub fn record(&mut self, operations: u64, latency: Duration) {
        self.operations += operations;
        self.latency_us.saturating_record(micros(latency));
    }

    /// Records a failed operation.
    pub fn record_error(&mut self, error: CallError) {
        self.errors.add(error);
    }

    /// Adds the measurements of another task.
    pub fn merge(&mut self, other: Self) {
        self.operations += other.operations;
        self.latency_us
            .add(&other.latency_us)
            .expect("all histograms have the same bounds");
        self.errors.merge(other.errors);
    }

    /// Merges the measurements of all tasks.
    pub fn merged(per_task: impl IntoIterator<Item = Self>) -> Self {
        per_task.into_iter().fold(Self::new(), |mut total, measurements| {
            total.merge(measurements);
            total
        })
    }
}

/// Converts a duration to whole microseconds.
pub fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_sums_operations_and_errors() {
        let mut measurements = Measurements::new();
        measurements.record(2, Duration::from_micros(100));
        measurements.record_error(CallError::new("NO_LEADER", "first"));
        let mut other = Measurements::new();
        other.record(1, Duration::from_micros(300));
        other.record_error(CallError::new("NO_LEADER", "second"));
        other.record_error(CallError::new("FENCED", "third"));
        let total = Measurements::merged([measurements, other]);
        assert_eq!(
            (total.operations, total.latency_us.len(), total.latency_us.max()),
            (3, 2, 300)
        );
        assert_eq!(total.errors.total(), 3);
        let errors: Vec<_> = total.errors.iter().collect();
        assert_eq!(errors, [("FENCED", 1, "third"), ("NO_LEADER", 2, "first")]);
    }

    #[test]
    fn latency_is_capped_at_one_hour() {
        let mut measurements = Measurements::new();
        measurements.record(1, Duration::from_secs(100_000));
        let longest = measurements.latency_us.max();
        assert!(longest >= LATENCY_MAX_US - LATENCY_MAX_US / 1_000, "{longest}");
    }
}
