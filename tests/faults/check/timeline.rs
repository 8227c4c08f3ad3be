//! Tracks when faults were active and when the cluster was silent, i.e. completed no writes or renewals.

use super::{CheckOptions, options::ns, order::linearizable_revision};
use crate::history::{Fault, History, RunNanos};

/// The pseudo-fault that harnesses use to record a snapshot install. It doesn't disrupt the cluster.
pub(super) const SNAPSHOT_INSTALLED: &str = "snapshot_installed";

/// The periods of a run in which faults were active, and those in which no write or renewal completed.
#[derive(Debug, Default)]
pub(super) struct Timeline {
    /// The time at which the run ended.
    pub(super) end: RunNanos,
    /// The faults as (start, end, fault), sorted by start time.
    pub(super) faults: Vec<(RunNanos, RunNanos, Fault)>,
    /// The periods in which no write or renewal completed, as (start, end, total length of all earlier periods).
    outages: Vec<(RunNanos, RunNanos, u64)>,
}

impl Timeline {
    pub(super) fn new(history: &History, options: &CheckOptions) -> Self {
        let mut completion_times: Vec<RunNanos> = vec![0];
        let mut end = 0;
        for call in &history.calls {
            end = end.max(call.ended);
            // Ignore reads: a leader with a stalled disk can still serve them, even though it can't commit anything.
            let is_read = call.request.is_read();
            if !is_read && linearizable_revision(call).is_some() {
                completion_times.push(call.ended);
            }
        }
        for stream in &history.watches {
            let last = stream.steps.last().map_or(stream.opened, |step| step.at);
            end = end.max(last).max(stream.ended.as_ref().map_or(0, |ended| ended.at));
        }
        end = history.samples.iter().fold(end, |end, sample| end.max(sample.ended));
        end = history
            .faults
            .iter()
            .fold(end, |end, fault| end.max(fault.until.unwrap_or(fault.from)));
        completion_times.push(end);
        completion_times.sort_unstable();
        let mut faults: Vec<(RunNanos, RunNanos, Fault)> = history
            .faults
            .iter()
            .filter(|fault| fault.kind != SNAPSHOT_INSTALLED)
            .map(|fault| (fault.from, fault.until.unwrap_or(end), fault.clone()))
            .collect();
        faults.sort_by_key(|(from, until, _)| (*from, *until));
        Self {
            end,
            faults,
            outages: find_outages(&completion_times, ns(options.min_leaderless_gap)),
        }
    }

    /// Returns true if no fault is active at any time from `from` through `until`.
    pub(super) fn is_fault_free(&self, from: RunNanos, until: RunNanos) -> bool {
        self.faults_within(from, until).next().is_none()
    }

    /// Returns the faults that are active at some time from `from` through `until`.
    pub(super) fn faults_within(&self, from: RunNanos, until: RunNanos) -> impl Iterator<Item = &Fault> {
        let began = self.faults.iter().take_while(move |(begin, _, _)| *begin <= until);
        began.filter(move |(_, end, _)| *end >= from).map(|(_, _, fault)| fault)
    }

    /// Returns when the last fault ended, or `None` if there was none.
    pub(super) fn last_fault_end(&self) -> Option<RunNanos> {
        self.faults.iter().map(|(_, end, _)| *end).max()
    }

    /// Returns the total duration of the outages between `from` and `until`. An outage is a period in which no write or
    /// renewal completed.
    pub(super) fn time_without_progress(&self, from: RunNanos, until: RunNanos) -> u64 {
        let first = self.outages.partition_point(|(_, end, _)| *end <= from);
        let after = self.outages.partition_point(|(begin, _, _)| *begin < until);
        if first >= after {
            return 0;
        }
        let (begin, end, before) = self.outages[after - 1];
        let total = before + (end - begin) - self.outages[first].2;
        total - from.saturating_sub(self.outages[first].0) - end.saturating_sub(until)
    }
}

fn find_outages(completion_times: &[RunNanos], min_length: u64) -> Vec<(RunNanos, RunNanos, u64)> {
    let mut sum = 0;
    let mut outages = Vec::new();
    for pair in completion_times.windows(2) {
        let length = pair[1] - pair[0];
        if length >= min_length {
            outages.push((pair[0], pair[1], sum));
            sum += length;
        }
    }
    outages
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outage_time_sums_overlap_with_each_outage() {
        let timeline = Timeline {
            outages: find_outages(&[0, 10, 11, 12, 30, 31, 50], 5),
            ..Timeline::default()
        };
        assert_eq!(timeline.time_without_progress(0, 50), 10 + 18 + 19);
        assert_eq!(timeline.time_without_progress(11, 20), 8);
        assert_eq!(timeline.time_without_progress(11, 12), 0);
        assert_eq!(timeline.time_without_progress(30, 31), 0);
        assert_eq!(timeline.time_without_progress(40, 45), 5);
        assert_eq!(timeline.time_without_progress(5, 40), 5 + 18 + 9);
    }
}
