//! Silences a leader that has no quorum, so that the followers that still hear it can elect another one
//! (docs/design/consensus.md).
//!
//! The leader alternates between quiet periods and sending. Unlike openraft's own quiet periods, these end as soon as a
//! late acknowledgement arrives, which a leader with long round trips depends on.

use std::{sync::OnceLock, time::Duration};

use openraft::{
    async_runtime::watch::WatchReceiver as _,
    type_config::alias::{SerdeInstantOf, WatchReceiverOf},
};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    Timings,
    state_machine::Core,
    types::{Metrics, TypeConfig},
};

/// The minimum duration of a quiet period, and of the time between two.
const PERIOD_MIN: Duration = Duration::from_millis(2_000);
/// The longest time that a follower waits before it starts an election, in multiples of `election_max`. The follower
/// waits `election_max` for the leader lease to expire, a further `2 * election_max` if it has seen a longer log than
/// its own, and up to `election_max` for its election timeout. A quiet period must cover this wait plus
/// [`ELECTION_DURATION`].
const ELECTION_DELAY_FACTOR: u32 = 4;
/// The time allowed for an election once it has started.
const ELECTION_DURATION: Duration = Duration::from_millis(200);

/// A term, and the last acknowledgement by a quorum in it.
type QuorumAck = (u64, Option<SerdeInstantOf<TypeConfig>>);

#[derive(Default)]
pub(super) struct QuietPeriods {
    metrics: OnceLock<WatchReceiverOf<TypeConfig, Metrics>>,
    /// The last acknowledgement, and the time of the first message after it.
    unanswered: Mutex<Option<(QuorumAck, Instant)>>,
}

impl QuietPeriods {
    pub(super) fn attach(&self, core: &Core) {
        self.metrics.get_or_init(|| core.metrics());
    }

    /// Returns false if the leader of `term` must withhold the message that it is about to send.
    pub(super) fn may_send(&self, term: u64, timings: &Timings) -> bool {
        let Some(metrics) = self.metrics.get() else { return true };
        let metrics = metrics.borrow_watched();
        if metrics.membership_config.voter_ids().eq([metrics.id]) {
            return true;
        }
        let (ack, mut unanswered) = ((term, metrics.last_quorum_acked), self.unanswered.lock());
        unanswered.take_if(|(earlier, _)| *earlier != ack);
        let (_, since) = unanswered.get_or_insert((ack, Instant::now()));
        !is_quiet(since.elapsed(), timings)
    }
}

fn is_quiet(unanswered_for: Duration, timings: &Timings) -> bool {
    let period = PERIOD_MIN.max(ELECTION_DELAY_FACTOR * timings.election_max + ELECTION_DURATION);
    let since_lease_end = (unanswered_for + timings.heartbeat).checked_sub(timings.election_max);
    since_lease_end.is_some_and(|time| (time.as_millis() / period.as_millis()).is_multiple_of(2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quiet_periods_alternate_and_outlast_the_slowest_follower() {
        let quiet_at = |timings, times: [u64; 5]| times.map(|ms| is_quiet(Duration::from_millis(ms), &timings));
        let expected = [false, true, true, false, true];
        assert_eq!(quiet_at(Timings::default(), [349, 350, 2_349, 2_350, 4_350]), expected);
        let slow = Timings {
            election_max: Duration::from_secs(2),
            ..Timings::default()
        };
        assert_eq!(quiet_at(slow, [1_899, 1_900, 10_099, 10_100, 18_300]), expected);
    }
}
