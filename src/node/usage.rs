//! Counts the calls per token, and per IP address for anonymous callers. `roster auth status` reports the counts.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::model::{TokenName, limits::TOKENS_MAX};

/// The maximum number of tracked users. At the limit, a new user evicts the least recently active user, preferably one
/// without open streams.
const USERS_MAX: usize = 2 * TOKENS_MAX;
/// The time constant of the exponential moving average of the call rate.
const RATE_WINDOW: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum User {
    Anonymous(IpAddr),
    Token(TokenName),
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Activity {
    pub(crate) last_call: Instant,
    pub(crate) open_streams: u32,
    /// The exponentially decayed number of calls, as of `last_call`.
    weighted_calls: f64,
}

impl Activity {
    fn weighted_calls_at(&self, now: Instant) -> f64 {
        self.weighted_calls * (-(now - self.last_call).div_duration_f64(RATE_WINDOW)).exp()
    }

    fn advance_to(&mut self, now: Instant) {
        (self.weighted_calls, self.last_call) = (self.weighted_calls_at(now), now);
    }

    pub(crate) fn calls_per_second(&self) -> f64 {
        self.weighted_calls_at(Instant::now()) / RATE_WINDOW.as_secs_f64()
    }
}

#[derive(Debug, Default)]
pub(crate) struct Usage(Mutex<BTreeMap<User, Activity>>);

impl Usage {
    pub(crate) fn record_call(&self, user: User) {
        let (now, mut users) = (Instant::now(), self.0.lock());
        if users.len() >= USERS_MAX && !users.contains_key(&user) {
            let idlest = users.iter().min_by_key(|(_, it)| (it.open_streams > 0, it.last_call));
            if let Some(idlest) = idlest.map(|(user, _)| user.clone()) {
                users.remove(&idlest);
            }
        }
        let activity = users.entry(user).or_insert(Activity {
            last_call: now,
            open_streams: 0,
            weighted_calls: 0.0,
        });
        activity.advance_to(now);
        activity.weighted_calls += 1.0;
    }

    /// Records that a stream has opened (+1) or closed (-1). Both update the time of the last call, so that a client
    /// doesn't look idle while it reconnects.
    pub(crate) fn record_stream(&self, user: &User, change: i32) {
        if let Some(activity) = self.0.lock().get_mut(user) {
            activity.advance_to(Instant::now());
            activity.open_streams = activity.open_streams.saturating_add_signed(change);
        }
    }

    pub(crate) fn activity(&self, user: &User) -> Option<Activity> {
        self.0.lock().get(user).copied()
    }

    pub(crate) fn users(&self) -> BTreeMap<User, Activity> {
        self.0.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn address(number: u32) -> User {
        User::Anonymous(Ipv4Addr::from(number).into())
    }

    #[tokio::test(start_paused = true)]
    async fn rate_follows_the_calls() {
        let usage = Usage::default();
        let rate = || usage.users()[&address(1)].calls_per_second();
        for _ in 0..600 {
            usage.record_call(address(1));
            tokio::time::advance(Duration::from_millis(100)).await;
        }
        assert!((9.5..10.5).contains(&rate()), "{}", rate());
        tokio::time::advance(Duration::from_secs(60)).await;
        assert!(rate() < 0.1);
    }

    #[tokio::test(start_paused = true)]
    async fn closed_stream_counts_as_recent_call() {
        let usage = Usage::default();
        usage.record_call(address(1));
        usage.record_stream(&address(1), 1);
        tokio::time::advance(Duration::from_secs(3600)).await;
        usage.record_stream(&address(1), -1);
        let activity = usage.users()[&address(1)];
        assert_eq!((activity.last_call, activity.open_streams), (Instant::now(), 0));
        assert!(activity.calls_per_second() < 0.001);
    }

    #[tokio::test(start_paused = true)]
    async fn users_with_streams_are_evicted_last() {
        let usage = Usage::default();
        for number in (0..).take(USERS_MAX + 1) {
            usage.record_call(address(number));
            usage.record_stream(&address(number), (number == 0).into());
            tokio::time::advance(Duration::from_millis(1)).await;
        }
        let users = usage.users();
        assert_eq!(users.len(), USERS_MAX);
        assert!(users.contains_key(&address(0)) && !users.contains_key(&address(1)));
    }
}
