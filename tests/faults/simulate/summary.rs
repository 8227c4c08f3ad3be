//! Aggregates the results of all seeds and checks their combined coverage.

use std::{collections::BTreeMap, time::Duration};

use super::{MAX_DESCRIPTION_LINES, Report, Seed};
use crate::check::KeyCoverage;

/// Coverage is checked only if at least this many seeds were simulated.
const COVERAGE_SEEDS_MIN: usize = 100;
/// The events that must occur in at least one seed. Each pair holds a key in [`Report::coverage`] and the error to
/// report if the event never occurred.
const REQUIRED_EVENTS: [(&str, &str); 9] = [
    ("expired leases", "no lease expired"),
    ("compacted watches", "no watch was reset with reason COMPACTED"),
    ("installed snapshots", "no snapshot was installed"),
    ("resumed watches", "no watch was resumed"),
    ("unknown writes applied", "no write with an unknown outcome was applied"),
    (
        "unknown writes not applied",
        "every write with an unknown outcome was applied",
    ),
    ("faults that hit the leader", "no fault hit a leader"),
    ("faults without a majority", "the majority was never lost"),
    ("repeated attempts", "no retry was deduplicated"),
];
/// The limit on the p99 recovery time: from when a majority is healthy again until the next commit.
const P99_RECOVERY_MAX: Duration = Duration::from_secs(5);

/// Returns [`REQUIRED_EVENTS`], plus the required events for stored keys, locks and queues.
fn required_events() -> impl Iterator<Item = (&'static str, &'static str)> {
    REQUIRED_EVENTS.into_iter().chain(KeyCoverage::EVENTS)
}

/// The combined results of all seeds.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// The number of finished seeds.
    pub seeds: usize,
    /// The lowest and highest seed among the finished runs.
    pub seed_range: Option<(u64, u64)>,
    /// The totals over all seeds. `seed`, `nodes` and `trace` come from the last seed to finish.
    pub total: Report,
    /// For each seed, the time it took a healthy majority to commit, in milliseconds.
    pub recovered_ms: Vec<u64>,
    /// The seeds that failed, each with its violations.
    pub failed: Vec<(Seed, Vec<(String, String)>)>,
}

impl Summary {
    pub(super) fn add(&mut self, seed: Seed, report: Report) {
        self.seeds += 1;
        let (min, max) = self.seed_range.unwrap_or((seed.number, seed.number));
        self.seed_range = Some((min.min(seed.number), max.max(seed.number)));
        let total = &mut self.total;
        (total.seed, total.nodes) = (report.seed, report.nodes);
        total.trace.clone_from(&report.trace);
        total.events += report.events;
        total.simulated_ms += report.simulated_ms;
        total.committed += report.committed;
        total.leaders += report.leaders;
        total.snapshots_sent += report.snapshots_sent;
        total.syncs += report.syncs;
        self.recovered_ms.extend(report.recovered_ms);
        for (into, from) in [
            (&mut total.faults, report.faults),
            (&mut total.calls, report.calls),
            (&mut total.checked, report.checked),
            (&mut total.coverage, report.coverage),
            (&mut total.membership, report.membership),
        ] {
            for (name, count) in from {
                *into.entry(name).or_default() += count;
            }
        }
        if !report.violations.is_empty() {
            self.failed.push((seed, report.violations));
        }
    }

    /// Returns the violations found in the combined results of all seeds (missing coverage or slow recovery), as pairs
    /// of checker name and description. Returns an empty list if fewer than `COVERAGE_SEEDS_MIN` seeds have run.
    #[must_use]
    pub fn aggregate_violations(&self) -> Vec<(&'static str, String)> {
        if self.seeds < COVERAGE_SEEDS_MIN {
            return Vec::new();
        }
        let seen = |name: &str| self.total.coverage.get(name).copied().unwrap_or(0);
        let missing = required_events().filter(|(name, _)| seen(name) == 0);
        let mut violations: Vec<_> = missing.map(|(_, message)| ("coverage", message.to_owned())).collect();
        let unused = self.total.faults.iter().filter(|(_, count)| **count == 0);
        violations.extend(unused.map(|(kind, _)| ("coverage", format!("no fault of kind {kind} occurred"))));
        let unused = self.total.membership.iter().filter(|(_, count)| **count == 0);
        violations.extend(unused.map(|(kind, _)| ("coverage", format!("there were no {kind}"))));
        if self.total.faults.is_empty() {
            violations.push(("coverage", "no faults were injected".to_owned()));
        }
        let [_, p99, _] = self.recovery_percentiles();
        if u128::from(p99) > P99_RECOVERY_MAX.as_millis() {
            let description =
                format!("p99 time for a healthy majority to commit is {p99} ms; the limit is {P99_RECOVERY_MAX:?}");
            violations.push(("A3", description));
        }
        violations
    }

    /// Returns the median, 99th percentile and maximum recovery time, in milliseconds.
    fn recovery_percentiles(&self) -> [u64; 3] {
        let mut sorted = self.recovered_ms.clone();
        sorted.sort_unstable();
        // Use the nearest-rank method.
        let percentile = |percent: usize| sorted.get((sorted.len() * percent).div_ceil(100).max(1) - 1).copied();
        [50, 99, 100].map(|percent| percentile(percent).unwrap_or(0))
    }

    /// Returns a one-line summary.
    #[must_use]
    pub fn short_report(&self) -> String {
        format!(
            "{} seeds, {:.0} simulated minutes, {} events, {} faults, {} calls, {} log entries, {} elections, {} \
             failed seeds",
            self.seeds,
            self.total.simulated_ms as f64 / 60_000.0,
            self.total.events,
            self.total.faults.values().sum::<u64>(),
            self.total.calls.values().sum::<u64>(),
            self.total.committed,
            self.total.leaders,
            self.failed.len()
        )
    }

    /// Returns the full statistics and a description of each violation.
    #[must_use]
    pub fn full_report(&self) -> String {
        let list = |counts: &BTreeMap<String, u64>| {
            let items = counts.iter().map(|(name, count)| format!("{name} {count}"));
            items.collect::<Vec<_>>().join(", ")
        };
        let [p50, p99, max] = self.recovery_percentiles();
        let mut text = format!(
            "{}\nfaults by kind:    {}\ncalls by result:   {}\nchecks by checker: {}\nrequired events:   {}\n\
             snapshots sent:    {}; disk syncs: {}\n\
             time until a healthy majority committed: median {p50} ms, 99th percentile {p99} ms, maximum {max} ms, in \
             {} seeds\n",
            self.short_report(),
            list(&self.total.faults),
            list(&self.total.calls),
            list(&self.total.checked),
            list(&self.total.coverage),
            self.total.snapshots_sent,
            self.total.syncs,
            self.recovered_ms.len(),
        );
        if !self.total.membership.is_empty() {
            text += &format!("membership:        {}\n", list(&self.total.membership));
        }
        for (seed, violations) in &self.failed {
            text += &format!(
                "\nseed {} with {} nodes failed; to reproduce: {}\n",
                seed.number,
                seed.nodes,
                seed.replay_command()
            );
            for (checker, description) in violations {
                let description: Vec<&str> = description.lines().take(MAX_DESCRIPTION_LINES).collect();
                text += &format!("  {checker}: {}\n", description.join("\n    "));
            }
        }
        for (name, message) in self.aggregate_violations() {
            text += &format!("\n{name}: campaign check failed: {message}\n");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a report for a seed in which every required event occurred.
    fn passing_report(recovered_ms: u64) -> Report {
        Report {
            faults: [("kill".to_owned(), 1), ("hold".to_owned(), 1)].into(),
            coverage: required_events().map(|(name, _)| (name.to_owned(), 1)).collect(),
            recovered_ms: Some(recovered_ms),
            ..Report::default()
        }
    }

    fn summary(reports: impl Iterator<Item = Report>) -> Summary {
        let mut summary = Summary::default();
        let seed = Seed {
            number: 1,
            nodes: 3,
            members: false,
        };
        reports.for_each(|report| summary.add(seed, report));
        summary
    }

    #[test]
    fn coverage_is_required_from_100_seeds() {
        assert_eq!(summary((0..100).map(|_| passing_report(7))).aggregate_violations(), []);
        assert_eq!(
            summary((0..99).map(|_| Report::default())).aggregate_violations(),
            [],
            "coverage must not be checked for fewer than 100 seeds"
        );
        assert_eq!(
            summary((0..100).map(|_| Report::default()))
                .aggregate_violations()
                .len(),
            required_events().count() + 1
        );
        for (name, message) in required_events() {
            let mut reports: Vec<_> = (0..100).map(|_| passing_report(7)).collect();
            for report in &mut reports {
                report.coverage.remove(name);
            }
            assert_eq!(
                summary(reports.into_iter()).aggregate_violations(),
                [("coverage", message.to_owned())]
            );
        }
        let without = |kind: &str| {
            let mut report = passing_report(7);
            report.faults.insert(kind.to_owned(), 0);
            report
        };
        let violations = summary((0..100).map(|_| without("hold"))).aggregate_violations();
        assert_eq!(violations, [("coverage", "no fault of kind hold occurred".to_owned())]);
    }

    #[test]
    fn seed_range_covers_the_finished_seeds() {
        let mut summary = Summary::default();
        for number in [4, 2] {
            summary.add(
                Seed {
                    number,
                    nodes: 3,
                    members: false,
                },
                Report::default(),
            );
        }
        assert_eq!(summary.seed_range, Some((2, 4)));
    }

    #[test]
    fn p99_limit_tolerates_one_slow_seed() {
        let slow = |count: u64| summary((0..100).map(|at| passing_report(if at < count { 9_000 } else { 100 + at })));
        assert_eq!(slow(1).recovery_percentiles(), [150, 199, 9_000]);
        assert_eq!(slow(1).aggregate_violations(), []);
        let names: Vec<_> = slow(2).aggregate_violations().iter().map(|(name, _)| *name).collect();
        assert_eq!(names, ["A3"]);
        assert_eq!(Summary::default().recovery_percentiles(), [0; 3]);
    }
}
