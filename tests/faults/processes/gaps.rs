//! Measures availability gaps: periods without an acknowledged call after a fault begins or ends. Reports gaps that
//! exceed their limit.

use std::{collections::BTreeMap, fmt, time::Duration};

use super::test_run::RECOVERY_SUFFIX;
use crate::{
    description::format_time,
    history::{CallResult, Fault, History, RenewOutcome, RenewResult, Reply, Request, RunNanos},
};

/// Gaps within this window after a fault begins are attributed to that fault.
const ATTRIBUTION_WINDOW_NS: RunNanos = 12_000_000_000;
/// The longest allowed gap after a node is killed. Roster guarantees 1.5 s; the limit is doubled because the nodes,
/// proxies and clients may all share two cores.
const KILL_GAP_MAX: Duration = Duration::from_secs(3);
/// The longest allowed gap after a node is paused or partitioned: twice the guaranteed 2.5 s. Failover is slower than
/// after a kill, because the other nodes detect the failure only through a timeout.
const UNREACHABLE_GAP_MAX: Duration = Duration::from_secs(5);
/// The longest allowed gap after the leader's disk freezes. It is twice the 5 s limit that Roster guarantees.
const FROZEN_DISK_GAP_MAX: Duration = Duration::from_secs(10);
/// The longest allowed gap while the leader's log output is blocked. No gap is expected, so this is just slack for slow
/// machines.
const BLOCKED_OUTPUT_GAP_MAX: Duration = Duration::from_secs(2);

/// The event that caused a gap.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum GapCause {
    LeaderKilled,
    FollowerKilled,
    LeaderPaused,
    LeaderDiskFrozen,
    LeaderOutputBlocked,
    LeaderIsolated,
    Partition,
    PartitionHealed,
    MembershipChange,
}

impl GapCause {
    fn name(self) -> &'static str {
        match self {
            Self::LeaderKilled => "kill -9 of the leader",
            Self::FollowerKilled => "kill -9 of a follower",
            Self::LeaderPaused => "SIGSTOP of the leader",
            Self::LeaderDiskFrozen => "frozen leader disk",
            Self::LeaderOutputBlocked => "blocked leader stderr",
            Self::LeaderIsolated => "isolated leader",
            Self::Partition => "other partition",
            Self::PartitionHealed => "healing a partition",
            Self::MembershipChange => "membership change",
        }
    }

    /// Returns the longest acceptable gap between acknowledged writes. Not enforced on a busy machine.
    fn limit(self) -> Duration {
        match self {
            Self::LeaderKilled | Self::FollowerKilled | Self::MembershipChange => KILL_GAP_MAX,
            Self::LeaderOutputBlocked => BLOCKED_OUTPUT_GAP_MAX,
            Self::LeaderPaused | Self::LeaderIsolated | Self::Partition | Self::PartitionHealed => UNREACHABLE_GAP_MAX,
            Self::LeaderDiskFrozen => FROZEN_DISK_GAP_MAX,
        }
    }
}

/// The longest time without an acknowledged call during each fault, separately for writes and renewals.
#[derive(Debug, Default)]
pub(crate) struct AvailabilityGaps {
    rows: BTreeMap<GapCause, (Vec<Duration>, Vec<Duration>)>,
    /// A message for each gap that was too long.
    violations: Vec<String>,
}

impl AvailabilityGaps {
    /// Measures the gaps of one run.
    pub(crate) fn from_history(history: &History) -> Self {
        let (writes, renewals) = (
            ack_times(history, is_write, is_success),
            ack_times(history, is_renewal, renewed_any_lease),
        );
        let mut gaps = Self::default();
        for (index, fault) in history.faults.iter().enumerate() {
            // Skip faults that overlap with others, because a gap can't be attributed to just one of them.
            let harmless = |kind: &str| kind.ends_with(RECOVERY_SUFFIX) || kind == "snapshot_installed";
            // A promotion immediately follows the node's join, so don't treat the two as overlapping. The code below
            // ends the join's measurement period when the promotion starts.
            let is_addition = |fault: &Fault| matches!(fault.kind.as_str(), "join" | "promote");
            let is_independent = |(other_index, other): (usize, &Fault)| {
                other_index == index
                    || harmless(&other.kind)
                    || (is_addition(fault) && is_addition(other))
                    || !faults_overlap(fault, other)
            };
            let minority = 2 * fault.nodes.len() < history.run.nodes as usize;
            if !minority || !fault.majority_left || !history.faults.iter().enumerate().all(is_independent) {
                continue;
            }
            let cause = match (fault.kind.as_str(), fault.hit_leader) {
                ("kill", true) => GapCause::LeaderKilled,
                ("kill", false) => GapCause::FollowerKilled,
                ("pause", true) => GapCause::LeaderPaused,
                ("disk_frozen", true) => GapCause::LeaderDiskFrozen,
                ("unread_log", true) => GapCause::LeaderOutputBlocked,
                ("partition", true) => GapCause::LeaderIsolated,
                ("partition", false) => GapCause::Partition,
                ("join" | "promote" | "remove" | "transfer", _) => GapCause::MembershipChange,
                _ => continue,
            };
            let mut end = fault.until.unwrap_or(fault.from + ATTRIBUTION_WINDOW_NS);
            if cause == GapCause::MembershipChange {
                // A membership change takes only milliseconds, so most of the gap that it causes comes afterwards.
                // Extend the period, but not past the start of the next fault.
                let next_faults = history
                    .faults
                    .iter()
                    .map(|it| it.from)
                    .filter(|from| *from > fault.from);
                end = next_faults.fold(end + ATTRIBUTION_WINDOW_NS / 3, RunNanos::min);
            }
            gaps.measure(
                cause,
                (&writes, &renewals),
                fault.from,
                end.min(fault.from + ATTRIBUTION_WINDOW_NS),
            );
            if fault.kind == "partition" {
                gaps.measure(
                    GapCause::PartitionHealed,
                    (&writes, &renewals),
                    end,
                    end + ATTRIBUTION_WINDOW_NS / 4,
                );
            }
        }
        gaps
    }

    fn measure(
        &mut self,
        cause: GapCause,
        (writes, renewals): (&[RunNanos], &[RunNanos]),
        from: RunNanos,
        until: RunNanos,
    ) {
        let (write_gaps, renewal_gaps) = self.rows.entry(cause).or_default();
        renewal_gaps.extend(longest_gap(renewals, from, until).map(|(_, duration)| duration));
        let Some((since, duration)) = longest_gap(writes, from, until) else {
            return;
        };
        write_gaps.push(duration);
        if duration > cause.limit() {
            self.violations.push(format!(
                "no write was acknowledged for {} ms, starting at {} (fault: {}, from {} to {}); the limit is {} ms",
                duration.as_millis(),
                format_time(since),
                cause.name(),
                format_time(from),
                format_time(until),
                cause.limit().as_millis(),
            ));
        }
    }

    /// Returns a message for each gap that was longer than its limit. The caller ignores the messages if the test
    /// machine was busy.
    pub(crate) fn violations(&self) -> &[String] {
        &self.violations
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub(crate) fn merge(&mut self, other: Self) {
        for (cause, (writes, renewals)) in other.rows {
            let totals = self.rows.entry(cause).or_default();
            totals.0.extend(writes);
            totals.1.extend(renewals);
        }
        self.violations.extend(other.violations);
    }
}

impl fmt::Display for AvailabilityGaps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "longest gap between acknowledged calls per fault, in ms (median / max across faults):"
        )?;
        writeln!(f, "  {:<24} {:>6} {:>17} {:>17}", "fault", "count", "write", "renewal")?;
        for (cause, (writes, renewals)) in &self.rows {
            let (name, times) = (cause.name(), writes.len().max(renewals.len()));
            writeln!(
                f,
                "  {name:<24} {times:>6} {:>17} {:>17}",
                format_median_and_max(writes),
                format_median_and_max(renewals)
            )?;
        }
        Ok(())
    }
}

fn format_median_and_max(durations: &[Duration]) -> String {
    let mut durations = durations.to_vec();
    durations.sort_unstable();
    match (durations.get(durations.len() / 2), durations.last()) {
        (Some(median), Some(worst)) => format!("{} / {}", median.as_millis(), worst.as_millis()),
        _ => "-".to_owned(),
    }
}

/// Returns the sorted acknowledgement times of the matching calls. Also includes the end of the last call, even if it
/// failed, so that an outage that lasts until the end of the run shows up as a gap.
fn ack_times(history: &History, filter: fn(&Request) -> bool, succeeded: fn(&CallResult) -> bool) -> Vec<RunNanos> {
    let calls = history.calls.iter().filter(|call| filter(&call.request));
    let mut times: Vec<RunNanos> = calls
        .clone()
        .filter(|call| succeeded(&call.answer))
        .map(|call| call.ended)
        .collect();
    times.extend(calls.map(|call| call.ended).max());
    times.sort_unstable();
    times
}

/// Returns the start and length of the longest gap in `times` that overlaps `from..=until`.
fn longest_gap(times: &[RunNanos], from: RunNanos, until: RunNanos) -> Option<(RunNanos, Duration)> {
    let overlapping = times.windows(2).filter(|pair| pair[1] >= from && pair[0] <= until);
    let longest = overlapping.max_by_key(|pair| pair[1] - pair[0])?;
    Some((longest[0], Duration::from_nanos(longest[1] - longest[0])))
}

fn faults_overlap(a: &Fault, b: &Fault) -> bool {
    // A fault's effects linger for a while after it ends.
    let end = |fault: &Fault| {
        fault
            .until
            .unwrap_or(RunNanos::MAX)
            .saturating_add(ATTRIBUTION_WINDOW_NS / 8)
    };
    a.from < end(b) && b.from < end(a)
}

fn is_write(request: &Request) -> bool {
    matches!(
        request,
        Request::Register { .. }
            | Request::BatchRegister { .. }
            | Request::Update { .. }
            | Request::Deregister { .. }
            | Request::Grant { .. }
            | Request::Revoke { .. }
    )
}

fn is_success(answer: &CallResult) -> bool {
    matches!(answer, CallResult::Done { .. })
}

fn is_renewal(request: &Request) -> bool {
    matches!(request, Request::Renew { .. })
}

/// Returns true if at least one lease was renewed. A successful response may contain only unconfirmed renewals.
pub(crate) fn renewed_any_lease(answer: &CallResult) -> bool {
    let CallResult::Done {
        reply: Reply::Renewed(renewed),
        ..
    } = answer
    else {
        return false;
    };
    let is_renewed = |renewal: &RenewResult| renewal.outcome == RenewOutcome::Renewed;
    renewed.iter().any(is_renewed)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::history::Run;

    const MS: RunNanos = 1_000_000;

    #[test]
    fn longest_gap_may_begin_before_the_window() {
        let times = [0, 10, 20, 70, 80, 300];
        let gap = |since, duration| Some((since, Duration::from_nanos(duration)));
        assert_eq!(longest_gap(&times, 15, 75), gap(20, 50));
        assert_eq!(longest_gap(&times, 0, 9), gap(0, 10));
        assert_eq!(longest_gap(&times, 75, 90), gap(80, 220));
        assert_eq!(longest_gap(&times[..1], 0, 90), None);
    }

    /// Builds a history with a write every 100 ms and a leader fault from 10 s to 25 s. Writes fail for the first
    /// `outage_ms` of the fault, or for the rest of the run if `recovers` is false.
    fn history_with_outage(kind: &str, outage_ms: RunNanos, recovers: bool) -> History {
        let mut history = History::new(Run {
            harness: "test".to_owned(),
            seed: 1,
            nodes: 3,
            replay: String::new(),
        });
        history.faults.push(Fault {
            kind: kind.to_owned(),
            nodes: vec!["n1".to_owned()],
            hit_leader: true,
            majority_left: true,
            from: 10_000 * MS,
            until: Some(25_000 * MS),
            client_impact: Default::default(),
            details: String::new(),
        });
        for ms in (0..40_000).step_by(100) {
            let works = ms <= 10_000 || (recovers && ms >= 10_000 + outage_ms);
            let answer = if works {
                json!({"done": {"revision": 1, "reply": {"lease": {"lease": 7, "ttl_ms": 1}}}})
            } else {
                json!({"failed": {"reason": "NO_LEADER"}})
            };
            let call = json!({
                "id": ms, "client": 1, "sent": ms * MS, "ended": ms * MS,
                "request": {"grant": {"lease": 7, "ttl_ms": 1}}, "answer": answer,
            });
            history.calls.push(serde_json::from_value(call).unwrap());
        }
        history
    }

    #[test]
    fn gap_above_limit_is_reported() {
        for (kind, bound_ms) in [
            ("kill", 3_000),
            ("pause", 5_000),
            ("partition", 5_000),
            ("disk_frozen", 10_000),
            ("unread_log", 2_000),
        ] {
            assert!(
                AvailabilityGaps::from_history(&history_with_outage(kind, bound_ms, true))
                    .violations()
                    .is_empty(),
                "{kind}, {bound_ms} ms"
            );
            let gaps = AvailabilityGaps::from_history(&history_with_outage(kind, bound_ms + 100, true));
            assert_eq!(gaps.violations().len(), 1, "{kind}, {gaps:?}");
        }
        // There is no limit for other faults.
        assert!(
            AvailabilityGaps::from_history(&history_with_outage("slow_sync", 30_000, true))
                .violations()
                .is_empty()
        );
    }

    #[test]
    fn outage_lasting_until_end_of_run_is_reported() {
        for kind in ["kill", "pause", "disk_frozen"] {
            let gaps = AvailabilityGaps::from_history(&history_with_outage(kind, 0, false));
            assert_eq!(gaps.violations().len(), 1, "{kind}: {gaps:?}");
        }
    }

    #[test]
    fn overlapping_faults_are_ignored() {
        let mut history = history_with_outage("kill", 9_000, true);
        let other = Fault {
            kind: "delay".to_owned(),
            ..history.faults[0].clone()
        };
        history.faults.push(other);
        assert!(AvailabilityGaps::from_history(&history).violations().is_empty());
    }
}
