//! Counts the events that a run must contain. Without them, the key, lock and queue checkers would pass vacuously.

use std::{collections::BTreeSet, fmt};

use super::{super::CheckInput, ExecutedTxn};
use crate::{history::keys::Purpose, replay::EventKind};

/// The number of occurrences of each of [`KeyCoverage::EVENTS`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyCoverage([usize; 7]);

impl KeyCoverage {
    /// The name of each counter, and the error to report if it is 0.
    pub const EVENTS: [(&str, &str); 7] = [
        ("resumed key watches", "no watch of keys was resumed on another node"),
        ("lock handovers", "no lock passed from one client to another"),
        ("expired lock holders", "no holder of a lock expired"),
        ("accepted tokens", "no fencing token was accepted"),
        ("rejected tokens", "no stale fencing token was rejected"),
        ("completed items", "no item of the queue was completed"),
        ("reclaimed items", "no item of the queue was claimed a second time"),
    ];

    /// Returns the name, the error message and the value of each counter.
    pub fn counters(&self) -> impl Iterator<Item = (&'static str, &'static str, usize)> {
        let counters = Self::EVENTS.into_iter().zip(self.0);
        counters.map(|((name, error), count)| (name, error, count))
    }

    pub(super) fn measure(input: &CheckInput<'_>, executed: &[ExecutedTxn<'_>]) -> Self {
        let (mut accepted, mut rejected, mut completed, mut reclaimed) = (0, 0, 0, 0);
        let mut claimed = BTreeSet::new();
        for it in executed {
            match (&it.call.purpose, it.succeeded) {
                (Some(Purpose::FencedWrite { .. }), true) => accepted += 1,
                (Some(Purpose::FencedWrite { .. }), false) => rejected += 1,
                (Some(Purpose::Complete(_)), true) => completed += 1,
                (Some(Purpose::Claim(item)), true) => reclaimed += usize::from(!claimed.insert(item)),
                _ => {}
            }
        }
        let resumed = input.history.key_watches.iter().filter(|watch| watch.resumed);
        let resumed = resumed.filter(|watch| watch.responses.iter().any(|response| !response.changes.is_empty()));
        let (handovers, expired) = (count_handovers(input), count_expired_holders(input));
        Self([
            resumed.count(),
            handovers,
            expired,
            accepted,
            rejected,
            completed,
            reclaimed,
        ])
    }
}

fn count_handovers(input: &CheckInput<'_>) -> usize {
    let periods = input.history.lock_periods.iter();
    let mut holders: Vec<_> = periods.map(|it| (&it.lock, it.token, it.client)).collect();
    holders.sort_unstable();
    let pairs = holders.windows(2);
    pairs.filter(|it| it[0].0 == it[1].0 && it[0].2 != it[1].2).count()
}

fn count_expired_holders(input: &CheckInput<'_>) -> usize {
    let locks: BTreeSet<&String> = input.history.lock_periods.iter().map(|it| &it.lock).collect();
    let events = input.replay.events.iter();
    let expiries = events.filter(|event| matches!(event.kind, EventKind::Expired(_)));
    let deletions = expiries.flat_map(|event| input.replay.keys.changes(event.revision, event.revision));
    deletions.filter(|change| locks.contains(&change.key)).count()
}

impl fmt::Display for KeyCoverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counters = self.counters().map(|(name, _, count)| format!("{count} {name}"));
        f.write_str(&counters.collect::<Vec<_>>().join(", "))
    }
}
