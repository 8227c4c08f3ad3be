//! Turns persistent problems into alarms, and logs each alarm when it is raised and when it clears.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use tokio::time::Instant;

use super::problem::Problem;
use crate::{
    model::NodeName,
    node::{Alarm, AlarmKind},
};

/// Returns how long a problem must persist before its alarm is raised.
fn raise_delay(kind: AlarmKind) -> Duration {
    match kind {
        // After an election or a pause of this process, the other members need a moment to respond.
        AlarmKind::NoQuorum | AlarmKind::MemberUnreachable | AlarmKind::MemberLagging => Duration::from_secs(1),
        // A short burst of load, such as many clients reconnecting at once, needs no operator action.
        AlarmKind::Overloaded | AlarmKind::TooManyConnections | AlarmKind::LinkSlow => Duration::from_secs(5),
        AlarmKind::MembershipChangeStuck => Duration::from_secs(60),
        AlarmKind::ReplacementStuck => Duration::from_secs(300),
        _ => Duration::ZERO,
    }
}

/// Returns the time for which a problem may pause without restarting its [`raise_delay`].
fn tolerated_pause(kind: AlarmKind) -> Duration {
    match kind {
        // An overloaded node paces its input, so that a flood waits in the sockets for a while, where it isn't measured.
        AlarmKind::Overloaded => Duration::from_millis(2_500),
        _ => Duration::ZERO,
    }
}

/// Returns the delay between the end of a problem and the clearing of its alarm.
fn clear_delay(kind: AlarmKind) -> Duration {
    match kind {
        // These conditions clear briefly whenever a slow write finishes or clients back off.
        AlarmKind::DiskSlow | AlarmKind::LinkSlow | AlarmKind::MemberLagging | AlarmKind::Overloaded => {
            Duration::from_secs(5)
        }
        _ => Duration::ZERO,
    }
}

#[derive(Default)]
pub(super) struct Tracker(BTreeMap<(AlarmKind, Option<NodeName>), Entry>);

struct Entry {
    alarm: Alarm,
    first_seen_at: Instant,
    last_seen_at: Instant,
    is_raised: bool,
}

impl Tracker {
    /// Updates the alarms from `problems`, which must list all current problems. Returns the raised alarms, most urgent
    /// first.
    pub(super) fn update(&mut self, problems: Vec<Problem>, now: Instant) -> Vec<Alarm> {
        for problem in problems {
            self.observe(problem, now);
        }
        self.0.retain(|(kind, member), entry| {
            let is_kept = now - entry.last_seen_at
                <= if entry.is_raised {
                    clear_delay(*kind)
                } else {
                    tolerated_pause(*kind)
                };
            if entry.is_raised && !is_kept {
                let member = member.as_ref().map(tracing::field::display);
                tracing::info!(kind = %kind.name(), member, "alarm cleared");
            }
            is_kept
        });
        let raised = self.0.values().filter(|entry| entry.is_raised);
        raised.map(|entry| entry.alarm.clone()).collect()
    }

    fn observe(&mut self, Problem { kind, member, text }: Problem, now: Instant) {
        let entry = self.0.entry((kind, member.clone())).or_insert_with(|| Entry {
            alarm: Alarm {
                kind,
                member,
                text: String::new(),
                since: SystemTime::now(),
            },
            first_seen_at: now,
            last_seen_at: now,
            is_raised: false,
        });
        (entry.alarm.text, entry.last_seen_at) = (text, now);
        if !entry.is_raised && now - entry.first_seen_at >= raise_delay(kind) {
            entry.is_raised = true;
            let (member, text) = (
                entry.alarm.member.as_ref().map(tracing::field::display),
                &entry.alarm.text,
            );
            tracing::warn!(kind = %kind.name(), member, text, advice = kind.advice(), "alarm raised");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{AlarmKind::*, *};

    /// Simulates one check per second. Each character of `has_problem` is one check, and `#` means that the problem is
    /// present. Returns one character per check: `#` if the alarm is raised after that check, or `.` if it isn't.
    fn raised(kind: AlarmKind, has_problem: &str) -> String {
        let (mut tracker, start) = (Tracker::default(), Instant::now());
        let check = |(second, mark)| {
            let problems = Vec::from_iter((mark == '#').then(|| Problem::new(kind, None, "")));
            let alarms = tracker.update(problems, start + Duration::from_secs(second));
            if alarms.is_empty() { '.' } else { '#' }
        };
        (0..).zip(has_problem.chars()).map(check).collect()
    }

    #[test]
    fn only_lasting_problems_raise_alarms() {
        assert_eq!(raised(NoQuorum, "#.#.###.#"), ".....##..");
        assert_eq!(raised(MemberLagging, "#.#.#"), ".....");
        assert_eq!(raised(DiskSpaceLow, ".#.#"), ".#.#");
    }

    #[test]
    fn overload_with_short_pauses_raises_its_alarm() {
        assert_eq!(raised(Overloaded, "###.###..###"), ".....#######");
        assert_eq!(raised(Overloaded, "####...####."), "............");
    }

    #[test]
    fn intermittent_problem_keeps_its_alarm() {
        assert_eq!(raised(DiskSlow, "#...#......."), "##########..");
    }

    #[test]
    fn alarm_keeps_its_start_and_updates_its_text() {
        let (mut tracker, now) = (Tracker::default(), Instant::now());
        let first = tracker.update(vec![Problem::new(DiskSpaceLow, None, "old")], now);
        let problems = [(DiskSpaceLow, "new"), (StateMismatch, "")].map(|(kind, text)| Problem::new(kind, None, text));
        let second = tracker.update(problems.into(), now + Duration::from_secs(1));
        assert_eq!(second[0].kind, StateMismatch, "the more urgent alarm is first");
        assert_eq!((second[1].since, second[1].text.as_str()), (first[0].since, "new"));
    }
}
