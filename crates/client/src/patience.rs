//! The time for which a client waits for a node (docs/use/writing-a-client.md has the policy).
//!
//! A busy node looks like a hung one at first, and a fleet that keeps leaving busy nodes keeps them busy. All calls,
//! watches and renewals of a client therefore share one timeout, which grows while nodes are slow. This module does no
//! I/O and takes the time as an argument.

use std::time::Duration;

use tokio::time::Instant;

use crate::Error;

/// A call that takes longer is late, and so is a watch message that is older.
pub(crate) const LATE_AFTER: Duration = Duration::from_millis(1_500);
/// A prompt response resets the patience, if no wait has been late for the patience and this long. An open watch gets
/// prompt messages even while calls are slow, so those must have had the time to end.
const CALM_MARGIN: Duration = Duration::from_secs(2);
/// An idle client resets it after this long.
const MEMORY: Duration = Duration::from_secs(60);
const AGE_LIMIT_MAX: Duration = Duration::from_secs(8);
const NETWORK_DELAY_ALLOWANCE: Duration = Duration::from_millis(250);

/// The end of a wait for a node.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Event {
    Timeout,
    Late,
    Prompt,
}

impl Event {
    pub(crate) fn of_response(is_late: bool) -> Self {
        if is_late { Self::Late } else { Self::Prompt }
    }

    /// Returns `None` for a failure that says nothing about the speed of the nodes, such as a refused connection.
    pub(crate) fn of_failure(error: &Error, is_late: bool) -> Option<Self> {
        (error.is_overloaded() || (is_late && error.is_retryable())).then_some(Self::Timeout)
    }
}

/// The timeout of one attempt, from which the other limits follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Patience(Duration);

impl Patience {
    pub(crate) const MIN: Self = Self(Duration::from_secs(2));
    const MAX: Self = Self(Duration::from_secs(16));

    pub(crate) const fn timeout(self) -> Duration {
        self.0
    }

    /// Returns a timeout that is `base` while the nodes are fast, and grows with the patience.
    pub(crate) fn extend(self, base: Duration) -> Duration {
        base.saturating_add(self.0 - Self::MIN.0)
    }

    /// Returns the age at which a watch leaves its node.
    pub(crate) fn age_limit(self) -> Duration {
        self.0.min(AGE_LIMIT_MAX)
    }

    /// Returns the longest pause after `OVERLOADED`.
    pub(crate) fn pause_max(self) -> Duration {
        (self.0 / 2).saturating_sub(Self::MIN.0)
    }

    /// Returns a timeout that lets the node report `UNCONFIRMED` first. It does so after a quarter of a short TTL, or
    /// after half of it while all commits are slow.
    pub(crate) fn renewal_timeout(self, ttl: Duration) -> Duration {
        let limit = match self {
            Self::MIN => ttl / 8 * 3,
            _ => ttl / 2 + NETWORK_DELAY_ALLOWANCE.min(ttl / 10),
        };
        limit.min(self.0 / 2 * 3)
    }

    pub(crate) fn renewal_late_after(ttl: Duration) -> Duration {
        Self::MIN.renewal_timeout(ttl) / 2
    }

    fn doubled(self) -> Self {
        Self(Self::MAX.0.min(2 * self.0))
    }
}

/// Derives the patience from the events so far.
#[derive(Debug, Default)]
pub(crate) struct PatienceTracker(Option<Raised>);

#[derive(Clone, Copy, Debug)]
struct Raised {
    patience: Patience,
    raised_at: Instant,
    /// The time of the last timeout or late response.
    slow_at: Instant,
    is_new: bool,
}

impl PatienceTracker {
    pub(crate) fn at_max(now: Instant) -> Self {
        Self(Some(Raised {
            patience: Patience::MAX,
            raised_at: now,
            slow_at: now,
            is_new: false,
        }))
    }

    pub(crate) fn patience(&self, now: Instant) -> Patience {
        self.raised(now).map_or(Patience::MIN, |raised| raised.patience)
    }

    pub(crate) fn record(&mut self, event: Event, now: Instant) {
        let raise = |from: Patience| Raised {
            patience: from.doubled(),
            raised_at: now,
            slow_at: now,
            is_new: true,
        };
        self.0 = match (event, self.raised(now)) {
            (Event::Prompt, raised) => raised.filter(|raised| now - raised.slow_at < raised.patience.0 + CALM_MARGIN),
            (_, None) => Some(raise(Patience::MIN)),
            // An earlier timeout belongs to a wait that began with less patience. A node gives up a little early.
            (Event::Timeout, Some(raised)) if now - raised.raised_at >= raised.patience.0 / 8 * 7 => {
                Some(raise(raised.patience))
            }
            (_, Some(raised)) => Some(Raised { slow_at: now, ..raised }),
        };
    }

    /// Returns true once after each doubling, also at the limit.
    pub(crate) fn take_increase(&mut self) -> bool {
        self.0.as_mut().is_some_and(|raised| std::mem::take(&mut raised.is_new))
    }

    fn raised(&self, now: Instant) -> Option<Raised> {
        self.0.filter(|raised| now - raised.slow_at < MEMORY)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn vectors(name: &str) -> Vec<Value> {
        let all: Value = serde_json::from_str(include_str!("../../../tests/libraries/patience.json")).unwrap();
        all[name].as_array().unwrap().clone()
    }

    fn ms(value: &Value) -> Duration {
        Duration::from_millis(value.as_u64().unwrap())
    }

    #[test]
    fn patience_follows_the_shared_vectors() {
        for sequence in vectors("sequences") {
            let (mut tracker, start) = (PatienceTracker::default(), Instant::now());
            for step in sequence["steps"].as_array().unwrap() {
                let now = start + ms(&step["at_ms"]);
                match step["event"].as_str().unwrap() {
                    "timeout" => tracker.record(Event::Timeout, now),
                    "late" => tracker.record(Event::Late, now),
                    "prompt" => tracker.record(Event::Prompt, now),
                    other => assert_eq!(other, "none"),
                }
                let patience = tracker.patience(now).timeout();
                assert_eq!(patience, ms(&step["patience_ms"]), "{}: {step}", sequence["name"]);
            }
        }
    }

    #[test]
    fn limits_follow_the_shared_vectors() {
        for case in vectors("limits") {
            let patience = Patience(ms(&case["patience_ms"]));
            assert_eq!(patience.age_limit(), ms(&case["age_limit_ms"]), "{case}");
            assert_eq!(patience.pause_max(), ms(&case["pause_max_ms"]), "{case}");
        }
        for case in vectors("renewals") {
            let (patience, ttl) = (Patience(ms(&case["patience_ms"])), ms(&case["ttl_ms"]));
            assert_eq!(patience.renewal_timeout(ttl), ms(&case["timeout_ms"]), "{case}");
            assert_eq!(Patience::renewal_late_after(ttl), ms(&case["late_after_ms"]), "{case}");
        }
    }
}
