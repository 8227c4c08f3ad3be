//! Decides whether and when a failed call is tried again. It does no I/O and takes the time as an argument.

use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};
use roster_api::error::{Reason, WriteOutcome};
use tokio::time::Instant;

use crate::error::Error;

/// The first pause between two rounds. A round tries each node once.
const PAUSE_MIN: Duration = Duration::from_millis(25);
/// The longest pause between two rounds. It is short because an election takes well under a second.
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// The longest pause that an overloaded node can request.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(2);
/// The time limit for one attempt. A node that never responds, because it is stopped or behind a firewall that drops
/// packets, must not use up the whole deadline.
const ATTEMPT_MAX: Duration = Duration::from_secs(2);
/// The time limit for retries of a write. The cluster recognizes a `request_id` for 60 s.
pub(crate) const WRITE_RETRY_MAX: Duration = Duration::from_secs(50);
/// The minimum time for which the cluster remembers a `request_id`. After that, newer ids may evict it.
const REMEMBERED_MIN: Duration = Duration::from_secs(10);
/// The minimum time for an attempt. If less is left, the call fails without another attempt.
const ATTEMPT_MIN: Duration = Duration::from_millis(100);
/// The maximum number of attempts of one call. Normally the deadline passes long before.
const ATTEMPTS_MAX: u32 = 1_000;

/// The kind of a call. Calls of both kinds can be repeated, because writes have a `request_id`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallKind {
    Read,
    Write,
}

/// The time limits of a call, each for all attempts together.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TimeLimit {
    /// The limit that always applies.
    pub(crate) timeout: Duration,
    /// The limit while nodes report that they are unavailable.
    pub(crate) unavailable: Duration,
    /// The limit while no connection succeeds.
    pub(crate) unreachable: Duration,
    /// The seed for the jitter of the pauses; random if `None`.
    pub(crate) jitter_seed: Option<u64>,
}

/// The decision after a failed attempt.
#[derive(Debug)]
pub(crate) enum Next {
    /// Try the next node after this pause.
    Again(Duration),
    /// Return this error to the caller.
    GiveUp(Error),
}

/// Returns the pauses between rounds: an endless exponential backoff with jitter.
pub(crate) fn pauses(longest: Duration, jitter_seed: Option<u64>) -> ExponentialBackoff {
    let pauses = ExponentialBuilder::new()
        .with_jitter()
        .with_min_delay(PAUSE_MIN.min(longest))
        .with_max_delay(longest)
        .without_max_times();
    match jitter_seed {
        Some(seed) => pauses.with_jitter_seed(seed).build(),
        None => pauses.build(),
    }
}

/// The attempts of one call.
#[derive(Debug)]
pub(crate) struct Attempts {
    kind: CallKind,
    time_limit: TimeLimit,
    started: Instant,
    nodes: usize,
    failed: u32,
    /// True if no attempt so far could connect.
    only_unreachable: bool,
    /// True if the last attempt failed because the cluster was unavailable, not because a node was slow.
    last_unavailable: bool,
    /// True if an attempt may have been applied.
    unknown: bool,
    /// The last error that a node returned. It tells the caller more than a failed connection to another node.
    last_api_error: Option<Error>,
    pauses: ExponentialBackoff,
}

impl Attempts {
    pub(crate) fn new(kind: CallKind, mut time_limit: TimeLimit, nodes: usize, now: Instant) -> Self {
        if kind == CallKind::Write {
            time_limit.timeout = time_limit.timeout.min(WRITE_RETRY_MAX);
        }
        Self {
            kind,
            time_limit,
            started: now,
            nodes: nodes.max(1),
            failed: 0,
            only_unreachable: true,
            last_unavailable: false,
            unknown: false,
            last_api_error: None,
            pauses: pauses(PAUSE_MAX, time_limit.jitter_seed),
        }
    }

    /// Returns whether a failed attempt may have been applied.
    pub(crate) fn may_be_applied(&self) -> bool {
        self.unknown
    }

    /// Returns the time limit for an attempt that starts now.
    pub(crate) fn limit(&self, now: Instant) -> Duration {
        let mut limit = self.left(self.time_limit.timeout, now).min(ATTEMPT_MAX);
        if self.last_unavailable {
            limit = limit.min(self.left(self.time_limit.unavailable, now).max(ATTEMPT_MIN));
        }
        limit
    }

    fn left(&self, of: Duration, now: Instant) -> Duration {
        of.saturating_sub(now.saturating_duration_since(self.started))
    }

    /// Records a failed attempt and decides what to do next.
    pub(crate) fn after(&mut self, error: Error, now: Instant) -> Next {
        self.failed += 1;
        self.unknown |= !error.is_not_applied();
        self.only_unreachable &= matches!(error, Error::Unreachable { .. });
        self.last_unavailable = error.is_unavailable();

        if !error.may_succeed_elsewhere() || self.failed >= ATTEMPTS_MAX {
            return Next::GiveUp(self.with_known_outcome(error, now));
        }
        let time_limit = if self.only_unreachable {
            self.time_limit.unreachable
        } else if self.last_unavailable {
            self.time_limit.unavailable
        } else {
            self.time_limit.timeout
        };
        let left = self.left(time_limit.min(self.time_limit.timeout), now);
        let pause = self.pause(&error);
        // An attempt without enough time would only make the outcome of a write unknown.
        if pause + ATTEMPT_MIN > left {
            let absent = matches!(error, Error::Unreachable { .. } | Error::Timeout { .. });
            let last_api_error = self.last_api_error.take().filter(|_| absent);
            return Next::GiveUp(self.with_known_outcome(last_api_error.unwrap_or(error), now));
        }
        if matches!(error, Error::Api { .. }) {
            self.last_api_error = Some(error);
        }
        Next::Again(pause)
    }

    /// Returns the pause before the next attempt. There is none within a round, because another node may succeed. After
    /// each round, the pause grows.
    fn pause(&mut self, error: &Error) -> Duration {
        let round_is_over = usize::try_from(self.failed)
            .unwrap_or(usize::MAX)
            .is_multiple_of(self.nodes);
        if !round_is_over {
            return Duration::ZERO;
        }
        let own = self.pauses.next().unwrap_or(PAUSE_MAX);
        match error.detail() {
            // An overloaded node may ask for a longer pause. For a missing leader, short pauses find the new one
            // sooner.
            Some(detail) if detail.reason == Reason::Overloaded => {
                own.max(detail.retry_after.unwrap_or_default().min(RETRY_AFTER_MAX))
            }
            _ => own,
        }
    }

    /// Adds a write's outcome to the error. The outcome is unknown if any attempt may have been applied, unless the
    /// state machine rejected the write: a rejection covers all attempts while the `request_id` is remembered.
    pub(crate) fn with_known_outcome(&self, error: Error, now: Instant) -> Error {
        let is_shared = error.is_rejection() && now.saturating_duration_since(self.started) <= REMEMBERED_MIN;
        match self.kind {
            CallKind::Read => error,
            CallKind::Write if self.unknown && !is_shared => error.with_outcome(WriteOutcome::Unknown),
            CallKind::Write => error.with_outcome(WriteOutcome::NotApplied),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use roster_api::error::ApiError;

    const TIME_LIMIT: TimeLimit = TimeLimit {
        timeout: Duration::from_secs(10),
        unavailable: Duration::from_secs(5),
        unreachable: Duration::from_secs(2),
        jitter_seed: None,
    };

    fn refused(reason: Reason, outcome: Option<WriteOutcome>) -> Error {
        Error::Api {
            endpoint: "n1:7400".into(),
            detail: Box::new(ApiError {
                outcome,
                ..ApiError::new(reason, "test error")
            }),
        }
    }

    fn broken() -> Error {
        Error::ConnectionLost {
            endpoint: "n1:7400".into(),
            problem: "reset".into(),
            outcome: None,
        }
    }

    fn given_up(next: Next) -> Error {
        match next {
            Next::GiveUp(error) => error,
            Next::Again(pause) => panic!("retries after {pause:?}"),
        }
    }

    fn attempts(kind: CallKind) -> (Attempts, Instant) {
        let now = Instant::now();
        (Attempts::new(kind, TIME_LIMIT, 3, now), now)
    }

    #[test]
    fn pauses_occur_only_between_rounds() {
        let (mut attempts, now) = attempts(CallKind::Read);
        for failure in 1..=6 {
            let Next::Again(pause) = attempts.after(refused(Reason::NoLeader, None), now) else {
                panic!("gave up after failure {failure}");
            };
            assert_eq!(pause > Duration::ZERO, failure % 3 == 0, "failure {failure}: {pause:?}");
        }
    }

    #[test]
    fn unknown_write_is_retried_while_id_is_remembered() {
        let time_limit = TimeLimit {
            timeout: Duration::from_secs(300),
            ..TIME_LIMIT
        };
        let now = Instant::now();
        let mut attempts = Attempts::new(CallKind::Write, time_limit, 3, now);
        let no_answer = || Error::Timeout {
            endpoint: "n1:7400".into(),
            waited: ATTEMPT_MAX,
            outcome: None,
        };
        let next = attempts.after(no_answer(), now + WRITE_RETRY_MAX - Duration::from_secs(1));
        assert!(matches!(next, Next::Again(_)));
        let error = given_up(attempts.after(no_answer(), now + WRITE_RETRY_MAX));
        assert_eq!(error.outcome(), Some(WriteOutcome::Unknown));
    }

    #[test]
    fn rejection_applies_to_all_attempts() {
        let (mut attempts, now) = attempts(CallKind::Write);
        assert!(matches!(attempts.after(broken(), now), Next::Again(_)));
        let error = given_up(attempts.after(refused(Reason::RevisionMismatch, None), now));
        assert_eq!(error.outcome(), Some(WriteOutcome::NotApplied));

        let (mut attempts, now) = self::attempts(CallKind::Write);
        assert!(matches!(attempts.after(broken(), now), Next::Again(_)));
        let error = given_up(attempts.after(refused(Reason::DiskFull, None), now));
        assert_eq!(
            error.outcome(),
            Some(WriteOutcome::Unknown),
            "the first attempt may still be applied"
        );
    }

    #[test]
    fn one_unknown_attempt_makes_write_unknown() {
        let (mut attempts, now) = attempts(CallKind::Write);
        assert!(matches!(attempts.after(broken(), now), Next::Again(_)));
        let late = now + TIME_LIMIT.unavailable;
        let error = given_up(attempts.after(refused(Reason::NoLeader, Some(WriteOutcome::NotApplied)), late));
        assert_eq!(error.outcome(), Some(WriteOutcome::Unknown));
        assert_eq!(error.reason(), Some(Reason::NoLeader));
    }

    #[test]
    fn invalid_request_is_not_retried() {
        let (mut attempts, now) = attempts(CallKind::Write);
        let error = given_up(attempts.after(refused(Reason::InvalidField, None), now));
        assert_eq!(error.outcome(), Some(WriteOutcome::NotApplied));
    }

    #[test]
    fn time_limit_depends_on_kind_of_failure() {
        let (mut attempts, now) = self::attempts(CallKind::Read);
        let no_connection = || Error::unreachable("n1:7400".into(), "refused".into());
        let soon = now + Duration::from_secs(1);
        assert!(matches!(attempts.after(no_connection(), soon), Next::Again(_)));
        assert!(matches!(
            attempts.after(no_connection(), now + TIME_LIMIT.unreachable),
            Next::GiveUp(_)
        ));

        let (mut attempts, now) = self::attempts(CallKind::Read);
        let no_quorum = || refused(Reason::NoQuorum, None);
        let soon = now + Duration::from_secs(4);
        assert!(matches!(attempts.after(no_quorum(), soon), Next::Again(_)));
        assert!(matches!(
            attempts.after(no_quorum(), now + TIME_LIMIT.unavailable),
            Next::GiveUp(_)
        ));
    }

    #[test]
    fn node_error_takes_precedence_over_connection_error() {
        let (mut attempts, now) = attempts(CallKind::Write);
        let no_quorum = refused(Reason::NoQuorum, Some(WriteOutcome::NotApplied));
        assert!(matches!(attempts.after(no_quorum, now), Next::Again(_)));
        let no_connection = Error::unreachable("n2:7400".into(), "refused".into());
        let error = given_up(attempts.after(no_connection, now + TIME_LIMIT.unavailable));
        assert_eq!(error.reason(), Some(Reason::NoQuorum));
        assert_eq!(error.outcome(), Some(WriteOutcome::NotApplied));
    }

    #[test]
    fn one_attempt_cannot_use_whole_deadline() {
        let (attempts, now) = attempts(CallKind::Write);
        assert_eq!(attempts.limit(now), ATTEMPT_MAX);
        assert_eq!(attempts.limit(now + Duration::from_secs(9)), Duration::from_secs(1));
    }
}
