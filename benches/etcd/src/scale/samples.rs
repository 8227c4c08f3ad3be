//! Records the start and end time of each call, so that the latency in each phase can be reported separately.

use std::{
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use hdrhistogram::Histogram;

/// The kind of a measured call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallKind {
    /// An update, a registration or a deregistration.
    Write,
    /// A linearizable list of one service.
    List,
    /// A stale read that lists the instances of one service.
    ListStale,
    /// A message that renews 100 leases.
    Renew,
    /// The delivery of an update to a watcher, timed from when the update was sent.
    Watch,
}

impl CallKind {
    pub(super) const ALL: [Self; 5] = [Self::Write, Self::List, Self::ListStale, Self::Renew, Self::Watch];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Write => "write",
            Self::List => "list, linearizable",
            Self::ListStale => "list, stale",
            Self::Renew => "renewal of 100 leases",
            Self::Watch => "update until watched",
        }
    }
}

/// A period of time.
#[derive(Clone, Copy, Debug)]
pub(super) struct TimeRange {
    pub(super) from: Instant,
    pub(super) to: Instant,
}

impl TimeRange {
    pub(super) fn since(from: Instant) -> Self {
        Self {
            from,
            to: Instant::now(),
        }
    }

    fn overlaps(self, other: Self) -> bool {
        self.from < other.to && other.from < self.to
    }

    pub(super) fn duration(self) -> Duration {
        self.to - self.from
    }
}

/// The measured calls.
#[derive(Debug, Default)]
pub(super) struct LatencySamples(Mutex<Vec<(CallKind, TimeRange)>>);

impl LatencySamples {
    pub(super) fn add(&self, kind: CallKind, from: Instant) {
        let range = TimeRange {
            from,
            to: Instant::now(),
        };
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push((kind, range));
    }

    /// Returns the latencies, in microseconds, of the calls that overlap any of `ranges`, and none of `excluded`.
    pub(super) fn during(&self, kind: CallKind, ranges: &[TimeRange], excluded: &[TimeRange]) -> Histogram<u64> {
        let mut latencies = Histogram::new(3).expect("three digits are a valid precision");
        let samples = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        for (_, call) in samples.iter().filter(|(sample_kind, _)| *sample_kind == kind) {
            let overlaps = |ranges: &[TimeRange]| ranges.iter().any(|range| range.overlaps(*call));
            if overlaps(ranges) && !overlaps(excluded) {
                let us = u64::try_from(call.duration().as_micros()).unwrap_or(u64::MAX);
                latencies.record(us).expect("the histogram resizes itself");
            }
        }
        latencies
    }

    /// Returns the `count` slowest calls, the slowest first.
    pub(super) fn slowest(&self, kind: CallKind, count: usize) -> Vec<TimeRange> {
        let samples = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut ranges: Vec<TimeRange> = samples
            .iter()
            .filter(|(sample_kind, _)| *sample_kind == kind)
            .map(|(_, range)| *range)
            .collect();
        ranges.sort_by_key(|range| std::cmp::Reverse(range.duration()));
        ranges.truncate(count);
        ranges
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_split_by_overlap() {
        let samples = LatencySamples::default();
        let start = Instant::now();
        samples.add(CallKind::Write, start);
        let all = TimeRange {
            from: start,
            to: Instant::now() + Duration::from_secs(1),
        };
        let before = TimeRange {
            from: start - Duration::from_secs(1),
            to: start,
        };
        let counts = |ranges: &[TimeRange]| {
            let count = |ranges, excluded| samples.during(CallKind::Write, ranges, excluded).len();
            (count(ranges, &[]), count(&[all], ranges))
        };
        assert_eq!(counts(&[before, all]), (1, 0));
        assert_eq!(counts(&[before]), (0, 1));
        assert_eq!(samples.during(CallKind::List, &[all], &[]).len(), 0);
        samples.add(CallKind::Watch, start - Duration::from_secs(2));
        let latencies = samples.during(CallKind::Watch, &[all], &[]);
        assert!(latencies.value_at_quantile(0.99) >= 2_000_000, "{latencies:?}");
        samples.add(CallKind::Watch, start - Duration::from_secs(4));
        let slowest = samples.slowest(CallKind::Watch, 1);
        assert!(
            matches!(&slowest[..], [range] if range.duration() >= Duration::from_secs(4)),
            "{slowest:?}"
        );
    }
}
