//! Derives the health of an instance from the results of its probes.

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

use super::{Health, summary};

/// An instance is flapping if its health changes more often than this within [`FLAP_WINDOW`].
const CHANGES_MAX: usize = 5;
const FLAP_WINDOW: Duration = Duration::from_secs(60);
/// The duration of the first hold-down period, during which a flapping instance is reported as down. The duration
/// doubles with each subsequent period, up to [`HOLD_DOWN_MAX`].
const HOLD_DOWN_MIN: Duration = Duration::from_secs(60);
/// The maximum duration of a hold-down period for a flapping instance. The duration resets to [`HOLD_DOWN_MIN`] once
/// this much time has passed since the last period ended.
const HOLD_DOWN_MAX: Duration = Duration::from_secs(600);
/// The time for which a failure's reason stays, so that varying messages don't cause a write after every probe.
const REASON_LIFETIME: Duration = Duration::from_secs(60);
const FLAPPING_REASON: &str = "flapping";

#[derive(Debug)]
pub(super) struct Tracker {
    fall: u32,
    rise: u32,
    /// False to never hold a flapping instance down.
    pub(super) is_damped: bool,
    /// The number of consecutive failures. Either this or `successes` is 0.
    failures: u32,
    successes: u32,
    /// The health according to the probes alone.
    probed: Health,
    probed_at: Option<Instant>,
    /// The reported health. It can differ from `probed`, because a flapping instance is reported as down for a while
    /// even if its probes succeed.
    reported: Health,
    /// The times of the recent changes between up and down.
    changes: VecDeque<Instant>,
    /// The end time and duration of the latest hold-down period, during which a flapping instance is reported as down.
    hold: Option<(Instant, Duration)>,
}

impl Tracker {
    pub(super) fn new(fall: u32, rise: u32) -> Self {
        Self {
            fall,
            rise,
            is_damped: true,
            failures: 0,
            successes: 0,
            probed: Health::Starting(None),
            probed_at: None,
            reported: Health::Starting(None),
            changes: VecDeque::new(),
            hold: None,
        }
    }

    pub(super) fn health(&self) -> &Health {
        &self.reported
    }

    pub(super) fn consecutive_failures(&self) -> u32 {
        self.failures
    }

    /// Records the result of a probe. Returns true if the reported health has changed.
    pub(super) fn record(&mut self, result: Result<(), String>, now: Instant) -> bool {
        if self.update_probed(result, now) && self.is_damped && !self.is_in_hold_down(now) {
            self.record_change(now);
        }
        let health = if self.is_in_hold_down(now) {
            Health::Down(FLAPPING_REASON.into())
        } else {
            self.probed.clone()
        };
        std::mem::replace(&mut self.reported, health) != self.reported
    }

    /// Updates `probed`. Returns true if it changed between up and down.
    fn update_probed(&mut self, result: Result<(), String>, now: Instant) -> bool {
        (self.successes, self.failures) = match result {
            Ok(()) => (self.successes.saturating_add(1), 0),
            Err(_) => (0, self.failures.saturating_add(1)),
        };
        let is_recent = self.probed_at.is_some_and(|at| now - at < REASON_LIFETIME);
        let probed = match (&self.probed, result) {
            (Health::Starting(_) | Health::Down(_), Ok(())) if self.successes >= self.rise => Health::Up,
            (Health::Starting(Some(old)), Err(reason)) if is_recent && summary(old) == summary(&reason) => {
                return false;
            }
            (Health::Starting(_), Err(reason)) => Health::Starting(Some(reason)),
            (Health::Up, Err(reason)) if self.failures >= self.fall => Health::Down(reason),
            (Health::Down(_), Err(reason)) if !is_recent => Health::Down(reason),
            _ => return false,
        };
        self.probed_at = Some(now);
        let before = std::mem::replace(&mut self.probed, probed);
        matches!((before, &self.probed), (Health::Up, _) | (Health::Down(_), Health::Up))
    }

    fn record_change(&mut self, now: Instant) {
        self.changes.retain(|time| now - *time < FLAP_WINDOW);
        self.changes.push_back(now);
        if self.changes.len() > CHANGES_MAX {
            let length = match self.hold {
                Some((end, length)) if now - end < HOLD_DOWN_MAX => HOLD_DOWN_MAX.min(length * 2),
                _ => HOLD_DOWN_MIN,
            };
            self.hold = Some((now + length, length));
            self.changes.clear();
        }
    }

    fn is_in_hold_down(&self, now: Instant) -> bool {
        self.hold.is_some_and(|(end, _)| now < end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records one probe per second, `+` for a success and `-` for a failure. Returns the health after each:
    /// `s`tarting, `u`p, `d`own or `f`lapping.
    fn trace(fall: u32, rise: u32, probes: &str) -> String {
        let (mut tracker, start) = (Tracker::new(fall, rise), Instant::now());
        let record = |(second, probe)| {
            let result = if probe == '+' {
                Ok(())
            } else {
                Err(format!("error {second}"))
            };
            tracker.record(result, start + Duration::from_secs(second));
            match tracker.health() {
                Health::Starting(_) => 's',
                Health::Up | Health::Warning(_) => 'u',
                Health::Down(reason) if reason == FLAPPING_REASON => 'f',
                Health::Down(_) => 'd',
            }
        };
        (0..).zip(probes.chars()).map(record).collect()
    }

    fn hold_lengths(trace: &str) -> Vec<usize> {
        trace
            .split(['u', 'd'])
            .map(str::len)
            .filter(|&length| length > 0)
            .collect()
    }

    #[test]
    fn health_changes_after_consecutive_results() {
        assert_eq!(trace(2, 1, "---+-+--+"), "sssuuuudu");
        assert_eq!(trace(1, 2, "+-++-+-++"), "sssuddddu");
    }

    #[test]
    fn changing_errors_are_not_a_change() {
        let (mut tracker, now) = (Tracker::new(1, 1), Instant::now());
        assert!(tracker.record(Err("exit 2: 1 s".into()), now) && !tracker.record(Err("exit 2: 2 s".into()), now));
        assert!(tracker.record(Ok(()), now) && tracker.record(Err("http 503".into()), now));
        assert!(!tracker.record(Err("timeout".into()), now));
        assert_eq!(tracker.health(), &Health::Down("http 503".into()));
        assert!(tracker.record(Err("timeout".into()), now + REASON_LIFETIME));
    }

    #[test]
    fn sixth_change_in_a_minute_starts_a_hold() {
        assert_eq!(trace(1, 1, "+-+-+-++"), "udududff");
        assert!(!trace(1, 1, &format!("{}{}", "+".repeat(12), "-".repeat(12)).repeat(10)).contains('f'));
    }

    #[test]
    fn holds_double_up_to_ten_minutes() {
        assert_eq!(
            hold_lengths(&trace(1, 1, &"+-".repeat(1_500)))[..6],
            [60, 120, 240, 480, 600, 600]
        );
    }

    #[test]
    fn hold_is_short_again_after_a_stable_period() {
        let probes = format!("+-+-+-{}", "+".repeat(700)).repeat(2);
        assert_eq!(hold_lengths(&trace(1, 1, &probes)), [60, 60]);
    }
}
