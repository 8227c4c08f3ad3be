//! Decides when to skip an instance that fails calls. All libraries follow `tests/libraries/failures.json`.

use std::{collections::HashMap, time::Duration};

use roster_api::limits::{FAILURES_BEFORE_SKIP, SKIP_MAX_S, SKIP_STEP_S};
use tokio::time::Instant;

/// The addresses whose last call has failed.
#[derive(Debug, Default)]
pub(super) struct Failures(HashMap<String, Streak>);

#[derive(Debug, Default)]
struct Streak {
    failures: u32,
    skips: u32,
    skipped_until: Option<Instant>,
}

impl Streak {
    fn is_skipped(&self, now: Instant) -> bool {
        self.skipped_until > Some(now)
    }
}

impl Failures {
    /// Counts a failure at one of `total` addresses. Returns the time for which to skip it, if that starts now.
    pub(super) fn fail(&mut self, address: &str, total: usize, now: Instant) -> Option<Duration> {
        let streak = self.0.entry(address.into()).or_default();
        streak.failures = streak.failures.saturating_add((!streak.is_skipped(now)).into());
        if streak.failures < FAILURES_BEFORE_SKIP
            || self.0.values().filter(|it| it.is_skipped(now)).count() >= total / 2
        {
            return None;
        }
        let streak = self.0.get_mut(address)?;
        (streak.failures, streak.skips) = (0, streak.skips + 1);
        let duration = Duration::from_secs((SKIP_STEP_S * streak.skips).min(SKIP_MAX_S).into());
        streak.skipped_until = Some(now + duration);
        Some(duration)
    }

    pub(super) fn succeed(&mut self, address: &str, now: Instant) {
        if self.0.get(address).is_some_and(|streak| !streak.is_skipped(now)) {
            self.0.remove(address);
        }
    }

    pub(super) fn retain(&mut self, is_kept: impl Fn(&str) -> bool) {
        self.0.retain(|address, _| is_kept(address));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn skips_follow_the_shared_cases() {
        let cases: Vec<Value> =
            serde_json::from_str(include_str!("../../../../tests/libraries/failures.json")).unwrap();
        for case in cases {
            let (mut failures, start) = (Failures::default(), Instant::now());
            let total = case["instances"].as_u64().unwrap().try_into().unwrap();
            for step in case["steps"].as_array().unwrap() {
                let now = start + Duration::from_secs(step["at_s"].as_u64().unwrap());
                let (address, mut skipped) = (step["instance"].as_str().unwrap(), Duration::ZERO);
                for outcome in step["outcomes"].as_str().unwrap().chars() {
                    match outcome {
                        'F' => skipped += failures.fail(address, total, now).unwrap_or_default(),
                        _ => failures.succeed(address, now),
                    }
                }
                assert_eq!(step["skip_s"], skipped.as_secs(), "{}: {step}", case["name"]);
            }
        }
    }
}
