//! Decides whether and when a failed call is retried. This module does no I/O and takes the time as an argument.

use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};
use roster_api::{
    error::{Reason, WriteOutcome},
    transport::HANDSHAKE_FAILED,
};
use tokio::time::Instant;

use crate::{Error, ErrorKind, Options, patience::Patience, random::random_u64};

/// The initial backoff delay.
const BACKOFF_MIN: Duration = Duration::from_millis(25);
/// The maximum backoff of a unary call. It is short because an election takes well under a second.
const BACKOFF_MAX: Duration = Duration::from_millis(400);
/// The longest retry delay that the client honors when an overloaded node asks it to back off.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(2);
/// The time limit for retrying a write. It must stay below the cluster's 60 s deduplication window.
pub(crate) const WRITE_RETRY_TIMEOUT: Duration = Duration::from_secs(50);
/// The minimum time for which the cluster is assumed to remember a `request_id`. The deduplication table has a limited
/// capacity, so under heavy load an id may be evicted before the 60 s deduplication window ends.
const DEDUPLICATION_WINDOW_MIN: Duration = Duration::from_secs(10);
/// The minimum timeout for an attempt. If less time remains, the call fails without another attempt.
pub(crate) const ATTEMPT_TIMEOUT_MIN: Duration = Duration::from_millis(100);
/// The maximum number of attempts per call. This is a backstop; the deadline normally expires first.
const ATTEMPTS_MAX: usize = 1_000;

/// Distinguishes reads from writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallKind {
    Read,
    /// A read that may take a node many seconds, and that another attempt would have to start again.
    LongRead,
    /// A write that is safe to retry, for example because it carries a `request_id`.
    Write,
    /// A write that is retried only if all earlier attempts definitely weren't applied.
    WriteOnce,
}

/// Exponential backoff with jitter, applied between rounds of attempts. A round tries each node once, without delay.
#[derive(Debug)]
pub(crate) struct Backoff {
    node_count: usize,
    failures: usize,
    delays: ExponentialBackoff,
}

impl Backoff {
    pub(crate) fn new(node_count: usize, max_delay: Duration, jitter_seed: Option<u64>) -> Self {
        // The jitter adds up to 100% to a delay, after the builder's maximum has been applied.
        let max_before_jitter = max_delay / 2;
        let delays = ExponentialBuilder::new()
            .with_jitter()
            // Without its `std` feature, the `backon` crate would use the same seed in every process.
            .with_jitter_seed(jitter_seed.unwrap_or_else(random_u64))
            .with_min_delay(BACKOFF_MIN.min(max_before_jitter))
            .with_max_delay(max_before_jitter)
            .without_max_times()
            .build();
        Self {
            node_count,
            failures: 0,
            delays,
        }
    }

    /// Records a failed attempt. Returns a backoff delay after each full round of attempts (one attempt per node).
    pub(crate) fn on_failure(&mut self) -> Option<Duration> {
        self.failures += 1;
        self.failures.is_multiple_of(self.node_count).then(|| self.next_delay())
    }

    pub(crate) fn next_delay(&mut self) -> Duration {
        self.delays.next().unwrap_or(BACKOFF_MAX)
    }
}

/// The retry state of one call.
#[derive(Debug)]
pub(crate) struct RetryState<'a> {
    kind: CallKind,
    options: &'a Options,
    started_at: Instant,
    /// The time that attempts have waited for DNS. It says nothing about the nodes, so only the overall timeout counts it.
    pub(crate) lookup_wait: Duration,
    backoff: Backoff,
    /// True if every attempt so far has failed to connect.
    all_attempts_unreachable: bool,
    /// True if the last attempt failed because the cluster was unavailable, not because a node was slow.
    last_error_was_unavailable: bool,
    /// True if a failed attempt may have been applied.
    pub(crate) maybe_applied: bool,
    /// The last error that a node returned or, if there is none, a TLS handshake error. This error is reported instead
    /// of a later connection error or timeout, which would be less informative.
    preferred_error: Option<Error>,
}

impl<'a> RetryState<'a> {
    pub(crate) fn new(kind: CallKind, options: &'a Options, node_count: usize, now: Instant) -> Self {
        Self {
            kind,
            options,
            started_at: now,
            lookup_wait: Duration::ZERO,
            backoff: Backoff::new(node_count, BACKOFF_MAX, options.jitter_seed),
            all_attempts_unreachable: true,
            last_error_was_unavailable: false,
            maybe_applied: false,
            preferred_error: None,
        }
    }

    /// Returns the timeout of an attempt that starts now.
    pub(crate) fn next_timeout(&self, patience: Patience, now: Instant) -> Duration {
        let mut timeout = self.remaining(self.options.timeout, now);
        if matches!(self.kind, CallKind::WriteOnce | CallKind::LongRead) {
            // Such a call isn't retried after a timeout, so give the attempt all of the remaining time.
            return timeout;
        }
        timeout = timeout.min(patience.timeout());
        if self.last_error_was_unavailable {
            timeout = timeout.min(
                self.remaining(self.options.unavailable_timeout, now)
                    .max(ATTEMPT_TIMEOUT_MIN),
            );
        }
        timeout
    }

    /// Returns the time until `timeout` or the overall timeout of the call elapses, whichever is first.
    fn remaining(&self, timeout: Duration, now: Instant) -> Duration {
        let mut timeout = timeout.saturating_add(self.lookup_wait).min(self.options.timeout);
        if self.kind == CallKind::Write {
            timeout = timeout.min(WRITE_RETRY_TIMEOUT);
        }
        timeout.saturating_sub(now - self.started_at)
    }

    /// Records a failed attempt. Returns the delay before the next attempt, which is at least `pause`, or the final
    /// error of the call.
    pub(crate) fn on_failure(&mut self, error: Error, pause: Duration, now: Instant) -> Result<Duration, Error> {
        self.maybe_applied |= !error.is_not_applied();
        // etcd's API reports a slow commit as `UNAVAILABLE`, although the cluster may be making progress.
        let is_slow_commit = error.is_unfinished();
        self.all_attempts_unreachable &= matches!(error.kind, ErrorKind::Unreachable(_));
        self.last_error_was_unavailable = error.is_unavailable() && !is_slow_commit;
        let delay = match (self.backoff.on_failure(), error.detail()) {
            // Only honor the suggested delay if the node is overloaded. During an election, a short delay lets the
            // client find the new leader sooner.
            (Some(delay), Some(detail)) if detail.reason == Reason::Overloaded => {
                delay.max(detail.retry_after.unwrap_or_default().min(RETRY_AFTER_MAX))
            }
            (delay, _) => delay.unwrap_or_default(),
        };
        let delay = delay.max(pause);
        let could_apply_twice = self.kind == CallKind::WriteOnce && self.maybe_applied;
        if !error.is_retryable() || could_apply_twice || self.backoff.failures >= ATTEMPTS_MAX {
            return Err(self.final_error(error, now));
        }
        let timeout = if self.all_attempts_unreachable {
            self.options.unreachable_timeout
        } else if self.last_error_was_unavailable {
            self.options.unavailable_timeout
        } else {
            self.options.timeout
        };
        // Give up if too little time is left. Another attempt would probably time out, which would turn a definite
        // write failure into an unknown outcome.
        if delay + ATTEMPT_TIMEOUT_MIN > self.remaining(timeout, now) {
            let no_response = matches!(error.kind, ErrorKind::Unreachable(_) | ErrorKind::Timeout(_));
            let preferred_error = self.preferred_error.take().filter(|_| no_response);
            return Err(self.final_error(preferred_error.unwrap_or(error), now));
        }
        let is_tls_error = matches!(&error.kind, ErrorKind::Unreachable(cause) if cause.starts_with(HANDSHAKE_FAILED));
        if error.detail().is_some() || (is_tls_error && self.preferred_error.is_none()) {
            self.preferred_error = Some(error);
        }
        Ok(delay)
    }

    /// Returns the error to report to the caller. For a write, sets the outcome to `Unknown` if any attempt may have
    /// been applied. The exception is a rejection by the state machine within the deduplication window, which proves
    /// that no attempt was applied: the retry of an applied write would have returned the cached result.
    pub(crate) fn final_error(&self, error: Error, now: Instant) -> Error {
        let covers_all_attempts = error.is_rejection() && now - self.started_at <= DEDUPLICATION_WINDOW_MIN;
        match self.kind {
            CallKind::Read | CallKind::LongRead => error,
            _ if self.maybe_applied && !covers_all_attempts => error.with_outcome(WriteOutcome::Unknown),
            CallKind::Write | CallKind::WriteOnce => error.with_outcome(WriteOutcome::NotApplied),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use roster_api::{error::ApiError, etcd::errors::TIMED_OUT};
    use tonic::Code;

    use super::*;

    const ATTEMPT_TIMEOUT: Duration = Patience::MIN.timeout();
    const NO_PAUSE: Duration = Duration::ZERO;
    static OPTIONS: LazyLock<Options> = LazyLock::new(Options::default);

    fn api_error(reason: Reason, outcome: Option<WriteOutcome>) -> Error {
        let detail = ApiError {
            outcome,
            ..ApiError::new(reason, "test error")
        };
        Error::new("n1:7400", ErrorKind::Api(Box::new(detail)))
    }

    fn connection_lost() -> Error {
        Error::new("n1:7400", ErrorKind::ConnectionLost("reset".into()))
    }

    fn new_retry_state(kind: CallKind) -> (RetryState<'static>, Instant) {
        let now = Instant::now();
        (RetryState::new(kind, &OPTIONS, 3, now), now)
    }

    #[test]
    fn backoff_applies_only_between_rounds() {
        let (mut attempts, now) = new_retry_state(CallKind::Read);
        for failure in 1..=6 {
            let Ok(delay) = attempts.on_failure(api_error(Reason::NoLeader, None), NO_PAUSE, now) else {
                panic!("gave up after failure {failure}");
            };
            assert_eq!(delay > Duration::ZERO, failure % 3 == 0, "failure {failure}: {delay:?}");
        }
    }

    #[test]
    fn only_the_overall_timeout_counts_the_wait_for_dns() {
        let refused = || Error::new("n1:7400", ErrorKind::Unreachable("refused".into()));
        for (error, wait_s, limit_ms) in [
            (refused(), 5, 7_000),
            (connection_lost(), 5, 9_500),
            (connection_lost(), 8, 10_000),
        ] {
            let (mut attempts, now) = new_retry_state(CallKind::Read);
            attempts.lookup_wait = Duration::from_secs(wait_s);
            let end = now + Duration::from_millis(limit_ms);
            assert!(
                attempts
                    .on_failure(error.clone(), NO_PAUSE, end - ATTEMPT_TIMEOUT_MIN)
                    .is_ok()
            );
            assert!(attempts.on_failure(error, NO_PAUSE, end).is_err());
        }
    }

    #[test]
    fn write_is_retried_only_within_deduplication_window() {
        let options = Options {
            timeout: Duration::from_secs(300),
            ..Options::default()
        };
        let now = Instant::now();
        let mut attempts = RetryState::new(CallKind::Write, &options, 3, now);
        let timeout_error = || Error::new("n1:7400", ErrorKind::Timeout(ATTEMPT_TIMEOUT));
        let next = attempts.on_failure(
            timeout_error(),
            NO_PAUSE,
            now + WRITE_RETRY_TIMEOUT - Duration::from_secs(1),
        );
        assert!(next.is_ok());
        let error = attempts
            .on_failure(timeout_error(), NO_PAUSE, now + WRITE_RETRY_TIMEOUT)
            .unwrap_err();
        assert_eq!(error.outcome(), Some(WriteOutcome::Unknown));
    }

    #[test]
    fn rejection_proves_no_attempt_was_applied() {
        let (mut attempts, now) = new_retry_state(CallKind::Write);
        assert!(attempts.on_failure(connection_lost(), NO_PAUSE, now).is_ok());
        let error = attempts
            .on_failure(api_error(Reason::RevisionMismatch, None), NO_PAUSE, now)
            .unwrap_err();
        assert_eq!(error.outcome(), Some(WriteOutcome::NotApplied));

        let (mut attempts, now) = new_retry_state(CallKind::Write);
        assert!(attempts.on_failure(connection_lost(), NO_PAUSE, now).is_ok());
        let error = attempts
            .on_failure(api_error(Reason::DiskFull, None), NO_PAUSE, now)
            .unwrap_err();
        assert_eq!(
            error.outcome(),
            Some(WriteOutcome::Unknown),
            "the first attempt may still be applied"
        );
    }

    #[test]
    fn one_ambiguous_attempt_makes_outcome_unknown() {
        let (mut attempts, now) = new_retry_state(CallKind::Write);
        assert!(attempts.on_failure(connection_lost(), NO_PAUSE, now).is_ok());
        let late = now + OPTIONS.unavailable_timeout;
        let error = attempts
            .on_failure(
                api_error(Reason::NoLeader, Some(WriteOutcome::NotApplied)),
                NO_PAUSE,
                late,
            )
            .unwrap_err();
        assert_eq!(error.outcome(), Some(WriteOutcome::Unknown));
        assert_eq!(error.reason(), Some(Reason::NoLeader));
    }

    #[test]
    fn write_once_stops_at_first_ambiguous_attempt() {
        let (mut attempts, now) = new_retry_state(CallKind::WriteOnce);
        let no_leader = api_error(Reason::NoLeader, Some(WriteOutcome::NotApplied));
        assert!(attempts.on_failure(no_leader, NO_PAUSE, now).is_ok());
        let error = attempts.on_failure(connection_lost(), NO_PAUSE, now).unwrap_err();
        assert_eq!(error.outcome(), Some(WriteOutcome::Unknown));
    }

    #[test]
    fn invalid_request_is_not_retried() {
        let (mut attempts, now) = new_retry_state(CallKind::Write);
        let error = attempts
            .on_failure(api_error(Reason::InvalidField, None), NO_PAUSE, now)
            .unwrap_err();
        assert_eq!(error.outcome(), Some(WriteOutcome::NotApplied));
    }

    #[test]
    fn time_limit_depends_on_kind_of_failure() {
        let (mut attempts, now) = new_retry_state(CallKind::Read);
        let no_connection = || Error::new("n1:7400", ErrorKind::Unreachable("refused".into()));
        let soon = now + Duration::from_secs(1);
        assert!(attempts.on_failure(no_connection(), NO_PAUSE, soon).is_ok());
        assert!(
            attempts
                .on_failure(no_connection(), NO_PAUSE, now + OPTIONS.unreachable_timeout)
                .is_err()
        );

        let (mut attempts, now) = new_retry_state(CallKind::Read);
        let no_quorum = || api_error(Reason::NoQuorum, None);
        let soon = now + Duration::from_secs(4);
        assert!(attempts.on_failure(no_quorum(), NO_PAUSE, soon).is_ok());
        assert!(
            attempts
                .on_failure(no_quorum(), NO_PAUSE, now + OPTIONS.unavailable_timeout)
                .is_err()
        );
    }

    #[test]
    fn node_error_takes_precedence_over_connection_error() {
        let (mut attempts, now) = new_retry_state(CallKind::Write);
        let no_quorum = api_error(Reason::NoQuorum, Some(WriteOutcome::NotApplied));
        assert!(attempts.on_failure(no_quorum, NO_PAUSE, now).is_ok());
        let no_connection = Error::new("n2:7400", ErrorKind::Unreachable("refused".into()));
        let error = attempts
            .on_failure(no_connection, NO_PAUSE, now + OPTIONS.unavailable_timeout)
            .unwrap_err();
        assert_eq!(error.reason(), Some(Reason::NoQuorum));
        assert_eq!(error.outcome(), Some(WriteOutcome::NotApplied));
    }

    #[test]
    fn one_attempt_cannot_use_whole_deadline() {
        let (attempts, now) = new_retry_state(CallKind::Write);
        assert_eq!(attempts.next_timeout(Patience::MIN, now), ATTEMPT_TIMEOUT);
        assert_eq!(
            attempts.next_timeout(Patience::MIN, now + Duration::from_secs(9)),
            Duration::from_secs(1)
        );
    }

    #[test]
    fn slow_commits_of_either_api_get_the_whole_timeout() {
        let of_etcd = Error::new("n1:7400", ErrorKind::Grpc(Code::Unavailable, TIMED_OUT.into()));
        for error in [api_error(Reason::OutcomeUnknown, Some(WriteOutcome::Unknown)), of_etcd] {
            let (mut attempts, start) = new_retry_state(CallKind::Write);
            let now = start + OPTIONS.unavailable_timeout;
            attempts.on_failure(error.clone(), NO_PAUSE, now).unwrap();
            assert_eq!(attempts.next_timeout(Patience::MIN, now), ATTEMPT_TIMEOUT, "{error}");
        }
    }

    #[test]
    fn jitter_does_not_exceed_the_maximum_delay() {
        for max_delay in [10, 100, 2_000].map(Duration::from_millis) {
            let longest = Backoff::new(1, max_delay, Some(7)).delays.take(100).max().unwrap();
            assert!((max_delay / 2..=max_delay).contains(&longest), "{longest:?}");
        }
    }

    #[test]
    fn jitter_differs_between_clients_unless_seeded() {
        let delays = |seed| Backoff::new(1, BACKOFF_MAX, seed).delays.take(4).collect::<Vec<_>>();
        assert_ne!(delays(None), delays(None));
        assert_eq!(delays(Some(7)), delays(Some(7)));
    }
}
