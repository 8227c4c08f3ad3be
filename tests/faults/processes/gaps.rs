//! Measures for how long no call was acknowledged after a fault or after its end, and reports the times that are too
//! long.

use std::{collections::BTreeMap, fmt, time::Duration};

use super::test_run::RECOVERY;
use crate::{
    description::time,
    history::{Answer, Fault, History, RenewOutcome, Renewed, Reply, Request, RunNanos},
};

/// The time after the start of a fault in which gaps are attributed to it.
const WINDOW: RunNanos = 12_000_000_000;
/// The limit for a killed node. Roster promises 1.5 s. The limit is twice as long, because nodes, proxies and clients
/// share a machine that may have only two cores.
const KILLED_MAX: Duration = Duration::from_secs(3);
/// The limit for a node that is paused or cut off. Roster promises 2.5 s, because the others must notice the silence
/// first. The limit is twice as long.
const SILENT_MAX: Duration = Duration::from_secs(5);
/// The limit for a leader whose disk is frozen. Roster promises 5 s. The limit is twice as long.
const FROZEN_MAX: Duration = Duration::from_secs(10);
/// The limit for a leader whose log nobody reads. It should continue as before, so this only allows for a slow machine.
const UNREAD_MAX: Duration = Duration::from_secs(2);

/// The fault, or the end of one, that a gap follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum GapCause {
    LeaderKilled,
    FollowerKilled,
    LeaderPaused,
    LeaderFrozen,
    LeaderUnread,
    LeaderCutOff,
    Partition,
    Healing,
}

impl GapCause {
    fn name(self) -> &'static str {
        match self {
            Self::LeaderKilled => "kill -9 of the leader",
            Self::FollowerKilled => "kill -9 of a follower",
            Self::LeaderPaused => "SIGSTOP of the leader",
            Self::LeaderFrozen => "the leader's disk frozen",
            Self::LeaderUnread => "the leader's log unread",
            Self::LeaderCutOff => "the leader cut off",
            Self::Partition => "another partition",
            Self::Healing => "healing a partition",
        }
    }

    /// Returns the longest acceptable time without an acknowledged write, unless the machine is busy.
    fn longest(self) -> Duration {
        match self {
            Self::LeaderKilled | Self::FollowerKilled => KILLED_MAX,
            Self::LeaderUnread => UNREAD_MAX,
            Self::LeaderPaused | Self::LeaderCutOff | Self::Partition | Self::Healing => SILENT_MAX,
            Self::LeaderFrozen => FROZEN_MAX,
        }
    }
}

/// The longest time without an acknowledged call during each fault, separately for writes and renewals.
#[derive(Debug, Default)]
pub(crate) struct Gaps {
    rows: BTreeMap<GapCause, (Vec<Duration>, Vec<Duration>)>,
    /// A message for each gap that was too long.
    too_long: Vec<String>,
}

impl Gaps {
    /// Measures the gaps of one run.
    pub(crate) fn of(history: &History) -> Self {
        let (writes, renewals) = (
            acknowledged(history, is_write, is_done),
            acknowledged(history, is_renewal, has_renewed),
        );
        let mut gaps = Self::default();
        for (index, fault) in history.faults.iter().enumerate() {
            // If faults overlap, the cause of a gap is unclear.
            let harmless = |kind: &str| kind.ends_with(RECOVERY) || kind == "snapshot_installed";
            let alone =
                |other: (usize, &Fault)| other.0 == index || harmless(&other.1.kind) || !overlap(fault, other.1);
            let minority = 2 * fault.nodes.len() < history.run.nodes as usize;
            if !minority || !fault.majority_left || !history.faults.iter().enumerate().all(alone) {
                continue;
            }
            let row = match (fault.kind.as_str(), fault.hit_leader) {
                ("kill", true) => GapCause::LeaderKilled,
                ("kill", false) => GapCause::FollowerKilled,
                ("pause", true) => GapCause::LeaderPaused,
                ("disk_frozen", true) => GapCause::LeaderFrozen,
                ("unread_log", true) => GapCause::LeaderUnread,
                ("partition", true) => GapCause::LeaderCutOff,
                ("partition", false) => GapCause::Partition,
                _ => continue,
            };
            let end = fault.until.unwrap_or(fault.from + WINDOW);
            gaps.note(row, (&writes, &renewals), fault.from, end.min(fault.from + WINDOW));
            if fault.kind == "partition" {
                gaps.note(GapCause::Healing, (&writes, &renewals), end, end + WINDOW / 4);
            }
        }
        gaps
    }

    fn note(&mut self, row: GapCause, (writes, renewals): (&[RunNanos], &[RunNanos]), from: RunNanos, until: RunNanos) {
        let (of_writes, of_renewals) = self.rows.entry(row).or_default();
        of_renewals.extend(longest(renewals, from, until).map(|(_, duration)| duration));
        let Some((since, duration)) = longest(writes, from, until) else {
            return;
        };
        of_writes.push(duration);
        if duration > row.longest() {
            self.too_long.push(format!(
                "no write was acknowledged for {} ms, starting at {} (fault: {}, from {} to {}); the limit is {} ms",
                duration.as_millis(),
                time(since),
                row.name(),
                time(from),
                time(until),
                row.longest().as_millis(),
            ));
        }
    }

    /// Returns a message for each gap that was longer than its limit. The caller ignores them if the machine was busy.
    pub(crate) fn too_long(&self) -> &[String] {
        &self.too_long
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub(crate) fn add(&mut self, other: Self) {
        for (row, (writes, renewals)) in other.rows {
            let mine = self.rows.entry(row).or_default();
            mine.0.extend(writes);
            mine.1.extend(renewals);
        }
        self.too_long.extend(other.too_long);
    }
}

impl fmt::Display for Gaps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "longest time without an acknowledged call after each fault, in ms (median / worst):"
        )?;
        writeln!(f, "  {:<24} {:>6} {:>17} {:>17}", "fault", "count", "write", "renewal")?;
        for (row, (writes, renewals)) in &self.rows {
            let (name, times) = (row.name(), writes.len().max(renewals.len()));
            writeln!(
                f,
                "  {name:<24} {times:>6} {:>17} {:>17}",
                spread(writes),
                spread(renewals)
            )?;
        }
        Ok(())
    }
}

fn spread(spans: &[Duration]) -> String {
    let mut spans = spans.to_vec();
    spans.sort_unstable();
    match (spans.get(spans.len() / 2), spans.last()) {
        (Some(median), Some(worst)) => format!("{} / {}", median.as_millis(), worst.as_millis()),
        _ => "-".to_owned(),
    }
}

/// Returns the times at which calls of one kind were acknowledged, and the end of the last call. If the cluster stops
/// acknowledging calls, the gap therefore lasts until the end of the run.
fn acknowledged(history: &History, wanted: fn(&Request) -> bool, worked: fn(&Answer) -> bool) -> Vec<RunNanos> {
    let calls = history.calls.iter().filter(|call| wanted(&call.request));
    let mut times: Vec<RunNanos> = calls
        .clone()
        .filter(|call| worked(&call.answer))
        .map(|call| call.ended)
        .collect();
    times.extend(calls.map(|call| call.ended).max());
    times.sort_unstable();
    times
}

/// Returns the longest gap between two consecutive times that overlaps the window, and when it began.
fn longest(moments: &[RunNanos], from: RunNanos, until: RunNanos) -> Option<(RunNanos, Duration)> {
    let touching = moments.windows(2).filter(|pair| pair[1] >= from && pair[0] <= until);
    let longest = touching.max_by_key(|pair| pair[1] - pair[0])?;
    Some((longest[0], Duration::from_nanos(longest[1] - longest[0])))
}

fn overlap(a: &Fault, b: &Fault) -> bool {
    // A fault still has effects for a while after its end.
    let end = |fault: &Fault| fault.until.unwrap_or(RunNanos::MAX).saturating_add(WINDOW / 8);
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

fn is_done(answer: &Answer) -> bool {
    matches!(answer, Answer::Done { .. })
}

fn is_renewal(request: &Request) -> bool {
    matches!(request, Request::Renew { .. })
}

/// Returns whether at least one lease was renewed. A renewal that couldn't be confirmed has a response, too.
pub(crate) fn has_renewed(answer: &Answer) -> bool {
    let Answer::Done {
        reply: Reply::Renewed(renewed),
        ..
    } = answer
    else {
        return false;
    };
    let kept = |one: &Renewed| one.outcome == RenewOutcome::Renewed;
    renewed.iter().any(kept)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::history::Run;

    const MS: RunNanos = 1_000_000;

    #[test]
    fn longest_gap_may_begin_before_the_window() {
        let moments = [0, 10, 20, 70, 80, 300];
        let gap = |since, duration| Some((since, Duration::from_nanos(duration)));
        assert_eq!(longest(&moments, 15, 75), gap(20, 50));
        assert_eq!(longest(&moments, 0, 9), gap(0, 10));
        assert_eq!(longest(&moments, 75, 90), gap(80, 220));
        assert_eq!(longest(&moments[..1], 0, 90), None);
    }

    /// Returns a history with a fault that hits the leader from 10 s to 25 s. Writes are sent every 100 ms. From the
    /// start of the fault on, none is acknowledged for `silent_ms`, or ever again unless `back` is true.
    fn faulty(kind: &str, silent_ms: RunNanos, back: bool) -> History {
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
            let works = ms <= 10_000 || (back && ms >= 10_000 + silent_ms);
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
    fn gap_above_limit_of_its_fault_is_reported() {
        for (kind, bound_ms) in [
            ("kill", 3_000),
            ("pause", 5_000),
            ("partition", 5_000),
            ("disk_frozen", 10_000),
            ("unread_log", 2_000),
        ] {
            assert!(
                Gaps::of(&faulty(kind, bound_ms, true)).too_long().is_empty(),
                "{kind}, {bound_ms} ms"
            );
            let gaps = Gaps::of(&faulty(kind, bound_ms + 100, true));
            assert_eq!(gaps.too_long().len(), 1, "{kind}, {gaps:?}");
        }
        // There is no limit for other faults.
        assert!(Gaps::of(&faulty("slow_sync", 30_000, true)).too_long().is_empty());
    }

    #[test]
    fn gap_without_recovery_is_reported() {
        for kind in ["kill", "pause", "disk_frozen"] {
            let gaps = Gaps::of(&faulty(kind, 0, false));
            assert_eq!(gaps.too_long().len(), 1, "{kind}: {gaps:?}");
        }
    }

    #[test]
    fn overlapping_faults_are_ignored() {
        let mut history = faulty("kill", 9_000, true);
        let other = Fault {
            kind: "delay".to_owned(),
            ..history.faults[0].clone()
        };
        history.faults.push(other);
        assert!(Gaps::of(&history).too_long().is_empty());
    }
}
